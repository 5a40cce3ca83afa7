//! Findings that are derived from the nodes' reports and the network probes.

mod clocks;
mod paths;

use super::node_report::NodeReport;
use crate::Snapshot;
use clocks::wrong_clocks;
use paths::{faulty_paths, incomplete_probes};
use peer_api_types::{Check, Finding, NetworkCheck};
use peer_core::view::NodeView;
use peer_model::ids::NodeId;
use peer_model::nodes::Liveness;
use std::collections::BTreeMap;

/// Maximum number of names in the text of a finding.
const MAX_NAMES: usize = 5;
const READ_LOG: &str = "read the agent's log with `journalctl -u peer`";

/// The nodes' reports. A node that did not respond has `None`, and one that was not reached within
/// the time limit has no entry.
pub type Reports = BTreeMap<NodeId, Option<NodeReport>>;

/// Reports a node that cannot catch up with the command log, although it sees a leader.
pub fn lagging_log(snapshot: &Snapshot) -> Option<Finding> {
    // Otherwise the condition of the quorum names the cause.
    if !snapshot.cluster.has_quorum || snapshot.cluster.leader.is_none() {
        return None;
    }

    Some(Finding::warning(
        Check::Quorum,
        "the node did not catch up with the leader's log in time, so it may show outdated objects",
        format!("check its load, its disk and its connection to the leader, and {READ_LOG}"),
    ))
}

/// Returns the findings in the nodes' reports, and one for each node that did not respond.
pub fn node_findings(snapshot: &Snapshot, reports: &Reports) -> Vec<Finding> {
    let mut findings = Vec::new();
    for node in &snapshot.nodes {
        let own = match reports.get(&node.id) {
            Some(Some(report)) => report.findings.clone(),
            // The node was queried, but did not respond.
            Some(None) if is_live(node) => vec![unresponsive(node)],
            // A node that is down or away has a condition. `cluster_findings` reports a live node
            // that was not reached.
            _ => continue,
        };

        let hostname = snapshot.hostname(node.id);
        findings.extend(own.into_iter().map(|finding| finding.on(&hostname)));
    }

    findings
}

/// Returns true if a node is neither away nor down.
fn is_live(node: &NodeView) -> bool {
    node.liveness < Liveness::Away
}

/// Reports a live node that did not respond to the checks.
fn unresponsive(node: &NodeView) -> Finding {
    Finding::error(
        Check::Agent,
        "the agent did not respond to the checks",
        format!(
            "run `peer doctor` on the node, and check its load and that UDP port {} is open",
            port(node)
        ),
    )
}

fn port(node: &NodeView) -> u16 {
    node.description
        .as_ref()
        .map_or(peer_transport::DEFAULT_PORT, |description| {
            description.addr.port()
        })
}

/// Returns the findings that need the view of a full node.
pub fn cluster_findings(
    snapshot: &Snapshot,
    reports: &Reports,
    network: &NetworkCheck,
) -> Vec<Finding> {
    let mut findings = Vec::new();
    for node in &snapshot.nodes {
        if !reports.contains_key(&node.id) && is_live(node) {
            let finding = Finding::warning(
                Check::Agent,
                "the node was not checked within the time limit",
                "run `peer doctor` on the node",
            );
            findings.push(finding.on(snapshot.hostname(node.id)));
        }
    }

    findings.extend(faulty_paths(snapshot, network));
    findings.extend(incomplete_probes(reports, network));
    findings.extend(wrong_clocks(snapshot, reports));
    findings
}

/// Lists the first few names in alphabetical order, and counts the others.
pub(super) fn join(names: &[String]) -> String {
    let mut names = names.to_vec();
    names.sort();

    match names.split_at_checked(MAX_NAMES) {
        Some((first, rest @ [_, ..])) => format!("{} and {} more", first.join(", "), rest.len()),
        _ => names.join(", "),
    }
}
