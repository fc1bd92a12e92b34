//! `minfs init-cluster`: generates the settings, certificates and systemd units of a secured cluster, in one directory
//! for each host.
//!
//! The command needs no running server. Begin with `InitCluster::run`. The module `grow` handles `--grow`, which turns
//! an existing `minfs server` into the first host.
//!
//! Invariants: the output directory appears either complete or not at all. Each host gets only its own private keys.

use std::collections::HashSet;
use std::fs::{self, Permissions};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::PermissionsExt;
use std::path::{Component, Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use clap::Args;
use minfs_client::Error;
use minfs_daemon::at_rest;
use minfs_daemon::settings::addresses::{self, Typed, parse_listen, split_list};
use minfs_proto::transport::address::HostPort;
use minfs_security::{Authority, Identity, Role};
use serde_json::json;

use self::grow::Former;
use crate::shared::arguments::options::duration;
use crate::shared::failure::{Exit, Failure, local_failure};
use crate::shared::frontend::ADMINISTRATOR;
use crate::shared::profiles::Profile;
use crate::shared::terminal::output::{Output, printable};

mod grow;

const INSTALL: &str = include_str!("../../../../ops/install-host.sh");
const META_SERVER: &str = include_str!("../../../../ops/metaserver.service");
const DATA_SERVER: &str = include_str!("../../../../ops/dataserver.service");
const DATA_SERVER_OF_DISK: &str = include_str!("../../../../ops/dataserver@.service");
const SERVERS: &str = include_str!("../../../../ops/minfs-servers.target");
const GATEWAY: &str = include_str!("../../../../ops/minfs-s3.service");

/// The name of the CA's directory, which is next to the directories of the hosts and of the administrator.
const CA: &str = "ca";

/// Generate the settings, certificates and systemd units for each host of a secured cluster
///
/// Every host runs DataServers and an S3 gateway, and the first hosts in the list also run a MetaServer. The command
/// writes one directory for each host. Copy each directory to its host, and run install.sh there. The command itself
/// needs no running server, and contacts no host.
#[derive(Debug, Args)]
pub(crate) struct InitCluster {
    /// The directory for the generated files. It must be new or empty
    #[arg(long, value_name = "DIR", default_value = "minfs-cluster")]
    dir: PathBuf,
    /// The number of MetaServers. They run on the first N hosts
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u8).range(3..=9))]
    metaservers: u8,
    /// The mount point of a data disk that exists on every host. Each disk gets its own DataServer. May be repeated
    /// [default: one DataServer in /var/lib/minfs]
    #[arg(long = "disk", value_name = "DIR")]
    disks: Vec<PathBuf>,
    /// The data directory of an existing `minfs server` on this machine. That server becomes the first HOST, and keeps
    /// all its files, users and keys. Repeat the option for each disk. When run as root, the command also installs this
    /// host
    #[arg(long, value_name = "DIR")]
    grow: Vec<PathBuf>,
    /// Encrypt the data of all servers with a key file. You must put it at this path on each host, readable by the account minfs
    #[arg(long, value_name = "FILE")]
    encryption_key_file: Option<PathBuf>,
    /// Where the S3 gateway of each host listens [default: port 9000 on all networks]
    #[arg(long, value_name = "ADDRESS")]
    s3_listen: Option<String>,
    /// How long the certificates are valid
    #[arg(long, value_name = "TIME", default_value = "365days", value_parser = duration)]
    valid: Duration,
    /// The names or IP addresses of at least three hosts. The servers and the clients must be able to reach the hosts
    /// by these names
    #[arg(required = true, value_name = "HOST")]
    hosts: Vec<String>,
}

struct Host {
    /// The host name or IP address. An IPv6 address is in brackets.
    address: String,
    /// The name of the host's output directory, which is also the id of its MetaServer.
    id: String,
}

