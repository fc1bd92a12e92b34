//! Tells somebody who starts `minfs server` in place of MinIO what does not carry over.

use std::path::Path;

use minfs_s3::keys::{AccessKey, MINIO_VARIABLES, VARIABLES};

/// What follows `MINIO_` at the beginning of some variables, and what to do instead. The first match counts.
#[rustfmt::skip]
const INSTEAD: [(&[&str], &str); 17] = [
    (&["ROOT_USER", "ROOT_PASSWORD"], "MINFS_ACCESS_KEY and MINFS_SECRET_KEY take precedence"),
    (&["ACCESS_KEY", "SECRET_KEY"], "use MINIO_ROOT_USER and MINIO_ROOT_PASSWORD"),
    (&["VOLUMES", "DATA_DIR"], "use MINFS_DATA"),
    (&["ADDRESS", "API_PORT"], "use MINFS_S3"),
    (&["BROWSER_REDIRECT"], "the console works at any address without it"),
    (&["CONSOLE", "BROWSER"], "use MINFS_CONSOLE, with an address or off"),
    (&["SERVER_URL"], "use MINFS_ENDPOINT"),
    (&["DOMAIN"], "use --domain"),
    (&["DEFAULT_BUCKETS"], "use MINFS_BUCKETS"),
    (&["REGION", "SITE_REGION"], "clients may sign for any region"),
    (&["API_CORS"], "give each bucket CORS rules"),
    (&["NOTIFY"], "use MINFS_WEBHOOKS"),
    (&["IDENTITY"], "use MINFS_SIGN_ON"),
    (&["KMS"], "see `minfs encrypt`"),
    (&["STORAGE_CLASS", "ERASURE"], "use `minfs erasure`"),
    (&["PROMETHEUS"], "use /metrics on the monitoring port"),
    (&["UPDATE", "CALLHOME"], "MinFS never calls home"),
];

/// Prints a warning for each of MinIO's variables that is set, and that this server does not obey.
pub(super) fn name_ignored_variables() {
    let has_own_key = AccessKey::from_variables(VARIABLES).is_ok_and(|key| key.is_some());
    for (name, value) in std::env::vars_os() {
        let name = name.to_string_lossy();
        let is_obeyed = !has_own_key && MINIO_VARIABLES.contains(&name.trim_end_matches("_FILE"));
        if let Some(rest) = name
            .strip_prefix("MINIO_")
            .filter(|_| !is_obeyed && !value.is_empty())
        {
            let found = INSTEAD
                .iter()
                .find(|(prefixes, _)| prefixes.iter().any(|prefix| rest.starts_with(prefix)));
            let instead = found.map_or("`minfs server --help` lists all settings", |(_, instead)| instead);
            super::say(&format!(
                "warning: {} has no effect: {instead}",
                name.escape_debug()
            ));
        }
    }
}

/// Fails if `path` holds MinIO's data. A site that an earlier release has made beside such data still starts.
pub(super) fn check_directory(path: &Path) -> Result<(), String> {
    if !path.join(".minio.sys").exists() || path.join("lock").is_file() {
        return Ok(());
    }
    Err(format!(
        "{} is a data directory of MinIO, which MinFS cannot read. Start MinFS with an empty directory, keep MinIO \
         running, and copy the buckets with `minfs import URL`",
        path.display()
    ))
}
