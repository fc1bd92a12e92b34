//! Who may do what. The model knows the place of each directory from its copies of the tree.

use super::tree::{Demands, Way, way_of};
use super::*;
use crate::domain::command::{Caller, Credential, Limit, Subject};
use crate::domain::state::Right;

/// The users of every history, with their rights.
pub const USERS: [(&str, &[(&str, Right)]); 3] = [
    ("anna", &[("/a", Right::Write), ("/b/a", Right::Read)]),
    (
        "bert",
        &[
            ("/", Right::Read),
            ("/a/b", Right::Administer),
            ("/ü", Right::Write),
        ],
    ),
    ("carl", &[]),
];

/// A caller: one of [`USERS`], perhaps with a token that is limited to `/a/b`. `None`: everything is allowed.
pub fn caller(number: Option<usize>) -> Caller {
    let Some(number) = number else {
        return "anna".into();
    };
    let user = USERS[number % USERS.len()].0;
    let is_limited = number >= USERS.len();
    let limits = if is_limited {
        vec![Limit::Below(path("/a/b"))]
    } else {
        Vec::new()
    };
    Caller {
        name: "anna".to_owned(),
        subject: Subject::User(Credential {
            user: user.to_owned(),
            key: None,
            limits,
            by_policy: Vec::new(),
        }),
    }
}

/// Whose rights count, with the paths as names.
#[derive(Clone, Debug, Default)]
pub struct Viewer {
    /// `None`: everything is allowed.
    grants: Option<Vec<(Way, Right)>>,
    /// Nothing else is allowed.
    below: Option<Way>,
}

impl Viewer {
    pub fn of(caller: &Caller) -> Viewer {
        let way = |path: &str| {
            path.split('/')
                .filter(|name| !name.is_empty())
                .map(str::to_owned)
                .collect()
        };
        match &caller.subject {
            Subject::User(credential) => {
                let (_, grants) = USERS.iter().find(|(name, _)| *name == credential.user).unwrap();
                let limited = !credential.limits.is_empty();
                Viewer {
                    grants: Some(grants.iter().map(|(path, right)| (way(path), *right)).collect()),
                    below: limited.then(|| way("/a/b")),
                }
            }
            Subject::Anyone | Subject::DataServer => Viewer::default(),
        }
    }

    /// `need`: `None` is to see that something is there.
    pub(super) fn may(&self, place: &Way, need: Option<Right>) -> bool {
        let Some(grants) = &self.grants else { return true };
        let below = self.below.clone().unwrap_or_default();
        grants.iter().any(|(top, right)| {
            // What is left of a grant begins at the lower one of both, if one is below the other.
            let top = match (top.starts_with(&below), below.starts_with(top)) {
                (true, _) => top,
                (false, true) => &below,
                (false, false) => return false,
            };
            match need {
                Some(need) => *right >= need && place.starts_with(top),
                None => place.starts_with(top) || top.starts_with(place),
            }
        })
    }
}

impl Model {
    /// Where a directory is, or was when it was deleted.
    pub(super) fn place_of(&self, directory: u64) -> Option<Way> {
        if directory == 1 {
            return Some(Way::new());
        }
        // The tables that the model has seen lack a directory that an earlier change of the same group has made.
        let is_present = parent_of(&self.present.tree, directory).is_some();
        if !is_present && !self.seen.directories.contains_key(&directory) {
            return None; // it has expired
        }
        let trees = [&self.present.tree]
            .into_iter()
            .chain(self.whole_trees.iter().rev());
        let (above, name) = trees.into_iter().find_map(|tree| parent_of(tree, directory))?;
        let mut way = self.place_of(above)?;
        way.push(name);
        Some(way)
    }

    /// The way that a target means, if the present caller may do this there. `need`: `None` is to see that it is there.
    pub(super) fn way(
        &self,
        tree: &Rc<Node>,
        target: &Target,
        follow_last: bool,
        need: Option<Right>,
    ) -> Result<Way, RefusalKind> {
        let allows = |directory: u64, name: Option<&str>, node: Option<&Node>, need: Option<Right>| {
            if self.viewer.grants.is_none() {
                return true;
            }
            let need = match node {
                Some(node) if !node.is_directory() => need.or(Some(Right::Read)),
                _ => need,
            };
            // Whoever has the right everywhere need not know the place.
            if self.viewer.may(&Way::new(), Some(need.unwrap_or(Right::Read))) {
                return true;
            }
            let place = self.place_of(directory).map(|mut place| {
                place.extend(name.map(str::to_owned));
                place
            });
            place.is_some_and(|place| self.viewer.may(&place, need))
        };
        let demands = Demands {
            need,
            is_past: !Rc::ptr_eq(tree, &self.present.tree),
            allows: &allows,
        };
        way_of(tree, target, follow_last, &demands)
    }

    /// What the present caller reads at a target at a moment.
    pub(super) fn read_at(
        &self,
        at: Stamp,
        target: &Target,
        follow_last: bool,
    ) -> Result<&Rc<Node>, RefusalKind> {
        let tree = self.tree_at(at);
        // Only `PRESENT` is the present. `way` treats a copy of the present tree as a tree of the past.
        let copy = (at != Stamp::PRESENT).then(|| Rc::new((**tree).clone()));
        let walked = copy.as_ref().unwrap_or(tree);
        let way = self.way(walked, target, follow_last, Some(Right::Read));
        tree::get(tree, &way.map_err(or_not_found)?).ok_or(RefusalKind::NotFound)
    }

    /// The way that a target means now, whoever asks.
    pub fn way_for_anyone(&self, target: &Target, follow_last: bool) -> Result<Way, RefusalKind> {
        let demands = Demands {
            need: None,
            is_past: false,
            allows: &|_, _, _, _| true,
        };
        way_of(&self.present.tree, target, follow_last, &demands)
    }

    /// Something that must exist, for a change.
    pub(super) fn existing(
        &self,
        target: &Target,
        follow_last: bool,
        need: Right,
    ) -> Result<(Way, Rc<Node>), RefusalKind> {
        let way = self.way(&self.present.tree, target, follow_last, Some(need));
        let way = way.map_err(or_not_found)?;
        let node = tree::get(&self.present.tree, &way)
            .cloned()
            .ok_or(RefusalKind::NotFound)?;
        Ok((way, node))
    }

    /// What belongs to the whole tree.
    pub(super) fn may_administer_root(&self) -> Result<(), RefusalKind> {
        if !self.viewer.may(&Way::new(), Some(Right::Administer)) {
            return Err(RefusalKind::PermissionDenied);
        }
        Ok(())
    }
}

/// Whatever is wrong on the way to something that must exist, it is not found.
pub fn or_not_found(kind: RefusalKind) -> RefusalKind {
    match kind {
        RefusalKind::PermissionDenied => kind,
        _ => RefusalKind::NotFound,
    }
}

/// The directory that has this one, and its name there.
fn parent_of(node: &Node, directory: u64) -> Option<(u64, String)> {
    let children = || node.folder().into_iter().flat_map(|folder| &folder.children);
    let here = children().find(|(_, child)| child.inode == directory);
    let here = here.map(|(name, _)| (node.inode, name.clone()));
    here.or_else(|| children().find_map(|(_, child)| parent_of(child, directory)))
}
