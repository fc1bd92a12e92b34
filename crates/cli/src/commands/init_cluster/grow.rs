//! `minfs init-cluster --grow`: turns the data directories of a `minfs server` into the first host of a cluster.
//!
//! The existing MetaServers and DataServers keep their directories, but get new addresses and certificates.
//! `ops/grow.sh` then adds the MetaServers of the other hosts, and removes all but one of the first host's MetaServers.
//! These are ordinary membership changes, so no manual copy and no recovery is needed.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use minfs_client::Error;
use minfs_daemon::settings::addresses;
use minfs_daemon::settings::yaml::Document;
use minfs_proto::data::shards::Scheme;
use minfs_proto::ids::BlockId;
use minfs_s3::keys::{AccessKey, MINIO_VARIABLES, VARIABLES};
use minfs_security::Role;
use serde_json::{Map, Value};

use super::{ClusterLayout, DATA_SERVER, META_SERVER, write};
use crate::shared::failure::{Failure, local_failure};
use crate::shared::frontend::ADMINISTRATOR;

const SCRIPT: &str = include_str!("../../../../../ops/grow.sh");

const UNIT: &str = "\
[Unit]
Description=MinFS adds the new hosts to its cluster
After=network-online.target
StartLimitIntervalSec=0

[Service]
EnvironmentFile=/etc/minfs/grow.env
ExecStart=/bin/sh /etc/minfs/grow.sh
Restart=on-failure
RestartSec=5s

[Install]
WantedBy=multi-user.target
";

/// The sections of `config.yaml` that are not carried over from `minfs server`, because the cluster needs its own
/// values.
const REPLACED: [&str; 5] = ["server", "raft", "etcd", "security", "monitoring"];

/// The environment variables of the systemd unit `minfs-server` that are carried over to the S3 gateway.
const OF_THE_GATEWAY: [&str; 5] = [
    "MINFS_HTTPS_CERT",
    "MINFS_HTTPS_KEY",
    "MINFS_WEBHOOKS",
    "MINFS_SIGN_ON",
    "MINFS_ALLOW_SSE_C",
];

/// The existing `minfs server` that becomes the first host of the cluster.
pub(super) struct Former {
    /// Each data directory of the `minfs server`, with the id of its DataServer.
    disks: Vec<(PathBuf, String)>,
    /// The name of each MetaServer, and the directory that holds its data, if there is one. Only the first MetaServer
    /// remains in the grown cluster.
    meta_servers: Vec<(String, Option<PathBuf>)>,
    /// The path of `secrets.key`, which encrypts the users' access keys.
    pub secret: PathBuf,
    settings: Map<String, Value>,
    key: Option<AccessKey>,
}

/// Reads a text file. Returns `None` if the file does not exist.
fn text(path: &Path) -> Result<Option<String>, Failure> {
    match minfs_input::text_file::read(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        text => text.map(Some).map_err(|error| local_failure(path, error)),
    }
}

/// Returns the value of the last line `name=value` in `text`, without surrounding quotes.
fn value_of(text: &str, name: &str) -> Option<String> {
    let value = text
        .lines()
        .rev()
        .find_map(|line| line.trim().strip_prefix(name)?.strip_prefix('='))?;
    Some(value.trim_matches(['"', '\'']).to_owned())
}

fn unfit(dir: &Path, why: &str) -> Failure {
    Error::FailedPrecondition(format!("--grow {}: {why}", dir.display())).into()
}

impl Former {
    /// Reads the server ids, settings and S3 key from the data directories of a `minfs server`. That server may still
    /// be running.
    pub fn read(dirs: &[PathBuf]) -> Result<Former, Failure> {
        let mut disks = Vec::new();
        let mut states = Vec::new();
        let mut labels = Vec::new();
        for dir in dirs {
            let dir = dir.canonicalize().map_err(|error| local_failure(dir, error))?;
            if dir
                .to_str()
                .is_none_or(|path| path.contains(|c: char| c.is_whitespace() || "%$\"'\\".contains(c)))
            {
                return Err(unfit(&dir, "systemd cannot take this path: move the directory"));
            }
            if dir.join(crate::GROWN).exists() {
                return Err(unfit(&dir, "it belongs to a cluster already"));
            }
            let id = text(&dir.join("blocks/id"))?
                .ok_or_else(|| unfit(&dir, "it is no directory of `minfs server`"))?;
            let label =
                text(&dir.join("disks.json"))?.and_then(|text| serde_json::from_str::<Value>(&text).ok());
            labels.push(label.unwrap_or_default()["set"].take());
            let identity = text(&dir.join("meta/raft/identity"))?.unwrap_or_default();
            states.extend(value_of(&identity, "name").map(|name| (name, Some(dir.clone()))));
            disks.push((dir, id.trim().to_owned()));
        }
        let home = disks[0].0.clone();
        let set = &labels[0];
        let agrees = |other: &Value| {
            ["id", "recoveries"]
                .iter()
                .all(|field| other[field] == set[field])
        };
        if states.is_empty() || dirs.len() > 1 && (set.is_null() || !labels.iter().all(agrees)) {
            return Err(unfit(
                &home,
                "name all directories of one server, and start it with them once before",
            ));
        }
        for disk in labels.iter().filter_map(|set| set["disks"].as_array()).flatten() {
            let name = disk["meta_server"].as_str().unwrap_or_default();
            if disk["is_used"] == true && !disks.iter().any(|(_, id)| disk["data_server"] == **id) {
                return Err(unfit(
                    &home,
                    &format!(
                        "the server has a further disk, which was at {}: name it, too",
                        disk["path"]
                    ),
                ));
            }
            if !states.iter().any(|(known, _)| known == name) {
                states.push((name.to_owned(), None));
            }
        }
        Ok(Former {
            disks,
            meta_servers: states,
            secret: home.join("security/secrets.key"),
            settings: settings_of(&home)?,
            key: key_of(&home)?,
        })
    }

