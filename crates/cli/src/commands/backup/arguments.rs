//! The command line of `backup`.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand};
use minfs_backup::Keep;
use minfs_daemon::values::{any_duration, check_unambiguous};

use crate::shared::options::Bandwidth;

/// Make, verify and prune backups, and get files back from them
///
/// `metaserver restore` and `minfs server --restore` restore a whole cluster from one. The settings of S3 are those
/// of the AWS CLI: AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY, AWS_REGION and AWS_ENDPOINT_URL, or the profile
/// AWS_PROFILE in ~/.aws.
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
    /// Make a backup of one moment, while clients go on
    ///
    /// Without --with-content it holds no content of files, only their names, attributes and block locations. The content stays on
    /// the DataServers, which keep it for history.keep.
    #[command(mut_arg("bwlimit", |limit| limit.requires("with_content")))]
    Create {
        /// Also copy the content: all blocks that the place lacks. After an interruption, run it again
        #[arg(long)]
        with_content: bool,
        #[command(flatten)]
        bandwidth: Bandwidth,
        /// A directory or s3://bucket/path [default: backup.to of the cluster]
        place: Option<String>,
    },
    /// List the backups, the oldest first
    List {
        /// A directory or s3://bucket/path [default: backup.to of the cluster]
        place: Option<String>,
    },
    /// Check a backup, and name the files that its damage affects
    ///
    /// It reads the metadata, and compares it with its hash. Of a backup with content it checks that all bundles are there, and reads
    /// the content only if an option says so.
    Verify {
        /// Read all content
        #[arg(long)]
        read_data: bool,
        /// Read a random share of the content, such as 5%
        #[arg(long, value_name = "PERCENT", value_parser = share, conflicts_with = "read_data")]
        read_data_subset: Option<f64>,
        /// PLACE/NAME, or a place for its newest backup [default: the newest one in backup.to of the cluster]
        backup: Option<String>,
    },
    /// Copy a file or a tree out of a backup with content; needs no cluster
    Extract {
        /// As this snapshot in the backup has it
        #[arg(long, value_name = "NAME")]
        snapshot: Option<String>,
        /// Do not leave out files with damaged blocks: write zeros there
        #[arg(long)]
        keep_damaged: bool,
        /// PLACE/NAME, or a place for its newest backup with content
        backup: String,
        /// Absolute path of a file or directory in the backup
        path: std::ffi::OsString,
        /// A new path or an empty directory; for a file, any directory
        local: PathBuf,
    },
    /// Give the cluster the blocks back that it has lost, from a backup with content
    ///
    /// It stores each block of the backup that has no good replica on a running DataServer, and changes nothing else. After
    /// `metaserver restore` onto empty machines, that is all content. Start all DataServers first.
    Repair {
        /// PLACE/NAME, or a place for its newest backup with content [default: the newest one in backup.to of the cluster]
        backup: Option<String>,
    },
    /// Delete the backups that no rule keeps, and free what no other one needs
    ///
    /// The newest backup always stays, and so does the newest one that is sound. Days, weeks and months are those of UTC, and count only if they have a backup.
    Prune {
        #[command(flatten)]
        rules: Rules,
        /// Only show what would be deleted
        #[arg(short = 'n', long)]
        dry_run: bool,
        /// A directory or s3://bucket/path [default: backup.to of the cluster]
        place: Option<String>,
    },
    /// Delete a backup, and free what no other one needs
    Delete {
        /// PLACE/NAME, or only the name of one in backup.to of the cluster
        backup: String,
    },
}

impl BackupCommand {
    /// A copy leaves the CPU to servers on the same machine. The threads that start later inherit that.
    pub(crate) fn set_priority(&self) {
        if let BackupCommand::Create {
            with_content: true, ..
        } = self
        {
            let _ = rustix::process::nice(10);
        }
    }
}

/// Which backups stay.
#[derive(Debug, Args)]
#[group(required = true, multiple = true)]
pub(crate) struct Rules {
    /// Keep the N newest backups
    #[arg(long, value_name = "N")]
    keep_last: Option<usize>,
    /// Keep the newest backup of each of N days
    #[arg(long, value_name = "N")]
    keep_daily: Option<usize>,
    /// Keep the newest backup of each of N weeks
    #[arg(long, value_name = "N")]
    keep_weekly: Option<usize>,
    /// Keep the newest backup of each of N months
    #[arg(long, value_name = "N")]
    keep_monthly: Option<usize>,
    /// Keep all backups that are younger, such as 7d
    #[arg(long, value_name = "DURATION", value_parser = age)]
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

fn age(text: &str) -> Result<Duration, String> {
    check_unambiguous(text)?;
    any_duration(text)
}

/// Without its sign, `0.5` could be a half, or half a percent.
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
