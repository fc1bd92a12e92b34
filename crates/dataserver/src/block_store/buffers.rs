//! The buffers through which large blocks pass. They are reused, because a new one must be filled with zeros, and its pages are
//! often new to the process. They are aligned, so `O_DIRECT` can write them as they are.
//!
//! Invariant: a buffer shows its former content until it is overwritten. So whoever takes one must fill all of it, or drop it.

use std::ops::{Deref, DerefMut, Range};
use std::sync::{Mutex, PoisonError};

use bytes::Bytes;

/// The most buffers that wait for their next use. Those in use count against the limits of their requests.
const MAX_IDLE: usize = 64;

static IDLE: Mutex<Vec<Vec<u8>>> = Mutex::new(Vec::new());

/// Room for bytes on their way between a disk and a socket.
pub(crate) struct Buffer {
    memory: Vec<u8>,
    /// The part of `memory` that is used.
    room: Range<usize>,
}

impl Buffer {
    /// The size of a reused buffer. So much stays in the processor's cache between its checksum and its copy.
    pub const SIZE: usize = 256 << 10;

    /// A reused buffer begins at a multiple of this. It is enough for the sectors of all usual disks.
    pub const ALIGNMENT: usize = 4096;

    /// Room for `length` bytes.
    pub fn of(length: usize) -> Buffer {
        if !(Self::SIZE / 2..=Self::SIZE).contains(&length) {
            let (memory, room) = (vec![0; length], 0..length);
            return Buffer { memory, room };
        }
        let idle = IDLE.lock().unwrap_or_else(PoisonError::into_inner).pop();
        let memory = idle.unwrap_or_else(|| vec![0; Self::SIZE + Self::ALIGNMENT]);
        let start = memory.as_ptr().addr().wrapping_neg() % Self::ALIGNMENT;
        let room = start..start + length;
        Buffer { memory, room }
    }

    /// The buffer is free again when the result and all its slices are dropped.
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
            if idle.len() < MAX_IDLE {
                idle.push(std::mem::take(&mut self.memory));
            }
        }
    }
}
