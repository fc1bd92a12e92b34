//! Reads the archive of `mc admin cluster iam export`, and writes its users as a file for `minfs apply`.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use minfs_client::grants::word;
use minfs_client::proto::admin;
use minfs_client::proto::limits::check_user_name;
use minfs_daemon::durable;
use minfs_s3::import::Options;
use minfs_s3::import::users::{Export, User};
use serde_json::json;

use super::tally::Tally;
use crate::shared::failure::{Failure, local_failure};
use crate::shared::frontend::ADMINISTRATOR;
use crate::shared::output::{counted, name_of};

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
            notes: Vec::new(),
            count: users.len(),
        };
        let mut taken = BTreeSet::from_iter(present.iter().map(|user| user.name.clone()));
        taken.insert(ADMINISTRATOR.to_owned());
        let mut coarser = Vec::new();
        for user in users {
            let id = &user.keys[0].id;
            // A key must not join another user of the same name, whose rights it would get.
            let holder = present.iter().find(|it| it.keys.iter().any(|key| key.id == *id));
            let name = holder.map_or_else(|| new_name(id, &mut taken), |holder| holder.name.clone());
            if name != *id {
                file.notes.push(format!(
                    "MinIO's user {id} is called {name} at MinFS, and keeps its key"
                ));
            }
            // A JSON string is valid YAML, whatever it contains.
            file.text += &format!("  {}:\n    grants:\n", json!(name));
            for (below, right) in &user.grants {
                let path = format!("{}/{}", root.trim_end_matches('/'), below.trim_start_matches('/'));
                file.text += &format!("      {}: {}\n", json!(path), word(*right));
            }
            file.text += "    keys:\n";
            for key in &user.keys {
                let secret_file = format!("{directory}/{}.txt", key.id);
                file.text += &format!(
                    "      {}: {{secret_file: {}}}\n",
                    json!(key.id),
                    json!(secret_file)
                );
                file.secrets.push((path.with_file_name(secret_file), &key.secret));
            }
            coarser.extend(user.includes_minor_actions.then_some(name));
        }
        if !coarser.is_empty() {
            file.notes.push(format!(
                "check the grants of {}: beyond what their policies name, `read` shows tags, settings and earlier versions, \
                 and `write` changes tags, retentions and minor settings, and can remove its directory",
                coarser.join(", ")
            ));
        }
        file
    }

    pub(super) fn write(self, options: Options, tally: &Tally) -> Result<(), Failure> {
        let shown = self.path.display();
        self.notes.into_iter().for_each(|note| tally.note(note));
        if !options.overwrite && fs::read(self.path).is_ok_and(|old| old != self.text.as_bytes()) {
            tally.fail(
                "the users".to_owned(),
                format!("{shown} exists with other content: remove it, or use --users-file"),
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
            .chain([(self.path.to_owned(), &*self.text)])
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

/// Returns a valid user name that is like `id` and not `taken` yet, and takes it.
fn new_name(id: &str, taken: &mut BTreeSet<String>) -> String {
    let plain = id.replace(|c: char| !c.is_ascii_alphanumeric(), "_");
    let others = (1..).map(|number| format!("minio-{plain:.40}-{number}"));
    let mut names = [id.to_owned()].into_iter().chain(others);
    names
        .find(|name| check_user_name(name).is_ok() && taken.insert(name.clone()))
        .unwrap_or_default()
}
