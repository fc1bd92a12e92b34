//! Spreads replicas and shards over failure domains: groups of DataServers that can fail together.
//!
//! There are two levels of domains: hosts, and zones that operators define, such as racks. The replicas of a block go
//! to different zones and, as a second priority, to different hosts, as far as the cluster has enough of them.
//! [`arrange`] does this for new blocks, [`crate::domain::upkeep::fsck`] for repairs, and
//! [`crate::domain::upkeep::balance`] for existing blocks.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use minfs_proto::data::shards::Scheme;
use minfs_proto::ids::ServerId;
use minfs_proto::transport::address::HostPort;

/// The name prefix of zones that represent one disk each. `minfs server` assigns such zones if some of its DataServers
/// share a disk.
pub const DISK_ZONE: &str = "disk:";

/// The zone and the host of a DataServer. The numbers can only be compared among the results of one call to [`places`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FailureDomains {
    /// The number that identifies the DataServer's zone.
    pub zone: u32,
    /// The number that identifies the DataServer's host.
    pub host: u32,
}

/// The number of failure domains that a set of replicas covers. A greater value is better. Comparisons look at zones
/// first, then at hosts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Spread {
    /// The number of distinct zones.
    pub zones: usize,
    /// The number of distinct hosts.
    pub hosts: usize,
}

/// Returns the failure domains of each DataServer, in input order. `servers` yields the zone name and the address
/// (`host:port`) of each one.
pub fn places<'s>(servers: impl Iterator<Item = (&'s str, &'s str)>) -> Vec<FailureDomains> {
    fn number<'s>(numbers: &mut BTreeMap<Cow<'s, str>, u32>, name: Cow<'s, str>) -> u32 {
        let next = numbers.len() as u32;
        *numbers.entry(name).or_insert(next)
    }
    let mut zones = BTreeMap::new();
    let mut hosts = BTreeMap::new();
    let place = |(zone, addr)| FailureDomains {
        zone: number(&mut zones, Cow::Borrowed(zone)),
        host: number(&mut hosts, host_of(addr)),
    };
    servers.map(place).collect()
}

/// Returns the host part of `addr` (`host:port`), normalized so that different spellings of one host compare equal.
pub fn host_of(addr: &str) -> Cow<'_, str> {
    match HostPort::split(addr)
        .map_or(addr, |address| address.host)
        .trim_end_matches('.')
    {
        "127.0.0.1" | "::1" | "[::1]" => "localhost".into(),
        host if host.bytes().any(|byte| byte.is_ascii_uppercase()) => host.to_ascii_lowercase().into(),
        host => host.into(),
    }
}

/// Counts the distinct zones and hosts in `places`.
pub fn spread(places: impl Iterator<Item = FailureDomains> + Clone) -> Spread {
    let distinct = |key: fn(FailureDomains) -> u32| {
        let keys = places.clone().map(key).enumerate();
        keys.filter(|(at, key_)| !places.clone().take(*at).any(|other| key(other) == *key_))
            .count()
    };
    Spread {
        zones: distinct(|place| place.zone),
        hosts: distinct(|place| place.host),
    }
}

/// Rates how well the replicas or shards of a block are spread. For replicas (`scheme` is `None`), counts the distinct
/// domains. For shards, counts the pairs that are in different domains, so a more even distribution scores higher.
pub fn spread_of(scheme: Option<Scheme>, places: impl Iterator<Item = FailureDomains> + Clone) -> Spread {
    if scheme.is_none() {
        return spread(places);
    }
    let pairs_apart = |key: fn(FailureDomains) -> u32| {
        let others = |own| places.clone().filter(|other| key(*other) != key(own)).count();
        places.clone().map(others).sum()
    };
    Spread {
        zones: pairs_apart(|place| place.zone),
        hosts: pairs_apart(|place| place.host),
    }
}

/// Returns whether a block with shards in `places` survives the loss of any one host and of any one zone. `domains`
/// counts the zones and hosts of the cluster; a level with only one domain is not checked.
pub fn spreads_shards(
    scheme: Scheme,
    places: impl Iterator<Item = FailureDomains> + Clone,
    domains: Spread,
) -> bool {
    let survives = |domains: usize, key: fn(FailureDomains) -> u32| {
        domains < 2
            || counts_of(places.clone().map(key))
                .values()
                .all(|count| *count <= scheme.parity())
    };
    survives(domains.zones, |place| place.zone) && survives(domains.hosts, |place| place.host)
}

