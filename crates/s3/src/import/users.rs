//! Reads the files of `mc admin cluster iam export`, and finds the users, keys and grants that MinFS can take over.

use std::collections::BTreeMap;

use minfs_client::NewKey;
use minfs_client::keys::is_of_sign_on;
use minfs_client::proto::admin::Right;
use minfs_client::proto::limits::{MAX_GRANTS, MAX_KEYS, check_key_id, check_secret};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::grants::Policies;
use super::source::milliseconds;
use crate::policy::document::list_of;

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Account {
    secret_key: String,
    status: String,
    /// The other fields belong to service accounts.
    parent: Option<String>,
    #[serde(default)]
    session_policy: Value,
    expiration: Option<String>,
}

#[derive(Deserialize)]
struct Group {
    status: String,
    members: Option<Vec<String>>,
}

#[derive(Deserialize)]
struct Mapping {
    /// The names of the attached policies, separated by commas.
    policy: String,
}

/// MinIO's users, groups, policies and service accounts.
pub struct Export {
    users: BTreeMap<String, Account>,
    service_accounts: BTreeMap<String, Account>,
    groups: BTreeMap<String, Group>,
    policies: BTreeMap<String, Value>,
    of_users: BTreeMap<String, Mapping>,
    of_groups: BTreeMap<String, Mapping>,
    of_sign_on: BTreeMap<String, Mapping>,
}

/// A user that MinFS can have.
pub struct User {
    /// The keys, with their secrets. The id of the first one is the user's name at MinIO.
    pub keys: Vec<NewKey>,
    /// The rights, by path below the buckets' directory.
    pub grants: BTreeMap<String, Right>,
    /// The allowed S3 actions, for each bucket in which the grants would allow more.
    pub actions: BTreeMap<String, Vec<&'static str>>,
}

/// The users that come across, and what does not, with the reason.
pub type Translated = (Vec<User>, Vec<(String, String)>);

fn is_on(status: &str) -> bool {
    ["enabled", "on"].contains(&status)
}

impl Export {
    /// Parses the files of an export, by name without their directory.
    ///
    /// # Errors
    /// Fails if a file is missing or not understood. Without it, a `Deny` could be overlooked.
    pub fn parse(files: &BTreeMap<String, Vec<u8>>) -> Result<Export, String> {
        fn read<T: DeserializeOwned + Default>(
            files: &BTreeMap<String, Vec<u8>>,
            name: &str,
        ) -> Result<T, String> {
            let json = files.get(name).ok_or_else(|| {
                format!("it has no {name}, so it is not from `mc admin cluster iam export`")
            })?;
            serde_json::from_slice(json)
                .map(Option::unwrap_or_default)
                .map_err(|why| format!("{name}: {why}"))
        }
        Ok(Export {
            users: read(files, "users.json")?,
            service_accounts: read(files, "svcaccts.json")?,
            groups: read(files, "groups.json")?,
            policies: read(files, "policies.json")?,
            of_users: read(files, "user_mappings.json")?,
            of_groups: read(files, "group_mappings.json")?,
            of_sign_on: read(files, "stsuser_mappings.json").unwrap_or_default(),
        })
    }

    /// Returns the statements of all policies of a user and of the user's groups.
    fn statements(&self, user: &str) -> Result<Vec<&Value>, String> {
        let mut mappings = Vec::from_iter(self.of_users.get(user));
        for (name, group) in &self.groups {
            if !group.members.iter().flatten().any(|member| member == user) {
                continue;
            }
            if !is_on(&group.status) {
                // Some releases of MinIO then deny the member everything.
                return Err(format!("its group {name} is disabled"));
            }
            mappings.extend(self.of_groups.get(name));
        }
        let names = mappings.into_iter().flat_map(|mapping| mapping.policy.split(','));
        let policies = names.filter_map(|name| self.policies.get(name.trim()));
        Ok(policies
            .flat_map(|policy| list_of(&policy["Statement"]))
            .collect())
    }

    fn policies<'a>(
        &'a self,
        id: &'a str,
        account: &'a Account,
        root: (&str, &'a Value),
    ) -> Result<Policies<'a>, String> {
        let user = account.parent.as_deref().unwrap_or(id);
        if !is_on(&account.status) || self.users.get(user).is_some_and(|parent| !is_on(&parent.status)) {
            return Err("it is disabled".to_owned());
        }
        if let Some(date) = account
            .expiration
            .as_ref()
            .filter(|date| !milliseconds(date).is_ok_and(|ms| ms <= 0))
        {
            return Err(format!("it expires at {date}, and a key of MinFS would not"));
        }
        check_key_id(id)?;
        check_secret(&account.secret_key)?;
        if is_of_sign_on(id) || account.secret_key.trim() != account.secret_key {
            return Err("MinFS reserves its id, or its secret begins or ends with a space".to_owned());
        }
        let mut sets = match self.users.get(user) {
            Some(_) => vec![self.statements(user)?],
            None if user == root.0 => vec![vec![root.1]],
            None => {
                return Err(format!(
                    "it belongs to {user}, who is neither in the export nor the root user that runs this import"
                ));
            }
        };
        sets.extend(
            account
                .session_policy
                .get("Statement")
                .filter(|it| !it.is_null())
                .map(|it| list_of(it).iter().collect()),
        );
        Ok(Policies { user, sets })
    }

    /// Translates all users and service accounts. `buckets` are those of the source. `key_id` reads the source, and is
    /// taken for the root user unless the export has it.
    pub fn translate(&self, buckets: &[String], key_id: &str) -> Translated {
        let everything = json!({"Effect": "Allow", "Action": "s3:*", "Resource": "*"});
        let mut users = BTreeMap::<&str, User>::new();
        let mut problems = Vec::new();
        for (id, account) in self.users.iter().chain(&self.service_accounts) {
            let what = format!(
                "{} {id}",
                if account.parent.is_some() {
                    "service account"
                } else {
                    "user"
                }
            );
            let policies = match self.policies(id, account, (key_id, &everything)) {
                Ok(policies) => policies,
                Err(why) => {
                    problems.push((what, why));
                    continue;
                }
            };
            let key = NewKey {
                id: id.clone(),
                secret: account.secret_key.clone(),
            };
            if let Some(parent) = users
                .get_mut(policies.user)
                .filter(|it| policies.sets.len() == 1 && it.keys.len() < MAX_KEYS)
            {
                parent.keys.push(key);
                continue;
            }
            let mut found = policies.translate(buckets);
            while found.grants.len() > MAX_GRANTS
                && let Some((path, _)) = found.grants.pop_last()
            {
                found
                    .lost
                    .insert(format!("the rights at {path}, beyond {MAX_GRANTS} grants"));
            }
            problems.extend(
                found
                    .lost
                    .iter()
                    .map(|lost| (what.clone(), format!("no grant gives just this: {lost}"))),
            );
            users.insert(
                id,
                User {
                    keys: vec![key],
                    grants: found.grants,
                    actions: found.actions,
                },
            );
        }
        let advice = "this user comes from LDAP or OpenID: see --sign-on";
        problems.extend(
            self.of_sign_on
                .keys()
                .map(|name| (format!("user {name}"), advice.to_owned())),
        );
        (users.into_values().collect(), problems)
    }
}