impl Host {
    fn parse(text: &str) -> Result<Self, Failure> {
        let Typed {
            host: Some(address),
            port: None,
            ..
        } = Typed::parse(text).map_err(Failure::Usage)?
        else {
            return Err(Failure::Usage(format!(
                "{text}: name a host without a port; each server has its usual one"
            )));
        };
        let address = address.to_ascii_lowercase();
        let id = address.trim_matches(['[', ']']).replace(':', "-");
        let is_unspecified = HostPort {
            host: &address,
            port: 1,
        }
        .is_unspecified();
        if is_unspecified || id.starts_with('.') || [CA, ADMINISTRATOR].contains(&id.as_str()) {
            return Err(Failure::Usage(format!(
                "{text} cannot be a host here: use its full name or its IP address"
            )));
        }
        Ok(Self { address, id })
    }

    /// Returns the name for one of this host's certificates. Uses `host<N>` instead of the id if the name would exceed
    /// the limit of 64 bytes.
    fn name(&self, number: usize, suffix: &str) -> String {
        match format!("{}{suffix}", self.id) {
            name if name.len() <= 64 => name,
            _ => format!("host{}{suffix}", number + 1),
        }
    }
}

/// All inputs that are needed to generate the files of the cluster.
struct ClusterLayout<'a> {
    dir: &'a Path,
    hosts: Vec<Host>,
    metaservers: usize,
    /// The instance names of the systemd unit `dataserver@.service`: the escaped path of each data disk.
    disks: Vec<String>,
    s3_listen: Option<String>,
    authority: Authority,
    valid: Duration,
    former: Option<Former>,
    /// The line for each server's environment file that names the encryption key file. It is empty without encryption.
    encryption: String,
}

impl InitCluster {
    pub(crate) fn run(&self, out: &mut Output) -> Result<Exit, Failure> {
        let hosts = self.hosts()?;
        let disks = self.disks()?;
        let s3_listen = self
            .s3_listen
            .as_deref()
            .map(|text| parse_listen(text, addresses::S3));
        let s3_listen = s3_listen
            .transpose()
            .map_err(|why| Failure::Usage(format!("--s3-listen: {why}")))?;
        let grown = super::services::server::directories_of(&self.grow, "--grow").map_err(Failure::Usage)?;
        let encryption = self.encryption(&grown)?;
        let grown = Vec::from_iter(grown.iter().map(|dir| at_rest::data_in(dir)));
        let former = (!grown.is_empty()).then(|| Former::read(&grown)).transpose()?;
        let dir = &self.dir;
        let failed = |error| local_failure(&self.dir, error);
        if fs::read_dir(dir).is_ok_and(|mut entries| entries.next().is_some()) {
            let message = format!(
                "{} is not empty, and may have the CA of a cluster: choose another --dir",
                dir.display()
            );
            return Err(Error::AlreadyExists(message).into());
        }
        let whole = std::path::absolute(dir).map_err(failed)?;
        let parent = whole.parent().unwrap_or(&whole);
        fs::create_dir_all(parent).map_err(failed)?;
        let mut private = tempfile::Builder::new();
        let new = private
            .permissions(Permissions::from_mode(0o700))
            .tempdir_in(parent)
            .map_err(failed)?;
        let plan = ClusterLayout {
            dir: new.path(),
            hosts,
            metaservers: self.metaservers.into(),
            disks,
            s3_listen,
            authority: Authority::create(&new.path().join(CA))?,
            valid: self.valid,
            former,
            encryption,
        };
        if let Some(Former { secret, .. }) = &plan.former {
            fs::copy(secret, new.path().join(CA).join("secrets.key"))
                .map_err(|error| local_failure(secret, error))?;
        }
        (0..plan.hosts.len()).try_for_each(|number| plan.write_host(number))?;
        plan.write_administrator()?;
        fs::rename(new.path(), dir).map_err(failed)?;
        let installs = plan.former.is_some()
            && rustix::process::geteuid().is_root()
            && Path::new("/run/systemd/system").exists();
        print(out, dir, &plan.hosts, installs);
        let further = plan.hosts.len() - 1;
        let disks = plan.disks.len().max(1);
        if let Some(line) = plan
            .former
            .as_ref()
            .and_then(|it| it.about_erasure(further, disks))
        {
            out.remark(line);
        }
        if installs {
            let script = whole.join(&plan.hosts[0].id).join("install.sh");
            let ended = Command::new(&script).stdout(io::stderr()).status();
            if !ended.map_err(|error| local_failure(&script, error))?.success() {
                let why = format!(
                    "this host is not installed: remove the cause, and run {}",
                    script.display()
                );
                return Err(Error::FailedPrecondition(why).into());
            }
        }
        Ok(Exit::Ok)
    }

