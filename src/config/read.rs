//! Converts the YAML tree of the `config` crate to [`Config`], key by key.
//!
//! This code does not use a derived `Deserialize`, for two reasons. First, it reports all mistakes at once, each with
//! its full dotted name, and for an unknown key the name that was probably meant; serde stops at the first mistake.
//! Second, the crate's deserializer converts types silently: `true` and `8.6` become whole numbers.
//!
//! Each known key is removed from its table when it is read. The keys that are left at the end are unknown.

use std::collections::{HashMap, HashSet};
use std::error::Error;

use config::{File, FileStoredFormat, Format, Value, ValueKind};
use ipnet::IpNet;
use minfs_daemon::settings::addresses::{META_SERVER, RAFT};
use minfs_daemon::settings::yaml::Document;
use minfs_security::transport::old_clients::parse_network;

use super::values::{display, node_id, path, peer_addr, read_mode, text};
use super::{
    Backup, Cluster, Config, Database, Etcd, History, Loaded, Logging, Monitoring, Peer, Problem, Raft,
    ReadMode, Scheduler, Security, Server,
};

/// Defines a section of `config.yaml` as a struct. Each setting has its name, type, default, and a function that
/// reads and validates its value. Defaults and functions can use the settings above them.
macro_rules! section {
    ($(#[$about:meta])* $section:ident in $name:literal {
        $($(#[$doc:meta])* $key:ident $(as $name_in_file:literal)?: $type:ty = $default:expr, $read:expr;)*
    }) => {
        $(#[$about])*
        #[derive(Clone, Debug, PartialEq)]
        pub struct $section {
            $($(#[$doc])* pub $key: $type,)*
        }

        impl Default for $section {
            fn default() -> Self {
                $(let $key: $type = $default;)*
                Self { $($key,)* }
            }
        }

        impl $section {
            /// The full dotted names of all settings.
            const KEYS: &[&str] = &[$(concat!($name, ".", $crate::config::read::key_name!($key $($name_in_file)?)),)*];

            /// Reads all settings, and reports invalid values and unknown keys.
            fn read(mut section: read::Section, diagnostics: &mut read::Diagnostics) -> Self {
                $(
                    let key = $crate::config::read::key_name!($key $($name_in_file)?);
                    let $key: $type = section.value(key, $default, diagnostics, $read);
                )*
                section.finish(diagnostics);
                Self { $($key,)* }
            }

            /// Appends this section to `text` as YAML, for `--check-config`.
            fn show(&self, text: &mut String) {
                text.push_str(concat!($name, ":\n"));
                $(
                    let key = $crate::config::read::key_name!($key $($name_in_file)?);
                    show::setting(text, key, &self.$key, stringify!($type) == "Bytes");
                )*
            }
        }
    };
}

/// The key of a setting in the file: the field's name, or the name after `as`.
macro_rules! key_name {
    ($key:ident) => {
        stringify!($key)
    };
    ($key:ident $name_in_file:literal) => {
        $name_in_file
    };
}

pub(super) use {key_name, section};

/// Keys of the earlier MinFS server in Go. They are ignored with a warning.
const OBSOLETE: &[&str] = &[
    "server.port",
    "scheduler.fsck_workers",
    "scheduler.repair_workers",
    "scheduler.repair_queue_size",
];

/// The keys of an entry of `raft.peers`.
const PEER_KEYS: &[&str] = &["id", "raft_addr", "grpc_addr"];

type Table = HashMap<String, Value>;

/// All keys, for suggestions when a key is unknown.
pub(super) fn known_keys() -> Vec<&'static str> {
    [
        Server::KEYS,
        Database::KEYS,
        &["database.badger_dir"],
        Cluster::KEYS,
        Etcd::KEYS,
        Raft::KEYS,
        Scheduler::KEYS,
        History::KEYS,
        Backup::KEYS,
        Security::KEYS,
        Logging::KEYS,
        Monitoring::KEYS,
        &["reads"],
    ]
    .concat()
}

/// Why a text is not a valid configuration.
pub(super) enum ParseError {
    /// The text is not valid YAML.
    Yaml(String),
    /// The invalid keys and values, sorted by key, and the line number of each.
    Problems(Vec<Problem>, Vec<Option<usize>>),
}

/// YAML as a format of the `config` crate, read by the parser that reads all other YAML files.
#[derive(Clone, Debug)]
struct Yaml;

impl Format for Yaml {
    fn parse(&self, _uri: Option<&String>, text: &str) -> Result<Table, Box<dyn Error + Send + Sync>> {
        let value = Document::new(text).value()?;
        // The error of serde would quote the text, which is a secret if somebody has named the wrong file.
        if value.is_string() {
            return Err("the file has text, but no keys: expected a map".into());
        }
        let table: Option<Table> = serde_json::from_value(value)?;
        Ok(table.unwrap_or_default())
    }
}

impl FileStoredFormat for Yaml {
    fn file_extensions(&self) -> &'static [&'static str] {
        &["yaml", "yml"]
    }
}

/// Reads and validates a configuration.
pub(super) fn config(text: &str) -> Result<Loaded, ParseError> {
    let table: Table = config::Config::builder()
        .add_source(File::from_str(text, Yaml))
        .build()
        .and_then(config::Config::try_deserialize)
        .map_err(|error| ParseError::Yaml(error.to_string()))?;
    let mut diagnostics = Diagnostics::default();
    let config = root(table, &mut diagnostics);
    let Diagnostics {
        mut problems,
        mut obsolete,
    } = diagnostics;
    if !problems.is_empty() {
        problems.sort_by(|a, b| a.key.cmp(&b.key));
        let document = Document::new(text);
        let lines = problems
            .iter()
            .map(|problem| document.line(&problem.key))
            .collect();
        return Err(ParseError::Problems(problems, lines));
    }
    obsolete.sort();
    let mut warnings = Vec::new();
    if !obsolete.is_empty() {
        let keys = obsolete.join(", ");
        warnings.push(format!(
            "keys of the first server that mean nothing any more: {keys}"
        ));
    }
    Ok(Loaded { config, warnings })
}

/// Replaces tabs and no-break spaces in the indentation, and no-break spaces after colons, with ordinary spaces.
/// Editors and web pages insert such characters, but YAML rejects them. If the replacement puts a key into the wrong
/// section, the key is reported as unknown.
pub(super) fn with_plain_spaces(text: &str) -> String {
    let plain = |line: &str| {
        let rest = line.trim_start_matches([' ', '\t', '\u{a0}']);
        let indentation = line[..line.len() - rest.len()]
            .replace('\t', "    ")
            .replace('\u{a0}', " ");
        format!("{indentation}{}\n", rest.replace(":\u{a0}", ": "))
    };
    text.lines().map(plain).collect()
}

fn root(table: Table, diagnostics: &mut Diagnostics) -> Config {
    let mut root = Section {
        name: String::new(),
        table,
    };
    let config = Config {
        server: Server::read(root.section("server", diagnostics), diagnostics),
        database: database(root.section("database", diagnostics), diagnostics),
        cluster: Cluster::read(root.section("cluster", diagnostics), diagnostics),
        etcd: Etcd::read(root.section("etcd", diagnostics), diagnostics),
        raft: Raft::read(root.section("raft", diagnostics), diagnostics),
        scheduler: Scheduler::read(root.section("scheduler", diagnostics), diagnostics),
        history: History::read(root.section("history", diagnostics), diagnostics),
        backup: Backup::read(root.section("backup", diagnostics), diagnostics),
        security: Security::read(root.section("security", diagnostics), diagnostics),
        logging: Logging::read(root.section("logging", diagnostics), diagnostics),
        monitoring: Monitoring::read(root.section("monitoring", diagnostics), diagnostics),
        reads: root.value("reads", ReadMode::default(), diagnostics, read_mode),
    };
    root.finish(diagnostics);
    validate(&config, diagnostics);
    config
}

/// Reads `database`. Accepts `badger_dir`, the old name of `dir`.
fn database(mut section: Section, diagnostics: &mut Diagnostics) -> Database {
    let has_dir = section.table.contains_key("dir");
    let old = section.value("badger_dir", None, diagnostics, |value| path(value).map(Some));
    let mut database = Database::read(section, diagnostics);
    match old {
        Some(old) if !has_dir => database.dir = old,
        Some(old) if old != database.dir => {
            let old = old.display();
            let dir = database.dir.display();
            let what = format!("is the old name of database.dir, and they differ: `{old}` and `{dir}`");
            diagnostics.add("database.badger_dir", what);
        }
        Some(_) | None => {}
    }
    database
}

/// Validates settings that depend on each other.
fn validate(config: &Config, diagnostics: &mut Diagnostics) {
    let cluster = &config.cluster;
    let scheduler = &config.scheduler;
    let down = cluster.permanent_down_threshold;
    let timeout = cluster.heartbeat_timeout;
    if down < timeout {
        let what = format!("must not be shorter than cluster.heartbeat_timeout: {down:?} < {timeout:?}");
        diagnostics.add("cluster.permanent_down_threshold", what);
    }
    let grace = scheduler.orphan_grace;
    let lease = scheduler.write_lease;
    if grace <= lease {
        let what = format!("must be longer than scheduler.write_lease: {grace:?} <= {lease:?}");
        diagnostics.add("scheduler.orphan_grace", what);
    }
    let refused = |problem: &Problem| problem.key.starts_with("raft.peers");
    if config.raft.peers.is_empty() && !diagnostics.problems.iter().any(refused) {
        diagnostics.add(
            "raft.peers",
            "must name at least one peer: { id, raft_addr, grpc_addr }",
        );
    }
}

/// The problems and obsolete keys found so far.
#[derive(Default)]
pub(super) struct Diagnostics {
    problems: Vec<Problem>,
    obsolete: Vec<String>,
}

impl Diagnostics {
    fn add(&mut self, key: impl Into<String>, what: impl Into<String>) {
        self.problems.push(Problem {
            key: key.into(),
            what: what.into(),
        });
    }

    fn ok<T>(&mut self, key: String, result: Result<T, String>) -> Option<T> {
        result.map_err(|what| self.add(key, what)).ok()
    }
}

/// The problems of one value. Each key is relative to the value (`[1].id`); it is empty if the problem is the whole
/// value.
pub(super) struct InvalidValue(Vec<Problem>);

impl From<String> for InvalidValue {
    fn from(what: String) -> InvalidValue {
        let key = String::new();
        InvalidValue(vec![Problem { key, what }])
    }
}

/// One YAML mapping of the configuration file. Reading a key removes it, so the keys that remain are unknown or
/// obsolete.
pub(super) struct Section {
    name: String,
    table: Table,
}

impl Section {
    /// The full dotted name of a key in this table.
    fn full_name(&self, key: &str) -> String {
        if self.name.is_empty() {
            key.to_owned()
        } else {
            format!("{}.{key}", self.name)
        }
    }

    /// Removes and returns the nested section `key`. Returns an empty section if it is missing or has no keys.
    fn section(&mut self, key: &str, diagnostics: &mut Diagnostics) -> Section {
        let name = self.full_name(key);
        let table = match self.table.remove(key).map(|value| value.kind) {
            None | Some(ValueKind::Nil) => Table::new(),
            Some(ValueKind::Table(table)) => table,
            Some(other) => {
                let found = display(&Value::new(None, other));
                diagnostics.add(&name, format!("must hold keys, is {found}"));
                Table::new()
            }
        };
        Section { name, table }
    }

    /// Removes a key and reads its value. Returns the default if the key is missing or the value is invalid.
    pub(super) fn value<T, E: Into<InvalidValue>>(
        &mut self,
        key: &str,
        default: T,
        diagnostics: &mut Diagnostics,
        read: impl FnOnce(&Value) -> Result<T, E>,
    ) -> T {
        let Some(value) = self.table.remove(key) else {
            return default;
        };
        read(&value).unwrap_or_else(|invalid| {
            for problem in invalid.into().0 {
                diagnostics.add(self.full_name(key) + &problem.key, problem.what);
            }
            default
        })
    }

    /// Reports each key that was not read as unknown or obsolete.
    pub(super) fn finish(self, diagnostics: &mut Diagnostics) {
        let is_peer = self.name.ends_with(']');
        for key in self.table.keys() {
            let full = self.full_name(key);
            if OBSOLETE.contains(&full.as_str()) {
                diagnostics.obsolete.push(full);
                continue;
            }
            let suggestion = if is_peer {
                suggestion(key, PEER_KEYS)
            } else {
                suggestion(&full, &known_keys())
            };
            diagnostics.add(
                full,
                suggestion.map_or("unknown key".into(), |key| {
                    format!("unknown key; is `{key}` meant?")
                }),
            );
        }
    }
}

fn items(value: &Value) -> Result<&[Value], InvalidValue> {
    match &value.kind {
        ValueKind::Array(items) => Ok(items),
        _ => Err(format!("must be a list, is {}", display(value)).into()),
    }
}

/// Returns a parser for a list, which parses each element with `item`.
pub(super) fn list<T>(
    item: impl Fn(&Value) -> Result<T, String>,
) -> impl Fn(&Value) -> Result<Vec<T>, InvalidValue> {
    move |value| {
        let mut diagnostics = Diagnostics::default();
        let read = |(i, value)| diagnostics.ok(format!("[{i}]"), item(value));
        let all = items(value)?.iter().enumerate().filter_map(read).collect();
        if diagnostics.problems.is_empty() {
            Ok(all)
        } else {
            Err(InvalidValue(diagnostics.problems))
        }
    }
}

/// Parses one element of `security.trusted_networks` or `security.legacy_networks`.
pub(super) fn network(value: &Value) -> Result<IpNet, String> {
    parse_network(&text(value)?)
}

/// Parses `raft.peers`, and checks that the ids and addresses are unique.
pub(super) fn peers(value: &Value) -> Result<Vec<Peer>, InvalidValue> {
    let mut diagnostics = Diagnostics::default();
    let mut ids = HashSet::new();
    let mut addresses = HashSet::new();
    let read = |(i, item)| peer(format!("[{i}]"), item, &mut ids, &mut addresses, &mut diagnostics);
    let peers = items(value)?.iter().enumerate().filter_map(read).collect();
    if !diagnostics.problems.is_empty() {
        return Err(InvalidValue(diagnostics.problems));
    }
    Ok(peers)
}

fn peer(
    name: String,
    value: &Value,
    ids: &mut HashSet<String>,
    addresses: &mut HashSet<String>,
    diagnostics: &mut Diagnostics,
) -> Option<Peer> {
    let ValueKind::Table(table) = value.kind.clone() else {
        let what = format!("must be {{ id, raft_addr, grpc_addr }}, is {}", display(value));
        diagnostics.add(name, what);
        return None;
    };
    let mut section = Section { name, table };
    let mut field = |key: &str, read: fn(&Value) -> Result<String, String>, seen: &mut HashSet<String>| {
        let value = section.table.remove(key).ok_or_else(|| "is missing".to_owned());
        let value = value.and_then(|value| read(&value));
        let value = value.and_then(|value| {
            if seen.insert(value.to_lowercase()) {
                Ok(value)
            } else {
                Err(format!("`{value}` is there twice"))
            }
        });
        diagnostics.ok(section.full_name(key), value)
    };
    let id = field("id", node_id, ids);
    let raft_addr = field("raft_addr", |value| peer_addr(value, RAFT), addresses);
    let grpc_addr = field("grpc_addr", |value| peer_addr(value, META_SERVER), addresses);
    section.finish(diagnostics);
    Some(Peer {
        id: id?,
        raft_addr: raft_addr?,
        grpc_addr: grpc_addr?,
    })
}

/// The known key that was probably meant: a similar key, or the same key in another section.
fn suggestion<'a>(key: &str, known: &[&'a str]) -> Option<&'a str> {
    let last = |key: &str| key.rsplit('.').next().map(str::to_owned);
    let distance = |other: &str| strsim::levenshtein(&key.to_lowercase(), &other.to_lowercase());
    let close = known.iter().min_by_key(|other| distance(other));
    close
        .filter(|other| distance(other) <= 2.max(key.len() / 4))
        .or_else(|| known.iter().find(|other| last(other) == last(key)))
        .copied()
}
