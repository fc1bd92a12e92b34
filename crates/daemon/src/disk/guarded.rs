//! Records in a data directory that its server never served strangers.
//!
//! Releases up to 0.7.0 served everybody unless TLS was required. Their directories have no mark, and keep that mode, so
//! that an upgrade locks no client out.
//!
//! Invariant: a new directory gets the mark before the file that identifies its server. So a crash during the first
//! start cannot leave a directory that looks like an older one.

use std::io;
use std::path::Path;

use crate::disk::durable;

/// The name of the file that marks a directory.
pub const MARK: &str = "guarded";

/// Marks the new directory `dir`. The mark is on disk when this returns.
///
/// # Errors
/// Returns the I/O error, with the path of the file added.
pub fn mark(dir: &Path) -> io::Result<()> {
    let text = "Without TLS, this server admits only its own account, root and its trusted networks.\n";
    durable::replace_file(&dir.join(MARK), text.as_bytes())
}

/// Returns whether `dir` has one of the files `identities`, but certainly no mark.
pub fn was_open(dir: &Path, identities: &[&str]) -> bool {
    let is_used = identities.iter().any(|name| dir.join(name).exists());
    is_used && matches!(dir.join(MARK).try_exists(), Ok(false))
}