    /// Checks that the encryption key unlocks the directories given with `--grow`. Returns the environment file line
    /// that names the key file.
    fn encryption(&self, grown: &[PathBuf]) -> Result<String, Failure> {
        let arguments = at_rest::Arguments {
            key_files: Vec::from_iter(self.encryption_key_file.clone()),
            ..at_rest::Arguments::default()
        };
        for dir in grown {
            arguments
                .unlock(dir)
                .map_err(|why| Error::FailedPrecondition(why.to_string()))?;
        }
        match self.encryption_key_file.as_deref().map(Path::to_str) {
            None => Ok(String::new()),
            Some(Some(path))
                if path.starts_with('/')
                    && !path.contains(|c: char| c.is_whitespace() || "$\"'\\".contains(c)) =>
            {
                Ok(format!("{}={path}\n", at_rest::KEY_VARIABLE))
            }
            Some(_) => Err(Failure::Usage(
                "--encryption-key-file must be an absolute path without spaces or quotes".to_owned(),
            )),
        }
    }

    fn hosts(&self) -> Result<Vec<Host>, Failure> {
        let typed = self.hosts.iter().flat_map(|list| split_list(list));
        let hosts: Vec<Host> = typed.map(Host::parse).collect::<Result<_, _>>()?;
        let mut seen = HashSet::new();
        if let Some(twice) = hosts.iter().find(|host| !seen.insert(&host.id)) {
            return Err(Failure::Usage(format!("{} is there twice", twice.address)));
        }
        if hosts.len() < self.metaservers.into() {
            return Err(Failure::Usage(format!(
                "{} MetaServers need as many hosts. For one machine, use `minfs server`",
                self.metaservers
            )));
        }
        Ok(hosts)
    }

    fn disks(&self) -> Result<Vec<String>, Failure> {
        let mut instances = Vec::new();
        for disk in &self.disks {
            let wrong = |why| Failure::Usage(format!("--disk {}: {why}", disk.display()));
            let instance = instance_of(disk)
                .ok_or_else(|| wrong("it must be an absolute path below /, without spaces"))?;
            if instances.contains(&instance) {
                return Err(wrong("it is there twice"));
            }
            instances.push(instance);
        }
        Ok(instances)
    }
}

/// Escapes a disk's path like `systemd-escape --path`, for use as a unit's instance name. Returns `None` if the path is
/// not suitable.
fn instance_of(disk: &Path) -> Option<String> {
    let mut parts = Vec::new();
    for part in disk.strip_prefix("/").ok()?.components() {
        let Component::Normal(name) = part else {
            return None;
        };
        let mut escaped = String::new();
        for &byte in name.as_bytes() {
            let is_first = parts.is_empty() && escaped.is_empty();
            match byte {
                // Reject whitespace, because the unit file uses the path in space-separated lists.
                _ if byte.is_ascii_whitespace() => return None,
                b'.' if !is_first => escaped.push('.'),
                _ if byte.is_ascii_alphanumeric() || b"_:".contains(&byte) => escaped.push(byte.into()),
                _ => escaped.push_str(&format!("\\x{byte:02x}")),
            }
        }
        parts.push(escaped);
    }
    (!parts.is_empty()).then(|| parts.join("-"))
}

