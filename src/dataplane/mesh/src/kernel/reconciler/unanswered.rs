//! The reconciler's handling of connection attempts that get no response.
//!
//! Such an attempt counts as a failure if its port has a canary release. If it went to a direct
//! port, that port is probed. A node whose firewall blocks it is then reached through the ingress
//! network.

use super::Reconciler;
use crate::kernel::rules;
use crate::kernel::stale_entries::Scan;
use peer_linux::conntrack::{ConnectionState, EntryFilter};
use peer_model::ids::NodeId;
use peer_model::spec::Protocol;
use peer_routing::{MeshEvent, RouteTable};
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddrV4;
use tokio::time::Instant;

impl Reconciler {
    /// Counts the unanswered connection attempts on ports that have a canary release. Starts probes
    /// of the direct ports that have such attempts or were blocked.
    pub(super) fn check_unanswered_attempts(&mut self) {
        // The steps below must run even without a dump. The empty list makes them forget the
        // attempts and ports of earlier calls.
        let mut entries = Vec::new();
        let needs_dump = !self.table.direct_peers.is_empty() || self.installed.has_counters();
        if needs_dump && let Some(dump) = self.netfilter.dump(EntryFilter::Unreplied) {
            entries = dump.entries;
        }

        self.traffic
            .add_unanswered(&self.installed, &entries, Instant::now());

        let unanswered = entries
            .iter()
            .filter(|entry| entry.state == ConnectionState::SynSent)
            .map(|entry| entry.backend_addr);
        self.direct_probe
            .start(unanswered, |addr| is_direct_port(&self.table, addr));
    }

    /// Routes to the peers with blocked direct ports through the ingress network, and reports them.
    pub(super) async fn avoid_blocked_peers(&mut self) {
        self.install_rules().await;

        // The waiting clients' next SYN then takes the new path.
        self.delete_stale_entries(Scan::Unreachable);

        let mut blocked: BTreeMap<NodeId, BTreeSet<u16>> = BTreeMap::new();
        for addr in self.direct_probe.blocked() {
            if let Some(node) = self.cleaner.node_of(addr.ip()) {
                blocked.entry(node).or_default().insert(addr.port());
            }
        }
        let _ = self
            .events
            .send(MeshEvent::DirectPortsBlocked(blocked))
            .await;
    }
}

/// Returns true if `addr` is a published TCP port on a direct peer that has a replica for it.
fn is_direct_port(table: &RouteTable, addr: &SocketAddrV4) -> bool {
    if !table.direct_peers.contains(addr.ip()) {
        return false;
    }

    let port = (Protocol::Tcp, addr.port());
    let Some(backends) = table.ports.get(&port) else {
        return false;
    };
    backends
        .iter()
        .any(|backend| rules::direct_target(port, backend) == Some(*addr))
}
