//! Notifies a program when a point-in-time read returns a *stand-in*: a later version of a file, in place of a
//! short-lived version that the history has discarded.
//!
//! Every read of a node goes through [`Client::check_for_stand_in`], so no stand-in goes unreported.

use std::fmt;
use std::sync::Arc;

use minfs_proto::v1::{Node, Target};

use super::Client;

type Callback = dyn Fn(&Target, &Node) + Send + Sync;

/// The callback that [`Client::on_stand_in`] installs.
#[derive(Clone)]
pub(super) struct Observer(Arc<Callback>);

impl fmt::Debug for Observer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Observer")
    }
}

impl Client {
    /// Returns a client that calls `observer` whenever a point-in-time read returns a later version of a file, because
    /// the history has discarded the exact version. See [`Moment::stand_in`](crate::Moment::stand_in).
    ///
    /// The observer sees reads of attributes, listings and content, including reads through
    /// [`Files`](crate::files::Files) and through clients derived from the returned client. A file that is read twice
    /// is reported twice. [`Self::copy`] does not read its source, so call [`Self::stat_link`] first to check it. The
    /// observer replaces any earlier observer.
    ///
    /// ```
    /// # use minfs_client::{Client, Moment};
    /// # async fn example(client: Client, noon: Moment) -> minfs_client::Result<()> {
    /// let client = client.on_stand_in(|file, _node| eprintln!("{} is a later version", file.path));
    /// client.at(noon).list("/reports").await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn on_stand_in(&self, observer: impl Fn(&Target, &Node) + Send + Sync + 'static) -> Self {
        let mut client = self.clone();
        client.stand_ins = Some(Observer(Arc::new(observer)));
        client
    }

    /// Calls the observer if `node`, which was just read, is a stand-in: a later version that was returned in place of
    /// a discarded version.
    pub(super) fn check_for_stand_in(&self, node: &Node, target: impl FnOnce() -> Target) {
        if let Some(Observer(observer)) = &self.stand_ins
            && self.moment().stand_in(node).is_some()
        {
            observer(&target(), node);
        }
    }
}
