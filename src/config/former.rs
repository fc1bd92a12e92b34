//! The settings of a backed-up site, as a restore uses them.
//!
//! Invariant: a restore takes over no address, no path and no setting that admits anybody. So a rehearsal on another
//! machine neither disturbs the original site, nor opens the new one.

use std::path::Path;

use super::{Config, ConfigError};

/// The sections that mean the same on every machine, so that `minfs server --restore` takes them over.
const PORTABLE: [&str; 2] = ["scheduler", "history"];

/// The settings that describe the servers and disks of one site. Another site is expected to have other values.
const LOCAL: [&str; 11] = [
    "server.grpc_port",
    "database.dir",
    "database.min_free_space",
    "cluster.default_replication",
    "cluster.min_write_replicas",
    "etcd.endpoints",
    "raft.peers",
    "raft.bootstrap_wait",
    "security.dir",
    "logging.file",
    "monitoring.port",
];

/// One setting with its value as YAML.
#[derive(PartialEq)]
struct Setting {
    /// The full dotted name.
    name: String,
    value: String,
}

fn settings_of(config: &Config) -> Vec<Setting> {
    // Put the items of a list on the line of its key.
    let text = config.text().replace("\n    - ", " ");
    let mut section = "";
    let mut settings = Vec::new();
    for (key, value) in text.lines().filter_map(|line| line.split_once(':')) {
        let value = value.trim().to_owned();
        if let Some(key) = key.strip_prefix("  ") {
            let name = format!("{section}.{key}");
            settings.push(Setting { name, value });
        } else if value.is_empty() {
            section = key;
        } else {
            let name = key.to_owned();
            settings.push(Setting { name, value });
        }
    }
    settings
}

/// The settings that the operator of a backed-up site had changed from their defaults.
pub(crate) struct FormerSettings(Vec<Setting>);

impl FormerSettings {
    /// Validates the settings that a backup holds.
    pub(crate) fn parse(text: &str) -> Result<FormerSettings, ConfigError> {
        let config = Config::parse(text, Path::new("config.yaml"))?.config;
        let defaults = settings_of(&Config::with_peers(Vec::new()));
        let mut changed = settings_of(&config);
        changed.retain(|setting| !defaults.contains(setting) && !LOCAL.contains(&&*setting.name));
        Ok(FormerSettings(changed))
    }

    /// Returns the portable settings as sections of a `config.yaml`. The text is empty if all of them have their defaults.
    pub(crate) fn portable(&self) -> String {
        let mut text = String::new();
        for section in PORTABLE {
            let lines = String::from_iter(self.0.iter().filter_map(|Setting { name, value }| {
                let key = name.strip_prefix(section)?.strip_prefix('.')?;
                Some(format!("  {key}: {value}\n"))
            }));
            if !lines.is_empty() {
                text += &format!("{section}:\n{lines}");
            }
        }
        text
    }

    /// Returns the settings that have another value in `config`, each as `name: former value`.
    pub(crate) fn missing_in(&self, config: &Config) -> Vec<String> {
        let present = settings_of(config);
        let missing = self.0.iter().filter(|setting| !present.contains(setting));
        missing
            .map(|Setting { name, value }| format!("{name}: {value}"))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PEERS: &str = "raft: { peers: [{ id: a, raft_addr: 'localhost:1', grpc_addr: 'localhost:2' }] }\n";

    #[test]
    fn portable_settings_are_taken_over_and_the_other_changed_ones_are_named() {
        let parse = |text: &str| {
            Config::parse(&format!("{PEERS}{text}"), Path::new("file"))
                .unwrap()
                .config
        };
        let old = parse(
            "history: { keep: 90d }\nscheduler: { block_size: 8MiB }\ndatabase: { dir: /old }\nbackup: { to: 's3://b/p' }\n\
             security: { open_to_all: true }",
        );
        let former = FormerSettings::parse(&old.text()).unwrap();
        assert!(former.portable().ends_with("history:\n  keep: 90days\n"));
        let new = parse(&former.portable());
        assert_eq!((&new.history, &new.scheduler), (&old.history, &old.scheduler));
        assert_eq!(
            former.missing_in(&new),
            ["backup.to: \"s3://b/p\"", "security.open_to_all: true"]
        );
        assert_eq!(former.missing_in(&old), [""; 0]);
        assert_eq!(FormerSettings::parse(&parse("").text()).unwrap().portable(), "");
    }
}
