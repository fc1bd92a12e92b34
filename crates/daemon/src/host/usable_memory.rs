//! Finds out how much memory this process may use, for the caches and budgets that scale with it.
//!
//! This module reads the limits of cgroups itself, because the `sysinfo` library finds none on a machine with a mount
//! point that is not UTF-8.

use std::fs::read_to_string;
use std::path::Path;
use std::sync::LazyLock;

use procfs_core::{FromRead, Meminfo, ProcessCGroups};

/// The memory that is assumed if the system does not say, in bytes.
const ASSUMED: u64 = 2 << 30;

/// Returns the machine's memory in bytes, or the limit of the process's cgroup if that is lower.
pub fn usable_memory() -> u64 {
    static BYTES: LazyLock<u64> = LazyLock::new(|| {
        let machine = Meminfo::from_file("/proc/meminfo").map_or(ASSUMED, |info| info.mem_total);
        machine.min(cgroup_limit(Path::new("/")).unwrap_or(u64::MAX))
    });
    *BYTES
}

/// Scales down a memory budget that was chosen for 4 GiB of memory, if the process has less. An eighth always stays.
pub fn budget(full: usize) -> usize {
    scaled(full, usable_memory())
}

fn scaled(full: usize, memory: u64) -> usize {
    const STEP: u64 = 128 << 20;
    full / 32 * memory.div_ceil(STEP).clamp(4, 32) as usize
}

/// Returns the lowest memory limit of the process's cgroup and the cgroups above it, in version 1 or 2.
fn cgroup_limit(root: &Path) -> Option<u64> {
    let mut limits = Vec::new();
    for own in ProcessCGroups::from_file(root.join("proc/self/cgroup")).ok()? {
        let (top, file) = match own.controllers.as_slice() {
            [] => ("sys/fs/cgroup", "memory.max"),
            [controller] if controller == "memory" => ("sys/fs/cgroup/memory", "memory.limit_in_bytes"),
            _ => continue,
        };
        for group in Path::new(own.pathname.trim_start_matches('/')).ancestors() {
            let limit = read_to_string(root.join(top).join(group).join(file)).unwrap_or_default();
            limits.extend(limit.trim().parse::<u64>());
        }
    }
    limits.into_iter().min()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn budgets_shrink_with_the_memory() {
        assert_eq!(
            [1 << 40, 4 << 30, 1 << 30, 1 << 20].map(|memory| scaled(256, memory)),
            [256, 256, 64, 32]
        );
    }

    #[test]
    fn the_limit_of_a_cgroup_above_counts() {
        let root = tempfile::tempdir().unwrap();
        for (path, text, expected) in [
            ("proc/self/cgroup", "4:memory:/old\n3:cpu:/\n0::/a/b\n", None),
            ("sys/fs/cgroup/a/b/memory.max", "max\n", None),
            ("sys/fs/cgroup/a/memory.max", "3000\n", Some(3000)),
            ("sys/fs/cgroup/memory/memory.limit_in_bytes", "2000\n", Some(2000)),
        ] {
            let path = root.path().join(path);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, text).unwrap();
            assert_eq!(cgroup_limit(root.path()), expected);
        }
    }
}
