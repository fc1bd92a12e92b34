//! Parses the fstab-style options of `minfs mount -o`. For example, `cache_size=1G` means `--cache-size 1G`.

use minfs_daemon::settings::values::parse_bytes;
use minfs_input::home;

use super::Mount;
use crate::shared::arguments::options::duration;
use crate::shared::connection::Connection;
use crate::shared::failure::Failure;

/// Options that are meant for mount(8) or systemd, but are passed to this program as well. They are ignored, like all
/// options that begin with `x-`.
const NOT_FOR_US: [&str; 13] = [
    "", "_netdev", "auto", "comment", "defaults", "group", "noauto", "nofail", "nouser", "owner", "user",
    "users", "atime",
];

/// Stores each `-o` option in the matching field of `mount` or `connection`. A later option overrides an earlier one.
/// Unrecognized options are passed to [`minfs_mount`], which rejects those that it does not know either.
pub(super) fn apply(mount: &mut Mount, connection: &mut Connection) -> Result<(), Failure> {
    let mut servers = Vec::new();
    let mut etcd = Vec::new();
    let lists = std::mem::take(&mut mount.options);
    for option in lists.iter().flat_map(|list| list.split(',')) {
        let (name, value) = option
            .split_once('=')
            .map_or((option, None), |(name, value)| (name, Some(value)));
        let wrong = |why: String| Failure::Usage(format!("-o {option}: {why}"));
        let text = || {
            let value = value.filter(|value| !value.is_empty());
            value.ok_or_else(|| wrong("it needs a value".to_owned()))
        };
        match (name.replace('-', "_").as_str(), value) {
            _ if NOT_FOR_US.contains(&name) || name.to_ascii_lowercase().starts_with("x-") => {}
            ("ro" | "read_only", None) => mount.read_only = true,
            // Ignore `rw`: mount(8) passes it by default, and it must not undo --read-only.
            ("rw", None) => {}
            ("remount", None) => mount.remount = true,
            ("allow_other", None) => mount.allow_other = true,
            ("no_read_leases", None) => mount.no_read_leases = true,
            ("no_write_leases", None) => mount.no_write_leases = true,
            ("server", _) => servers.push(text()?),
            ("etcd", _) => etcd.push(text()?),
            ("profile", _) => connection.profile = Some(text()?.to_owned()),
            ("timeout", _) => connection.timeout = Some(duration(text()?).map_err(wrong)?),
            ("security_dir", _) => connection.security.security_dir = Some(home::expand(text()?)),
            ("tls", _) => connection.security.tls = Some(text()?.parse().map_err(wrong)?),
            ("at", _) => mount.at = text()?.into(),
            ("cache_size", _) => mount.cache_size = Some(parse_bytes(text()?).map_err(wrong)?),
            ("token_file", _) => mount.token_file = Some(home::expand(text()?)),
            ("log_file", _) => mount.log_file = Some(home::expand(text()?)),
            ("monitoring_port", _) => mount.monitoring_port = Some(text()?.to_owned()),
            (_, None) if name.contains(':') => {
                return Err(wrong(format!("write server={name} for each server")));
            }
            _ => mount.for_kernel.push(option.to_owned()),
        }
    }
    for (addresses, list) in [(servers, &mut connection.server), (etcd, &mut connection.etcd)] {
        if !addresses.is_empty() {
            *list = Some(addresses.join(","));
        }
    }
    Ok(())
}
