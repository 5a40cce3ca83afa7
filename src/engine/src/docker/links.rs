//! Detection of containers whose link to a bridge is broken. The engine does not notice that a
//! bridge or a veth device was deleted or set down.
//!
//! A link is broken if its cluster network's bridge has no route, or if the container has stopped
//! answering ARP requests. Its kernel answers them, so neither load, nor a pause, nor a firewall in
//! the container looks like a broken link.

use super::drift::LABEL_NETWORKS;
use super::routes;
use bollard::models::{ContainerSummary, ContainerSummaryStateEnum as ListState};
use peer_model::network::{BRIDGE_PREFIX, Ipv4Net};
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

/// What the node's kernel knows about the containers' addresses.
struct KernelState {
    /// The subnets that are routed to the bridge of a cluster network, or to the default bridge.
    subnets: Vec<Ipv4Net>,
    /// Whether each address in the ARP table answers.
    neighbors: BTreeMap<Ipv4Addr, bool>,
}

impl KernelState {
    fn read() -> std::io::Result<Self> {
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

        Ok(Self { subnets, neighbors })
    }

    fn has_route(&self, address: Ipv4Addr) -> bool {
        self.subnets.iter().any(|subnet| subnet.contains(&address))
    }
}

/// The history of the running containers' links.
#[derive(Default)]
pub(super) struct LinkTracker {
    histories: BTreeMap<Link, LinkHistory>,
    checked_at: Option<Instant>,
    /// The ids of the containers that the last check found with a broken link.
    broken: BTreeSet<String>,
}

impl LinkTracker {
    /// Returns the ids of the containers that have a broken link.
    pub fn check(&mut self, listed: &[ContainerSummary]) -> BTreeSet<String> {
        let now = Instant::now();
        let is_due = self.checked_at.is_none_or(|at| now - at >= CHECK_INTERVAL);

        if is_due && let Ok(kernel) = KernelState::read() {
            self.checked_at = Some(now);
            self.update(listed.iter().flat_map(links_of).collect(), &kernel, now);
            self.refresh_neighbors(&kernel);
        }

        self.broken.clone()
    }

    fn update(&mut self, links: Vec<Link>, kernel: &KernelState, now: Instant) {
        let mut previous = std::mem::take(&mut self.histories);
        self.broken.clear();

        for link in links {
            let mut history = previous.remove(&link).unwrap_or_default();
            let is_broken = if kernel.has_route(link.address) {
                let answers = kernel.neighbors.get(&link.address).copied();
                history.has_answered |= answers == Some(true);
                history.has_answered && answers == Some(false)
            } else {
                link.is_on_cluster_network
            };

            if is_broken {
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

    /// Checks one link once for each state, and returns whether it was reported. A state says
    /// whether the bridge has a route, and whether the container answers.
    fn is_reported(is_on_cluster_network: bool, states: &[(bool, bool)]) -> bool {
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
            };
            tracker.update(vec![link], &kernel, now);
            now += MAX_DOWNTIME;
        }
        !tracker.broken.is_empty()
    }

    #[test]
    fn link_is_reported_only_if_it_worked_and_stays_broken() {
        const WORKS: (bool, bool) = (true, true);
        const SILENT: (bool, bool) = (true, false);
        const NO_BRIDGE: (bool, bool) = (false, false);

        assert!(is_reported(false, &[WORKS, SILENT, SILENT]));
        assert!(is_reported(true, &[NO_BRIDGE, NO_BRIDGE]));

        assert!(!is_reported(true, &[WORKS, SILENT, WORKS, SILENT]));
        assert!(!is_reported(true, &[SILENT, SILENT, SILENT]));
        assert!(!is_reported(false, &[NO_BRIDGE, NO_BRIDGE]));
    }
}
