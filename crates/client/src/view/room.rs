//! Estimates whether the DataServers have enough space for more replicas.

use std::fmt;

use minfs_proto::admin::GetUpkeepResponse;

/// A lack of space on the DataServers. Both sizes include all replicas.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct Shortage {
    /// The additional space that is needed, in bytes.
    pub needed: u64,
    /// The part of `needed` that is not available, in bytes.
    pub missing: u64,
}

impl Shortage {
    /// Checks whether `needed` more bytes of replicas fit on the DataServers, and returns `None` if they do. `content`
    /// is the size of the data without replication. A DataServer never holds two replicas of a block, so its free space
    /// beyond `content` does not count.
    pub fn of(upkeep: &GetUpkeepResponse, needed: u64, content: u64) -> Option<Shortage> {
        let servers = upkeep.data_servers.iter();
        let takers = servers.filter(|it| it.alive && !it.draining && !it.not_admitted);
        let rooms = takers.map(|it| match it.total_capacity {
            // A capacity of 0 means that the DataServer does not report its space, or that its disk has failed. In the
            // first case, assume that the data fits.
            0 if it.disk_failure.is_empty() => content,
            _ => it.free_space.min(content),
        });
        let missing = rooms.fold(needed, u64::saturating_sub);
        (missing > 0).then_some(Shortage { needed, missing })
    }

    /// Checks whether all blocks, including the history and snapshots, would fit with `replicas` replicas each. The
    /// `coded_bytes` of erasure-coded blocks are left out, because they keep their shards. Returns `None` if the
    /// replicas fit, or if the leader has not counted the blocks yet.
    pub fn of_all(upkeep: &GetUpkeepResponse, replicas: u32, coded_bytes: u64) -> Option<Shortage> {
        let content = upkeep.stored_bytes?.saturating_sub(coded_bytes);
        let servers = upkeep.data_servers.iter().filter(|it| it.alive && !it.draining);
        let wanted = content.saturating_mul(u64::from(replicas).min(servers.clone().count() as u64));
        let held = servers.clone().map(|it| it.block_bytes.min(content));
        let needed = held.fold(wanted, u64::saturating_sub);
        let rooms = servers.map(|it| match it.total_capacity {
            0 => content,
            _ => it.free_space.min(content.saturating_sub(it.block_bytes)),
        });
        let missing = rooms.fold(needed, u64::saturating_sub);
        (missing > 0).then_some(Shortage { needed, missing })
    }
}

impl fmt::Display for Shortage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let needed = self.needed.div_ceil(1 << 20);
        let missing = self.missing.div_ceil(1 << 20);
        write!(
            f,
            "the DataServers need {needed} MiB more, with the history, and {missing} MiB of that are missing"
        )
    }
}

#[cfg(test)]
mod tests {
    use minfs_proto::admin::DataServerUpkeep;

    use super::*;

    /// Each DataServer with its free space and the size of its blocks.
    fn upkeep(stored: u64, servers: &[(u64, u64)]) -> GetUpkeepResponse {
        let server = |&(free_space, block_bytes): &(u64, u64)| DataServerUpkeep {
            alive: true,
            total_capacity: 1 << 40,
            free_space,
            block_bytes,
            ..DataServerUpkeep::default()
        };
        GetUpkeepResponse {
            stored_bytes: Some(stored),
            data_servers: servers.iter().map(server).collect(),
            ..GetUpkeepResponse::default()
        }
    }

    #[test]
    fn a_large_disk_does_not_make_up_for_a_small_one() {
        let missing = |shortage: Option<Shortage>| shortage.map(|it| it.missing);
        let uneven = upkeep(100, &[(0, 100), (1000, 0), (30, 0)]);
        assert_eq!(missing(Shortage::of_all(&uneven, 2, 0)), None);
        assert_eq!(missing(Shortage::of_all(&uneven, 3, 0)), Some(70));
        assert_eq!(missing(Shortage::of_all(&uneven, 5, 0)), Some(70));
        assert_eq!(missing(Shortage::of(&uneven, 130, 100)), None);
        assert_eq!(missing(Shortage::of(&uneven, 300, 100)), Some(170));
    }
}