    /// Returns a message that tells whether the server's erasure coding scheme fits the new cluster, or `None` if no
    /// shards were found. The cluster gains `further` hosts with `disks` disks each.
    pub fn about_erasure(&self, further: usize, disks: usize) -> Option<String> {
        let scheme = self
            .disks
            .iter()
            .find_map(|(dir, _)| scheme_in(&dir.join("blocks/blocks")))?;
        let room = self.disks.len().min(scheme.parity()) + further * disks.min(scheme.parity());
        Some(if room >= scheme.width() {
            format!("Erasure coding with {scheme} fits these hosts: the shards move there by themselves.")
        } else {
            format!(
                "warning: erasure coding with {scheme} does not fit these hosts, because one of them would have more than {} of the \
                 {} shards of a block. Coded files do not survive the loss of a host until you choose a scheme that `minfs erasure` lists",
                scheme.parity(),
                scheme.width()
            )
        })
    }

    /// Returns the MetaServers that initially run on the first host, each with its name, its directory and the offset
    /// of its ports from the default ports.
    pub fn running(&self) -> impl Iterator<Item = (&str, &Path, u16)> {
        let running = self
            .meta_servers
            .iter()
            .filter_map(|(name, dir)| Some((name, dir.as_ref()?)));
        running
            .zip(0..)
            .map(|((name, dir), offset)| (&**name, &**dir, offset))
    }

    /// Returns the settings that are carried over from the server, as text for the cluster's `config.yaml`.
    pub fn settings(&self) -> String {
        self.settings
            .iter()
            .map(|(section, values)| format!("{section}: {values}\n"))
            .collect()
    }

    /// Writes the server's own S3 key into the host directory `dir`, for that host's gateway. Returns the environment
    /// lines that point to the written files.
    pub fn write_key(&self, dir: &Path) -> Result<String, Failure> {
        let mut variables = String::new();
        for (name, value) in self
            .key
            .iter()
            .flat_map(|key| VARIABLES.iter().zip([&key.id, &key.secret]))
        {
            let file = format!("etc/minfs/security/{}", name.to_lowercase());
            write(&dir.join(&file), value)?;
            variables += &format!("{name}_FILE=/{file}\n");
        }
        Ok(variables)
    }

