//! Lists a directory at two moments side by side, and reports how each name differs.
//!
//! Invariant: only one page per moment is in memory, however large the directory is.

use std::cmp::Ordering;
use std::collections::VecDeque;
use std::time::Instant;

use minfs_proto::objects::object_keys::{BUCKET_SETTINGS, IMPLICIT};

use crate::{Client, Error, Kind, Node, Pages, Target};

/// What happened to a name between a moment of the past and the present.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the names say it")]
pub enum Since {
    Same,
    Added,
    Changed,
    Deleted,
}

/// The entries that one name refers to at an earlier moment ("then") and at a later moment ("now").
#[derive(Clone, Debug)]
#[expect(clippy::large_enum_variant, reason = "most names are on both sides")]
pub enum Pair {
    /// The name exists only at the earlier moment.
    Then(Node),
    /// The name exists only at the later moment.
    Now(Node),
    /// The name exists at both moments. The earlier entry comes first.
    Both(Node, Node),
}

impl Pair {
    /// Combines the entries of both moments. Returns `None` if the name exists at neither.
    pub fn of(then: Option<Node>, now: Option<Node>) -> Option<Pair> {
        match (then, now) {
            (Some(then), Some(now)) => Some(Pair::Both(then, now)),
            (then, now) => then.map(Pair::Then).or(now.map(Pair::Now)),
        }
    }

    /// Returns the entry at the earlier moment, if there is one.
    pub fn then(&self) -> Option<&Node> {
        match self {
            Pair::Then(then) | Pair::Both(then, _) => Some(then),
            Pair::Now(_) => None,
        }
    }

    /// Returns the entry at the later moment, if there is one.
    pub fn now(&self) -> Option<&Node> {
        match self {
            Pair::Now(now) | Pair::Both(_, now) => Some(now),
            Pair::Then(_) => None,
        }
    }

    /// Returns the earlier entry if it exists, and otherwise the later entry.
    pub fn node(&self) -> &Node {
        let (Pair::Then(node) | Pair::Now(node) | Pair::Both(node, _)) = self;
        node
    }

    /// Returns how the entry changed between the two moments. For a directory, only its own attributes are compared,
    /// and not its content.
    pub fn since(&self) -> Since {
        match self {
            Pair::Then(_) => Since::Deleted,
            Pair::Now(_) => Since::Added,
            Pair::Both(then, now) if is_same(then, now) => Since::Same,
            Pair::Both(..) => Since::Changed,
        }
    }
}

/// Returns whether `node` is a directory.
pub fn is_folder(node: &Node) -> bool {
    node.kind() == Kind::Directory
}

/// Returns the extended attributes that a restore applies to an existing directory. Bucket settings are left out,
/// because an existing bucket keeps its current settings.
pub(super) fn own_attributes(folder: &Node) -> impl Iterator<Item = (&String, &Vec<u8>)> {
    let all = folder.extended.iter();
    all.filter(|(name, _)| *name != IMPLICIT && !BUCKET_SETTINGS.contains(&name.as_str()))
}

/// Returns whether a directory was an S3 object itself at the earlier moment, but has since become only an implicit
/// prefix of other keys.
pub(super) fn has_lost_object(then: &Node, now: &Node) -> bool {
    !then.extended.contains_key(IMPLICIT) && now.extended.contains_key(IMPLICIT)
}

/// Returns whether the metadata prove that two files have the same content. An equal size and time do not.
pub(super) fn has_same_bytes(then: &Node, now: &Node) -> bool {
    let stored = |node: &Node| {
        if node.stored == 0 {
            node.version
        } else {
            node.stored
        }
    };
    then.size == now.size
        && (then.size == 0
            || (then.inode, then.version) == (now.inode, now.version)
            // A rewrite and an alignment change the version and the blocks.
|| then.crc32c.is_some() && (then.inode, stored(then), then.crc32c) == (now.inode, stored(now), now.crc32c)
            || !then.md5.is_empty() && then.md5 == now.md5
            || then.content_id != 0 && then.content_id == now.content_id)
}

fn is_same(then: &Node, now: &Node) -> bool {
    let access = |node: &Node| (node.kind, node.mode, node.uid, node.gid);
    if is_folder(then) {
        return access(then) == access(now)
            && own_attributes(then).eq(own_attributes(now))
            && !has_lost_object(then, now);
    }
    let rest = |node: &Node| (access(node), node.size, node.mtime_ms, node.special, node.device);
    has_same_bytes(then, now)
        && rest(then) == rest(now)
        && then.link_to == now.link_to
        && then.extended == now.extended
}

/// One of the two sides of a [`Listing`]: reads the entries of a directory at one moment, page by page.
struct Side {
    /// The client and the directory to list, or `None` once all names have been read.
    folder: Option<(Client, Target)>,
    /// The open listing request, and how many names it has returned.
    request: Option<(Pages, usize)>,
    after: String,
    nodes: VecDeque<Node>,
    /// The server has sent all names that sort before this name. It is empty if the server did not report its position.
    next: String,
}

impl Side {
    fn is_ready(&self) -> bool {
        !self.nodes.is_empty() || self.folder.is_none()
    }

