//! Reads the archive of `mc admin cluster iam export`, and writes its users as a file for `minfs apply`.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use minfs_client::grants::word;
use minfs_client::proto::admin::{self, Right};
use minfs_client::proto::limits::check_user_name;
use minfs_daemon::disk::durable;
use minfs_s3::import::Options;
use minfs_s3::import::users::{Export, User};
use serde_json::json;

use super::tally::Tally;
use crate::shared::failure::{Failure, local_failure};
use crate::shared::frontend::ADMINISTRATOR;
use crate::shared::terminal::output::{counted, name_of};

/// The most bytes that are unpacked from an export.
const MAX_EXPORT: u64 = 64 << 20;

pub(super) fn read_export(path: &Path) -> Result<Export, Failure> {
    let file = File::open(path).map_err(|error| local_failure(path, error))?;
    let files =
        unpack(file).map_err(|why| format!("it is not the archive of `mc admin cluster iam export`: {why}"));
    files
        .and_then(|files| Export::parse(&files))
        .map_err(|why| Failure::Usage(format!("{}: {why}", path.display())))
}

fn unpack(file: File) -> io::Result<BTreeMap<String, Vec<u8>>> {
    let mut archive = zip::ZipArchive::new(file)?;
    let mut files = BTreeMap::new();
    let mut left = MAX_EXPORT;
    for index in 0..archive.len() {
        let member = archive.by_index(index)?;
        let name = name_of(&String::from_utf8_lossy(member.name_raw())).to_owned();
        left -= member.take(left).read_to_end(files.entry(name).or_default())? as u64;
    }
    Ok(files)
}

/// The file for `minfs apply`, and the files with the secrets that it names.
pub(super) struct UsersFile<'a> {
    path: &'a Path,
    text: String,
    copy: PathBuf,
    secrets: Vec<(PathBuf, &'a str)>,
    notes: Vec<String>,
    count: usize,
}

