//! Detects that the disk of a backup directory is not mounted. The schedule and `minfs backup create` run this check
//! before they write.
//!
//! An unmounted mount point looks like an empty backup location. A backup would fill the underlying disk, and would
//! become invisible once the right disk is mounted. So the caller keeps a small *record* file outside the backup
//! location, with the disk's mount point and the name of a backup on it.

use std::path::Path;

use minfs_daemon::disk::durable;
use minfs_daemon::host::mounts;

use crate::{BackupLocation, Error, Result};

impl BackupLocation {
    /// Checks that this is not the bare mount point of a backup disk, and updates the file `record` for the next check.
    ///
    /// # Errors
    /// Returns [`Error::Place`] if the backup disk is not mounted, or if the backups cannot be listed. The file `record` or `/etc/fstab`
    /// says where that disk should be mounted.
    pub async fn check_mounted(&self, record: &Path) -> Result<()> {
        let Some(mount_point) = self.mount_point() else {
            return Ok(());
        };
        let names = self.names().await?;
        let last = std::fs::read_to_string(record).unwrap_or_default();
        let path = Path::new(&self.to_string()).canonicalize().unwrap_or_default();
        if names.is_empty() {
            mounts::check_mounted(&path).map_err(|why| Error::local(&path, why))?;
        }
        if let [mounted, backup] = last.lines().collect::<Vec<_>>()[..]
            && path.starts_with(mounted)
            && Path::new(mounted)
                .ancestors()
                .skip(1)
                .any(|above| above == mount_point)
            && !names.iter().any(|name| name == backup)
        {
            let why = format!(
                "the disk of the backups is not mounted at {mounted}. To go on without it, delete {}",
                record.display()
            );
            return Err(Error::local(&path, why));
        }
        let newest = names.last().map_or("-", String::as_str);
        let text = format!("{}\n{newest}\n", mount_point.display());
        // The root file system is always mounted, so a backup location on it needs no record file.
        let is_needed = mount_point.parent().is_some() || !last.is_empty();
        let store = || {
            record.parent().map_or(Ok(()), durable::create_dir_all)?;
            durable::replace_file(record, text.as_bytes())
        };
        if is_needed
            && text != last
            && let Err(error) = store()
        {
            log::warn!("a backup disk that is not mounted may go unnoticed: {error}");
        }
        Ok(())
    }
}
