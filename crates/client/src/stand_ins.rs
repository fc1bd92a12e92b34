//! Tells a program when a read of the past gives a stand-in: a later version in place of one that was thinned out.
//!
//! Every read of a node goes through [`Client::check_for_stand_in`], so no reader can miss one.

use std::fmt;
use std::sync::Arc;

use minfs_proto::v1::{Node, Target};

use super::Client;

type Callback = dyn Fn(&Target, &Node) + Send + Sync;

/// See [`Client::on_stand_in`].
#[derive(Clone)]
pub(super) struct Observer(Arc<Callback>);

impl fmt::Debug for Observer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Observer")
    }
}

impl Client {
    /// The same client, which calls `observer` whenever a read of the past gives a stand-in, see
    /// [`Moment::stand_in`](crate::Moment::stand_in). That covers attributes, listings and contents, also those that
    /// [`Files`](crate::files::Files) reads, and clients that are made from this one. A file that is read twice is reported
    /// twice. [`Self::copy`] reads nothing: call [`Self::stat_link`] before it. An earlier observer is replaced.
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

    /// Tells the observer if `node`, which was just read, is a stand-in.
    pub(super) fn check_for_stand_in(&self, node: &Node, target: impl FnOnce() -> Target) {
        if let Some(Observer(observer)) = &self.stand_ins
            && self.moment().stand_in(node).is_some()
        {
            observer(&target(), node);
        }
    }
}