impl<'a> UsersFile<'a> {
    /// `present` are the cluster's users, and `root` is the directory of the buckets.
    pub(super) fn new(path: &'a Path, users: &'a [User], present: &[admin::User], root: &str) -> Self {
        let directory = format!(
            "{}.secrets",
            path.file_stem().unwrap_or_default().to_string_lossy()
        );
        let text = "# Written by `minfs import`. Check the grants, and then run `minfs apply` with this file.\nusers:\n".to_owned();
        let mut file = UsersFile {
            path,
            text,
            secrets: Vec::new(),
            copy: path.with_file_name(format!("{directory}/as-written.yaml")),
            notes: Vec::new(),
            count: users.len(),
        };
        let mut taken = BTreeSet::from_iter(present.iter().map(|user| user.name.clone()));
        taken.insert(ADMINISTRATOR.to_owned());
        let mut writers = Vec::new();
        for user in users {
            let id = &user.keys[0].id;
            // Choose a new name if another user has this one. Otherwise the imported key would get that user's rights.
            let holder = holder_of(id, users, present);
            let name = holder.map_or_else(|| new_name(id, &mut taken), |holder| holder.name.clone());
            if name != *id {
                file.notes.push(format!(
                    "MinIO's user {id} is called {name} at MinFS, and keeps its key"
                ));
            }
            // A JSON string is valid YAML, whatever it contains.
            file.text += &format!("  {}:\n    prune_grants: true\n    grants:\n", json!(name));
            for (below, right) in &user.grants {
                let path = path_below(root, below);
                file.text += &format!("      {}: {}\n", json!(path), word(*right));
            }
            // A limit that the file omits would stay, although MinIO has lifted it since an earlier import.
            let mut limits = user.actions.clone();
            for bucket in holder.iter().flat_map(|holder| holder.s3_actions.keys()) {
                let is_granted = |below: &String| below.split('/').nth(1).is_none_or(|name| name == bucket);
                if user.grants.keys().any(is_granted) && !limits.contains_key(bucket) {
                    limits.insert(bucket.clone(), vec![r#""*""#]);
                    file.notes.push(format!(
                        "the users file lifts the s3_actions of {name} on {bucket}, because MinIO has no such limit"
                    ));
                }
            }
            if !limits.is_empty() {
                file.text += "    s3_actions:\n";
            }
            for (bucket, actions) in &limits {
                file.text += &format!("      {}: [{}]\n", json!(bucket), actions.join(", "));
            }
            file.text += "    keys:\n";
            for key in &user.keys {
                let secret_file = secret_file(&directory, &key.id);
                file.text += &format!(
                    "      {}: {{secret_file: {}}}\n",
                    json!(key.id),
                    json!(secret_file)
                );
                file.secrets.push((path.with_file_name(secret_file), &key.secret));
            }
            writers.extend(
                user.grants
                    .values()
                    .any(|right| *right == Right::Write)
                    .then_some(name),
            );
        }
        if !writers.is_empty() {
            file.notes.push(format!("unlike at MinIO, the right `write` does not delete single versions, end legal holds or configure buckets. That affects {}", writers.join(", ")));
        }
        let mut paths = users.iter().flat_map(|user| user.grants.keys());
        if let Some(folder) = paths.find(|path| path.matches('/').count() > 1) {
            file.notes.push(format!(
                "unlike at MinIO, a grant on a folder such as {folder}/ also covers a new object {folder}"
            ));
        }
        file.find_outdated(&directory, users, present, root);
        file
    }

    /// Finds the keys and the grants that an earlier file has created, and that MinIO has taken away since. The new file
    /// removes them.
    fn find_outdated(&mut self, directory: &str, users: &[User], present: &[admin::User], root: &str) {
        let mut ended = Vec::new();
        for holder in present {
            let name = &holder.name;
            let known = ended.len();
            for id in holder.keys.iter().map(|key| &key.id) {
                let is_imported = |user: &User| user.keys.iter().any(|key| key.id == *id);
                let was_imported = self.path.with_file_name(secret_file(directory, id)).exists();
                if was_imported && !users.iter().any(is_imported) {
                    self.notes.push(format!(
                        "the users file deletes the key {id} of {name}, because it has ended at MinIO"
                    ));
                    ended.push(id);
                }
            }
            let is_holder = |user: &User| holder_of(&user.keys[0].id, users, present) == Some(holder);
            if ended.len() > known && !users.iter().any(is_holder) {
                self.notes.push(format!(
                    "the users file revokes all grants and keys of {name}, who has no key at MinIO"
                ));
                self.text += &format!("  {}:\n    prune_grants: true\n", json!(name));
                // She may have made other keys meanwhile, and a bucket policy may name her.
                ended.truncate(known);
                ended.extend(holder.keys.iter().map(|key| &key.id));
            }
        }
        if !ended.is_empty() {
            self.text += &format!("deleted_keys: {}\n", json!(ended));
        }
        for user in users {
            let Some(holder) = holder_of(&user.keys[0].id, users, present) else {
                continue;
            };
            let is_given = |path: &str| user.grants.keys().any(|below| path_below(root, below) == path);
            for grant in holder.grants.iter().filter(|grant| !is_given(&grant.path)) {
                self.notes.push(format!(
                    "the users file revokes the grant of {} at {}, because MinIO does not give it",
                    holder.name, grant.path
                ));
            }
        }
    }

    pub(super) fn write(self, options: Options, tally: &Tally) -> Result<(), Failure> {
        let shown = self.path.display();
        self.notes.into_iter().for_each(|note| tally.note(note));
        // Each run saves a copy of the users file. If the file differs from that copy, somebody has edited it.
        if !options.overwrite && fs::read(self.path).is_ok_and(|old| fs::read(&self.copy).ok() != Some(old)) {
            tally.fail(
                "the users".to_owned(),
                format!("{shown} was edited, or is another file: remove it, or use --users-file"),
            );
            return Ok(());
        }
        let users = counted(self.count, "user", "users");
        if options.dry_run {
            tally.note(format!("would write {users} to {shown}"));
            return Ok(());
        }
        for (path, text) in self
            .secrets
            .into_iter()
            .chain([(self.copy, &*self.text), (self.path.to_owned(), &*self.text)])
        {
            let written = std::path::absolute(&path).and_then(|path| {
                path.parent().map_or(Ok(()), durable::create_dir_all)?;
                durable::replace_private_file(&path, text.as_bytes())
            });
            written.map_err(|error| local_failure(&path, error))?;
        }
        tally.note(format!(
            "wrote {users} to {shown}: create them with `minfs apply {shown}`"
        ));
        Ok(())
    }
}

/// Returns the user that an earlier import has created for the key `id`.
///
/// A service account shares the user of its parent until it gets a policy of its own. Then it needs a user of its own,
/// and `minfs apply` refuses the file until `--prune` moves the key.
fn holder_of<'p>(id: &str, users: &[User], present: &'p [admin::User]) -> Option<&'p admin::User> {
    let holder = present.iter().find(|it| it.keys.iter().any(|key| key.id == id))?;
    let mut held = holder.keys.iter().map(|key| &key.id);
    let oldest = held.find(|held| users.iter().any(|user| user.keys[0].id == **held));
    let owner = users
        .iter()
        .map(|user| &user.keys[0].id)
        .find(|own| **own == holder.name && holder.keys.iter().any(|key| key.id == **own));
    (owner.or(oldest)? == id).then_some(holder)
}

fn secret_file(directory: &str, key: &str) -> String {
    format!("{directory}/{key}.txt")
}

fn path_below(root: &str, below: &str) -> String {
    if below.is_empty() {
        root.to_owned()
    } else {
        format!("{}{below}", root.trim_end_matches('/'))
    }
}

/// Returns a valid user name that is like `id` and not `taken` yet, and takes it.
fn new_name(id: &str, taken: &mut BTreeSet<String>) -> String {
    let plain = id.replace(|c: char| !c.is_ascii_alphanumeric(), "_");
    let others = (1..).map(|number| format!("minio-{plain:.40}-{number}"));
    let mut names = [id.to_owned()].into_iter().chain(others);
    names
        .find(|name| check_user_name(name).is_ok() && taken.insert(name.clone()))
        .unwrap_or_default()
}
