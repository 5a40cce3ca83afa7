//! Moves the steady clients of a UDP port from Swarm to the mesh, during a migration.
//!
//! Each datagram renews its flow's conntrack entry. Without a deletion of that entry, a client would
//! keep sending to Swarm's ingress network after Swarm has stopped the service.

use super::swarm_rules;
use peer_model::spec::Protocol;
use peer_routing::{Port, PortOwner, RouteTable};
use std::collections::{BTreeMap, BTreeSet};
use std::io;

/// Deletes Swarm's flows once for each UDP port that the mesh takes from Swarm.
#[derive(Default)]
pub struct SwarmFlows {
    /// The ports whose flows have been deleted since the mesh took them.
    moved: BTreeSet<Port>,
}

impl SwarmFlows {
    /// Returns the ports that may still have flows to Swarm, among those that the data plane
    /// `serves`.
    pub fn pending(
        &mut self,
        table: &RouteTable,
        serves: impl Fn(&Port) -> bool,
    ) -> BTreeSet<Port> {
        let taken: BTreeSet<Port> = table
            .handovers
            .iter()
            .filter(|((protocol, _), owner)| {
                *protocol == Protocol::Udp && **owner == PortOwner::Peer
            })
            .map(|(port, _)| *port)
            .filter(serves)
            .collect();

        // A port that has returned to Swarm gets new flows there.
        self.moved.retain(|port| taken.contains(port));
        &taken - &self.moved
    }

    /// Deletes Swarm's flows to `ports`, whose new flows must already reach the mesh.
    ///
    /// Returns the ports that remain pending, each with the reason. The caller reports them as
    /// blocked and tries again.
    pub async fn delete(&mut self, ports: BTreeSet<Port>) -> BTreeMap<Port, String> {
        if ports.is_empty() {
            return BTreeMap::new();
        }

        let numbers = ports.iter().map(|(_, number)| *number).collect();
        let deletion =
            tokio::task::spawn_blocking(move || swarm_rules::delete_swarm_udp_flows(&numbers));
        let result = deletion.await.unwrap_or_else(|error| Err(error.into()));
        self.record(ports, result)
    }

    /// Records the `result` of a deletion. Returns the same as [`Self::delete`].
    fn record(&mut self, ports: BTreeSet<Port>, result: io::Result<()>) -> BTreeMap<Port, String> {
        let mut pending = BTreeMap::new();

        for port in ports {
            match &result {
                Ok(()) => {
                    self.moved.insert(port);
                }
                // No retry can succeed, and the agent cannot see when the user has deleted them.
                Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
                    tracing::warn!("{}", failure_reason(port, error));
                    self.moved.insert(port);
                }
                Err(error) => {
                    pending.insert(port, failure_reason(port, error));
                }
            }
        }

        pending
    }
}

fn failure_reason((_, number): Port, error: &io::Error) -> String {
    format!(
        "cannot move the clients of {number}/udp from Swarm: {error}; \
         run `conntrack -D -p udp --dport {number}` as root"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    const DNS: Port = (Protocol::Udp, 5353);

    fn table(owner: PortOwner) -> RouteTable {
        let mut table = RouteTable::default();
        table.handovers.insert(DNS, owner);
        table
    }

    #[test]
    fn port_is_pending_and_reported_until_deletion_succeeds() {
        let table = table(PortOwner::Peer);
        let mut flows = SwarmFlows::default();

        let pending = flows.pending(&table, |_| true);
        let reasons = flows.record(pending, Err(io::ErrorKind::OutOfMemory.into()));
        assert!(reasons[&DNS].contains("--dport 5353"));

        let pending = flows.pending(&table, |_| true);
        assert_eq!(pending, BTreeSet::from([DNS]));

        assert!(flows.record(pending, Ok(())).is_empty());
        assert!(flows.pending(&table, |_| true).is_empty());
    }

    #[test]
    fn port_is_pending_again_in_second_move() {
        let mut flows = SwarmFlows::default();
        flows.record(BTreeSet::from([DNS]), Ok(()));

        assert!(flows.pending(&table(PortOwner::Swarm), |_| true).is_empty());

        let pending = flows.pending(&table(PortOwner::Peer), |_| true);
        assert_eq!(pending, BTreeSet::from([DNS]));
    }
}