    /// Writes the systemd units and certificates for the existing servers into `dir`, the first host's output
    /// directory. Returns the names of the units.
    pub fn write_servers(&self, plan: &ClusterLayout<'_>, dir: &Path) -> Result<Vec<String>, Failure> {
        let mut units = Vec::new();
        let host = plan.hosts[0].address.trim_matches(['[', ']']);
        let issue = |role, name: &str| {
            plan.issue(
                role,
                name,
                &[host.to_owned()],
                &dir.join("etc/minfs/security").join(name),
            )
        };
        // Append the overrides to the template, because later lines in a unit file take precedence.
        let mut unit = |name: String, template: &str, (disk, command): (&Path, String)| {
            // In an encrypted directory, the wrapped keys are one level above the data, so the unit needs access to
            // that parent.
            let disk = disk
                .parent()
                .filter(|top| minfs_daemon::at_rest::data_in(top) == disk)
                .unwrap_or(disk);
            let disk = disk.display();
            let name = format!("{name}.service");
            let own = format!(
                "[Service]\nExecStart=\nExecStart=/usr/bin/{command}\nProtectHome=read-only\nReadWritePaths={disk}\n"
            );
            units.push(name.clone());
            write(
                &dir.join("systemd").join(name),
                &format!("{template}\n[Unit]\nRequiresMountsFor={disk}\n\n{own}"),
            )
        };
        for (name, disk, offset) in self.running() {
            let data = disk.join("meta");
            let port = addresses::META_SERVER + offset;
            let options = format!("--node-id {name} --port {port} --data-dir {}", data.display());
            issue(Role::MetaServer, name)?;
            unit(
                format!("metaserver-{name}"),
                META_SERVER,
                (
                    disk,
                    format!("metaserver --config /etc/minfs/config.yaml {options}"),
                ),
            )?;
        }
        for ((disk, id), port) in self.disks.iter().zip(addresses::DATA_SERVER..) {
            let options = format!(
                "--security-dir /etc/minfs/security/{id} --data-dir {}/blocks",
                disk.display()
            );
            let command = format!(
                "dataserver --advertise ${{HOST}}:{port} --metaserver ${{METASERVERS}} {options} $OPTIONS"
            );
            issue(Role::DataServer, id)?;
            unit(format!("dataserver-{id}"), DATA_SERVER, (disk, command))?;
        }
        let words = |words: Vec<&str>| words.join(" ");
        let variables = format!(
            "MINFS_SERVER={}\nMINFS_SECURITY_DIR=/etc/minfs/security/grow\nADD=\"{}\"\nREMOVE=\"{}\"\nREPLICAS={}\nKEY_USER={:?}\n",
            plan.servers(),
            words(plan.servers().split(',').skip(1).collect()),
            words(self.meta_servers[1..].iter().map(|(name, _)| &**name).collect()),
            if self.disks.len() < 3 && self.settings["cluster"]["default_replication"].is_null() {
                "3"
            } else {
                ""
            },
            self.key.as_ref().map_or("", |key| &key.id),
        );
        plan.issue(
            Role::User,
            ADMINISTRATOR,
            &[],
            &dir.join("etc/minfs/security/grow"),
        )?;
        write(&dir.join("etc/minfs/grow.env"), &variables)?;
        write(&dir.join("etc/minfs/grow.sh"), SCRIPT)?;
        write(&dir.join("systemd/minfs-grow.service"), UNIT)?;
        write(
            &dir.join("grown"),
            &String::from_iter(self.disks.iter().map(|(dir, _)| format!("{}\n", dir.display()))),
        )?;
        units.push("minfs-grow.service".to_owned());
        Ok(units)
    }
}

/// Returns the erasure coding scheme of the first shard among the block files in `dir`. The function inspects the files
/// because the server may be stopped.
fn scheme_in(dir: &Path) -> Option<Scheme> {
    const MAX_FILES: usize = 100_000;
    let below = |dir: PathBuf| {
        std::fs::read_dir(dir)
            .into_iter()
            .flatten()
            .flatten()
            .map(|entry| entry.path())
    };
    let mut files = below(dir.to_owned())
        .flat_map(below)
        .flat_map(below)
        .take(MAX_FILES);
    files.find_map(|file| Some(BlockId(file.file_stem()?.to_str()?.parse().ok()?).shard()?.scheme))
}

fn settings_of(home: &Path) -> Result<Map<String, Value>, Failure> {
    let yaml = text(&home.join("config.yaml"))?.unwrap_or_default();
    let yaml = yaml.replace("${config_dir}", &home.to_string_lossy());
    let parsed = Document::new(&yaml).value();
    let Value::Object(mut settings) =
        parsed.map_err(|error| unfit(home, &format!("config.yaml: {error}")))?
    else {
        return Err(unfit(home, "config.yaml has no settings"));
    };
    settings.retain(|section, _| !REPLACED.contains(&section.as_str()));
    let factor = settings.entry("cluster").or_insert(Map::new().into())["default_replication"].as_u64();
    let mut of_one_machine = vec![("database", "dir"), ("logging", "file"), ("logging", "record")];
    of_one_machine.extend((factor == Some(1)).then_some(("cluster", "default_replication")));
    for (section, key) in of_one_machine {
        settings
            .get_mut(section)
            .and_then(|values| values.as_object_mut()?.remove(key));
    }
    Ok(settings)
}

fn unit_variables() -> String {
    let text = text(Path::new("/etc/minfs/server.env"));
    text.ok().flatten().unwrap_or_default()
}

/// Returns the lines of `server.env` to carry over to the first host's gateway. The other hosts do not get them,
/// because they lack the files that these lines refer to.
pub(super) fn gateway_variables() -> String {
    let of_unit = unit_variables();
    let line = |name| Some(format!("{name}=\"{}\"\n", value_of(&of_unit, name)?));
    OF_THE_GATEWAY.into_iter().filter_map(line).collect()
}

/// Finds the server's own S3 key: in the environment, in the variables of its systemd unit, or in the `credentials`
/// file in `home`.
fn key_of(home: &Path) -> Result<Option<AccessKey>, Failure> {
    let of_unit = unit_variables();
    for names @ [id, secret] in [VARIABLES, MINIO_VARIABLES] {
        let in_unit = value_of(&of_unit, id).zip(value_of(&of_unit, secret));
        let key = AccessKey::from_variables(names).map_err(Failure::Usage)?;
        if let Some(key) = key.or(in_unit.map(|(id, secret)| AccessKey { id, secret })) {
            return Ok(Some(key));
        }
    }
    let key = text(&home.join("credentials"))?.map(|text| AccessKey::from_text(&text));
    key.transpose()
        .map_err(|why| unfit(home, &format!("credentials: {why}")))
}
