//! Derives budgets and queue depths from the cores and the memory of the machine.

use std::sync::LazyLock;
use std::thread::available_parallelism;

use super::usable_memory::{budget, usable_memory};

/// The machine that the limits were chosen for has up to this many cores, and this much memory.
const CORES: usize = 4;
const MEMORY: u64 = 8 << 30;

/// Beyond this multiple, the disks and the network decide.
const MAX_SCALE: usize = 8;

/// Returns the number of cores that this process may use.
pub fn cores() -> usize {
    static COUNT: LazyLock<usize> = LazyLock::new(|| available_parallelism().map_or(1, usize::from));
    *COUNT
}

/// Returns how many concurrent operations this machine takes, if a small one takes `count`.
pub fn depth(count: usize) -> usize {
    count * scale(cores(), usable_memory())
}

/// Returns the bytes for transfers under way, if a small machine with 4 GiB has `bytes`. Like every [`budget`], it shrinks
/// with the memory. It grows only with both cores and memory.
pub fn transfer_budget(bytes: usize) -> usize {
    depth(budget(bytes))
}

fn scale(cores: usize, memory: u64) -> usize {
    (cores / CORES)
        .min((memory / MEMORY) as usize)
        .clamp(1, MAX_SCALE)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limits_grow_only_with_both_cores_and_memory() {
        let machines = [
            (2, 256 << 30),
            (64, 512 << 20),
            (16, 64 << 30),
            (16, 16 << 30),
            (256, 1 << 40),
        ];
        assert_eq!(
            machines.map(|(cores, memory)| scale(cores, memory)),
            [1, 1, 4, 2, 8]
        );
    }
}
