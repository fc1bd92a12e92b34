//! Shares the memory for new shards between the server and the processes of its disks. Without it, shards are sent through
//! sockets, so a failure here is only logged.

use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};

use minfs_client::data_servers::shared_memory::{MAX_DISKS, SharedMemory};
use minfs_daemon::host::capacity::transfer_budget;
use rustix::io::{FdFlags, fcntl_setfd};
use tokio::process::Command;

/// The variable that tells the process of a disk `DESCRIPTOR:DISK`. It is not called `MINFS_…`, because it is no setting.
const VARIABLE: &str = "SHARDS_OF_MINFS";

/// The most memory that stays reserved for shards between writes, in bytes.
const MAX_IDLE: usize = 192 << 20;

/// Creates the memory in the server.
pub(super) fn create() {
    match SharedMemory::create(transfer_budget(MAX_IDLE)) {
        Ok(memory) => memory.install(),
        Err(error) => log::warn!("shards are sent through sockets, because no memory can be shared: {error}"),
    }
}

/// Lets the process of the disk with the number `disk` inherit the memory.
pub(super) fn pass_on(command: &mut Command, disk: usize) {
    let Some(memory) = SharedMemory::installed().filter(|_| disk < MAX_DISKS) else {
        command.env_remove(VARIABLE);
        return;
    };
    let descriptor = memory.descriptor();
    command.env(VARIABLE, format!("{}:{disk}", descriptor.as_raw_fd()));
    // SAFETY: The closure makes one system call, which is allowed between `fork` and `exec`.
    unsafe { command.pre_exec(move || Ok(fcntl_setfd(descriptor, FdFlags::empty())?)) };
}

/// Opens the inherited memory in the process of a disk. Call it once.
pub(super) fn inherit() {
    let passed = std::env::var(VARIABLE).unwrap_or_default();
    let Some((Ok(descriptor), Ok(disk))) = passed.split_once(':').map(|(a, b)| (a.parse(), b.parse())) else {
        return;
    };
    // SAFETY: The server has opened this descriptor for this process, and nothing else here uses it.
    let file = unsafe { OwnedFd::from_raw_fd(descriptor) };
    match SharedMemory::attach(file, disk) {
        Ok(memory) => memory.install(),
        Err(error) => log::warn!("shards arrive through sockets, because no memory can be shared: {error}"),
    }
}
