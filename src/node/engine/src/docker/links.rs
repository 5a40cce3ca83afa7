//! Detection of containers whose link to a bridge is broken. The engine does not notice that a
//! bridge or a veth device was deleted or set down.
//!
//! A link is broken if its cluster network's bridge has no route, or if the container has stopped
//! answering ARP requests. Its kernel answers them, so neither load, nor a pause, nor a firewall in
//! the container looks like a broken link.
//!
//! The network daemon makes the node's ARP entries expire within seconds, but a container may never
//! have answered. The devices inside the container therefore count too: a deleted veth device
//! disappears there at once.
//!
//! A *link* is one address of a running container, with the veth device behind it.

use super::drift::LABEL_NETWORKS;
use super::routes;
use bollard::models::{
    ContainerInspectResponse, ContainerSummary, ContainerSummaryStateEnum as ListState,
};
use peer_io_util::engine_config::engine_path;
use peer_model::networks::{BRIDGE_PREFIX, Ipv4Net, manages_own_network};
use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, UdpSocket};
use std::time::Duration;
use tokio::time::Instant;

/// How long a link must stay broken. The network daemon repairs a bridge in much less.
const MAX_DOWNTIME: Duration = Duration::from_secs(5);
/// The shortest time between two checks. Containers are listed after every event.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// The port of the discard service.
const DISCARD_PORT: u16 = 9;
/// The flags of an entry in `/proc/net/arp` whose requests have no answer.
const UNRESOLVED: &str = "0x0";
/// The devices that the kernel creates in every network namespace, if their modules are loaded.
const BUILT_IN_DEVICES: [&str; 10] = [
    "lo", "erspan0", "gre0", "gretap0", "ip6_vti0", "ip6gre0", "ip6tnl0", "ip_vti0", "sit0",
    "tunl0",
];

/// One address of a running container.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Link {
    container: String,
    address: Ipv4Addr,
    is_on_cluster_network: bool,
}

#[derive(Default)]
struct LinkHistory {
    has_answered: bool,
    broken_since: Option<Instant>,
}

/// The main process of a container that cannot change its own devices.
struct Process {
    pid: i64,
    /// The highest number of devices that an inspection has found in its namespace.
    initial_devices: usize,
}

/// Whether a container has a device for each of its links.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Devices {
    /// It has them, or that is not known.
    Present,
    /// It has lacked one since its first inspection. So does the process of a sandbox like gVisor.
    Absent,
    /// It has had them all, and lacks one now.
    Lost,
}

impl Process {
    /// Compares the process's current devices with the `required` number.
    fn devices(&self, required: usize) -> Devices {
        if count_devices(self.pid).is_none_or(|count| count >= required) {
            Devices::Present
        } else if self.initial_devices >= required {
            Devices::Lost
        } else {
            Devices::Absent
        }
    }
}

/// Returns the number of network devices of the engine's process `pid`, unless it has exited.
fn count_devices(pid: i64) -> Option<usize> {
    let table = std::fs::read_to_string(engine_path(&format!("/proc/{pid}/net/dev"))).ok()?;
    let names = routes::device_names(&table);
    Some(
        names
            .filter(|name| !BUILT_IN_DEVICES.contains(name))
            .count(),
    )
}

/// What the node's kernel knows about the containers' addresses.
struct KernelState {
    /// The subnets that are routed to the bridge of a cluster network, or to the default bridge.
    subnets: Vec<Ipv4Net>,
    /// Whether each address in the ARP table answers.
    neighbors: BTreeMap<Ipv4Addr, bool>,
    /// The devices of the containers whose process is known, by container id.
    devices: BTreeMap<String, Devices>,
}

impl KernelState {
    fn read(devices: BTreeMap<String, Devices>) -> std::io::Result<Self> {
        let mut subnets = Vec::new();
        for (subnet, device) in routes::list()? {
            if device.starts_with(BRIDGE_PREFIX) || device == "docker0" {
                subnets.push(subnet);
            }
        }

        let mut neighbors: BTreeMap<Ipv4Addr, bool> = BTreeMap::new();
        for line in std::fs::read_to_string("/proc/net/arp")?.lines() {
            let fields: Vec<&str> = line.split_whitespace().collect();
            if let [address, _, flags, ..] = fields[..]
                && let Ok(address) = address.parse::<Ipv4Addr>()
            {
                // An address can have entries on several devices.
                *neighbors.entry(address).or_default() |= flags != UNRESOLVED;
            }
        }

        Ok(Self {
            subnets,
            neighbors,
            devices,
        })
    }

