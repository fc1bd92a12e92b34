//! What release 0.6.0 adds to `proto_api.rs`, by the same rules. Do not change a line.

use std::fmt::Debug;

use minfs_client::proto::causes::{Cause, FailureKind};
use minfs_client::proto::dfs::{WriteBlockMetadata, WriteBlockResponse};
use minfs_client::proto::old_servers::OldServers;
use minfs_client::proto::shards::Scheme;
use minfs_client::proto::v1::ClockCorrection;
use minfs_client::proto::{clock, direct_writes, limits, metadata, object_keys, pem, state_hash};
use tonic::{Code, Status};

use super::client_api::{any, implements};

fn causes() {
    let _: FailureKind<'_> = any::<Cause<'_>>();
    let _: Option<FailureKind<'_>> = FailureKind::of(any::<&Status>());
    let _: Option<FailureKind<'_>> = FailureKind::of_word(any::<&str>());
    let _: Option<FailureKind<'_>> = FailureKind::of_text(any::<Code>(), any::<&str>());
    let _: Option<&'static str> = FailureKind::word(any::<FailureKind<'_>>());
    let _: Status = FailureKind::mark(any::<FailureKind<'_>>(), any::<Status>());
    implements!(FailureKind<'static>: Clone + Copy + Eq + PartialEq + Send + Sync + Debug);
    let _ = FailureKind::DiskFull;
    let _ = FailureKind::MetadataFull;
    let _ = FailureKind::OutdatedState;
    let _ = FailureKind::TokenExpired;
    let _ = FailureKind::Fragmented { offset: any::<u64>() };
    let _ = FailureKind::IdInUse {
        id: any::<&str>(),
        holder: any::<&str>(),
    };
}

fn clock() {
    let _: u64 = clock::STAMPS_PER_MS;
    let _: u64 = clock::CORRECTED_STAMPS_PER_MS;
    let _: i64 = clock::uncorrected_ms(any::<u64>());
    let _: Option<u64> = clock::corrected_stamp(any::<&[ClockCorrection]>(), any::<i64>(), any::<i64>());
    let _: u64 = ClockCorrection::end_of(any::<&ClockCorrection>(), any::<i64>());
    let _: i64 = ClockCorrection::time_of(any::<&ClockCorrection>(), any::<u64>());
}

fn direct_writes() {
    let _: [u8; 24] = direct_writes::PREFACE;
    let _: u8 = direct_writes::READY;
    let _: u8 = direct_writes::COMMIT;
    let _: u8 = direct_writes::PROGRESS;
    let _: u8 = direct_writes::ANSWER;
    let _: usize = direct_writes::MAX_MESSAGE;
    let _: Vec<u8> = direct_writes::head(any::<&WriteBlockMetadata>());
    let _: Vec<u8> = direct_writes::answer(any::<&Result<WriteBlockResponse, Status>>());
    let _: Result<WriteBlockResponse, Status> = direct_writes::result_of(any::<&[u8]>());
}

fn limits() {
    let _: usize = limits::MAX_AVOIDED;
    let _: usize = limits::MAX_MEMBERSHIP_BYTES;
    let _: &str = limits::MEMBERSHIP_KEY;
    let _: bool = limits::is_membership_key(any::<&str>());
}

fn metadata() {
    let _: &str = metadata::WITHIN;
    let _: &str = metadata::MAY_LAG;
    let _: &str = metadata::SNAPSHOT_OF;
    let _: &str = metadata::CAUSE;
    let _: &str = metadata::CORRECTION;
    let _: &str = metadata::CLOCK;
    let _: &str = metadata::ENCRYPTION_REQUIRED;
}

fn object_keys() {
    let _: String = object_keys::acl_place(any::<Option<u64>>(), any::<&str>(), any::<&str>());
}

fn old_servers() {
    OldServers::remove(any::<&OldServers>(), any::<&str>());
}

fn pem() {
    let _: pem::PemKind = any::<pem::Content>();
}

fn shards_scheme() {
    let _: usize = Scheme::write_quorum(any::<Scheme>());
}

fn state_hash() {
    let _: (u8, &[u8], &[u8]) = any::<state_hash::Record<'_>>();
}
