//! The memory that `minfs server` shares with the processes of its disks. The server encodes shards into it, and sends a
//! disk only their [`Place`]. So no shard is copied through a socket.
//!
//! The memory is a sparse file of slots. Its first part has a secret, and a `Control` for each slot. Only a writer that
//! knows the secret can name a slot, so no other client can have foreign bytes stored or checksummed.
//!
//! Invariant: the bytes of a slot do not change while a disk holds them, even if that disk hangs and the writer has given
//! up. A disk pins the slot, and then checks its generation. The server raises the generation, and then checks the pins.
//! So one of the two sees the other.

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicU8, AtomicU64};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};

use bytes::Bytes;
use memmap2::MmapRaw;
use minfs_proto::data::direct_writes::Place;
use rustix::fs::{FallocateFlags, MemfdFlags, fallocate, memfd_create};

/// The number of slots, and the bytes of one. Only what is written takes memory. A shard that gets no slot is sent through
/// the socket.
const SLOTS: usize = 1024;
const SLOT: usize = 16 << 20;

/// The number of disks that can pin slots.
pub const MAX_DISKS: usize = 248;

static OF_THIS_PROCESS: OnceLock<Arc<SharedMemory>> = OnceLock::new();

#[repr(C)]
struct Header {
    secret: [AtomicU64; 2],
    controls: [Control; SLOTS],
}

const _: () = assert!(size_of::<Header>() <= SLOT);

#[repr(C)]
struct Control {
    generation: AtomicU64,
    /// The number of holders in the process of each disk.
    pins: [AtomicU8; MAX_DISKS],
}

/// One process's view of the shared memory.
#[derive(Debug)]
pub struct SharedMemory {
    file: File,
    map: MmapRaw,
    /// The number of this process's disk, or `None` in the server, which owns the slots.
    disk: Option<usize>,
    free: Mutex<Free>,
    /// The most bytes that free slots keep in memory.
    max_idle: usize,
}

#[derive(Debug, Default)]
struct Free {
    /// Each slot with the number of its bytes that take memory. The last one was used last.
    slots: Vec<(usize, usize)>,
    idle: usize,
}

impl SharedMemory {
    /// Creates the memory of a server. Free slots keep up to `max_idle` bytes, because new pages cost more than a copy.
    ///
    /// # Errors
    /// Fails if the process has too little address space.
    pub fn create(max_idle: usize) -> io::Result<Arc<Self>> {
        let file = File::from(memfd_create("minfs-shards", MemfdFlags::CLOEXEC)?);
        file.set_len(((SLOTS + 1) * SLOT) as u64)?;
        let memory = Self::map(file, None, max_idle)?;
        for word in &memory.header().secret {
            word.store(rand::random(), SeqCst);
        }
        memory.free().slots = (0..SLOTS).rev().map(|slot| (slot, 0)).collect();
        Ok(memory)
    }

    /// Opens a server's memory for the disk with the number `disk`. An earlier process of that disk must have been ended.
    ///
    /// # Errors
    /// Fails if `file` is not such a memory, or if the process has too little address space.
    pub fn attach(file: OwnedFd, disk: usize) -> io::Result<Arc<Self>> {
        let memory = Self::map(file.into(), Some(disk), 0)?;
        if memory.map.len() != (SLOTS + 1) * SLOT || disk >= MAX_DISKS {
            return Err(io::Error::other("this is not the shared memory of a server"));
        }
        for control in &memory.header().controls {
            control.pins[disk].store(0, SeqCst);
        }
        Ok(memory)
    }

    fn map(file: File, disk: Option<usize>, max_idle: usize) -> io::Result<Arc<Self>> {
        Ok(Arc::new(SharedMemory {
            map: MmapRaw::map_raw(&file)?,
            file,
            disk,
            free: Mutex::default(),
            max_idle,
        }))
    }

    /// Makes the clients and the DataServer of this process use this memory.
    pub fn install(self: Arc<Self>) {
        OF_THIS_PROCESS.get_or_init(|| self);
    }

    /// Returns the memory that was installed, if any.
    pub fn installed() -> Option<&'static Arc<Self>> {
        OF_THIS_PROCESS.get()
    }

    /// Returns the descriptor that the process of a disk must inherit.
    pub fn descriptor(&self) -> BorrowedFd<'_> {
        self.file.as_fd()
    }

    fn header(&self) -> &Header {
        // SAFETY: The mapping is aligned to a page and larger than a header, which consists of atomic integers.
        unsafe { &*self.map.as_ptr().cast() }
    }

    fn secret(&self) -> [u64; 2] {
        self.header().secret.each_ref().map(|word| word.load(SeqCst))
    }

    fn start_of(&self, slot: usize) -> *mut u8 {
        self.map.as_mut_ptr().wrapping_add((slot + 1) * SLOT)
    }

    fn is_pinned(&self, slot: usize) -> bool {
        let pins = &self.header().controls[slot].pins;
        pins.iter().any(|pin| pin.load(SeqCst) > 0)
    }

    fn free(&self) -> MutexGuard<'_, Free> {
        self.free.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Takes a slot for `length` bytes, which still has earlier content. Returns `None` if there is none.
    pub(crate) fn take(self: &Arc<Self>, length: usize) -> Option<Slot> {
        if length > SLOT {
            return None;
        }
        let mut free = self.free();
        let at = free.slots.iter().rposition(|(slot, _)| !self.is_pinned(*slot))?;
        let (number, touched) = free.slots.remove(at);
        free.idle -= touched;
        Some(Slot {
            memory: self.clone(),
            number,
            length,
            touched: touched.max(length),
        })
    }

    /// Returns the `length` bytes at `place`, which do not change while they are held. Returns `None` if the place is not
    /// one of this memory, or if its writer has given up.
    pub fn read(self: &Arc<Self>, place: &Place, length: u64) -> Option<Bytes> {
        let [first, second] = self.secret();
        let is_known = (first ^ place.first_secret) | (second ^ place.second_secret) == 0;
        let number = place.slot as usize;
        if !is_known || number >= SLOTS || length > SLOT as u64 {
            return None;
        }
        let control = &self.header().controls[number];
        let disk = self.disk?;
        let raised = control.pins[disk].try_update(SeqCst, SeqCst, |pins| pins.checked_add(1));
        raised.ok()?;
        let pinned = Pinned {
            memory: self.clone(),
            number,
            disk,
            length: length as usize,
        };
        (control.generation.load(SeqCst) == place.generation).then(|| Bytes::from_owner(pinned))
    }
}

