//! Looks up the `s3_actions` of callers, and the names of the owners of buckets and objects. Only the users that a request
//! needs are read, and the answers are cached for [`KNOWN_FOR`].

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::sync::{Arc, MutexGuard, PoisonError};
use std::time::Instant;

use minfs_client::proto::admin::{FindUsersRequest, FindUsersResponse};
use minfs_client::proto::limits::MAX_FOUND_USERS;

use super::error::Result;
use super::session::Store;
use super::settings::known::{KNOWN_FOR, KnownUsers};

impl Store {
    fn fresh_users(&self) -> MutexGuard<'_, KnownUsers> {
        let mut known = self.known_users.lock().unwrap_or_else(PoisonError::into_inner);
        if known.since.is_none_or(|since| since.elapsed() >= KNOWN_FOR) {
            *known = KnownUsers {
                since: Some(Instant::now()),
                ..KnownUsers::default()
            };
        }
        known
    }

    async fn find_names(self: &Arc<Self>, request: FindUsersRequest) -> Result<FindUsersResponse> {
        let request = FindUsersRequest {
            only_names: true,
            ..request
        };
        Ok(self.own_session().client().find_users(request).await?)
    }

    /// Returns whether the cluster has more than one user.
    pub(crate) async fn has_several_users(self: &Arc<Self>) -> Result<bool> {
        if let Some(are_several) = self.fresh_users().are_several {
            return Ok(are_several);
        }
        let first = self
            .find_names(FindUsersRequest {
                limit: 1,
                ..FindUsersRequest::default()
            })
            .await?;
        self.fresh_users().are_several = Some(first.has_more);
        Ok(first.has_more)
    }

    /// Returns those of `names` that users have at this moment.
    pub(crate) async fn existing_users(self: &Arc<Self>, names: &[String]) -> Result<HashSet<String>> {
        let mut existing = HashSet::new();
        for names in names.chunks(MAX_FOUND_USERS) {
            let found = self
                .find_names(FindUsersRequest {
                    names: names.to_vec(),
                    ..FindUsersRequest::default()
                })
                .await?;
            existing.extend(found.users.into_iter().map(|user| user.name));
        }
        Ok(existing)
    }

    /// Returns the `s3_actions` of the user `name` by bucket, or `None` if the cluster has no such user.
    pub(crate) async fn actions_of(
        self: &Arc<Self>,
        name: &str,
    ) -> Result<Option<Arc<BTreeMap<String, String>>>> {
        let asked = {
            let known = self.fresh_users();
            if let Some(actions) = known.names.get(name) {
                return Ok(actions.clone());
            }
            known.since
        };
        let user = self.own_session().client().user(name).await?;
        let actions = user.map(|user| Arc::new(user.s3_actions));
        let mut known = self.fresh_users();
        // A slow answer must not count as fresh for a later period.
        if known.since == asked {
            known.names.insert(name.to_owned(), actions.clone());
        }
        Ok(actions)
    }

    /// Returns the name of a user, if there is one, for each of `uids`.
    pub(crate) async fn names_of(
        self: &Arc<Self>,
        uids: BTreeSet<u32>,
    ) -> Result<HashMap<u32, Option<String>>> {
        let cached = |uid: &u32| Some((*uid, self.fresh_users().by_uid.get(uid)?.clone()));
        let mut names = HashMap::from_iter(uids.iter().filter_map(cached));
        let missing = Vec::from_iter(uids.into_iter().filter(|uid| !names.contains_key(uid)));
        for uids in missing.chunks(MAX_FOUND_USERS) {
            let found = self
                .find_names(FindUsersRequest {
                    uids: uids.to_vec(),
                    ..FindUsersRequest::default()
                })
                .await?;
            let mut new = Vec::from_iter(uids.iter().map(|uid| (*uid, None)));
            new.extend(found.users.into_iter().map(|user| (user.uid, Some(user.name))));
            self.fresh_users().by_uid.extend(new.clone());
            names.extend(new);
        }
        Ok(names)
    }
}