/// Removes `count` DataServers from `rest` and returns them, for the replicas or shards of one block. Each pick prefers
/// the zone, and then the host, that has been picked least often. Ties go to the earlier DataServer. Returns `None` if
/// `rest` is too short.
pub fn take_spread(
    rest: &mut Vec<(ServerId, FailureDomains)>,
    scheme: Option<Scheme>,
    count: usize,
) -> Option<Vec<ServerId>> {
    let mut chosen: Vec<(ServerId, FailureDomains)> = Vec::new();
    for _ in 0..count {
        let neighbours = |at: &usize| {
            let shares = |key: fn(FailureDomains) -> u32| {
                chosen.iter().filter(|it| key(it.1) == key(rest[*at].1)).count()
            };
            let zone = shares(|place| place.zone);
            let host = shares(|place| place.host);
            (scheme.is_some_and(|scheme| host >= scheme.parity()), zone, host)
        };
        let best = (0..rest.len()).min_by_key(neighbours)?;
        chosen.push(rest.remove(best));
    }
    Some(chosen.into_iter().map(|(server, _)| server).collect())
}

/// Returns how many shards of a block a writer must store, so that the block survives the loss of one DataServer, host
/// or zone, whichever shards were stored. `places` contains the failure domains of all shards. A host or zone that
/// contains all shards is ignored, because its loss cannot be survived anyway.
pub fn write_quorum(scheme: Scheme, places: &[FailureDomains]) -> usize {
    let fullest = |key: fn(&FailureDomains) -> u32| {
        let counts = counts_of(places.iter().map(key));
        counts
            .values()
            .copied()
            .max()
            .filter(|_| counts.len() > 1)
            .unwrap_or(1)
    };
    let most = fullest(|place| place.zone).max(fullest(|place| place.host));
    scheme.width().min(scheme.data() + most)
}

/// Counts the replicas or shards in each failure domain. `domains` yields the domain of each replica or shard.
pub fn counts_of(domains: impl Iterator<Item = u32>) -> BTreeMap<u32, usize> {
    let mut counts = BTreeMap::new();
    domains.for_each(|domain| *counts.entry(domain).or_default() += 1);
    counts
}

/// Returns how many failure domains can be lost, in the worst case, so that at least `needed` replicas or shards
/// remain.
pub fn bearable(counts: &BTreeMap<u32, usize>, needed: usize) -> usize {
    let mut counts = Vec::from_iter(counts.values().copied());
    counts.sort_unstable();
    let sums = counts.iter().scan(0, |sum, count| {
        *sum += count;
        Some(*sum)
    });
    sums.filter(|sum| *sum >= needed).count().saturating_sub(1)
}

/// Orders `servers` for the round-robin placement of a file's blocks. Any `replicas` consecutive DataServers of the
/// result, wrapping around at its end, cover as many failure domains as possible.
///
/// The result may omit some servers, for example if the only server of a small zone must hold a replica of every block.
/// The caller increases `start` by 1 for each file, so that all servers are used over time.
pub fn arrange(servers: &[(ServerId, FailureDomains)], replicas: usize, start: u64) -> Vec<ServerId> {
    let len = servers.len();
    let all = spread(servers.iter().map(|(_, place)| *place));
    let is_uniform = |domains: usize| domains == 1 || domains == len;
    if len <= replicas || is_uniform(all.zones) && is_uniform(all.hosts) {
        // Every order has the same spread.
        let first = (start % len.max(1) as u64) as usize;
        return (0..len).map(|i| servers[(first + i) % len].0).collect();
    }
    // Divide the servers into one column per replica, and read the columns row by row. Each block then gets one replica
    // from each column.
    let levels: [fn(FailureDomains) -> u32; 2] = [|place| place.zone, |place| place.host];
    let turn = start / (replicas * len) as u64;
    let mut columns = divide(servers.to_vec(), replicas, &levels, turn);
    columns.rotate_left((start % replicas as u64) as usize);
    let rows = columns.iter().map(Vec::len).min().unwrap_or(0);
    let row = |row: usize| {
        let at = start / replicas as u64 + row as u64;
        let columns = columns.iter();
        columns.map(move |column| column[(at % column.len() as u64) as usize].0)
    };
    (0..rows).flat_map(row).collect()
}

/// Returns the server's failure domain at the first of `levels`. If `levels` is empty, each server is its own domain.
fn key(server: ServerId, place: FailureDomains, levels: &[fn(FailureDomains) -> u32]) -> u32 {
    levels.first().map_or(server.0, |level| level(place))
}

