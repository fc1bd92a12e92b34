//! The settings in effect as the text of a `config.yaml`, for `--check-config` and for backups.

use std::fmt;
use std::path::PathBuf;
use std::time::Duration;

use ipnet::IpNet;
use minfs_daemon::settings::values::exact_bytes;
use minfs_proto::transport::address::HostPort;
use minfs_security::Mode;
use serde_json::{Value, json};

use super::{Config, NodeSettings, Peer};

/// Converts the value of a setting to JSON for printing. JSON is valid YAML, so it can go straight into the output.
pub(super) trait Shown {
    fn shown(&self) -> Value;
}

macro_rules! shown {
    ($($($type:ty),+ => |$it:ident| $value:expr;)*) => {
        $($(impl Shown for $type {
            fn shown(&self) -> Value {
                let $it = self;
                json!($value)
            }
        })+)*
    };
}

shown! {
    bool, u16, u32, u64, usize, f64, String, Option<String> => |it| it;
    Mode, IpNet => |it| it.to_string();
    Duration => |it| duration(*it);
    PathBuf => |it| it.to_string_lossy();
    Option<PathBuf> => |it| it.as_ref().map(Shown::shown);
    Option<u16>, Option<usize> => |it| it.map_or(json!("auto"), Value::from);
    Peer => |it| json!({"id": it.id, "raft_addr": it.raft_addr, "grpc_addr": it.grpc_addr});
}

/// Writes whole days as days. In humantime's months of 30.44 days, 90 days would be `2months 29days 2h 52m 48s`.
fn duration(duration: Duration) -> String {
    let days = duration.as_secs() / (24 * 3600);
    if days > 1 && duration == Duration::from_hours(24 * days) {
        return format!("{days}days");
    }
    humantime::format_duration(duration).to_string()
}

impl<T: Shown> Shown for Vec<T> {
    fn shown(&self) -> Value {
        self.iter().map(Shown::shown).collect()
    }
}

/// Appends one setting to `text` as a YAML line. If `is_bytes` is set, the value is printed as a size with a unit.
pub(super) fn setting(text: &mut String, key: &str, value: &dyn Shown, is_bytes: bool) {
    let value = match value.shown() {
        Value::Number(bytes) if is_bytes => format!(" {}", exact_bytes(bytes.as_u64().unwrap_or_default())),
        // A duration needs no quotes.
        Value::String(word)
            if word.starts_with(|c: char| c.is_ascii_digit())
                && humantime::parse_duration(&word).is_ok()
                && word != "0" =>
        {
            format!(" {word}")
        }
        Value::Array(items) if !items.is_empty() => {
            items.iter().map(|item| format!("\n    - {item}")).collect()
        }
        value => format!(" {value}"),
    };
    text.push_str(&format!("  {key}:{value}\n"));
}

impl Config {
    /// Returns all settings as the text of a `config.yaml`.
    pub(super) fn text(&self) -> String {
        let mut text = String::new();
        self.server.show(&mut text);
        self.database.show(&mut text);
        self.cluster.show(&mut text);
        self.etcd.show(&mut text);
        self.raft.show(&mut text);
        self.scheduler.show(&mut text);
        self.history.show(&mut text);
        self.backup.show(&mut text);
        self.security.show(&mut text);
        self.logging.show(&mut text);
        self.monitoring.show(&mut text);
        format!("{text}reads: {}", format!("{:?}", self.reads).to_lowercase())
    }
}

impl fmt::Display for NodeSettings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut config = self.config.clone();
        config.database.dir.clone_from(&self.data_dir);
        config.security.dir = self.security().dir;
        if let Some(address) = HostPort::split(&self.grpc_listen) {
            config.server.grpc_port = address.port;
        }
        let name = &self.name;
        let clients = &self.grpc_listen;
        let raft = &self.raft_listen;
        writeln!(
            f,
            "# The node {name} listens on {clients} for clients, and on {raft} for Raft."
        )?;
        f.write_str(&config.text())
    }
}