    /// Returns whether this side has been read far enough to tell if it contains `name`.
    fn has_reached(&self, name: &str) -> bool {
        self.is_ready() || name < self.next.as_str()
    }

    async fn read(&mut self, batch: u32) -> Result<(), Error> {
        let Some((client, folder)) = self.folder.as_ref().filter(|_| self.nodes.is_empty()) else {
            return Ok(());
        };
        let (mut pages, count) = match self.request.take() {
            Some(request) => request,
            None => (client.pages(folder.clone(), "")?.after(&self.after, batch), 0),
        };
        match pages.next_page().await? {
            Some(page) => {
                if let Some(last) = page.nodes.last() {
                    self.after.clone_from(&last.name);
                }
                self.request = Some((pages, count + page.nodes.len()));
                (self.nodes, self.next) = (page.nodes.into(), page.next);
            }
            None if count < batch as usize => self.folder = None,
            None => (),
        }
        Ok(())
    }
}

/// The next name of a [`Listing`].
pub enum Next {
    /// The entries of the next name at both moments.
    Pair(Box<Pair>),
    /// The deadline has passed. A new listing can resume after the given name.
    Late(String),
    /// There are no more names.
    End,
}

/// A merged listing of two directories, sorted bytewise by name.
pub struct Listing {
    then: Side,
    now: Side,
    /// The number of names that one request asks for.
    batch: u32,
}

impl Listing {
    /// Creates a listing of the names that sort after `after` in two directories, each read at the moment of its
    /// client. Pass `None` for a directory that does not exist.
    pub fn new([then, now]: [Option<(Client, Target)>; 2], after: &str, batch: u32) -> Self {
        let side = |folder| Side {
            folder,
            request: None,
            after: after.to_owned(),
            nodes: VecDeque::new(),
            next: String::new(),
        };
        let then = side(then);
        let now = side(now);
        Listing { then, now, batch }
    }

    /// Closes the open requests; the listing reopens them when it needs more names. Otherwise a walk of a deep tree
    /// would keep more streams open than a connection allows.
    pub fn pause(&mut self) {
        (self.then.request, self.now.request) = (None, None);
    }

    /// Returns the next name, or [`Next::Late`] if `deadline` passes first. Finding one name can take long, because a
    /// directory's history may contain a million names that did not exist at the listed moment.
    ///
    /// # Errors
    /// Fails if either directory cannot be listed, for example because it is missing or its moment has expired from the
    /// history.
    pub async fn next(&mut self, deadline: Option<Instant>) -> Result<Next, Error> {
        loop {
            let Listing { then, now, batch } = self;
            let order = match (then.nodes.front(), now.nodes.front()) {
                (Some(old), Some(new)) => Some(old.name.cmp(&new.name)),
                (Some(old), None) => now.has_reached(&old.name).then_some(Ordering::Less),
                (None, Some(new)) => then.has_reached(&new.name).then_some(Ordering::Greater),
                (None, None) if then.is_ready() && now.is_ready() => return Ok(Next::End),
                (None, None) => None,
            };
            if let Some(order) = order {
                let old = order.is_le().then(|| then.nodes.pop_front()).flatten();
                let new = order.is_ge().then(|| now.nodes.pop_front()).flatten();
                return Ok(Pair::of(old, new).map_or(Next::End, |pair| Next::Pair(Box::new(pair))));
            }
            let waiting = [&*then, &*now].into_iter().filter(|side| !side.is_ready());
            let reached = waiting.map(|side| side.next.as_str()).min().unwrap_or_default();
            if !reached.is_empty() && deadline.is_some_and(|deadline| Instant::now() > deadline) {
                return Ok(Next::Late(just_before(reached)));
            }
            futures::future::try_join(then.read(*batch), now.read(*batch)).await?;
        }
    }
}

/// A text that sorts directly before `name`.
fn just_before(name: &str) -> String {
    let mut before = name.to_owned();
    if let Some(smaller) = before.pop().and_then(|last| ('\u{1}'..last).next_back()) {
        before.extend([smaller, char::MAX]);
    }
    before
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_name_is_lost_between_two_pages() {
        for (earlier, name) in [
            ("a1zzz", "a2"),
            ("a", "a\u{1}"),
            ("\u{d7ff}é", "\u{e000}"),
            ("a", "a0"),
        ] {
            let before = just_before(name);
            assert!(earlier <= before.as_str() && before.as_str() < name, "{name:?}");
        }
    }

    #[test]
    fn files_are_the_same_only_with_proof() {
        let file = |version, md5: &str| Node {
            version,
            size: 5,
            md5: md5.to_owned(),
            ..Node::default()
        };
        assert_eq!(Pair::Both(file(1, ""), file(1, "")).since(), Since::Same);
        assert_eq!(Pair::Both(file(1, "aa"), file(2, "aa")).since(), Since::Same);
        assert_eq!(Pair::Both(file(1, "aa"), file(2, "bb")).since(), Since::Changed);
        assert_eq!(Pair::Both(file(1, ""), file(2, "")).since(), Since::Changed);
    }
}
