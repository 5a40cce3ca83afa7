//! The checks of `peer doctor`. No check changes anything.
//!
//! - `machine` checks one machine, with or without an agent. `firewall` evaluates its packet filter.
//! - `stream` runs those checks on other nodes.
//! - `cluster` compares the nodes' reports, and examines the paths between nodes and the quorum.

mod cluster;
#[cfg(target_os = "linux")]
mod firewall;
mod machine;
mod stream;
#[cfg(test)]
mod tests;

pub use machine::Machine;
pub use peer_api_types::{Check, Finding};
pub use stream::{DoctorService, NodeChecks, NodeReport};

use crate::Api;
use crate::backend::SnapshotScope;
use crate::network_check;
use crate::response::{self, ApiResult};
use futures_util::StreamExt;
use peer_api_types::Diagnosis;
use peer_core::view::NodeView;
use std::collections::BTreeMap;
use std::time::Duration;

/// Maximum number of nodes that run their checks at the same time.
const MAX_CONCURRENT_NODES: usize = 64;
/// Time limit for all nodes together. Nodes without a result by then are reported as such.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Handles `GET /peer/doctor`. A worker checks only its own machine.
pub(crate) async fn diagnose(api: &Api) -> ApiResult {
    let snapshot = api.backend.snapshot(SnapshotScope::ALL).await?;
    let machine_only = api.backend.is_worker();
    let is_target = |node: &&NodeView| {
        if machine_only {
            node.is_self
        } else {
            cluster::supports_checks(node)
        }
    };
    let targets = snapshot.nodes.iter().filter(is_target);
    let targets: Vec<_> = targets
        .filter_map(|node| Some((node.id, node.description.as_ref()?.addr)))
        .collect();
    let check = |(node, addr)| async move { (node, api.deps.doctor.check(node, addr).await) };
    let reports = futures_util::stream::iter(targets)
        .map(check)
        .buffer_unordered(MAX_CONCURRENT_NODES);
    let reports = reports
        .take_until(tokio::time::sleep(TIMEOUT))
        .collect::<BTreeMap<_, _>>();
    let probing = async {
        if machine_only {
            None
        } else {
            Some(network_check::probe_all(api, &snapshot).await)
        }
    };
    let (reports, network) = tokio::join!(reports, probing);
    let mut findings = cluster::node_findings(&snapshot, &reports);
    findings.extend(cluster::quorum(&snapshot));
    if let Some(network) = &network {
        findings.extend(cluster::cluster_findings(&snapshot, &reports, network));
    }
    let checked_nodes = reports.values().flatten().count();
    response::ok(&Diagnosis {
        machine_only,
        checked_nodes,
        findings: group(findings),
    })
}

/// Merges the findings that differ only in their nodes, and sorts them with errors first.
fn group(findings: Vec<Finding>) -> Vec<Finding> {
    let mut groups: BTreeMap<Finding, Vec<String>> = BTreeMap::new();
    for mut finding in findings {
        let nodes = std::mem::take(&mut finding.nodes);
        groups.entry(finding).or_default().extend(nodes);
    }
    let merge = |(finding, mut nodes): (Finding, Vec<String>)| {
        nodes.sort();
        nodes.dedup();
        Finding { nodes, ..finding }
    };
    groups.into_iter().map(merge).collect()
}
