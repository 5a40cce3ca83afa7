//! The checks of `peer doctor`. No check changes anything.
//!
//! The diagnosis is the core's list of conditions, and the results of these active checks:
//!
//! - `machine` checks one machine, with or without an agent. `firewall` checks its packet
//!   filter for peer's own ports, and `published_ports` for the ports of a running agent.
//! - `units` checks the systemd units of a machine.
//! - `systems` adds a note, which is not a problem, if a machine has an untested part.
//! - `backups` adds notes about the data that has no backup, and `moves` about slow moves.
//! - `disks` adds notes with the largest volumes of the nodes that are short of space.
//! - `stream` runs those checks on other nodes.
//! - `cluster` compares the nodes' reports, and examines the paths between nodes.
//! - [`hosts`] checks that the hosts of the routes lead to the cluster.
//! - `targets` checks that the targets of the routes respond with HTTP.

mod backups;
mod cluster;
mod disks;
mod engine;
#[cfg(target_os = "linux")]
mod firewall;
pub mod hosts;
mod machine;
mod moves;
mod node_report;
#[cfg(target_os = "linux")]
mod published_ports;
mod stream;
mod systems;
mod targets;
#[cfg(test)]
mod tests;
#[cfg(target_os = "linux")]
mod units;

pub use machine::Machine;
pub use node_report::NodeReport;
pub use peer_api_types::{Check, Finding};
pub use stream::{DoctorService, NodeChecks};

use crate::networks::probe::Routers;
use crate::volumes::Coordinator;
use crate::{Snapshot, SnapshotScope, networks};
use futures_util::StreamExt;
use peer_api_types::Diagnosis;
use peer_core::io::RequestError;
use peer_core::view::NodeView;
use serde::Serialize;
use std::collections::BTreeMap;
use std::time::Duration;

/// Maximum number of nodes that run their checks at the same time.
const MAX_CONCURRENT_NODES: usize = 64;
/// Time limit for all nodes together. Nodes without a result by then are reported as such.
const TIMEOUT: Duration = Duration::from_secs(60);

/// The result of all checks.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct Report {
    #[serde(flatten)]
    diagnosis: Diagnosis,
    /// Information that is not a problem. It is separate, because scripts count the findings.
    notes: Vec<Finding>,
}

/// Runs all checks. A worker checks only its own machine.
pub async fn diagnose(
    checks: &dyn NodeChecks,
    routers: &dyn Routers,
    volumes: &Coordinator,
) -> Result<Report, RequestError> {
    let agent = &volumes.agent;
    let snapshot = agent.snapshot(SnapshotScope::STATUS).await?;
    let machine_only = agent.is_worker();

    let (reports, findings) = if machine_only {
        let reports = check_nodes(checks, &snapshot, |node| node.is_self).await;
        let findings = node_findings_and_conditions(&snapshot, &reports);
        (reports, findings)
    } else {
        check_cluster(checks, routers, volumes, &snapshot).await?
    };

    let (notes, problems): (Vec<_>, Vec<_>) =
        group(findings).into_iter().partition(systems::is_note);
    let diagnosis = Diagnosis {
        machine_only,
        checked_nodes: reports.values().flatten().count(),
        findings: problems,
    };
    Ok(Report { diagnosis, notes })
}

/// Runs the checks of all nodes, and those of the cluster as a whole.
async fn check_cluster(
    checks: &dyn NodeChecks,
    routers: &dyn Routers,
    volumes: &Coordinator,
    snapshot: &Snapshot,
) -> Result<(cluster::Reports, Vec<Finding>), RequestError> {
    let (reports, network, host_findings, move_notes, disk_notes) = tokio::join!(
        check_nodes(checks, snapshot, |_| true),
        networks::check::probe_all(routers, snapshot),
        checks.check_hosts(),
        moves::notes(volumes, snapshot),
        disks::notes(volumes, snapshot)
    );

    let mut findings = node_findings_and_conditions(snapshot, &reports);
    findings.extend(host_findings);
    findings.extend(move_notes);
    findings.extend(disk_notes);

    let repositories = volumes
        .agent
        .query(|core| core.query().repositories())
        .await?;
    findings.extend(backups::notes(snapshot, &repositories).await);
    findings.extend(cluster::cluster_findings(snapshot, &reports, &network));
    Ok((reports, findings))
}

fn node_findings_and_conditions(snapshot: &Snapshot, reports: &cluster::Reports) -> Vec<Finding> {
    let mut findings = cluster::node_findings(snapshot, reports);
    findings.extend(snapshot.conditions.iter().cloned().map(Finding::from));
    findings
}

/// Runs the checks of each node for which `is_target` returns true.
async fn check_nodes(
    checks: &dyn NodeChecks,
    snapshot: &Snapshot,
    is_target: fn(&NodeView) -> bool,
) -> cluster::Reports {
    let mut targets = Vec::new();
    for node in &snapshot.nodes {
        if is_target(node)
            && let Some(description) = &node.description
        {
            targets.push((node.id, description.addr));
        }
    }

    futures_util::stream::iter(targets)
        .map(|(node, addr)| async move { (node, checks.check(node, addr).await) })
        .buffer_unordered(MAX_CONCURRENT_NODES)
        .take_until(tokio::time::sleep(TIMEOUT))
        .collect()
        .await
}

/// Merges the findings that differ only in their nodes, and sorts them with errors first.
fn group(findings: Vec<Finding>) -> Vec<Finding> {
    let mut groups: BTreeMap<Finding, Vec<String>> = BTreeMap::new();
    for mut finding in findings {
        let nodes = std::mem::take(&mut finding.nodes);
        groups.entry(finding).or_default().extend(nodes);
    }

    let mut merged = Vec::new();
    for (finding, mut nodes) in groups {
        nodes.sort();
        nodes.dedup();
        merged.push(Finding { nodes, ..finding });
    }
    merged
}
