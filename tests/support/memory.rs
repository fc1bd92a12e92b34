//! The memory of a process, as Linux reports it.

use std::fs;

use rustix::process::{Pid, Resource, Rlimit, prlimit};

/// Selects either the current or the peak memory use of a process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Memory {
    /// Resident memory now.
    Now,
    /// The highest resident memory so far.
    Peak,
}

/// Returns the resident memory of a process, in bytes.
pub fn memory(process: u32, which: Memory) -> u64 {
    let name = match which {
        Memory::Now => "VmRSS:",
        Memory::Peak => "VmHWM:",
    };
    let status = fs::read_to_string(format!("/proc/{process}/status")).unwrap();
    let line = status.lines().find(|line| line.starts_with(name));
    let line = line.unwrap_or_else(|| panic!("the process has ended: {status}"));
    let kib: u64 = line.split_whitespace().nth(1).unwrap().parse().unwrap();
    kib << 10
}

/// Limits the memory of a process, as `prlimit --data` does. The process aborts if it needs more than `bytes`.
pub fn cap_memory(process: u32, bytes: u64) {
    let limit = Rlimit {
        current: Some(bytes),
        maximum: Some(bytes),
    };
    prlimit(Pid::from_raw(process.try_into().unwrap()), Resource::Data, limit).unwrap();
}