impl ClusterLayout<'_> {
    fn servers(&self) -> String {
        let hosts = self.hosts[..self.metaservers].iter();
        let addresses = hosts.map(|host| format!("{}:{}", host.address, addresses::META_SERVER));
        addresses.collect::<Vec<_>>().join(",")
    }

    fn config(&self) -> String {
        let peer = |id: &str, Host { address: host, .. }: &Host, offset: u16| {
            let raft = addresses::RAFT + offset;
            let grpc = addresses::META_SERVER + offset;
            format!("    - {{ id: \"{id}\", raft_addr: \"{host}:{raft}\", grpc_addr: \"{host}:{grpc}\" }}\n")
        };
        let former = self.former.iter().flat_map(Former::running);
        let mut peers: String = former
            .map(|(id, _, offset)| peer(id, &self.hosts[0], offset))
            .collect();
        for (number, host) in self.hosts[..self.metaservers]
            .iter()
            .enumerate()
            .skip(self.former.iter().len())
        {
            peers += &peer(&host.name(number, ""), host, 0);
        }
        let own = self.former.as_ref().map(Former::settings).unwrap_or_default();
        format!(
            "# The same on all MetaServers. `metaserver --check-config` prints all settings.\n\
             raft:\n  peers:\n{peers}etcd:\n  endpoints: []\nsecurity:\n  tls: required\n  dir: \"${{config_dir}}/security\"\n{own}"
        )
    }

    fn write_host(&self, number: usize) -> Result<(), Failure> {
        let host = &self.hosts[number];
        let dir = self.dir.join(&host.id);
        let servers = self.servers();
        let address = &host.address;
        let setting = |name: &str, text: String| write(&dir.join("etc/minfs").join(name), &text);
        let unit = |name: &str, text| write(&dir.join("systemd").join(name), text);
        // This closure issues a certificate for one server of this host, and returns the certificate's name.
        let issue = |role, suffix: &str| {
            let name = host.name(number, suffix);
            let hosts = [address.trim_matches(['[', ']']).to_owned()];
            self.issue(role, &name, &hosts, &dir.join("etc/minfs/security").join(&name))
                .map(|()| name)
        };
        let certificate = |role, suffix: &str| {
            issue(role, suffix).map(|name| format!("MINFS_SECURITY_DIR=/etc/minfs/security/{name}\n"))
        };
        unit("minfs-servers.target", SERVERS)?;
        let former = self.former.as_ref().filter(|_| number == 0);
        let mut units = Vec::new();
        if number < self.metaservers {
            setting("config.yaml", self.config())?;
        }
        if let Some(former) = former {
            units = former.write_servers(self, &dir)?;
            if !self.encryption.is_empty() {
                setting("metaserver.env", self.encryption.clone())?;
            }
        } else if number < self.metaservers {
            setting(
                "metaserver.env",
                format!("NODE_ID={}\n{}", issue(Role::MetaServer, "")?, self.encryption),
            )?;
            unit("metaserver.service", META_SERVER)?;
            units.push("metaserver.service".to_owned());
        }
        let mut common = format!("METASERVERS={servers}\nHOST={address}\n{}", self.encryption);
        if self.disks.is_empty() && former.is_none() {
            common += &certificate(Role::DataServer, "-data")?;
            unit("dataserver.service", DATA_SERVER)?;
            units.push("dataserver.service".to_owned());
        }
        setting("dataserver.env", common)?;
        for (disk, instance) in (1..).zip(&self.disks).filter(|_| former.is_none()) {
            let port = addresses::DATA_SERVER + disk - 1;
            let own = certificate(Role::DataServer, &format!("-disk{disk}"))?;
            setting(
                &format!("dataserver@{instance}.env"),
                format!("PORT={port}\n{own}"),
            )?;
            unit("dataserver@.service", DATA_SERVER_OF_DISK)?;
            units.push(format!("dataserver@{instance}.service"));
        }
        let listen = self.s3_listen_of(host);
        let own = certificate(Role::Gateway, "-s3")?;
        let key = self.former.as_ref().map(|former| former.write_key(&dir));
        let key = key.transpose()?.unwrap_or_default();
        let kept = former.map(|_| grow::gateway_variables()).unwrap_or_default();
        setting(
            "s3.env",
            format!("MINFS_SERVER={servers}\nLISTEN={listen}\n{own}{key}{kept}"),
        )?;
        unit("minfs-s3.service", GATEWAY)?;
        units.push("minfs-s3.service".to_owned());
        write(&dir.join("units"), &(units.join("\n") + "\n"))?;
        write(&dir.join("install.sh"), INSTALL)?;
        let finished = fs::copy(self.dir.join(CA).join("ca.pem"), dir.join("etc/minfs/ca.pem"))
            .and_then(|_| fs::set_permissions(dir.join("install.sh"), Permissions::from_mode(0o700)))
            .and_then(|()| fs::set_permissions(&dir, Permissions::from_mode(0o700)));
        finished.map_err(|error| local_failure(&dir, error))
    }

    /// Returns the listen address of the host's S3 gateway. By default it is a loopback address for a loopback host,
    /// and all interfaces otherwise.
    fn s3_listen_of(&self, host: &Host) -> String {
        let host = host.address.as_str();
        let port = addresses::S3;
        let default = || std::net::SocketAddr::new(HostPort { host, port }.listen_ip(), port).to_string();
        self.s3_listen.clone().unwrap_or_else(default)
    }

    fn write_administrator(&self) -> Result<(), Failure> {
        let dir = self.dir.join(ADMINISTRATOR);
        self.issue(Role::User, ADMINISTRATOR, &[], &dir)?;
        let port =
            HostPort::split(&self.s3_listen_of(&self.hosts[0])).map_or(addresses::S3, |listen| listen.port);
        let profile = Profile {
            server: Some(self.servers()),
            security_dir: Some(".".into()),
            endpoint: Some(format!("https://{}:{port}", self.hosts[0].address)),
            ..Profile::default()
        };
        write(&dir.join("profile.yaml"), &profile.text()?)
    }

    /// Makes a certificate, and moves its directory to `to`.
    fn issue(&self, role: Role, name: &str, hosts: &[String], to: &Path) -> Result<(), Failure> {
        let name = name.to_owned();
        let made = self
            .authority
            .issue(&Identity { role, name }, hosts, self.valid)?;
        with_parents(to, || fs::rename(&made, to))
    }
}

