//! A pool of buffers for transferring large blocks. Reuse saves zeroing new memory and faulting its pages in. The
//! buffers are aligned, so they can be written with `O_DIRECT` without a copy.
//!
//! Invariant: a reused buffer still contains its previous data. So the caller must either overwrite all of it or drop
//! it.

use std::ops::{Deref, DerefMut, Range};
use std::sync::{Mutex, PoisonError};

use bytes::Bytes;
use minfs_daemon::host::capacity::depth;

/// The maximum number of idle buffers in the pool. Buffers in use count towards the memory limits of their requests.
const MAX_IDLE: usize = 64;

static IDLE: Mutex<Vec<Vec<u8>>> = Mutex::new(Vec::new());

/// A buffer for data that moves between the disk and a socket.
pub(crate) struct Buffer {
    memory: Vec<u8>,
    /// The part of `memory` that is used.
    room: Range<usize>,
}

impl Buffer {
    /// The size of a pooled buffer. It is small enough to stay in the CPU cache between computing its checksum and
    /// copying it.
    pub const SIZE: usize = 256 << 10;

    /// The memory alignment of a pooled buffer. It satisfies `O_DIRECT` for all common sector sizes.
    pub const ALIGNMENT: usize = 4096;

    /// Returns a buffer of `length` bytes, from the pool if the length is suitable.
    pub fn of(length: usize) -> Buffer {
        if !(Self::SIZE / 2..=Self::SIZE).contains(&length) {
            let memory = vec![0; length];
            let room = 0..length;
            return Buffer { memory, room };
        }
        let idle = IDLE.lock().unwrap_or_else(PoisonError::into_inner).pop();
        let memory = idle.unwrap_or_else(|| vec![0; Self::SIZE + Self::ALIGNMENT]);
        let start = memory.as_ptr().addr().wrapping_neg() % Self::ALIGNMENT;
        let room = start..start + length;
        Buffer { memory, room }
    }

    /// Converts the buffer into `Bytes`. It returns to the pool when the result and all its slices have been dropped.
    pub fn freeze(self) -> Bytes {
        Bytes::from_owner(self)
    }
}

impl Deref for Buffer {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.memory[self.room.clone()]
    }
}

impl DerefMut for Buffer {
    fn deref_mut(&mut self) -> &mut [u8] {
        &mut self.memory[self.room.clone()]
    }
}

impl AsRef<[u8]> for Buffer {
    fn as_ref(&self) -> &[u8] {
        self
    }
}

impl Drop for Buffer {
    fn drop(&mut self) {
        if self.memory.len() == Self::SIZE + Self::ALIGNMENT {
            let mut idle = IDLE.lock().unwrap_or_else(PoisonError::into_inner);
            if idle.len() < depth(MAX_IDLE) {
                idle.push(std::mem::take(&mut self.memory));
            }
        }
    }
}
