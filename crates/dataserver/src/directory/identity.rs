//! The id of this DataServer in the cluster, stored in `<data dir>/id`.
//!
//! It is generated at the first start, or given by `--id`. The cluster's records refer to the DataServer by
//! it. Invariant: a data directory keeps its id, whatever the port, the address or the machine.

use std::io;
use std::path::Path;

use minfs_daemon::disk::{durable, guarded};
use minfs_daemon::settings::values::parse_id;

/// Returns the port-based default id that the first release used, if that release created `dir`. Such a directory has a
/// `cluster` file but no `id` file.
pub(crate) fn of_first_release(dir: &Path, port: u16) -> Option<String> {
    (dir.join("cluster").exists() && !dir.join("id").exists()).then(|| format!("ds-{port}"))
}

/// Returns whether a release that served everybody has created `dir`.
pub(crate) fn was_open(dir: &Path) -> bool {
    guarded::was_open(dir, &["id", "cluster"])
}

/// Returns the id of the data directory `dir`. `given` is the value of `--id`.
///
/// # Errors
/// Fails if the stored id differs from `given` or is invalid, or with an I/O error that names the file.
pub(crate) fn identity(dir: &Path, given: Option<&str>) -> io::Result<String> {
    let path = dir.join("id");
    let kept = match std::fs::read_to_string(&path) {
        Ok(text) => text.trim().to_owned(),
        Err(e) if e.kind() == io::ErrorKind::NotFound => {
            if !was_open(dir) {
                guarded::mark(dir)?;
            }
            // The random id has 48 bits. Among 10,000 DataServers, the chance that any two share an id is about one in
            // five million.
            let drawn = || format!("ds-{:012x}", rand::random::<u64>() >> 16);
            let id = given.map_or_else(drawn, str::to_owned);
            durable::replace_file(&path, format!("{id}\n").as_bytes())?;
            return Ok(id);
        }
        Err(e) => return Err(durable::with_path(&path, &e)),
    };
    parse_id(&kept).map_err(|what| io::Error::other(format!("{}: the id {what}", path.display())))?;
    match given {
        Some(given) if given != kept => Err(io::Error::other(format!(
            "the blocks in {} belong to DataServer {kept}, not to {given}: leave --id out, or use another --data-dir",
            dir.display()
        ))),
        Some(_) | None => Ok(kept),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_generated_id_is_kept() {
        let dirs = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let [one, other] = dirs.each_ref().map(|dir| identity(dir.path(), None).unwrap());
        assert_ne!(one, other);
        parse_id(&one).unwrap();
        for given in [None, Some(one.as_str())] {
            assert_eq!(identity(dirs[0].path(), given).unwrap(), one);
        }
        let refused = identity(dirs[0].path(), Some("ds-7")).unwrap_err().to_string();
        assert!(
            refused.contains(&format!("belong to DataServer {one}, not to ds-7")),
            "{refused}"
        );
    }

    #[test]
    fn only_a_directory_of_an_earlier_release_was_open() {
        for (file, expected) in [("other", false), ("id", true), ("cluster", true)] {
            let dir = tempfile::tempdir().unwrap();
            std::fs::write(dir.path().join(file), "a").unwrap();
            assert_eq!(was_open(dir.path()), expected, "{file}");
            identity(dir.path(), None).unwrap();
            assert_eq!(was_open(dir.path()), expected, "{file}");
        }
    }

    #[test]
    fn the_id_can_be_given_at_the_first_start() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(identity(dir.path(), Some("ds-7")).unwrap(), "ds-7");
        assert_eq!(identity(dir.path(), None).unwrap(), "ds-7");
        std::fs::write(dir.path().join("id"), "a/b").unwrap();
        let refused = identity(dir.path(), None).unwrap_err().to_string();
        assert!(
            refused.contains("must be 1 to 64") && refused.contains("/id"),
            "{refused}"
        );
    }
}
