//! A path at a point in time, and the URLs of the pages that show it.
//!
//! Invariant: every URL is relative, and has no slash before its query. So the console works under any path prefix of a
//! proxy, and no browser or proxy normalizes a file name such as `a%2Fb`.

use minfs_client::proto::path::CleanPath;
use minfs_client::tree::{Mode, Plan, TreePath};
use minfs_client::{Client, Error, Kind, Moment, Node, Target, Version};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};

use crate::text::{Time, shown};

const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'/')
    .remove(b'.')
    .remove(b'-')
    .remove(b'_');

/// Follows the number of a moment at which the file had another path.
pub(crate) const FORMER: &str = "-former";

/// Percent-encodes a value for use in a query.
pub(crate) fn encode(value: &str) -> String {
    utf8_percent_encode(value, ESCAPED).to_string()
}

#[derive(Clone, Debug)]
pub(crate) struct PageLocation {
    pub path: CleanPath,
    pub at: Moment,
    /// Where the file was at that moment, if it has come to `path` later.
    pub former: Option<TreePath>,
}

impl PageLocation {
    pub(crate) fn new(path: CleanPath, at: Moment) -> PageLocation {
        PageLocation {
            path,
            at,
            former: None,
        }
    }

    pub(crate) fn at(&self, at: Moment) -> PageLocation {
        PageLocation::new(self.path.clone(), at)
    }

    /// Returns the place of a `version` from the timeline of this path.
    pub(crate) fn of_version(&self, version: &Version) -> PageLocation {
        PageLocation {
            former: version
                .is_former
                .then(|| TreePath::of_version(self.path.as_str(), version)),
            ..self.at(Moment::of_change(version.at))
        }
    }

    /// Returns the place that the file at this path had at this moment, before it or one of its folders was renamed.
    pub(crate) async fn before_rename(&self, client: &Client) -> crate::failure::Result<PageLocation> {
        let version = client.former_version(self.path.as_str().into(), self.at).await?;
        let is_file = |version: &Version| version.node.as_ref().is_some_and(|it| it.kind() == Kind::File);
        let missing = || Error::NotFound(format!("the history has no such version of {}", self.path));
        Ok(self.of_version(&version.filter(is_file).ok_or_else(missing)?))
    }

    /// Returns what a request must name to read this place.
    pub(crate) fn target(&self) -> Target {
        match &self.former {
            Some(former) => former.target.clone(),
            None => self.path.as_str().into(),
        }
    }

    /// Returns the path that the file had at that moment, if that is known to be another one.
    pub(crate) fn former_path(&self) -> Option<String> {
        let former = self.former.as_ref().filter(|it| it.path != self.path.as_str())?;
        Some(shown(&former.path).into_owned())
    }

    pub(crate) fn present(&self) -> PageLocation {
        self.at(Moment::PRESENT)
    }

    pub(crate) fn is_past(&self) -> bool {
        self.at != Moment::PRESENT
    }

    pub(crate) fn time(&self) -> Time {
        Time(self.at.unix_ms())
    }

    pub(crate) fn child(&self, name: &str) -> PageLocation {
        PageLocation::new(self.path.child(name), self.at)
    }

    /// Returns the parent folder. The root is its own parent. If this refers to a specific version of a file, or to
    /// one under a former path, the parent is the folder in the present.
    pub(crate) fn parent(&self) -> PageLocation {
        let path = self
            .path
            .split_last()
            .map_or_else(CleanPath::root, |(parent, _)| parent);
        if self.at.version().is_some() || self.former.is_some() {
            return PageLocation::new(path, Moment::PRESENT);
        }
        PageLocation::new(path, self.at)
    }

    /// Returns the last component of the path, or an empty string for the root.
    pub(crate) fn name(&self) -> &str {
        self.path.names().last().unwrap_or_default()
    }

    pub(crate) fn title(&self) -> String {
        if self.path.is_root() {
            "All files".to_owned()
        } else {
            shown(self.name()).into_owned()
        }
    }

    /// Returns all parent folders, starting with the root.
    pub(crate) fn ancestors(&self) -> Vec<PageLocation> {
        let above = |place: &PageLocation| (!place.path.is_root()).then(|| place.parent());
        let mut ancestors: Vec<_> = std::iter::successors(above(self), above).collect();
        ancestors.reverse();
        ancestors
    }

    /// Returns the value of a parameter that selects this version of the file.
    pub(crate) fn version(&self) -> String {
        match self.former {
            Some(_) => format!("{}{FORMER}", self.at.number()),
            None if self.is_past() => self.at.number().to_string(),
            None => String::new(),
        }
    }

    pub(crate) fn url(&self, view: &str) -> String {
        let path = encode(self.path.as_str());
        if self.is_past() {
            format!("{view}?path={path}&at={}", self.version())
        } else {
            format!("{view}?path={path}")
        }
    }

    /// Returns the entry at this path and moment, or `None` if there is none. A symbolic link is not followed.
    pub(crate) async fn find(&self, client: &Client) -> Result<Option<Node>, Error> {
        client.at(self.at).find(self.target()).await
    }

    /// Returns this folder as one of the two sides that a [`Listing`](minfs_client::tree::Listing) compares.
    pub(crate) fn side(&self, client: &Client) -> (Client, Target) {
        (client.at(self.at), self.path.as_str().into())
    }

    /// Returns a plan that restores this path to its state at this moment.
    pub(crate) fn restore(&self, client: &Client, mode: Mode) -> Plan<'static> {
        let from = self.former.clone().unwrap_or_else(|| self.path.as_str().into());
        let mut plan = Plan::new(&client.at(self.at), from, self.path.as_str(), mode);
        // A browser waits for the answer, so a large restore reads only the first of its versions.
        plan.verify_for = std::time::Duration::from_secs(20);
        plan
    }

    /// Returns the entry at this path and moment, and fails if there is none. A symbolic link is not followed.
    pub(crate) async fn stat(&self, client: &Client) -> Result<Node, Error> {
        client.at(self.at).stat_link(self.target()).await
    }
}
