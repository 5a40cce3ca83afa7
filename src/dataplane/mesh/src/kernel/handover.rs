//! Handover of a published port between Swarm's ingress and the mesh, during a migration.
//!
//! Swarm forwards a port with a rule in the NAT chain `DOCKER-INGRESS`. The engine also binds the
//! port if it is free, but only to reserve it. So the socket does not show which cluster serves a
//! port. The mesh's rules run before Swarm's, and [`RouteTable::handovers`] decides whether a port
//! gets one.
//!
//! This takes no traffic from an unrelated program, because Swarm's rule has already taken it.
//!
//! The userspace data plane binds the sockets of published ports, and a port normally gets a kernel
//! rule only once it is bound. A port's *owner* is the cluster that should serve it.

use super::rules::Rules;
use crate::swarm_rules::{ingress_port, list_nat_rules, served_by_swarm_reason};
use peer_linux::tool::ToolError;
use peer_routing::{Port, PortOwner, RouteTable};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::time::Instant;

/// How long the mesh still forwards a port without its socket after Swarm's rule is gone. The
/// userspace data plane binds the port in this time, unless another program is faster.
const BIND_GRACE: Duration = Duration::from_secs(10);

/// The state of Swarm's rules for the ports that are being handed over.
///
/// In the methods, `bound` is the set of ports that the userspace data plane has bound.
#[derive(Default)]
pub struct SwarmPorts {
    /// The ports for which the last listing was read.
    watched: BTreeSet<Port>,
    /// True if the last listing must be read again.
    is_outdated: bool,
    /// The watched ports that had a rule in the last listing.
    forwarded: BTreeSet<Port>,
    /// When each watched port last had a rule. An entry expires after [`BIND_GRACE`].
    last_forwarded: BTreeMap<Port, Instant>,
}

impl SwarmPorts {
    /// Returns true if the mesh's rules depend on Swarm's.
    pub fn is_watching(&self) -> bool {
        !self.watched.is_empty()
    }

    /// Makes the next [`Self::refresh`] read Swarm's rules again.
    pub fn mark_outdated(&mut self) {
        self.is_outdated = true;
    }

    /// Reads Swarm's rules if any port depends on them. A failure keeps the previous state.
    pub async fn refresh(
        &mut self,
        table: &RouteTable,
        bound: &BTreeSet<Port>,
    ) -> Result<(), ToolError> {
        let watched = watched_ports(table, bound);
        if watched.is_empty() {
            *self = Self::default();
            return Ok(());
        }
        if watched == self.watched && !self.is_outdated {
            return Ok(());
        }

        self.watched = watched;
        self.is_outdated = true;
        let listing = list_nat_rules().await?;

        self.record(&listing, Instant::now());
        Ok(())
    }

    /// Records the output of `iptables -t nat -S`.
    fn record(&mut self, listing: &str, now: Instant) {
        self.is_outdated = false;
        self.forwarded = listing
            .lines()
            .filter_map(ingress_port)
            .filter(|port| self.watched.contains(port))
            .collect();

        for port in &self.forwarded {
            self.last_forwarded.insert(*port, now);
        }
        self.last_forwarded
            .retain(|port, seen| self.watched.contains(port) && now < *seen + BIND_GRACE);
    }

    /// Returns the single ports that may get a rule of the mesh.
    pub fn usable_ports(&self, table: &RouteTable, bound: &BTreeSet<Port>) -> BTreeSet<Port> {
        let mut usable = bound.clone();

        for (port, owner) in &table.handovers {
            if *owner == PortOwner::Swarm && self.forwarded.contains(port) {
                usable.remove(port);
            }
            // The engine may still have the socket, so this port gets a rule without being bound.
            if *owner == PortOwner::Peer && self.last_forwarded.contains_key(port) {
                usable.insert(*port);
            }
        }

        usable
    }