    fn has_route(&self, address: Ipv4Addr) -> bool {
        self.subnets.iter().any(|subnet| subnet.contains(&address))
    }

    /// Returns whether `address` answers ARP requests, or `None` if it has no route or no entry.
    fn answers(&self, address: Ipv4Addr) -> Option<bool> {
        if !self.has_route(address) {
            return None;
        }
        self.neighbors.get(&address).copied()
    }
}

/// The history of the running containers' links.
#[derive(Default)]
pub(super) struct LinkTracker {
    histories: BTreeMap<Link, LinkHistory>,
    /// The processes of the inspected containers, by container id.
    processes: BTreeMap<String, Process>,
    checked_at: Option<Instant>,
    /// The ids of the containers that the last check found with a broken link.
    broken: BTreeSet<String>,
}

impl LinkTracker {
    /// Records the process of an inspected container.
    pub fn record_process(&mut self, inspect: &ContainerInspectResponse) {
        let (Some(id), Some(pid)) = (&inspect.id, confined_pid(inspect)) else {
            return;
        };

        let mut initial_devices = count_devices(pid).unwrap_or_default();
        if let Some(known) = self.processes.get(id)
            && known.pid == pid
        {
            initial_devices = initial_devices.max(known.initial_devices);
        }

        let process = Process {
            pid,
            initial_devices,
        };
        self.processes.insert(id.clone(), process);
    }

    /// Returns the ids of the containers that have a broken link.
    pub fn check(&mut self, listed: &[ContainerSummary]) -> BTreeSet<String> {
        let now = Instant::now();
        // Between two checks, or if the kernel's tables cannot be read, the last result stays.
        let is_due = self.checked_at.is_none_or(|at| now - at >= CHECK_INTERVAL);

        if is_due && let Ok(kernel) = KernelState::read(self.check_devices(listed)) {
            self.checked_at = Some(now);
            self.update(listed.iter().flat_map(links_of).collect(), &kernel, now);
            self.refresh_neighbors(&kernel);
        }

        self.broken.clone()
    }

    /// Returns the devices of the `listed` containers, and forgets the processes of all others.
    fn check_devices(&mut self, listed: &[ContainerSummary]) -> BTreeMap<String, Devices> {
        let mut previous = std::mem::take(&mut self.processes);
        let mut devices = BTreeMap::new();

        for summary in listed {
            let entry = summary.id.as_ref().and_then(|id| previous.remove_entry(id));
            let Some((id, process)) = entry else {
                continue;
            };

            let links = links_of(summary);
            let on_cluster_networks = links.iter().filter(|link| link.is_on_cluster_network);
            // Require one device for each cluster network, and at least one. A network that was
            // connected by hand may be disconnected at any time.
            let required = on_cluster_networks.count().max(1);

            devices.insert(id.clone(), process.devices(required));
            self.processes.insert(id, process);
        }
        devices
    }

    /// Updates the histories, and finds the broken containers. A lost device counts at once, and
    /// any other fault after [`MAX_DOWNTIME`].
    fn update(&mut self, links: Vec<Link>, kernel: &KernelState, now: Instant) {
        let mut previous = std::mem::take(&mut self.histories);
        self.broken.clear();

        for link in links {
            let devices = kernel.devices.get(&link.container).copied();
            if devices == Some(Devices::Lost) {
                self.broken.insert(link.container.clone());
            }

            let mut history = previous.remove(&link).unwrap_or_default();
            history.has_answered |= kernel.answers(link.address) == Some(true);

            if is_broken(&link, &history, kernel) {
                let since = *history.broken_since.get_or_insert(now);
                if now - since >= MAX_DOWNTIME {
                    self.broken.insert(link.container.clone());
                }
            } else {
                history.broken_since = None;
            }
            self.histories.insert(link, history);
        }
    }

    /// Sends each container an empty datagram, so that the kernel verifies its ARP entry before the
    /// next check. Without it, that check finds no change.
    fn refresh_neighbors(&self, kernel: &KernelState) {
        let Ok(socket) = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)) else {
            return;
        };
        let _ = socket.set_nonblocking(true);

        for link in self.histories.keys() {
            if kernel.has_route(link.address) {
                let _ = socket.send_to(&[], (link.address, DISCARD_PORT));
            }
        }
    }
}

