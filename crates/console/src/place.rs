//! A path at a point in time, and the URLs of the pages that show it.
//!
//! Invariant: every URL is relative, and has no slash before its query. So the console works under any path prefix of a
//! proxy, and no browser or proxy normalizes a file name such as `a%2Fb`.

use minfs_client::proto::path::CleanPath;
use minfs_client::tree::{Mode, Plan};
use minfs_client::{Client, Error, Moment, Node, Target};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};

use crate::text::{Time, shown};

const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'/')
    .remove(b'.')
    .remove(b'-')
    .remove(b'_');

/// Percent-encodes a value for use in a query.
pub(crate) fn encode(value: &str) -> String {
    utf8_percent_encode(value, ESCAPED).to_string()
}

#[derive(Clone, Debug)]
pub(crate) struct PageLocation {
    pub path: CleanPath,
    pub at: Moment,
}

impl PageLocation {
    pub(crate) fn at(&self, at: Moment) -> PageLocation {
        let path = self.path.clone();
        PageLocation { path, at }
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
        let path = self.path.child(name);
        PageLocation { path, at: self.at }
    }

    /// Returns the parent folder. The root is its own parent. If this refers to a specific version of a file, the
    /// parent is the folder in the present.
    pub(crate) fn parent(&self) -> PageLocation {
        let path = self
            .path
            .split_last()
            .map_or_else(CleanPath::root, |(parent, _)| parent);
        let at = self.at.version().map_or(self.at, |_| Moment::PRESENT);
        PageLocation { path, at }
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

    pub(crate) fn url(&self, view: &str) -> String {
        let path = encode(self.path.as_str());
        if self.is_past() {
            format!("{view}?path={path}&at={}", self.at.number())
        } else {
            format!("{view}?path={path}")
        }
    }

    /// Returns the entry at this path and moment, or `None` if there is none. A symbolic link is not followed.
    pub(crate) async fn find(&self, client: &Client) -> Result<Option<Node>, Error> {
        client.at(self.at).find(self.path.as_str()).await
    }

    /// Returns this folder as one of the two sides that a [`Listing`](minfs_client::tree::Listing) compares.
    pub(crate) fn side(&self, client: &Client) -> (Client, Target) {
        (client.at(self.at), self.path.as_str().into())
    }

    /// Returns a plan that restores this path to its state at this moment.
    pub(crate) fn restore(&self, client: &Client, mode: Mode) -> Plan<'static> {
        let mut plan = Plan::new(&client.at(self.at), self.path.as_str(), self.path.as_str(), mode);
        // A browser waits for the answer, so a large restore reads only the first of its versions.
        plan.verify_for = std::time::Duration::from_secs(20);
        plan
    }

    /// Returns the entry at this path and moment, and fails if there is none. A symbolic link is not followed.
    pub(crate) async fn stat(&self, client: &Client) -> Result<Node, Error> {
        client.at(self.at).stat_link(self.path.as_str()).await
    }
}
