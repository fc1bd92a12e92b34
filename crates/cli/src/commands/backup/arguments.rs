//! The command line of `backup`.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand};
use minfs_backup::Keep;
use minfs_daemon::settings::values::any_duration;

use crate::shared::arguments::options::{Bandwidth, duration};

/// Make, verify and prune backups, and get files back from them
///
/// To restore a whole cluster from a backup, use `metaserver restore` or `minfs server --restore`. For backups in S3,
/// the command reads the same settings as the AWS CLI: AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY, AWS_REGION and
/// AWS_ENDPOINT_URL, or the profile AWS_PROFILE in ~/.aws.
#[derive(Debug, Args)]
pub(crate) struct Backup {
    /// The file with the key that encrypts the backups: a passphrase, or random bytes
    #[arg(
        long,
        global = true,
        value_name = "FILE",
        env = "MINFS_BACKUP_KEY_FILE",
        hide_env_values = true
    )]
    pub(crate) key_file: Option<PathBuf>,
    #[command(subcommand)]
    pub(crate) command: BackupCommand,
}

#[derive(Debug, Subcommand)]
pub(crate) enum BackupCommand {
    /// Make a consistent backup while the cluster stays in use
    ///
    /// The backup contains the metadata and the content of all files. Only blocks that the backup location does not have
    /// yet are copied, so you can resume an interrupted backup by running the command again.
    Create {
        /// Back up only the names, attributes and block locations of files. Such a backup cannot bring back a file whose
        /// disks are lost. It relies on the DataServers, which keep the content for the time set in history.keep
        #[arg(long, conflicts_with_all = ["with_content", "bwlimit"])]
        metadata_only: bool,
        /// Back up the content of files, which is the default
        #[arg(long)]
        with_content: bool,
        #[command(flatten)]
        bandwidth: Bandwidth,
        /// The backup location: a directory or s3://bucket/path [default: backup.to of the cluster]
        #[arg(value_name = "LOCATION")]
        place: Option<String>,
    },
    Follow(Follow),
    /// List the backups, the oldest first
    List {
        /// The backup location: a directory or s3://bucket/path [default: backup.to of the cluster]
        #[arg(value_name = "LOCATION")]
        place: Option<String>,
    },
    /// Check a backup, and list the files affected by any damage
    ///
    /// The command reads the backup's metadata and verifies its hash. If the backup includes content, the command also
    /// checks that all bundles (the objects that store the blocks) exist. It reads the content itself only with
    /// --read-data or --read-data-subset.
    Verify {
        /// Also read and verify all file content
        #[arg(long)]
        read_data: bool,
        /// Also read and verify a random sample of the content, such as 5%
        #[arg(long, value_name = "PERCENT", value_parser = share, conflicts_with = "read_data")]
        read_data_subset: Option<f64>,
        /// The backup, as LOCATION/NAME. A location alone selects its newest backup [default: backup.to of the cluster]
        backup: Option<String>,
    },
    /// Print the settings of the backed-up site as a config.yaml; works without a cluster
    Settings {
        /// The backup, as LOCATION/NAME. A location alone selects its newest backup [default: backup.to of the cluster]
        backup: Option<String>,
    },
    /// Copy a file or directory out of a backup that includes content; works without a cluster
    Extract {
        /// Extract the files as they were in this snapshot
        #[arg(long, value_name = "NAME")]
        snapshot: Option<String>,
        /// Take the last backup or step up to this time, such as 14:02 or 10m
        #[arg(long, value_name = "TIME")]
        at: Option<String>,
        /// Also extract files that have damaged blocks, with zeros in place of those blocks
        #[arg(long)]
        keep_damaged: bool,
        /// The backup, as LOCATION/NAME. A location alone selects its newest backup that includes content
        backup: String,
        /// Absolute path of a file or directory in the backup
        path: std::ffi::OsString,
        /// The local destination: a path that does not exist yet, or an empty directory. A single file can go into any
        /// directory
        local: PathBuf,
    },
    /// Restore the blocks that the cluster has lost, from a backup that includes content
    ///
    /// The command uploads each block of the backup that has no good replica on a running DataServer, and changes
    /// nothing else. After `metaserver restore` onto empty machines, it therefore uploads all content. Start all
    /// DataServers first.
    Repair {
        /// The backup, as LOCATION/NAME. A location alone selects its newest backup that includes content [default:
        /// backup.to of the cluster]
        backup: Option<String>,
    },
    /// Delete old backups, and free the data that no remaining backup needs
    ///
    /// A backup is kept if any of the keep options selects it. The newest backup and the newest undamaged backup are
    /// always kept. Days, weeks and months are in UTC, and periods without a backup are not counted.
    Prune {
        #[command(flatten)]
        rules: Rules,
        /// Only show what would be deleted
        #[arg(short = 'n', long)]
        dry_run: bool,
        /// The backup location: a directory or s3://bucket/path [default: backup.to of the cluster]
        #[arg(value_name = "LOCATION")]
        place: Option<String>,
    },
    /// Delete a backup, and free the data that no other backup needs
    Delete {
        /// The backup, as LOCATION/NAME. For a backup in the cluster's backup.to, the name alone is enough
        backup: String,
    },
}