/// Returns true if `link` does not work at the moment.
fn is_broken(link: &Link, history: &LinkHistory, kernel: &KernelState) -> bool {
    // A missing route counts only for the bridge of a cluster network.
    if !kernel.has_route(link.address) {
        return link.is_on_cluster_network;
    }

    // Silence alone proves nothing about an address that has never answered ARP. It counts only if
    // the address has answered before, or if the container also lacks a device.
    let lacks_device = kernel.devices.get(&link.container) == Some(&Devices::Absent);
    let should_answer = history.has_answered || lacks_device;
    should_answer && kernel.answers(link.address) == Some(false)
}

/// Returns the process of a running container, unless it may move or delete its own devices.
fn confined_pid(inspect: &ContainerInspectResponse) -> Option<i64> {
    let host = inspect.host_config.as_ref()?;
    let cap_add = host.cap_add.as_deref().unwrap_or_default();
    let sysctls = host.sysctls.iter().flat_map(|sysctls| sysctls.keys());
    if manages_own_network(host.privileged == Some(true), cap_add, sysctls) {
        return None;
    }

    inspect.state.as_ref()?.pid.filter(|pid| *pid > 0)
}

/// Returns the links of a container, if it is running.
fn links_of(summary: &ContainerSummary) -> Vec<Link> {
    let mut links = Vec::new();
    let (Some(id), Some(ListState::RUNNING)) = (&summary.id, &summary.state) else {
        return links;
    };

    // The label has an address only for the cluster's networks.
    let labels = summary.labels.as_ref();
    let label = labels.and_then(|labels| labels.get(LABEL_NETWORKS));
    let entries: Vec<&str> = label.map_or(Vec::new(), |label| label.split(',').collect());

    let settings = summary.network_settings.as_ref();
    let endpoints = settings.and_then(|settings| settings.networks.as_ref());
    for (name, endpoint) in endpoints.into_iter().flatten() {
        let text = endpoint.ip_address.as_deref().unwrap_or_default();
        if let Ok(address) = text.parse() {
            links.push(Link {
                container: id.clone(),
                address,
                is_on_cluster_network: entries.contains(&format!("{name}={text}").as_str()),
            });
        }
    }
    links
}

#[cfg(test)]
mod tests {
    use super::*;

    const ADDRESS: Ipv4Addr = Ipv4Addr::new(10, 1, 0, 5);
    const WORKS: (bool, bool) = (true, true);
    const SILENT: (bool, bool) = (true, false);
    const NO_BRIDGE: (bool, bool) = (false, false);

    /// Checks one link once for each state, and returns whether it was reported. A state says
    /// whether the bridge has a route, and whether the container answers.
    fn is_reported(is_on_cluster_network: bool, states: &[(bool, bool)]) -> bool {
        is_reported_with(Devices::Present, is_on_cluster_network, states)
    }

    fn is_reported_with(
        devices: Devices,
        is_on_cluster_network: bool,
        states: &[(bool, bool)],
    ) -> bool {
        let mut tracker = LinkTracker::default();
        let mut now = Instant::now();

        for &(has_route, answers) in states {
            let link = Link {
                container: "a".to_owned(),
                address: ADDRESS,
                is_on_cluster_network,
            };
            let kernel = KernelState {
                subnets: has_route.then_some(ADDRESS.into()).into_iter().collect(),
                neighbors: BTreeMap::from([(ADDRESS, answers)]),
                devices: BTreeMap::from([("a".to_owned(), devices)]),
            };
            tracker.update(vec![link], &kernel, now);
            now += MAX_DOWNTIME;
        }
        !tracker.broken.is_empty()
    }

    #[test]
    fn link_without_its_device_is_reported_unless_it_answers_from_a_sandbox() {
        assert!(is_reported_with(Devices::Lost, true, &[WORKS]));
        assert!(is_reported_with(Devices::Absent, true, &[SILENT, SILENT]));
        assert!(!is_reported_with(Devices::Absent, true, &[WORKS, WORKS]));
    }

    #[test]
    fn link_is_reported_only_if_it_worked_and_stays_broken() {
        assert!(is_reported(false, &[WORKS, SILENT, SILENT]));
        assert!(is_reported(true, &[NO_BRIDGE, NO_BRIDGE]));

        assert!(!is_reported(true, &[WORKS, SILENT, WORKS, SILENT]));
        assert!(!is_reported(true, &[SILENT, SILENT, SILENT]));
        assert!(!is_reported(false, &[NO_BRIDGE, NO_BRIDGE]));
    }
}
