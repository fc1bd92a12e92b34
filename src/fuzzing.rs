//! The fuzz targets: functions that take any bytes and panic if an invariant is violated.
//!
//! Several other crates have a `fuzzing` module as well. `fuzz/` contains the libFuzzer program for all targets, and
//! `scripts/checks/fuzz.sh` builds and runs it. The unit tests replay every input in `fuzz/seeds/` to catch
//! regressions. These modules are compiled only for tests or with the feature `fuzzing`, so released servers do not
//! contain them.

use std::collections::BTreeSet;

use minfs_proto::dfs;
use minfs_proto::path::{CleanPath, MAX_NAME_BYTES, MAX_PATH_BYTES};
use minfs_proto::transport::codec::refused;
use prost::Message;
use prost::bytes::Bytes;

pub use crate::raft::fuzzing::{log_tail, peer_messages};
pub use crate::storage::fuzzing::{command, snapshot};

use crate::actors::data_servers::block_report::BlockReport;
use crate::domain::command::RequestId;
use crate::domain::upkeep::block_set::BlockSet;

/// A fuzz target: a function that accepts arbitrary bytes, and panics if an invariant is violated.
pub type Target = fn(&[u8]);

/// The targets of this crate, by name.
pub const TARGETS: [(&str, Target); 6] = [
    ("path", path),
    ("command", command),
    ("snapshot", snapshot),
    ("peer_messages", peer_messages),
    ("client_requests", client_requests),
    ("log_tail", log_tail),
];

/// The maximum length of an error message in bytes. It must be short, because gRPC sends it in a header.
const MAX_MESSAGE_BYTES: usize = 4096;

/// Fuzzes path normalization, by comparing the result with a second, simple implementation.
pub fn path(data: &[u8]) {
    let Ok(raw) = std::str::from_utf8(data) else {
        return;
    };
    let cleaned = CleanPath::parse(raw);
    assert_eq!(
        cleaned.as_ref().map(CleanPath::as_str).ok(),
        clean_slowly(raw).as_deref(),
        "{raw:?}"
    );
    let path = match cleaned {
        Ok(path) => path,
        Err(error) => {
            let message = error.0;
            assert!(message.len() <= MAX_MESSAGE_BYTES, "{} bytes", message.len());
            return;
        }
    };
    assert!(path.as_str().len() <= MAX_PATH_BYTES && path.as_str().starts_with('/'));
    for name in path.names() {
        assert!(
            (1..=MAX_NAME_BYTES).contains(&name.len()) && ![".", ".."].contains(&name),
            "{name:?}"
        );
    }
    assert_eq!(
        CleanPath::parse(path.as_str()).as_ref(),
        Ok(&path),
        "cleaned twice"
    );
    match path.split_last() {
        Some((parent, name)) => assert_eq!(parent.child(name), path),
        None => assert!(path.is_root()),
    }
}

/// Cleans a path character by character. The rules: it is absolute, has no NUL, at most 255 bytes per name and 4,096
/// bytes in all. `.`, `..`, repeated and trailing slashes are removed. `..` above the root is the root.
fn clean_slowly(raw: &str) -> Option<String> {
    let bytes = raw.as_bytes();
    if bytes.first() != Some(&b'/') || bytes.len() > 4096 || bytes.contains(&0) {
        return None;
    }
    // The position in `clean` at which each remaining name begins, with its slash.
    let mut begins = Vec::new();
    let mut clean = String::new();
    let mut part = String::new();
    for c in raw.chars().chain(['/']) {
        if c != '/' {
            part.push(c);
            continue;
        }
        if part == ".." {
            clean.truncate(begins.pop().unwrap_or(0));
        } else if part.len() > 255 {
            return None;
        } else if !part.is_empty() && part != "." {
            begins.push(clean.len());
            clean.push('/');
            clean.push_str(&part);
        }
        part.clear();
    }
    if clean.is_empty() {
        clean.push('/');
    }
    Some(clean)
}

/// Fuzzes the decoding of client requests. The first byte selects the message type.
pub fn client_requests(data: &[u8]) {
    let Some((kind, message)) = data.split_first() else {
        return;
    };
    match kind % 9 {
        0 => with_path::<dfs::CreateNodeRequest>(message, |request| &request.path),
        1 => with_path::<dfs::GetNodeInfoRequest>(message, |request| &request.path),
        2 => with_path::<dfs::ListDirectoryRequest>(message, |request| &request.path),
        3 => with_path::<dfs::DeleteNodeRequest>(message, |request| &request.path),
        4 => with_path::<dfs::GetBlockLocationsRequest>(message, |request| &request.path),
        5 => with_path::<dfs::FinalizeWriteRequest>(message, |request| &request.path),
        6 => with_path::<dfs::GetReplicationInfoRequest>(message, |request| &request.path),
        7 => {
            if let Some(heartbeat) = decoded::<dfs::HeartbeatRequest>(message) {
                block_reports(&heartbeat);
            }
        }
        _ => {
            let _ = RequestId::new(message);
        }
    }
}

fn with_path<M: Message + Default + PartialEq>(message: &[u8], path_of: impl Fn(&M) -> &String) {
    if let Some(request) = decoded::<M>(message) {
        path(path_of(&request).as_bytes());
    }
}

/// Decodes a message, and checks that it survives a round trip. If decoding fails, checks that the client would get a
/// short `InvalidArgument` error.
fn decoded<M: Message + Default + PartialEq>(message: &[u8]) -> Option<M> {
    match M::decode(message) {
        Ok(decoded) => {
            let again = M::decode(decoded.encode_to_vec().as_slice());
            assert!(
                again.is_ok_and(|again| again == decoded),
                "encoded and decoded again, the message is another one"
            );
            Some(decoded)
        }
        Err(error) => {
            let status = refused(Bytes::copy_from_slice(message), &error);
            assert_eq!(status.code(), tonic::Code::InvalidArgument);
            assert!(status.message().len() <= MAX_MESSAGE_BYTES);
            None
        }
    }
}

/// Checks that a block report is stored correctly when it replaces a different, earlier report.
fn block_reports(heartbeat: &dfs::HeartbeatRequest) {
    let sent = &heartbeat.block_ids_report;
    let blocks = sent.numbers();
    let mut report = BlockReport::default();
    report.replace(&blocks.iter().map(|block| block / 2).collect());
    report.replace(sent);
    let is_sound = |[good, damaged]: [&BlockSet; 2]| {
        blocks.iter().all(|block| good.contains(*block))
            && good.len() == BTreeSet::from_iter(&blocks).len()
            && damaged.is_empty()
    };
    assert!(report.blocks().is_some_and(is_sound));
    assert!(
        report.replace(sent).is_none(),
        "the same report again changes nothing"
    );
}

#[cfg(test)]
mod tests;
