//! The reconciler's work during a canary release: it reports the rules' counters, and moves UDP
//! flows away from canary replicas that no longer get traffic.

use super::Reconciler;
use peer_routing::MeshEvent;
use tokio::time::Instant;

impl Reconciler {
    pub(super) async fn report_traffic(&mut self) {
        self.read_counters();
        if self.traffic.has_report() {
            let report = self.traffic.take_report();
            let _ = self.events.send(MeshEvent::Traffic(report)).await;
        }
    }

    /// Collects the counts of the installed rules.
    pub(super) fn read_counters(&mut self) {
        if !self.installed.has_counters() {
            return;
        }

        if let Some(values) = self.netfilter.read_counters() {
            self.traffic.add_counters(&self.installed, values);
        }
    }

    /// Deletes the UDP flows to withdrawn canary replicas. Their next datagram is balanced again.
    pub(super) fn delete_withdrawn_flows(&mut self) {
        let due = self.withdrawn_canaries.take_due(Instant::now());
        let ips = due.iter().map(|(_, addr)| *addr.ip()).collect();
        let Some(dump) = self.netfilter.dump_for(&ips) else {
            return;
        };

        for entry in &dump.entries {
            if let Some(port) = self.installed.port_of(entry)
                && due.contains(&(port, entry.backend_addr))
            {
                self.netfilter.delete(entry);
            }
        }
    }
}