/// Keep a backup a few seconds behind the cluster, until you stop the command
///
/// Run this at a second site, as a user with the right `backup`. After a first whole backup, the command stores each
/// change as a step. `backup extract --at` and `server --restore --at` go back to any step. The command continues by
/// itself after an interruption.
#[derive(Debug, Args)]
pub(crate) struct Follow {
    /// Keep each step for at least this long
    #[arg(long, value_name = "DURATION", default_value = "7d", value_parser = any_duration)]
    pub keep: Duration,
    /// The time between two steps
    #[arg(long, value_name = "DURATION", default_value = "5s", value_parser = duration)]
    pub every: Duration,
    /// Serve /metrics and /ready at this address, such as localhost:9190
    #[arg(long, value_name = "ADDRESS")]
    pub monitoring: Option<String>,
    #[command(flatten)]
    pub bandwidth: Bandwidth,
    /// The backup location: a directory or s3://bucket/path
    #[arg(value_name = "LOCATION")]
    pub place: String,
}

impl BackupCommand {
    /// Whether the command runs until it is stopped.
    pub(crate) fn is_service(&self) -> bool {
        matches!(self, BackupCommand::Follow(_))
    }

    /// Lowers the CPU priority for a backup with content, so that it does not slow down servers on the same machine.
    /// Threads that start later inherit the priority.
    pub(crate) fn set_priority(&self) {
        if let BackupCommand::Create {
            metadata_only: false, ..
        }
        | BackupCommand::Follow(_) = self
        {
            let _ = rustix::process::nice(10);
        }
    }
}

/// The options of `backup prune` that select the backups to keep.
#[derive(Debug, Args)]
#[group(required = true, multiple = true)]
pub(crate) struct Rules {
    /// Keep the N newest backups
    #[arg(long, value_name = "N")]
    keep_last: Option<usize>,
    /// Keep the newest backup of each of the last N days
    #[arg(long, value_name = "N")]
    keep_daily: Option<usize>,
    /// Keep the newest backup of each of the last N weeks
    #[arg(long, value_name = "N")]
    keep_weekly: Option<usize>,
    /// Keep the newest backup of each of the last N months
    #[arg(long, value_name = "N")]
    keep_monthly: Option<usize>,
    /// Keep all backups that are younger than this, such as 7d
    #[arg(long, value_name = "DURATION", value_parser = any_duration)]
    keep_within: Option<Duration>,
}

impl From<Rules> for Keep {
    fn from(rules: Rules) -> Keep {
        Keep {
            within: rules.keep_within.unwrap_or_default(),
            last: rules.keep_last.unwrap_or_default(),
            daily: rules.keep_daily.unwrap_or_default(),
            weekly: rules.keep_weekly.unwrap_or_default(),
            monthly: rules.keep_monthly.unwrap_or_default(),
            ..Keep::default()
        }
    }
}

/// Parses a percentage into a fraction. The `%` sign is required, because `0.5` could mean either a half or half a
/// percent.
fn share(text: &str) -> Result<f64, String> {
    let percent = text
        .trim()
        .strip_suffix('%')
        .and_then(|number| number.trim().replace(',', ".").parse::<f64>().ok());
    let percent = percent.filter(|percent| *percent > 0.0 && *percent <= 100.0);
    percent
        .map(|percent| percent / 100.0)
        .ok_or_else(|| "must be above 0% and at most 100%, such as 5%".to_owned())
}