fn write(path: &Path, text: &str) -> Result<(), Failure> {
    with_parents(path, || fs::write(path, text))
}

fn with_parents(path: &Path, make: impl FnOnce() -> io::Result<()>) -> Result<(), Failure> {
    let made = fs::create_dir_all(path.parent().unwrap_or(path)).and_then(|()| make());
    made.map_err(|error| local_failure(path, error))
}

/// Prints the commands that install the hosts. If `has_first` is set, the first host is omitted, because this process
/// installs it.
fn print(out: &mut Output, dir: &Path, hosts: &[Host], has_first: bool) {
    let path = |name: &str| dir.join(name).to_string_lossy().into_owned();
    let profile = path(&format!("{ADMINISTRATOR}/profile.yaml"));
    if out.json() {
        let hosts = hosts
            .iter()
            .map(|host| json!({"host": host.address, "dir": path(&host.id)}));
        return out
            .document(&json!({"hosts": hosts.collect::<Vec<_>>(), "ca": path(CA), "profile": profile}));
    }
    let quoted = |path: String| printable(&minfs_daemon::shell::quoted(&path));
    out.summary("Install the package on each host. Then:\n");
    for Host { address, id } in &hosts[has_first.into()..] {
        let dir = quoted(path(id));
        let host = address.trim_matches(['[', ']']);
        out.summary(format!(
            "  scp -rp {dir} root@{address}: && ssh root@{host} ./{id}/install.sh"
        ));
    }
    out.summary(format!(
        "  minfs profile set default --profile {}",
        quoted(profile)
    ));
    out.summary("  minfs cluster\n");
    out.summary(format!(
        "Keep {} secret: it makes certificates, and no server needs it.",
        quoted(path(CA))
    ));
}
