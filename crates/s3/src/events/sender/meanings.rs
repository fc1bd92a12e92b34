//! Works out which object keys have changed when the watch reports a changed path. This module only reads from the
//! cluster.

use std::collections::BTreeMap;

use futures::{FutureExt, StreamExt, TryStreamExt, stream};
use minfs_client::proto::objects::object_keys::{MAX_KEY_BYTES, key_of};
use minfs_client::{ChangedPath, Error, Kind, Node, Result, Version};

use super::{AT_ONCE, Name, Sender};
use crate::events::changes::{KeyChange, is_same_object};
use crate::store::attributes::stored_at;
use crate::store::changes::delete::{ERASED, ERASED_ID, EVENTS};

/// The effect of a changed path on the keys of its bucket.
pub(super) enum PathMeaning {
    Key(Box<KeyChange>),
    /// Any key with this prefix may have changed. The flag is [`ChangedPath::had_content`].
    Prefix(Name, bool),
}

impl Sender<'_> {
    /// Returns whether the same directory has been at `path` ever since the cursor. If so, only its attributes have
    /// changed.
    pub(super) async fn is_unchanged(&self, path: &str, node: Option<&Node>) -> Result<bool> {
        let Some(node) = node.filter(|node| node.kind() == Kind::Directory) else {
            return Ok(false);
        };
        let target = self.session.bucket_path(path);
        let after = self.after();
        let versions = match self.client.newest_versions(&target, 16).await {
            Err(error) if error.is_user_mistake() => return Ok(false),
            versions => versions?,
        };
        let mut since = 0;
        for version in versions.iter().rev() {
            match version
                .node
                .as_ref()
                .filter(|it| version.until == since && is_same_object(it, node))
            {
                Some(earlier) if earlier.version <= after => return Ok(true),
                Some(earlier) => since = earlier.version,
                None => break,
            }
        }
        Ok(false)
    }

    pub(super) async fn meaning_of(
        &self,
        ChangedPath {
            path,
            node,
            had_content,
        }: ChangedPath,
    ) -> Result<Vec<PathMeaning>> {
        let (bucket, rest) = path.split_once('/').unwrap_or_default();
        let keys = key_of(rest)
            .zip(key_of(&format!("{rest}/%")))
            .filter(|_| self.buckets.contains_key(bucket));
        let Some((key, prefix)) = keys.filter(|(key, _)| (1..=MAX_KEY_BYTES).contains(&key.len())) else {
            return Ok(Vec::new());
        };
        let after = self.after();
        let file = node.as_ref().filter(|node| node.kind() == Kind::File);
        let change = |node, stamp| {
            PathMeaning::Key(Box::new(KeyChange {
                bucket: bucket.to_owned(),
                key: key.clone(),
                node,
                stamp,
            }))
        };
        let folder = PathMeaning::Prefix((bucket.to_owned(), prefix.clone()), had_content);
        // The usual case is a newly stored file, which needs no further request to the cluster.
        if let Some(file) = file.filter(|file| stored_at(file) > after) {
            let created = change(Some(file.clone()), stored_at(file));
            return Ok([created]
                .into_iter()
                .chain(had_content.then_some(folder))
                .collect());
        }
        if self.is_unchanged(&path, node.as_ref()).await? {
            return Ok(Vec::new());
        }
        let last = self
            .listing(bucket, &key, false, 8)
            .of_prefix(&self.client)
            .await?;
        let has_keys = had_content
            || file.is_none()
                && self
                    .listing(bucket, &prefix, false, 1)
                    .has_any(&self.client)
                    .await?;
        let mut found = Vec::from_iter(has_keys.then_some(folder));
        match last {
            Some(last) if last.stamp > after => found.push(PathMeaning::Key(last.into())),
            // Only the entry's attributes have changed, which causes no event.
            _ if node.as_ref().is_some_and(|node| node.version > after) => (),
            // The path was a directory. Test `has_keys` too, because the history of a directory cannot be queried once
            // its parent is also gone.
            None if has_keys || self.was_directory(&path).await? => (),
            // The change has left no trace: a file was deleted forever.
            _ => found.push(PathMeaning::Key(self.present_state(bucket, &key).await?.into())),
        }
        Ok(found)
    }

    async fn present_state(&self, bucket: &str, key: &str) -> Result<KeyChange> {
        let stamp = self.client.last_change(self.root()).await?.number();
        let last = self
            .listing(bucket, key, false, 8)
            .of_prefix(&self.client)
            .await?;
        let bucket = bucket.to_owned();
        let key = key.to_owned();
        Ok(KeyChange {
            bucket,
            key,
            node: last.and_then(|last| last.node),
            stamp,
        })
    }

    /// Returns the present state of the keys that had a version permanently deleted since the cursor. Each key comes
    /// with the ids of its deleted versions.
    pub(super) async fn erased(&self) -> Result<Vec<(KeyChange, Vec<String>)>> {
        let path = format!("{}/{ERASED}", self.session.bucket_path(EVENTS));
        let after = self.after();
        let reaches_back = move |versions: &[Version]| versions.iter().any(|it| it.until <= after);
        let traces = match self
            .client
            .recent_history(path.as_str().into(), 16, reaches_back)
            .await
        {
            Err(Error::NotFound(_)) => Vec::new(),
            traces => traces?,
        };
        let mut names = BTreeMap::<Name, Vec<String>>::new();
        for mut node in traces
            .into_iter()
            .filter(|it| it.until > after)
            .filter_map(|it| it.node)
        {
            let [name, id] = [ERASED, ERASED_ID].map(|it| String::from_utf8(node.extended.remove(it)?).ok());
            if let Some((bucket, key)) = name.as_ref().and_then(|name| name.split_once('/'))
                && self.buckets.contains_key(bucket)
            {
                names
                    .entry((bucket.to_owned(), key.to_owned()))
                    .or_default()
                    .extend(id);
            }
        }
        let states = Vec::from_iter(
            names
                .keys()
                .map(|(bucket, key)| self.present_state(bucket, key).boxed()),
        );
        let states: Vec<_> = stream::iter(states).buffered(AT_ONCE).try_collect().await?;
        Ok(states.into_iter().zip(names.into_values()).collect())
    }

    async fn was_directory(&self, path: &str) -> Result<bool> {
        match self
            .client
            .newest_versions(&self.session.bucket_path(path), 1)
            .await
        {
            Err(error) if error.is_user_mistake() => Ok(false),
            last => Ok(last?
                .iter()
                .filter_map(|it| it.node.as_ref())
                .any(|node| node.kind() != Kind::File)),
        }
    }
}