    /// Changes `blocked` so that it lists a port in a handover only while the `installed` rules do
    /// not forward it. `peer migrate` waits for these reports.
    pub fn correct_blocked(
        &self,
        table: &RouteTable,
        bound: &BTreeSet<Port>,
        installed: &Rules,
        blocked: &mut BTreeMap<u16, String>,
    ) {
        let is_served = |port: &Port| bound.contains(port) || installed.ports.contains_key(port);

        // TCP and UDP share the entry of their port number.
        for &(_, number) in self.last_forwarded.keys() {
            let mut same_number = table.ports.keys().filter(|(_, other)| *other == number);
            if same_number.all(is_served) {
                blocked.remove(&number);
            }
        }

        for port in &self.forwarded {
            if !installed.ports.contains_key(port) {
                let (_, number) = *port;
                blocked.insert(number, served_by_swarm_reason(*port));
            }
        }
    }
}

/// Returns the ports for which Swarm's rules decide whether the mesh forwards them.
fn watched_ports(table: &RouteTable, bound: &BTreeSet<Port>) -> BTreeSet<Port> {
    let mut watched = BTreeSet::new();

    for (port, owner) in &table.handovers {
        // A range always has a rule, which skips the ports on which another program listens.
        if table.ranges.contains_key(port) {
            continue;
        }

        if *owner == PortOwner::Swarm || !bound.contains(port) {
            watched.insert(*port);
        }
    }

    watched
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kernel::rules::PortRule;
    use peer_model::spec::Protocol;
    use peer_routing::Backends;

    const WEB: Port = (Protocol::Tcp, 8081);
    const SWARM_RULE: &str =
        "-A DOCKER-INGRESS -p tcp -m tcp --dport 8081 -j DNAT --to-destination 172.18.0.2:8081";

    fn table(owner: PortOwner) -> RouteTable {
        let mut table = RouteTable::default();
        table.ports.insert(WEB, Backends::default());
        table.handovers.insert(WEB, owner);
        table
    }

    fn swarm_ports(table: &RouteTable, bound: &BTreeSet<Port>, listing: &str) -> SwarmPorts {
        let mut swarm = SwarmPorts {
            watched: watched_ports(table, bound),
            ..SwarmPorts::default()
        };
        swarm.record(listing, Instant::now());
        swarm
    }

    #[test]
    fn port_of_another_program_is_not_taken() {
        let table = table(PortOwner::Peer);
        let bound = BTreeSet::new();
        let container_rule = SWARM_RULE.replace("DOCKER-INGRESS", "DOCKER");

        let swarm = swarm_ports(&table, &bound, &container_rule);

        assert!(swarm.usable_ports(&table, &bound).is_empty());
    }

    #[test]
    fn taken_port_outlasts_rule_of_swarm_only_briefly() {
        let table = table(PortOwner::Peer);
        let bound = BTreeSet::new();
        let mut swarm = swarm_ports(&table, &bound, SWARM_RULE);

        swarm.record("", Instant::now());
        assert!(swarm.usable_ports(&table, &bound).contains(&WEB));

        swarm.record("", Instant::now() + BIND_GRACE);
        assert!(swarm.usable_ports(&table, &bound).is_empty());
    }

    #[test]
    fn bound_port_is_left_to_swarm_while_swarm_forwards_it() {
        let table = table(PortOwner::Swarm);
        let bound = BTreeSet::from([WEB]);

        let mut swarm = swarm_ports(&table, &bound, SWARM_RULE);
        assert!(swarm.usable_ports(&table, &bound).is_empty());

        swarm.record("", Instant::now());
        assert_eq!(swarm.usable_ports(&table, &bound), bound);
    }

    #[test]
    fn taken_port_is_blocked_until_its_rule_is_installed() {
        let table = table(PortOwner::Peer);
        let bound = BTreeSet::new();
        let swarm = swarm_ports(&table, &bound, SWARM_RULE);
        let mut installed = Rules::default();
        let mut blocked = BTreeMap::new();

        swarm.correct_blocked(&table, &bound, &installed, &mut blocked);
        assert_eq!(blocked[&8081], "8081/tcp is served by Swarm");

        installed
            .ports
            .insert(WEB, PortRule::round_robin(Vec::new()));
        swarm.correct_blocked(&table, &bound, &installed, &mut blocked);
        assert!(blocked.is_empty());
    }
}
