//! Answers `FindUsers` from a list. A MetaServer does so for a caller who sees only one user, and a client does so for
//! a MetaServer that has only `ListUsers`.

use std::path::Path;

use crate::admin::{FindUsersRequest, FindUsersResponse, User};
use crate::limits::MAX_FOUND_USERS;

impl FindUsersRequest {
    /// The maximum number of users in the page that this request asks for. It is 0 if the request names its users.
    pub fn page_size(&self) -> usize {
        if self.names.is_empty() && self.uids.is_empty() {
            MAX_FOUND_USERS.min(self.limit as usize)
        } else {
            0
        }
    }

    /// Returns the users and the granted paths that this request finds among `users`, which are sorted by name.
    pub fn among(&self, mut users: Vec<User>) -> FindUsersResponse {
        let paths = users
            .iter()
            .flat_map(|user| &user.grants)
            .map(|grant| &grant.path);
        let granted_paths = paths
            .filter(|path| !self.below.is_empty() && Path::new(path).starts_with(&self.below))
            .cloned()
            .collect();
        let mut has_more = false;
        match self.page_size() {
            0 => users.retain(|user| self.names.contains(&user.name) || self.uids.contains(&user.uid)),
            size => {
                users.retain(|user| user.name > self.after);
                has_more = users.len() > size;
                users.truncate(size);
            }
        }
        FindUsersResponse {
            users,
            has_more,
            granted_paths,
            ..FindUsersResponse::default()
        }
    }
}