/// Divides `servers` into `parts` groups of similar size; there must be at least `parts` servers. Servers of one
/// failure domain stay in the same group where possible, starting with the domains of `levels[0]`. If domains must be
/// split, `turn` breaks ties between equal domains.
fn divide(
    servers: Vec<(ServerId, FailureDomains)>,
    parts: usize,
    levels: &[fn(FailureDomains) -> u32],
    turn: u64,
) -> Vec<Vec<(ServerId, FailureDomains)>> {
    if parts == 1 {
        return vec![servers];
    }
    let mut domains: BTreeMap<u32, Vec<_>> = BTreeMap::new();
    for (server, place) in servers {
        let domain = domains.entry(key(server, place, levels)).or_default();
        domain.push((server, place));
    }
    let mut domains: Vec<_> = domains.into_values().collect();
    if domains.len() >= parts {
        domains.sort_by_key(|domain| std::cmp::Reverse(domain.len()));
        let mut result = vec![Vec::new(); parts];
        for domain in domains {
            if let Some(smallest) = result.iter_mut().min_by_key(|part| part.len()) {
                smallest.extend(domain);
            }
        }
        return result;
    }
    // There are fewer domains than parts, so each domain gets at least one part. The extra parts go first to domains
    // that have more subdomains than parts, and then to the domains with the most servers per part.
    let len = domains.len();
    domains.rotate_left((turn % len as u64) as usize);
    let below = levels.get(1..).unwrap_or_default();
    let inner = domains.iter().map(|domain| {
        let inner = domain.iter().map(|(server, place)| key(*server, *place, below));
        inner.collect::<BTreeSet<_>>().len()
    });
    let inner: Vec<usize> = inner.collect();
    let mut shares = vec![1; domains.len()];
    for _ in domains.len()..parts {
        let most = (0..domains.len()).max_by(|&a, &b| {
            let room = (inner[a] > shares[a]).cmp(&(inner[b] > shares[b]));
            room.then((domains[a].len() * shares[b]).cmp(&(domains[b].len() * shares[a])))
        });
        most.into_iter().for_each(|domain| shares[domain] += 1);
    }
    let parts = domains.into_iter().zip(shares);
    parts
        .flat_map(|(domain, share)| divide(domain, share, below, turn))
        .collect()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn zones_have_names_and_hosts_are_in_the_addresses() {
        let servers = [("a", "h1:1"), ("a", "h1:2"), ("b", "[::1]:1"), ("", "h1:3")];
        let found = places(servers.into_iter());
        let numbers: Vec<_> = found.iter().map(|place| (place.zone, place.host)).collect();
        assert_eq!(
            ["127.0.0.1:1", "[::1]:2", "LocalHost.:3"].map(host_of),
            ["localhost"; 3]
        );
        assert_eq!(numbers, [(0, 0), (0, 0), (1, 1), (2, 0)]);
        assert_eq!(spread(found.into_iter()), Spread { zones: 3, hosts: 2 });
    }

    #[test]
    fn equal_zones_get_equally_many_replicas() {
        let place = |n| FailureDomains { zone: n / 2, host: n };
        let servers: Vec<_> = (0..4).map(|n| (ServerId(n), place(n))).collect();
        let mut held = [0; 4];
        for start in 0..120 {
            let order = arrange(&servers, 3, start);
            order[..3].iter().for_each(|server| held[server.0 as usize] += 1);
        }
        assert_eq!(held, [90; 4]);
    }

    proptest! {
        /// Each host is in one zone, as in a real cluster.
        #[test]
        fn each_block_has_the_best_spread_and_all_servers_take_part(
            hosts in prop::collection::vec((0..4u32, 1..4usize), 1..8),
            replicas in 1..5usize,
        ) {
            let places = hosts.iter().enumerate().flat_map(|(host, &(zone, servers))| {
                vec![FailureDomains { zone, host: host as u32 }; servers]
            });
            let servers: Vec<_> = (1..).map(ServerId).zip(places).collect();
            let all = spread(servers.iter().map(|(_, place)| *place));
            let place_of = |server: ServerId| servers[server.0 as usize - 1].1;
            let mut used = BTreeSet::new();
            for start in 0..200 {
                let order = arrange(&servers, replicas, start);
                let distinct: BTreeSet<_> = order.iter().copied().collect();
                prop_assert_eq!(distinct.len(), order.len());
                prop_assert!(order.len() >= replicas.min(servers.len()));
                let rows = if order.len() > replicas { order.len() } else { 1 };
                for first in 0..rows {
                    let block = (0..replicas.min(order.len())).map(|i| order[(first + i) % order.len()]);
                    let found = spread(block.map(place_of));
                    prop_assert_eq!(found.zones, all.zones.min(replicas));
                    prop_assert!(all.zones >= replicas || found.hosts == all.hosts.min(replicas));
                }
                used.extend(distinct);
            }
            prop_assert_eq!(used.len(), servers.len());
        }
    }
}
