//! The command line of `metaserver`.

use std::path::PathBuf;

use clap::{Args, Parser, Subcommand};
use minfs_daemon::at_rest;
use minfs_daemon::settings::values::{accept_home, accept_homes};
use minfs_security::callers::trusted;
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
    /// The options that select and configure this MetaServer.
    #[command(flatten)]
    pub node: NodeArguments,
    /// Form a new cluster as soon as all MetaServers in raft.peers answer and none of them has data. You can leave the
    /// option on for later starts if raft.peers lists all members
    #[arg(long)]
    pub bootstrap: bool,
    /// Like --bootstrap, but without effect if raft.peers lists only this MetaServer. Meant for systemd units
    #[arg(long)]
    pub bootstrap_with_peers: bool,
    /// Check the configuration and the certificate, print the settings in effect, and exit. The exit code is 2 if the
    /// check fails
    #[arg(long)]
    pub check_config: bool,
    /// The maintenance command to run. Without one, the MetaServer starts normally.
    #[command(subcommand)]
    pub command: Option<Command>,
}

/// The options that select and configure this MetaServer.
#[derive(Debug, Args)]
pub struct NodeArguments {
    /// Configuration file
    #[arg(long, default_value = "config.yaml")]
    pub config: PathBuf,
    /// The options that override settings of the configuration file.
    #[command(flatten)]
    pub overrides: Overrides,
    /// The option that overrides `security.trusted_networks`.
    #[command(flatten)]
    pub trusted: trusted::Arguments,
    /// Encryption at rest.
    #[command(flatten)]
    pub encryption: at_rest::Arguments,
}

/// The maintenance commands, which work on a stopped MetaServer.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Rebuild the cluster from one surviving MetaServer, after the quorum is permanently lost
    ///
    /// Stop the surviving MetaServer first. It becomes the only member of the cluster. Changes that the other
    /// MetaServers committed but this one never received are lost. Afterwards, start the other MetaServers with empty
    /// data directories, and they receive a copy of the metadata. The cluster refuses a MetaServer that returns with
    /// its old data.
    Recover {
        /// The data directory of the surviving MetaServer, which contains lmdb/ and raft/
        #[arg(long)]
        data_dir: PathBuf,
        /// The TLS options, which a secured cluster needs to check which other MetaServers still run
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
    /// The command fills the data directory of the first MetaServer, which must be empty. Give the same options with
    /// which you will start that MetaServer. All changes made after the backup are lost. Start the other MetaServers
    /// with empty data directories, and they receive a copy of the metadata. If the backup includes file content, then
    /// run `minfs backup repair` to upload it to the DataServers.
    Restore {
        /// The options that select and configure this MetaServer.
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
        /// Use this if the backup includes content but the DataServers have survived. The restored cluster then keeps
        /// its list of DataServers and the files' replication factors
        #[arg(long)]
        keep_dataservers: bool,
        /// Allow restoring the backup of an encrypted site onto a server without encryption at rest
        #[arg(long)]
        without_encryption: bool,
        /// Also restore the keys, users and rights that were removed after the backup, according to newer backups or steps in its location
        #[arg(long)]
        with_deleted_keys: bool,
        /// The backup location (a directory or s3://bucket/path), to restore its newest backup. Append /NAME to choose
        /// another backup
        backup: String,
    },
    /// Convert a stopped cluster of format 3 (the first release, 7fa99fd)
    ///
    /// The command fills the data directory of the first new MetaServer, which must be empty. Give the same options
    /// with which you will start that MetaServer. The old data directories are not modified. Start the other
    /// MetaServers with empty data directories, and they receive a copy of the metadata.
    Convert {
        /// The options that select and configure this MetaServer.
        #[command(flatten)]
        node: NodeArguments,
        /// Do not ask for confirmation
        #[arg(long)]
        yes: bool,
        /// Convert even without the directories of a majority of the MetaServers. Changes that only the missing
        /// MetaServers stored are lost
        #[arg(long)]
        without_majority: bool,
        /// The old data directories of all MetaServers, or at least of a majority. Copies work as well
        #[arg(required = true)]
        old: Vec<PathBuf>,
    },
}
