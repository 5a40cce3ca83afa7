//! The probes of one round: the choice of the containers, and the search for a port that the node's
//! firewall allows.
//!
//! The probes start in the router. They go to the local containers, and through the node's
//! published ports back to the router. The latter is the [loop](super).

use super::check::Check;
use super::engine_rules::Bridge;
use super::ports::Candidates;
use super::probe::{self, Destination, RouterAddresses};
use super::{MAX_FAILURES, Monitor, dns_probe};
use crate::read;
use futures_util::future::join_all;
use peer_linux::forwarding_probe::PORT;
use peer_model::networks::bridge_name;
use peer_network::table::Target;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::Ipv4Addr;
use std::time::Duration;
use tokio::time::Instant;

/// The number of containers that one round probes. The rounds take turns over the others.
const ADDRESSES_PER_ROUND: usize = 16;
/// How long the ports that a search has found are used. A container may listen on others later.
const MAX_PORT_AGE: Duration = Duration::from_secs(60);

impl Monitor {
    /// Probes the loop and some containers, and returns the probes that failed.
    pub(super) async fn probe(&mut self, bridges: &[Bridge]) -> io::Result<Vec<Check>> {
        if self.ports_cleared_at.elapsed() >= MAX_PORT_AGE {
            self.ports.clear();
            self.ports_cleared_at = Instant::now();
        }

        let mut destinations = BTreeMap::new();
        let ingress = read(&self.table).ingress.filter(|_| self.accepts_ingress);
        if let Some(ingress) = ingress {
            destinations.insert(Check::Loop, Destination::Loop(ingress.host));
        }

        // Every selected container gets a TCP probe. Those on an existing bridge also get a DNS
        // probe.
        let mut routers = BTreeMap::new();
        let mut on_bridges = Vec::new();
        for address in self.next_addresses() {
            destinations.insert(Check::Container(address), Destination::Container(address));

            let Some(on_bridge) = self.router_beside(address, bridges) else {
                continue;
            };
            on_bridges.push(address);

            if let Some(ingress) = ingress {
                let router = RouterAddresses {
                    on_bridge,
                    on_ingress: ingress.router,
                };
                routers.insert(Check::Container(address), router);
            }
        }

        let sockets = probe::open_sockets(&self.router, destinations.len())?;
        let mut probes = Vec::new();
        for (socket, (check, destination)) in sockets.into_iter().zip(&destinations) {
            let port = self.ports.get(check).copied().unwrap_or(PORT);
            let router = routers.get(check).copied();
            probes.push(probe::fails(socket, *destination, port, router));
        }
        let dns_probes = dns_probe::failing(&self.router, &on_bridges);
        let (results, without_dns) = tokio::join!(join_all(probes), dns_probes);

        let mut failed = BTreeMap::new();
        for ((check, destination), has_failed) in destinations.into_iter().zip(results) {
            if has_failed {
                failed.insert(check, destination);
            }
        }

        self.try_other_ports(&mut failed).await;

        let dns_checks = without_dns?.into_iter().map(Check::Dns);
        Ok(failed.into_keys().chain(dns_checks).collect())
    }

    /// Returns the containers' addresses for this round: those that failed, and the next others.
    fn next_addresses(&mut self) -> BTreeSet<Ipv4Addr> {
        let mut local = Vec::new();
        for (prefix, address) in &read(&self.table).addresses {
            let is_local = match address.target {
                Target::Container(_) => true,
                Target::Host => self.accepts_ingress,
                Target::Node(_) | Target::Virtual(_) => false,
            };
            if is_local {
                local.push(prefix.addr());
            }
        }

        let mut selected: BTreeSet<Ipv4Addr> = local
            .iter()
            .copied()
            .filter(|address| self.has_failed(*address))
            .collect();

        // Fill the round with the addresses after `last_probed`, and wrap around at the end.
        let next = local.partition_point(|address| *address <= self.last_probed);
        local.rotate_left(next);
        for address in local {
            if selected.len() >= ADDRESSES_PER_ROUND {
                break;
            }
            selected.insert(address);
            self.last_probed = address;
        }
        selected
    }

    /// Returns true if a probe of `container` failed in the last round.
    fn has_failed(&self, container: Ipv4Addr) -> bool {
        let checks = [Check::Container(container), Check::Dns(container)];
        checks.iter().any(|check| self.failures.contains_key(check))
    }

    /// Returns the router's address on the bridge of `container`, if that is one of `bridges`.
    fn router_beside(&self, container: Ipv4Addr, bridges: &[Bridge]) -> Option<Ipv4Addr> {
        let table = read(&self.table);
        let subnet = table.networks.get(&table.address(container)?.network)?;

        let name = bridge_name(subnet.network);
        let exists = bridges.iter().any(|bridge| bridge.name == name);
        exists.then_some(subnet.router)
    }

    /// Removes the `failed` checks that pass on another port, and keeps that port for later rounds.
    async fn try_other_ports(&mut self, failed: &mut BTreeMap<Check, Destination>) {
        // A search is expensive. It follows the second failure, and then every fifth.
        let mut due = Vec::new();
        for (check, destination) in failed.iter() {
            let earlier_failures = self.failures.get(check).copied().unwrap_or_default();
            if earlier_failures % MAX_FAILURES == 1 {
                due.push((check.clone(), *destination));
            }
        }
        if due.is_empty() {
            return;
        }

        let candidates = Candidates::read().await;
        let mut searches = Vec::new();
        for (_, destination) in &due {
            let search = probe::find_forwarded_port(&self.router, *destination, &candidates);
            searches.push(search);
        }
        let results = join_all(searches).await;

        for ((check, _), port) in due.into_iter().zip(results) {
            if let Some(port) = port {
                failed.remove(&check);
                self.ports.insert(check, port);
            }
        }
    }
}
