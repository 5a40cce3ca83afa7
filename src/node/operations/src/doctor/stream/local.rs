//! The checks that an agent runs on its own node.

use super::{DoctorService, clean};
use crate::SnapshotScope;
use crate::doctor::{cluster, hosts, targets};
use peer_api_types::{Check, Condition, ConditionKind, Finding, Subject};
use peer_core::io::{BarrierKind, Request};
use peer_model::networks::NetworkSupport;

impl DoctorService {
    /// Runs the checks of this node. Returns `None` if the agent has stopped.
    pub(super) async fn check_locally(&self) -> Option<Vec<Finding>> {
        let _permit = self.running.acquire().await.ok()?;

        let snapshot = self
            .agent
            .snapshot(SnapshotScope::NODE_CONDITIONS)
            .await
            .ok()?;
        let this_node = Subject::node(snapshot.hostname(self.node));
        let mut conditions = snapshot.conditions.clone();
        conditions.retain(|condition| condition.subject == this_node);

        let reading_ports = self.agent.query(|core| hosts::used_ports(core.query()));
        let edge_ports = reading_ports.await.ok()?;

        let reading_targets = self.agent.query(|core| core.query().local_route_targets());
        let route_targets = reading_targets.await.ok()?;

        let (mut findings, closed_ports, wrong_targets) = tokio::join!(
            self.machine.check(),
            self.machine
                .check_published_ports(self.mesh.as_ref(), &edge_ports, self.publish_on),
            targets::check(route_targets)
        );
        findings.extend(closed_ports);
        findings.extend(wrong_targets);
        findings.extend(self.check_dns_hook().await);
        findings.retain(|finding| !conditions.iter().any(|known| repeats(finding, known)));

        // A finding about the kernel already explains a missing cluster network.
        let has_kernel_finding = findings
            .iter()
            .any(|finding| finding.check == Check::Kernel);
        if !has_kernel_finding {
            findings.extend(self.check_network_support(&snapshot.network_status.support));
        }

        // Include this node's conditions, because it cannot replicate them if its disk fails.
        for condition in conditions {
            findings.push(Finding {
                nodes: Vec::new(),
                ..Finding::from(condition)
            });
        }

        if let Some(finding) = cluster::lagging_log(&snapshot)
            && !self.catches_up().await
        {
            findings.push(finding);
        }

        Some(clean(findings))
    }

    /// Reports an agent without the cluster network. It selects its features only at its start, so
    /// it can lack one that works now.
    fn check_network_support(&self, support: &NetworkSupport) -> Option<Finding> {
        let NetworkSupport::Unavailable(reason) = support else {
            return None;
        };
        if !self.machine.uses_network() {
            return None;
        }

        Some(Finding::warning(
            Check::Kernel,
            format!(
                "the agent started without the cluster network: {reason}; the ports that it \
                 proxies therefore refuse connections while it restarts"
            ),
            "remove the cause, and then run `systemctl restart peer`",
        ))
    }

    /// Checks the DNS hook if one is set. Only a full node can become the leader, which runs it.
    async fn check_dns_hook(&self) -> Option<Finding> {
        if self.agent.is_worker() {
            return None;
        }

        let reading = self.agent.query(|core| core.query().acme().dns_hook);
        let path = reading.await.ok()??;
        hosts::check_hook(&path).await
    }

    /// Returns whether this node catches up with the leader's log in time. A busy node gets several
    /// attempts.
    async fn catches_up(&self) -> bool {
        const ATTEMPTS: usize = 3;

        for _ in 0..ATTEMPTS {
            let barrier = Request::Barrier(BarrierKind::Read);
            if self.agent.request(barrier).await.is_ok() {
                return true;
            }
        }
        false
    }
}

/// Returns true if a check of the machine has found what a condition already reports.
fn repeats(finding: &Finding, condition: &Condition) -> bool {
    match condition.kind {
        ConditionKind::EngineUnreachable => finding.check == Check::Engine,
        ConditionKind::DiskPressure | ConditionKind::DataDiskLow => {
            finding.check == Check::Disk && finding.severity == condition.severity
        }
        _ => false,
    }
}
