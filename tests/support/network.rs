//! A virtual network in which a test can interrupt connections. Each node has its own network namespace with two links
//! (veth pairs): one to a bridge that connects the nodes, and one to the test. This needs root.
//!
//! The names of the namespaces and links contain the test's process id. They are removed when the test ends. If a test
//! is killed, the next test removes its leftovers.

use std::process::Command;

use super::cluster::Place;
use super::skip::skip;

/// Network namespaces that are connected by one bridge.
pub struct Network {
    tag: String,
    places: Vec<Place>,
}

impl Network {
    /// Makes `count` namespaces. Returns `None` when the system does not permit it; the test is then skipped. In CI
    /// it panics instead.
    pub fn new(count: usize) -> Option<Network> {
        remove_leftovers();
        let tag = format!("{:x}", std::process::id());
        let mut network = Network {
            tag,
            places: Vec::new(),
        };
        match network.build(count) {
            Ok(()) => Some(network),
            Err(error) => {
                skip(&format!("network namespaces need root: {error}"));
                None
            }
        }
    }

    /// The namespaces, for the setup of a cluster.
    pub fn places(&self) -> Vec<Place> {
        self.places.clone()
    }

    /// Disconnects node `n` from the other nodes. The test can still reach it.
    pub fn cut(&self, n: usize) {
        ip(&format!("link set {} down", self.peer_cable(n))).unwrap();
    }

    /// Reconnects node `n` to the other nodes.
    pub fn heal(&self, n: usize) {
        ip(&format!("link set {} up", self.peer_cable(n))).unwrap();
    }

    /// Drops every packet from this node to the others. Packets from the others still arrive.
    pub fn mute(&self, n: usize) {
        let namespace = &self.places[n].namespace;
        tc(&format!("-n {namespace} qdisc replace dev peers root blackhole")).unwrap();
    }

    /// Drops every packet from the others to this node. Packets from this node still arrive.
    pub fn deafen(&self, n: usize) {
        tc(&format!(
            "qdisc replace dev {} root blackhole",
            self.peer_cable(n)
        ))
        .unwrap();
    }

    /// Drops all packets from node `from` to node `to`, by directing them to a MAC address that does not exist.
    pub fn lose(&self, from: usize, to: usize) {
        let namespace = &self.places[from].namespace;
        let to = &self.places[to].raft_host;
        ip(&format!(
            "-n {namespace} neigh replace {to} lladdr 02:00:00:00:00:01 dev peers nud permanent"
        ))
        .unwrap();
    }

    /// Delays packets between the nodes and drops some.
    pub fn impair(&self) {
        for place in &self.places {
            let device = format!("-n {} qdisc replace dev peers root", place.namespace);
            // Without netem in the kernel, tbf limits the bandwidth: its queue delays packets and drops them when it
            // is full.
            tc(&format!("{device} netem delay 40ms 20ms loss 3%"))
                .or_else(|_| tc(&format!("{device} tbf rate 250kbit burst 4kb latency 150ms")))
                .unwrap();
        }
    }

    /// Drops packets between a node and the test, where the clients run, in both directions.
    pub fn cut_clients(&self, n: usize) {
        // With the test's end down, its route would go, and packets would leave the machine by the default route.
        ip(&format!("-n {} link set tests down", self.places[n].namespace)).unwrap();
    }

    /// Removes every fault.
    pub fn heal_all(&self) {
        for (n, place) in self.places.iter().enumerate() {
            let namespace = &place.namespace;
            self.heal(n);
            ip(&format!("-n {namespace} link set tests up")).unwrap();
            // These commands fail when there is nothing to remove. That is no error.
            let _ = tc(&format!("-n {namespace} qdisc del dev peers root"));
            let _ = tc(&format!("qdisc del dev {} root", self.peer_cable(n)));
            for other in &self.places {
                let _ = ip(&format!("-n {namespace} neigh del {} dev peers", other.raft_host));
            }
        }
    }

    fn bridge(&self) -> String {
        format!("mfb{}", self.tag)
    }

    fn peer_cable(&self, n: usize) -> String {
        format!("mfp{}-{n}", self.tag)
    }

