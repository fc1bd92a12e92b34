//! Failure domains: which DataServers a single failure takes away together.
//!
//! A zone is a domain that operators name, for example a rack. A host is one, too. The replicas of a block lie in
//! different zones, then on different hosts, as far as there are enough. [`arrange`] does this for new blocks,
//! [`crate::domain::upkeep::fsck`] for repairs, and [`crate::domain::upkeep::balance`] moves old blocks.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use minfs_proto::address::HostPort;
use minfs_proto::ids::ServerId;
use minfs_proto::shards::Scheme;

/// `minfs server` puts its DataServers into zones whose names begin so, if some of them share a disk. Each zone is one disk.
pub const DISK_ZONE: &str = "disk:";

/// Where a DataServer is. The numbers mean something only among the results of one call of [`places`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FailureDomains {
    /// Its zone.
    pub zone: u32,
    /// Its host.
    pub host: u32,
}

/// How many domains some replicas lie in. More is better; zones count before hosts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Spread {
    /// Different zones.
    pub zones: usize,
    /// Different hosts.
    pub hosts: usize,
}

/// The places of DataServers with these zones and addresses (`host:port`), in their order.
pub fn places<'s>(servers: impl Iterator<Item = (&'s str, &'s str)>) -> Vec<FailureDomains> {
    fn number<'s>(numbers: &mut BTreeMap<Cow<'s, str>, u32>, name: Cow<'s, str>) -> u32 {
        let next = numbers.len() as u32;
        *numbers.entry(name).or_insert(next)
    }
    let (mut zones, mut hosts) = (BTreeMap::new(), BTreeMap::new());
    let place = |(zone, addr)| FailureDomains {
        zone: number(&mut zones, Cow::Borrowed(zone)),
        host: number(&mut hosts, host_of(addr)),
    };
    servers.map(place).collect()
}

/// The host of a server at `addr` (`host:port`), in one spelling.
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

/// The spread of replicas at these places.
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

/// The same for a block that is stored as `scheme` says. The more evenly shards are divided among the domains, the better.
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

/// Whether shards at these places survive the loss of any host and of any zone, where the cluster has several such `domains`.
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

/// Takes so many DataServers from `rest` for the replicas or shards of one block: each in the zone and on the host that have the
/// fewest so far. Among equals, the earlier one comes first. `None`: there are too few.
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
            let (zone, host) = (shares(|place| place.zone), shares(|place| place.host));
            (scheme.is_some_and(|scheme| host >= scheme.parity()), zone, host)
        };
        let best = (0..rest.len()).min_by_key(neighbours)?;
        chosen.push(rest.remove(best));
    }
    Some(chosen.into_iter().map(|(server, _)| server).collect())
}

/// How many shards of a block a writer must store, so that any of them survive the loss of one DataServer, host or zone. `places`
/// are those of all its shards. What they all share cannot be survived anyway.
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

/// How many replicas or shards each of these domains has.
pub fn counts_of(domains: impl Iterator<Item = u32>) -> BTreeMap<u32, usize> {
    let mut counts = BTreeMap::new();
    domains.for_each(|domain| *counts.entry(domain).or_default() += 1);
    counts
}

/// How many domains may be lost, whichever they are, while `needed` replicas or shards are left.
pub fn bearable(counts: &BTreeMap<u32, usize>, needed: usize) -> usize {
    let mut counts = Vec::from_iter(counts.values().copied());
    counts.sort_unstable();
    let sums = counts.iter().scan(0, |sum, count| {
        *sum += count;
        Some(*sum)
    });
    sums.filter(|sum| *sum >= needed).count().saturating_sub(1)
}

/// The order in which the blocks of a file use `servers`: `replicas` DataServers in a row, also across the end, have the
/// best spread that there is. The result may lack some of the servers, if others must have a replica of every block.
/// `start` is increased by 1 for each file, so that the files use all servers.
pub fn arrange(servers: &[(ServerId, FailureDomains)], replicas: usize, start: u64) -> Vec<ServerId> {
    let len = servers.len();
    let all = spread(servers.iter().map(|(_, place)| *place));
    let is_uniform = |domains: usize| domains == 1 || domains == len;
    if len <= replicas || is_uniform(all.zones) && is_uniform(all.hosts) {
        // Every order has the same spread.
        let first = (start % len.max(1) as u64) as usize;
        return (0..len).map(|i| servers[(first + i) % len].0).collect();
    }
    // One replica of each block is in each column.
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

/// The domain of a server by the first level. Without levels, each server is a domain.
fn key(server: ServerId, place: FailureDomains, levels: &[fn(FailureDomains) -> u32]) -> u32 {
    levels.first().map_or(server.0, |level| level(place))
}

/// Divides at least `parts` servers into so many parts. Servers of one domain come into the same part where possible, first
/// by `levels[0]`. The parts are about as large as each other. Of equal domains, `turn` decides which one gets more parts.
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
    // Each domain gets a part. The others go to domains that have more domains in them than parts, then to those with the
    // most servers for each part.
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