/// A slot that the server holds. Dropping it frees the slot.
pub(crate) struct Slot {
    memory: Arc<SharedMemory>,
    number: usize,
    length: usize,
    touched: usize,
}

impl Slot {
    /// Ends the writing of the slot. The place is valid until the bytes are dropped.
    pub(crate) fn freeze(self) -> (Bytes, Place) {
        let [first_secret, second_secret] = self.memory.secret();
        let place = Place {
            first_secret,
            second_secret,
            slot: self.number as u32,
            generation: self.memory.header().controls[self.number].generation.load(SeqCst),
        };
        (Bytes::from_owner(self), place)
    }
}

impl AsRef<[u8]> for Slot {
    fn as_ref(&self) -> &[u8] {
        // SAFETY: The bytes are inside the mapping, and only the holder of the slot writes them.
        unsafe { std::slice::from_raw_parts(self.memory.start_of(self.number), self.length) }
    }
}

impl AsMut<[u8]> for Slot {
    fn as_mut(&mut self) -> &mut [u8] {
        // SAFETY: The bytes are inside the mapping. No disk has pinned them, and none knows their generation yet.
        unsafe { std::slice::from_raw_parts_mut(self.memory.start_of(self.number), self.length) }
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        let memory = &self.memory;
        memory.header().controls[self.number]
            .generation
            .fetch_add(1, SeqCst);
        let is_surplus = memory.free().idle + self.touched > memory.max_idle;
        let start = ((self.number + 1) * SLOT) as u64;
        let hole = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
        if is_surplus
            && !memory.is_pinned(self.number)
            && fallocate(&memory.file, hole, start, SLOT as u64).is_ok()
        {
            memory.free().slots.insert(0, (self.number, 0));
            return;
        }
        let mut free = memory.free();
        free.idle += self.touched;
        free.slots.push((self.number, self.touched));
    }
}

/// A slot that a disk holds.
struct Pinned {
    memory: Arc<SharedMemory>,
    number: usize,
    disk: usize,
    length: usize,
}

impl AsRef<[u8]> for Pinned {
    fn as_ref(&self) -> &[u8] {
        // SAFETY: The bytes are inside the mapping, and the pin keeps the server from changing them.
        unsafe { std::slice::from_raw_parts(self.memory.start_of(self.number), self.length) }
    }
}

impl Drop for Pinned {
    fn drop(&mut self) {
        self.memory.header().controls[self.number].pins[self.disk].fetch_sub(1, SeqCst);
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt;

    use super::*;

    fn disk_of(server: &SharedMemory) -> Arc<SharedMemory> {
        SharedMemory::attach(server.descriptor().try_clone_to_owned().unwrap(), 3).unwrap()
    }

    fn filled(server: &Arc<SharedMemory>, byte: u8) -> (Bytes, Place) {
        let mut slot = server.take(1 << 20).unwrap();
        slot.as_mut().fill(byte);
        slot.freeze()
    }

    #[test]
    fn a_disk_keeps_its_bytes_after_the_writer_has_given_up() {
        for max_idle in [0, usize::MAX] {
            let server = SharedMemory::create(max_idle).unwrap();
            let disk = disk_of(&server);
            let (bytes, place) = filled(&server, 1);
            let held = disk.read(&place, 1 << 20).unwrap();
            drop(bytes);
            assert_ne!(filled(&server, 2).1.slot, place.slot);
            assert!(held.iter().all(|byte| *byte == 1));
            assert_eq!(disk.read(&place, 1), None, "a late request is refused");
            drop(held);
            assert!(!server.is_pinned(place.slot as usize));
        }
    }

    #[test]
    fn a_place_needs_the_secret_and_must_be_inside_the_memory() {
        let server = SharedMemory::create(0).unwrap();
        let disk = disk_of(&server);
        let (_bytes, place) = filled(&server, 1);
        let guessed = Place {
            second_secret: !place.second_secret,
            ..place
        };
        let outside = Place {
            slot: SLOTS as u32,
            ..place
        };
        for (place, length) in [(guessed, 1), (outside, 1), (place, SLOT as u64 + 1)] {
            assert_eq!(disk.read(&place, length), None);
        }
    }

    #[test]
    fn the_next_process_of_a_disk_releases_the_pins_of_a_killed_one() {
        let server = SharedMemory::create(0).unwrap();
        let (_bytes, place) = filled(&server, 1);
        std::mem::forget(disk_of(&server).read(&place, 1).unwrap());
        assert!(server.is_pinned(place.slot as usize));
        disk_of(&server);
        assert!(!server.is_pinned(place.slot as usize));
    }

    #[test]
    fn free_slots_give_their_memory_back() {
        let server = SharedMemory::create(2 << 20).unwrap();
        drop(Vec::from_iter((0..20).map(|_| filled(&server, 1))));
        assert!(server.file.metadata().unwrap().blocks() * 512 < 7 << 20);
    }
}
