//! Finds out how much memory this process may use, for the caches and budgets that scale with it.

use std::fs::read_to_string;
use std::path::Path;
use std::sync::LazyLock;

/// The memory that is assumed if the system does not say, in bytes.
const ASSUMED: u64 = 2 << 30;

/// Returns the machine's memory in bytes, or the limit of the process's cgroup if that is lower.
pub fn usable_memory() -> u64 {
    static BYTES: LazyLock<u64> = LazyLock::new(|| lowest_limit(Path::new("/")).unwrap_or(ASSUMED));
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

fn lowest_limit(root: &Path) -> Option<u64> {
    let machine = read_to_string(root.join("proc/meminfo")).ok()?;
    let kib: u64 = machine
        .strip_prefix("MemTotal:")?
        .split_whitespace()
        .next()?
        .parse()
        .ok()?;
    let mut lowest = kib << 10;
    for line in read_to_string(root.join("proc/self/cgroup"))
        .unwrap_or_default()
        .lines()
    {
        let (top, file, own) = match line.split_once(':')?.1.split_once(":/")? {
            ("", own) => ("sys/fs/cgroup", "memory.max", own),
            ("memory", own) => ("sys/fs/cgroup/memory", "memory.limit_in_bytes", own),
            _ => continue,
        };
        for group in Path::new(own).ancestors() {
            let limit = read_to_string(root.join(top).join(group).join(file)).unwrap_or_default();
            lowest = lowest.min(limit.trim().parse().unwrap_or(u64::MAX));
        }
    }
    Some(lowest)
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
            ("proc/meminfo", "MemTotal:  4 kB\n", 4096),
            ("proc/self/cgroup", "4:memory:/old\n3:cpu:/\n0::/a/b\n", 4096),
            ("sys/fs/cgroup/a/b/memory.max", "max\n", 4096),
            ("sys/fs/cgroup/a/memory.max", "3000\n", 3000),
            ("sys/fs/cgroup/memory/memory.limit_in_bytes", "2000\n", 2000),
        ] {
            let path = root.path().join(path);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, text).unwrap();
            assert_eq!(lowest_limit(root.path()), Some(expected));
        }
    }
}
