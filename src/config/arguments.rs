//! The command line of `metaserver`.

use std::path::PathBuf;

use clap::{Args, Parser, Subcommand};
use minfs_daemon::at_rest;
use minfs_daemon::values::{accept_home, accept_homes};
use minfs_security::settings as security;

use super::Overrides;

/// The metadata server of MinFS.
#[derive(Debug, Parser)]
#[command(
    name = "metaserver",
    version,
    about = "MinFS's metadata server, replicated through Raft",
    args_conflicts_with_subcommands = true,
    mut_args = accept_home,
    mut_subcommands = accept_homes
)]
pub struct Arguments {
    /// Which node this is.
    #[command(flatten)]
    pub node: NodeArguments,
    /// Form a new cluster as soon as all raft.peers answer and none has data. Harmless on later starts if raft.peers lists all members
    #[arg(long)]
    pub bootstrap: bool,
    /// Like --bootstrap, but only if raft.peers lists other nodes, too; for systemd units
    #[arg(long)]
    pub bootstrap_with_peers: bool,
    /// Only check the configuration and the certificate, and print the settings in effect; the exit code is 2 if they are wrong
    #[arg(long)]
    pub check_config: bool,
    /// `None`: it serves.
    #[command(subcommand)]
    pub command: Option<Command>,
}

/// Which node this is.
#[derive(Debug, Args)]
pub struct NodeArguments {
    /// Configuration file
    #[arg(long, default_value = "config.yaml")]
    pub config: PathBuf,
    /// What replaces settings of that file.
    #[command(flatten)]
    pub overrides: Overrides,
    /// Encryption at rest.
    #[command(flatten)]
    pub encryption: at_rest::Arguments,
}

/// What an operator does with a MetaServer that is stopped.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Make the surviving MetaServer a cluster of its own, after the quorum was lost for good
    ///
    /// The MetaServer must be stopped. What the others acknowledged without it is lost. They come back with empty data
    /// directories and are refilled; their old data are refused.
    Recover {
        /// The data directory: the one with lmdb/ and raft/ in it
        #[arg(long)]
        data_dir: PathBuf,
        /// Of a secured cluster: to ask which of the others are left
        #[command(flatten)]
        security: security::Arguments,
        /// Encryption at rest.
        #[command(flatten)]
        encryption: at_rest::Arguments,
        /// Do not ask for confirmation
        #[arg(long)]
        yes: bool,
    },
    /// Restore the cluster from a backup, after all MetaServers were lost
    ///
    /// This makes the data directory of the first MetaServer, which must be empty. Give the same options as for its start.
    /// Every change after the backup is missing. The others come with empty data directories and are refilled. If the backup holds
    /// content, `minfs backup repair` then gives it to the DataServers.
    Restore {
        /// Which node this is.
        #[command(flatten)]
        node: NodeArguments,
        /// Do not ask for confirmation
        #[arg(long)]
        yes: bool,
        /// The file with the key of an encrypted backup [default: backup.key_file]
        #[arg(
            long,
            value_name = "FILE",
            env = "MINFS_BACKUP_KEY_FILE",
            hide_env_values = true
        )]
        key_file: Option<PathBuf>,
        /// The DataServers are not lost, although the backup holds content: keep their records, and the replication factors
        #[arg(long)]
        keep_dataservers: bool,
        /// Restore the backup of an encrypted site although this server does not encrypt
        #[arg(long)]
        without_encryption: bool,
        /// A directory or s3://bucket/path for its newest backup, or with /NAME at the end for this one
        backup: String,
    },
    /// Convert a stopped cluster of format 3 (the first release, 7fa99fd)
    ///
    /// This makes the data directory of the first MetaServer, which must be empty. Give the same options as for its start. The
    /// old directories stay as they are. The others come with empty data directories and are refilled.
    Convert {
        /// Which node this is.
        #[command(flatten)]
        node: NodeArguments,
        /// Do not ask for confirmation
        #[arg(long)]
        yes: bool,
        /// Go on with fewer directories than a majority; what only the others had is lost
        #[arg(long)]
        without_majority: bool,
        /// The old data directories, or copies of them: those of all MetaServers, or of a majority
        #[arg(required = true)]
        old: Vec<PathBuf>,
    },
}
