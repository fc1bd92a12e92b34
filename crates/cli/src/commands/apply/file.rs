//! Parses the setup file of `minfs apply`. Parsing performs every check that needs no cluster, and loads the other
//! files and the secrets that the setup file refers to.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use minfs_client::grants::Grants;
use minfs_client::keys::{TemporaryKey, is_of_sign_on};
use minfs_client::proto::limits::{MAX_GROUPS, MAX_KEYS, check_key_id, check_secret, check_user_name};
use minfs_client::proto::path::CleanPath;
use minfs_client::{NewKey, Quota};
use minfs_daemon::settings::yaml::{self, Document, Secret, Untyped, or_empty};
use minfs_s3::setup::{ActionList, Notification, Quirk, Wanted, truth};
use serde::Deserialize;
use serde_json::Value;

use crate::commands::files::usage::limit;
use crate::commands::history::retention::Keep;
use crate::shared::frontend::{GatewayFiles, named};

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct File {
    #[serde(deserialize_with = "or_empty")]
    users: BTreeMap<String, Option<UserEntry>>,
    #[serde(deserialize_with = "or_empty")]
    buckets: BTreeMap<String, Option<BucketEntry>>,
    #[serde(deserialize_with = "or_empty")]
    directories: BTreeMap<String, Option<DirectoryEntry>>,
    #[serde(deserialize_with = "or_empty")]
    deleted_keys: BTreeSet<String>,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct UserEntry {
    uid: Option<u32>,
    groups: Option<Vec<u32>>,
    #[serde(deserialize_with = "or_empty")]
    grants: Grants,
    prune_grants: bool,
    backup: bool,
    #[serde(deserialize_with = "or_empty")]
    keys: BTreeMap<String, Option<KeyEntry>>,
    #[serde(deserialize_with = "or_empty")]
    s3_actions: BTreeMap<String, ActionList>,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct KeyEntry {
    secret_file: Option<PathBuf>,
    secret_env: Option<String>,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct BucketEntry {
    quota: Option<String>,
    quota_files: Option<String>,
    retention: Option<String>,
    versioning: Option<String>,
    object_lock: Option<bool>,
    lifecycle: Option<Untyped>,
    lifecycle_file: Option<PathBuf>,
    policy: Option<Untyped>,
    policy_file: Option<PathBuf>,
    notifications: Option<Vec<Notification>>,
    like_minio: Option<Untyped>,
    history_as_versions: Option<bool>,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct DirectoryEntry {
    quota: Option<String>,
    quota_files: Option<String>,
    retention: Option<String>,
}

/// The users, buckets and directories that a setup file asks for.
#[derive(Debug)]
pub(crate) struct Setup {
    pub(super) file: PathBuf,
    pub(super) document: Document,
    pub(super) prune: bool,
    pub(super) users: Vec<User>,
    /// The ids of the keys that no user may have.
    pub(super) deleted_keys: BTreeSet<String>,
    /// The buckets and directories, sorted by path, so that a parent comes before its subdirectories.
    pub(super) directories: BTreeMap<String, Directory>,
}

#[derive(Debug)]
pub(super) struct User {
    pub(super) name: String,
    pub(super) uid: Option<u32>,
    pub(super) groups: Option<Vec<u32>>,
    pub(super) grants: Grants,
    /// Whether the user's other grants are revoked even without `--prune`.
    pub(super) prunes_grants: bool,
    pub(super) may_back_up: bool,
    pub(super) s3_actions: BTreeMap<String, ActionList>,
    pub(super) keys: Vec<NewKey>,
    /// The ids of the keys whose secrets cannot be read now, with the reasons.
    pub(super) unreadable: Vec<(String, String)>,
}

#[derive(Debug)]
pub(super) struct Directory {
    /// The name of this directory's entry in the setup file, such as `buckets.photos`.
    pub(super) field: String,
    /// The quota in bytes. It is `None` if the file does not mention the quota, and `Some(None)` if the file sets it to
    /// `none`.
    bytes: Option<Option<u64>>,
    files: Option<Option<u64>>,
    /// The directory's own retention, or `None` if the file does not mention it.
    pub(super) keep: Option<Keep>,
    pub(super) bucket: Option<Wanted>,
    pub(super) like_minio: Option<BTreeSet<Quirk>>,
    pub(super) history_as_versions: Option<bool>,
    /// The error from reading the bucket's lifecycle rules, if any. A server with `--apply` reports the error and
    /// starts anyway.
    pub(super) unreadable_rules: Option<String>,
    /// The error from reading the bucket's policy, if any. If the bucket exists, a server with `--apply` does not
    /// start, because the old policy would stay in force.
    pub(super) unreadable_policy: Option<String>,
}

impl Directory {
    fn new(
        bytes: Option<String>,
        files: Option<String>,
        retention: Option<String>,
        bucket: Option<Wanted>,
    ) -> Result<Self, String> {
        let read = |name, text: Option<String>| {
            text.map(|it| limit(&it).map(|it| it.0).map_err(|why| format!("{name} {why}")))
                .transpose()
        };
        Ok(Directory {
            field: String::new(),
            bytes: read("quota", bytes)?,
            files: read("quota_files", files)?,
            keep: retention
                .map(|it| Keep::parse(&it).map_err(|why| format!("retention {why}")))
                .transpose()?,
            bucket,
            like_minio: None,
            history_as_versions: None,
            unreadable_rules: None,
            unreadable_policy: None,
        })
    }

    /// Returns the quota that the setup file asks for. A limit that the setup file does not mention is taken from
    /// `other`.
    pub(super) fn quota(&self, other: Quota) -> Quota {
        Quota {
            bytes: self.bytes.unwrap_or(other.bytes),
            files: self.files.unwrap_or(other.files),
        }
    }
}

impl Setup {
    /// Returns whether a bucket is to send events to a webhook.
    pub(super) fn has_notifications(&self) -> bool {
        let mut buckets = self.directories.values().filter_map(|it| it.bucket.as_ref());
        buckets.any(|it| it.notifications.as_ref().is_some_and(|rules| !rules.is_empty()))
    }

    /// Reads the setup file that a server was given with `--apply`. Returns `None` if the option is not set.
    pub(crate) fn of_gateway(files: &GatewayFiles, root: &str) -> Result<Option<Self>, String> {
        let read = named(files.apply.as_ref())
            .as_deref()
            .map(|path| Self::read(path, root, files.prune));
        read.transpose().map_err(|why| format!("{why} (--apply)"))
    }

    /// Reads the setup file at `path`. Its buckets are directories directly below `root`. An error names the file, and
    /// the line or the entry.
    pub(super) fn read(path: &Path, root: &str, prune: bool) -> Result<Self, String> {
        let (
            File {
                users,
                buckets,
                directories,
                deleted_keys,
            },
            document,
        ) = yaml::read(path)?;
        let in_entry = |kind: &str, section: &str, name: &str, why: String| {
            let why = document.with_line(&format!("{section}.{name}"), &why);
            format!("{}: the {kind} {name:?}: {why}", path.display())
        };
        let mut setup = Setup {
            document: document.clone(),
            file: path.to_owned(),
            prune,
            users: Vec::new(),
            deleted_keys,
            directories: BTreeMap::new(),
        };
        for (name, entry) in users {
            let entry = entry.unwrap_or_default();
            if let Some(id) = entry.keys.keys().find(|id| setup.deleted_keys.contains(*id)) {
                return Err(in_entry(
                    "user",
                    "users",
                    &name,
                    format!("its key {id} is in deleted_keys"),
                ));
            }
            let user = user(path, &name, entry).map_err(|why| in_entry("user", "users", &name, why))?;
            setup.users.push(user);
        }
        // Create the users with explicit uids first. An automatic uid is higher than all existing ones, so it then
        // cannot collide with them.
        setup.users.sort_by_key(|user| user.uid.is_none());
        for (name, entry) in buckets {
            let added = bucket(path, &document, &name, entry.unwrap_or_default())
                .and_then(|it| setup.add(&format!("{root}/{name}"), format!("buckets.{name}"), it));
            added.map_err(|why| in_entry("bucket", "buckets", &name, why))?;
        }
        for (name, entry) in directories {
            let DirectoryEntry {
                quota,
                quota_files,
                retention,
            } = entry.unwrap_or_default();
            let added = Directory::new(quota, quota_files, retention, None)
                .and_then(|it| setup.add(&name, format!("directories.{name}"), it));
            added.map_err(|why| in_entry("directory", "directories", &name, why))?;
        }
        Ok(setup)
    }

    fn add(&mut self, path: &str, field: String, directory: Directory) -> Result<(), String> {
        let clean = CleanPath::parse(path)
            .ok()
            .filter(|_| path.starts_with('/'))
            .ok_or("it is no absolute path")?;
        self.directories
            .insert(clean.to_string(), Directory { field, ..directory })
            .map_or(Ok(()), |_| Err("it is there twice".to_owned()))
    }
}

fn user(path: &Path, name: &str, entry: UserEntry) -> Result<User, String> {
    check_user_name(name)?;
    if entry
        .groups
        .as_ref()
        .is_some_and(|groups| groups.len() > MAX_GROUPS)
    {
        return Err(format!("it can have {MAX_GROUPS} groups"));
    }
    if entry.keys.len() > MAX_KEYS {
        return Err(format!("it can have {MAX_KEYS} keys"));
    }
    let mut readable = Vec::new();
    let mut unreadable = Vec::new();
    for (id, key) in entry.keys {
        check_key_id(&id)?;
        let KeyEntry {
            secret_file,
            secret_env,
        } = key.unwrap_or_default();
        let in_key = |why: String| format!("keys: {id}: {why}");
        if is_of_sign_on(&id) || TemporaryKey::parse(&id).is_some() {
            return Err(in_key("such ids are for single sign-on".to_owned()));
        }
        let place =
            Secret::of(path, "secret", secret_file.as_deref(), secret_env.as_deref()).map_err(in_key)?;
        let place = place.ok_or_else(|| in_key("it needs secret_file or secret_env".to_owned()))?;
        match place
            .read()
            .and_then(|secret| check_secret(&secret).map(|()| secret))
            .map_err(in_key)
        {
            Ok(secret) => readable.push(NewKey { id, secret }),
            Err(why) => unreadable.push((id, why)),
        }
    }
    Ok(User {
        name: name.to_owned(),
        uid: entry.uid,
        groups: entry.groups,
        grants: entry.grants,
        prunes_grants: entry.prune_grants,
        may_back_up: entry.backup,
        s3_actions: entry.s3_actions,
        keys: readable,
        unreadable,
    })
}

/// Parses the setting `like_minio`: `true`, `false`, or a list.
fn quirks(typed: Value) -> Result<BTreeSet<Quirk>, String> {
    match typed.as_bool().or_else(|| truth(typed.as_str()?)) {
        Some(true) => Ok(Quirk::ALL.into()),
        Some(false) => Ok(BTreeSet::new()),
        None => {
            serde_json::from_value(typed).map_err(|why| format!("like_minio is true, false or a list: {why}"))
        }
    }
}

fn bucket(path: &Path, document: &Document, name: &str, entry: BucketEntry) -> Result<Directory, String> {
    if !minfs_s3::is_bucket_name(name) {
        return Err(
            "its name must have only letters, digits, -, _ and ., and begin with a letter or a digit"
                .to_owned(),
        );
    }
    let value_of = |field: Untyped| document.value_of(&field);
    let load = |name: &str, inline: Option<Value>, file: Option<PathBuf>| match (inline, file) {
        (Some(_), Some(_)) => Err(format!("{name} and {name}_file exclude each other")),
        (None, Some(file)) => {
            yaml::read(&yaml::beside(path, &file)).map(|(root, other)| Some(other.value_of(&root)))
        }
        (Some(Value::String(text)), None) => {
            let read = serde_json::from_str(&text).map(Some);
            read.map_err(|why| format!("{name} is no JSON ({why}). A file is named in {name}_file"))
        }
        (inline, None) => Ok(inline),
    };
    let versioning = entry
        .versioning
        .map(|word| match word.to_ascii_lowercase().as_str() {
            "enabled" => Ok(true),
            "suspended" => Ok(false),
            _ => truth(&word).ok_or(format!("versioning is true or false, and not {word:?}")),
        });
    let lifecycle = load("lifecycle", entry.lifecycle.map(value_of), entry.lifecycle_file);
    let policy = load("policy", entry.policy.map(value_of), entry.policy_file);
    let wanted = Wanted {
        versioning: versioning.transpose()?,
        object_lock: entry.object_lock,
        lifecycle: lifecycle.clone().unwrap_or_default(),
        policy: policy.clone().unwrap_or_default(),
        notifications: entry.notifications,
    };
    Ok(Directory {
        like_minio: entry.like_minio.map(value_of).map(quirks).transpose()?,
        history_as_versions: entry.history_as_versions,
        unreadable_rules: lifecycle.err(),
        unreadable_policy: policy.err(),
        ..Directory::new(entry.quota, entry.quota_files, entry.retention, Some(wanted))?
    })
}
