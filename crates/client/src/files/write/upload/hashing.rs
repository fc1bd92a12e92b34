//! Computes the MD5 of an upload's bytes while they are sent.

use bytes::Bytes;
use md5_many::Md5State;
use tokio::sync::oneshot;

use super::{Result, died};
use crate::files::md5_lanes;

/// Buffers up to this size are hashed in the current task, and larger buffers on another thread.
const HASHED_HERE: usize = 64 << 10;

/// The state of the MD5 computation over an upload's bytes. A large block is hashed on another thread (`There`) while
/// the next block arrives.
pub(super) enum Hashing {
    Off,
    Here(Md5State),
    There(oneshot::Receiver<Md5State>),
}

impl Hashing {
    pub(super) async fn take(&mut self) -> Result<Option<Md5State>> {
        match std::mem::replace(self, Hashing::Off) {
            Hashing::Off => Ok(None),
            Hashing::Here(md5) => Ok(Some(md5)),
            Hashing::There(md5) => md5.await.map(Some).map_err(died),
        }
    }

    pub(super) async fn add(&mut self, data: Bytes) -> Result<()> {
        *self = match self.take().await? {
            None => Hashing::Off,
            Some(mut md5) if data.len() <= HASHED_HERE => {
                md5.update(&data);
                Hashing::Here(md5)
            }
            Some(md5) => Hashing::There(md5_lanes::update(md5, data)),
        };
        Ok(())
    }
}