    fn test_cable(&self, n: usize) -> String {
        format!("mft{}-{n}", self.tag)
    }

    fn build(&mut self, count: usize) -> Result<(), String> {
        let bridge = self.bridge();
        let tests_net = free_net()?;
        // The test has the same address on every cable. So all nodes see one client address, as behind NAT.
        let clients = format!("{tests_net}.1");
        for n in 0..count {
            let namespace = format!("{PREFIX}{}-{n}", self.tag);
            ip(&format!("netns add {namespace}"))?;
            // The addresses between the nodes exist only on their own switch.
            self.places.push(Place {
                raft_host: format!("10.99.0.{}", n + 1),
                grpc_host: format!("{tests_net}.{}", n + 2),
                namespace,
            });
        }
        ip(&format!("link add {bridge} type bridge"))?;
        ip(&format!("link set {bridge} up"))?;
        for (n, place) in self.places.iter().enumerate() {
            let ns = &place.namespace;
            let peer = self.peer_cable(n);
            let test = self.test_cable(n);
            ip(&format!("link add {peer} type veth peer name peers netns {ns}"))?;
            ip(&format!("link set {peer} master {bridge}"))?;
            ip(&format!("link set {peer} up"))?;
            ip(&format!("link add {test} type veth peer name tests netns {ns}"))?;
            let node = &place.grpc_host;
            ip(&format!("addr add {clients} peer {node} dev {test}"))?;
            ip(&format!("link set {test} up"))?;
            ip(&format!("-n {ns} addr add {}/24 dev peers", place.raft_host))?;
            ip(&format!("-n {ns} addr add {node} peer {clients} dev tests"))?;
            for device in ["lo", "peers", "tests"] {
                ip(&format!("-n {ns} link set {device} up"))?;
            }
        }
        Ok(())
    }
}

impl Drop for Network {
    fn drop(&mut self) {
        for (n, place) in self.places.iter().enumerate() {
            // Removing the namespace removes one end of each cable, and this removes the other end.
            let _ = ip(&format!("netns del {}", place.namespace));
            let _ = ip(&format!("link del {}", self.peer_cable(n)));
            let _ = ip(&format!("link del {}", self.test_cable(n)));
        }
        let _ = ip(&format!("link del {}", self.bridge()));
    }
}

/// The prefix of all namespace names.
const PREFIX: &str = "minfs-test-";

/// Returns the first three octets of an IPv4 network that this machine does not use.
fn free_net() -> Result<String, String> {
    let known = ip("-4 -o addr show")?;
    let nets = (0..250).map(|n| format!("10.213.{}", (n + std::process::id()) % 250));
    nets.into_iter()
        .find(|net| !known.contains(&format!("{net}.")))
        .ok_or_else(|| "no free network".to_owned())
}

/// Removes the namespaces of tests whose process has ended.
fn remove_leftovers() {
    let Ok(namespaces) = ip("netns list") else { return };
    for line in namespaces.lines() {
        let Some(name) = line
            .split_whitespace()
            .next()
            .filter(|name| name.starts_with(PREFIX))
        else {
            continue;
        };
        let Some((tag, _)) = name[PREFIX.len()..].split_once('-') else {
            continue;
        };
        let Ok(process) = u32::from_str_radix(tag, 16) else {
            continue;
        };
        if !std::path::Path::new(&format!("/proc/{process}")).exists() {
            let _ = ip(&format!("netns del {name}"));
            let _ = ip(&format!("link del mfb{tag}"));
        }
    }
}

fn ip(arguments: &str) -> Result<String, String> {
    run("ip", arguments)
}

fn tc(arguments: &str) -> Result<String, String> {
    run("tc", arguments)
}

fn run(program: &str, arguments: &str) -> Result<String, String> {
    let output = Command::new(program)
        .args(arguments.split(' '))
        .output()
        .map_err(|error| format!("{program} {arguments}: {error}"))?;
    if !output.status.success() {
        return Err(format!(
            "{program} {arguments}: {}",
            String::from_utf8_lossy(&output.stderr).trim()
        ));
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}
