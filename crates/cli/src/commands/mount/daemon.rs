//! `minfs mount --daemon`: the program starts a second instance of itself, and exits when that daemon has mounted.
//!
//! The daemon writes one JSON document to a pipe, which reports either success or an error. The daemon does not inherit
//! its parent's stdin, stdout or stderr, so a script that reads the parent's output is not kept waiting.

use std::ffi::OsString;
use std::fs::{self, File};
use std::io::{self, BufRead, BufReader};
use std::os::linux::net::SocketAddrExt;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::OpenOptionsExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use serde_json::Value;

use super::{Mount, announce, local};
use crate::shared::failure::{Exit, Failure};
use crate::shared::terminal::output::{Output, Style, print_error, printable};

/// The environment variable that marks a process as the daemon. Its value is the path of the log file, or empty.
const DETACHED: &str = "MINFS_MOUNT_DETACHED";

/// Returns whether this process is the daemon. If it is, also detaches it from the terminal and switches its output to
/// JSON.
pub(super) fn enter(mount: &mut Mount, out: &mut Output) -> bool {
    let Some(log) = std::env::var_os(DETACHED) else {
        return false;
    };
    // `setsid` fails only for the leader of a process group, which a newly spawned child is not.
    let _ = rustix::process::setsid();
    mount.log_file = (!log.is_empty()).then(|| log.into());
    out.set_style(Style {
        json: true,
        ..Style::default()
    });
    true
}

/// Starts the daemon with the command line `words`, and prints its report. Returns 0 once the mount is ready, or the
/// daemon's exit code if it fails.
pub(super) fn start(mount: &Mount, words: &[OsString], out: &mut Output) -> Result<u8, Failure> {
    let (log, stderr) = match &mount.log_file {
        Some(file) => (file.clone(), open_log(file).map_err(local(file))?),
        None => default_log(out),
    };
    let program = std::env::current_exe().map_err(local("this program"))?;
    let mut command = Command::new(&program);
    command.args(words.iter().skip(1)).env(DETACHED, &log);
    let command = command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(stderr);
    let mut daemon = command.spawn().map_err(local(&program))?;
    let mut line = String::new();
    if let Some(pipe) = daemon.stdout.take() {
        BufReader::new(pipe)
            .read_line(&mut line)
            .map_err(local(&program))?;
    }
    let Ok(said) = serde_json::from_str::<Value>(&line) else {
        let status = daemon.wait().map_err(local(&program))?;
        let message = format!("the mount has ended ({status}): see {}", log.display());
        return Err(Failure::Mount(message));
    };
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let error = said.get("error");
    match (out.json(), error) {
        (true, _) => out.document(&said),
        (false, Some(error)) => print_error(&printable(&text(&error["message"]))),
        (false, None) => announce(out, &text(&said["path"]), &text(&said["directory"])),
    }
    if error.is_none() {
        return Ok(Exit::Ok as u8);
    }
    let code = daemon.wait().map_err(local(&program))?.code();
    Ok(code
        .and_then(|code| code.try_into().ok())
        .unwrap_or(Exit::LocalIo as u8))
}

/// Opens the log file for use as the daemon's stderr, so that panic messages are logged too.
fn open_log(file: &Path) -> io::Result<Stdio> {
    file.parent().map_or(Ok(()), fs::create_dir_all)?;
    let opened = File::options().create(true).append(true).mode(0o600).open(file);
    opened.map(Stdio::from)
}

/// Opens the default log file. If that fails, prints a warning and discards the log, because a missing log must not
/// prevent the mount.
fn default_log(out: &Output) -> (PathBuf, Stdio) {
    let file = if rustix::process::geteuid().is_root() {
        Some(PathBuf::from("/var/log/minfs-mount.log"))
    } else {
        std::env::home_dir().map(|home| home.join(".local/state/minfs/mount.log"))
    };
    let file = file.unwrap_or_default();
    match open_log(&file) {
        Ok(stderr) => (file, stderr),
        Err(error) => {
            out.remark(format!(
                "the mount has no log: {}: {error} (--log-file)",
                file.display()
            ));
            (PathBuf::new(), Stdio::null())
        }
    }
}

/// Tells systemd that a unit of `Type=notify` is ready: see sd_notify(3).
pub(super) fn tell_systemd() {
    let Some(socket) = std::env::var_os("NOTIFY_SOCKET") else {
        return;
    };
    let address = match socket.as_bytes().strip_prefix(b"@") {
        Some(name) => SocketAddr::from_abstract_name(name),
        None => SocketAddr::from_pathname(&socket),
    };
    let sent = address.and_then(|address| UnixDatagram::unbound()?.send_to_addr(b"READY=1", &address));
    if let Err(error) = sent {
        log::warn!("cannot tell systemd that the mount is ready: {error}");
    }
}
