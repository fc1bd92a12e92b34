//! Resolves the paths in the settings that are relative to the configuration file.
//!
//! Invariant: after a data directory of `minfs server` is moved or copied, its settings do not point back to the
//! original location.

use std::path::{Path, PathBuf};

use super::Config;

/// A placeholder at the start of a path setting, which stands for the directory of the configuration file.
pub(crate) const CONFIG_DIR: &str = "${config_dir}";

/// The first words of a configuration file that `minfs server` has generated.
pub(crate) const STANDALONE_TITLE: &str = "# Written by the first start of `minfs server`.";

impl Config {
    /// Replaces [`CONFIG_DIR`] in the settings of the file at `path`, which has this `text`.
    pub(super) fn resolve_paths(&mut self, path: &Path, text: &str) {
        let path = std::path::absolute(path).unwrap_or_else(|_| path.to_owned());
        let dir = path.parent().unwrap_or(&path);
        // Keep the absolute paths unchanged if an operator has moved the configuration file out of the data directory,
        // or moved the metadata to another disk.
        let is_in_place = ["meta", "blocks"].iter().all(|part| dir.join(part).is_dir());
        let has_state = |origin: PathBuf| self.database.dir == origin.join("meta");
        if text.starts_with(STANDALONE_TITLE) && is_in_place && self.origin().is_some_and(has_state) {
            self.follow_directory(dir);
        }
        self.rebase(Path::new(CONFIG_DIR), dir);
    }

    /// Rewrites the absolute paths that `minfs server` 0.3.0 put into its configuration, so that they point into `dir`,
    /// the current location of the data directory.
    pub(crate) fn follow_directory(&mut self, dir: &Path) {
        if let Some(origin) = self.origin() {
            self.rebase(&origin, dir);
        }
    }

    /// Returns where the data directory was when `minfs server` generated this configuration: the parent directory that
    /// at least two of `database.dir`, `logging.file` and `security.dir` share. An operator may have changed the third
    /// setting.
    fn origin(&self) -> Option<PathBuf> {
        let written = [
            (Some(&self.database.dir), "meta"),
            (self.logging.file.as_ref(), "minfs.log"),
            (Some(&self.security.dir), "security"),
        ];
        let parents = written.map(|(path, name)| {
            path.filter(|path| path.is_absolute() && path.ends_with(name))?
                .parent()
        });
        let is_common = |parent: &&Path| parents.iter().filter(|other| **other == Some(*parent)).count() > 1;
        parents.into_iter().flatten().find(is_common).map(Path::to_owned)
    }

    fn rebase(&mut self, from: &Path, to: &Path) {
        let rebase = |path: &mut PathBuf| {
            if let Ok(rest) = path.strip_prefix(from) {
                *path = to.join(rest);
            }
        };
        let mut backups = self.backup.to.as_ref().map(PathBuf::from);
        let optional = [
            &mut self.logging.file,
            &mut self.logging.record,
            &mut backups,
            &mut self.backup.key_file,
        ];
        let paths = [&mut self.database.dir, &mut self.security.dir];
        paths
            .into_iter()
            .chain(optional.into_iter().flatten())
            .for_each(rebase);
        self.backup.to = backups.map(|path| path.to_string_lossy().into_owned());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The data directory, the secret, the log and the backups of a file in `dir` whose paths begin with `prefix`.
    fn paths(dir: &Path, title: &str, prefix: &str) -> [PathBuf; 4] {
        let text = format!(
            "{title}
database: {{ dir: '{prefix}/meta' }}
security: {{ dir: '{prefix}/security' }}
logging: {{ file: '{prefix}/minfs.log' }}
backup: {{ to: '{prefix}/backups' }}
raft: {{ peers: [{{ id: a, raft_addr: 'localhost:1', grpc_addr: 'localhost:2' }}] }}"
        );
        std::fs::write(dir.join("config.yaml"), text).unwrap();
        let config = Config::load(&dir.join("config.yaml")).unwrap().config;
        let log = config.logging.file.unwrap();
        let backups = config.backup.to.unwrap();
        [config.database.dir, config.security.dir, log, backups.into()]
    }

    #[test]
    fn only_the_paths_of_a_standalone_directory_and_marked_ones_follow_the_file() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path();
        let below = |dir: &Path| ["meta", "security", "minfs.log", "backups"].map(|name| dir.join(name));
        assert_eq!(paths(dir, "", CONFIG_DIR), below(dir));
        assert_eq!(paths(dir, STANDALONE_TITLE, "/made"), below(Path::new("/made")));
        for part in ["meta", "blocks"] {
            std::fs::create_dir(dir.join(part)).unwrap();
        }
        assert_eq!(paths(dir, STANDALONE_TITLE, "/made"), below(dir));
        assert_eq!(paths(dir, "", "/made"), below(Path::new("/made")));
    }
}
