//! Converts lease operations to and from their protobuf messages.

use minfs_leases::records::Room;
use minfs_leases::table::MAX_GIVEN_BACK;
use minfs_leases::{Manner, Mode, Need};
use minfs_proto::ids::InodeId;
use minfs_proto::limits::MAX_DESCRIPTION;
use minfs_proto::v1;
use minfs_proto::v1::lease::Action;

use super::{DecodeError, invalid, required};
use crate::domain::command::LeaseOp;

pub(super) fn lease_to_proto(op: &LeaseOp) -> v1::Lease {
    let action = match op.clone() {
        LeaseOp::Take {
            directory,
            mode,
            generation,
            books,
            manner,
        } => Action::Take(v1::TakeLease {
            directory: directory.0,
            write: mode == Mode::Write,
            generation,
            books,
            manner: match manner {
                Manner::Plain => v1::LeaseManner::Plain,
                Manner::InTurn => v1::LeaseManner::InTurn,
                Manner::IfFree => v1::LeaseManner::IfFree,
            }
            .into(),
        }),
        LeaseOp::GiveBack {
            directories,
            keeps_reading,
        } => Action::GiveBack(v1::GiveBackLeases {
            directories: directories.iter().map(|it| it.0).collect(),
            keeps_reading,
        }),
        LeaseOp::Reserve { lacks_space } => Action::Reserve(v1::Reserve { lacks_space }),
        LeaseOp::Describe(description) => Action::Describe(description),
    };
    v1::Lease { action: Some(action) }
}

pub(super) fn lease_from_proto(lease: v1::Lease) -> Result<LeaseOp, DecodeError> {
    Ok(
        match required(lease.action, "a change of leases has no action")? {
            Action::Take(take) => LeaseOp::Take {
                directory: InodeId(take.directory),
                mode: if take.write { Mode::Write } else { Mode::Read },
                generation: take.generation,
                books: take.books,
                manner: match take.manner() {
                    v1::LeaseManner::Plain => Manner::Plain,
                    v1::LeaseManner::InTurn => Manner::InTurn,
                    v1::LeaseManner::IfFree => Manner::IfFree,
                },
            },
            Action::GiveBack(back) if back.directories.len() > MAX_GIVEN_BACK => {
                return Err(invalid(format!(
                    "one operation can give back {MAX_GIVEN_BACK} leases"
                )));
            }
            Action::GiveBack(back) => LeaseOp::GiveBack {
                directories: back.directories.into_iter().map(InodeId).collect(),
                keeps_reading: back.keeps_reading,
            },
            Action::Reserve(v1::Reserve { lacks_space }) => LeaseOp::Reserve { lacks_space },
            Action::Describe(text) if text.len() > MAX_DESCRIPTION => {
                return Err(invalid(format!(
                    "the description of a mount can have {MAX_DESCRIPTION} bytes"
                )));
            }
            Action::Describe(text) => LeaseOp::Describe(text),
        },
    )
}

pub(super) fn need_from_proto(need: u32) -> Result<Need, DecodeError> {
    let known = Need::ALL.get(need as usize).copied();
    known.ok_or_else(|| invalid(format!("unknown need of a directory: {need}")))
}

/// Encodes the answer to a request for a write lease in a tree with a quota. The answer names the directory that has
/// the quota, and says how many bytes and files of that quota are reserved for the mount.
pub fn booked_to_proto(InodeId(quota): InodeId, Room { bytes, files }: Room) -> v1::Booked {
    v1::Booked { quota, bytes, files }
}
