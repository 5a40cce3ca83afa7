//! Findings about the network paths between nodes, grouped by their most likely cause.

use super::{Reports, is_live, join, port};
use crate::Snapshot;
use crate::doctor::node_report::clean_text;
use peer_api_types::{Check, CheckedPath, Finding, NetworkCheck, PathState};
use peer_core::view::NodeView;
use peer_model::networks::NETWORK_MTU;
use std::collections::{BTreeMap, BTreeSet};

/// Maximum number of findings for one kind of path problem. The last one summarizes the rest.
const MAX_PATH_FINDINGS: usize = 4;

/// Reports blocked paths and reduced MTUs. Paths to a node that is down add nothing to its finding.
pub(super) fn faulty_paths(snapshot: &Snapshot, network: &NetworkCheck) -> Vec<Finding> {
    let live = LiveNodes::new(snapshot);
    let mut findings = Vec::new();

    for state in PathState::ALL {
        let mut remaining: Vec<&CheckedPath> = network
            .paths
            .iter()
            .filter(|path| path.state == *state && live.contains_both_ends(path))
            .collect();

        // The node with the most faulty paths is their most likely cause.
        for _ in 1..MAX_PATH_FINDINGS {
            let Some(suspect) = most_frequent_node(&remaining) else {
                break;
            };

            let (group, rest): (Vec<_>, Vec<_>) = remaining
                .into_iter()
                .partition(|path| path.node_ids.contains(suspect));
            remaining = rest;
            findings.push(live.describe_paths(state, &group, Some(suspect), network.encrypted));
        }

        // The last finding has no suspect, and covers all remaining paths.
        if !remaining.is_empty() {
            findings.push(live.describe_paths(state, &remaining, None, network.encrypted));
        }
    }

    findings
}

/// The nodes that are neither away nor down, by the text of their id.
struct LiveNodes<'a> {
    snapshot: &'a Snapshot,
    by_id: BTreeMap<String, &'a NodeView>,
}

impl<'a> LiveNodes<'a> {
    fn new(snapshot: &'a Snapshot) -> Self {
        let by_id = snapshot
            .nodes
            .iter()
            .filter(|node| is_live(node))
            .map(|node| (node.id.to_string(), node))
            .collect();
        Self { snapshot, by_id }
    }

    fn contains_both_ends(&self, path: &CheckedPath) -> bool {
        path.node_ids.iter().all(|id| self.by_id.contains_key(id))
    }

    /// Returns the distinct hostnames of these nodes, in alphabetical order.
    fn hostnames(&self, ids: BTreeSet<&String>) -> Vec<String> {
        let nodes = ids.into_iter().filter_map(|id| self.by_id.get(id));
        let names: BTreeSet<String> = nodes.map(|node| self.snapshot.hostname(node.id)).collect();
        names.into_iter().collect()
    }

    /// Returns one finding for paths in the same `state`. It belongs to the node `suspect`, which
    /// is an end of each path, or else to all of their nodes.
    fn describe_paths(
        &self,
        state: &PathState,
        paths: &[&CheckedPath],
        suspect: Option<&String>,
        is_encrypted: bool,
    ) -> Finding {
        let ids: BTreeSet<&String> = paths.iter().flat_map(|path| &path.node_ids).collect();
        let mtu = paths.iter().filter_map(|path| path.mtu).min();

        let nodes = ids.iter().filter_map(|id| self.by_id.get(*id));
        let ports: BTreeSet<u16> = nodes.map(|node| port(node)).collect();
        let ports = join(&ports.iter().map(u16::to_string).collect::<Vec<_>>());

        let Some(suspect) = suspect else {
            let others = "some other nodes (`peer network check` lists them)";
            return Finding {
                nodes: self.hostnames(ids),
                ..path_finding(state, others, &ports, mtu, is_encrypted)
            };
        };

        let other_ids = ids.into_iter().filter(|id| *id != suspect).collect();
        let others = join(&self.hostnames(other_ids));
        Finding {
            nodes: self.hostnames([suspect].into()),
            ..path_finding(state, &others, &ports, mtu, is_encrypted)
        }
    }
}

/// Returns the id of the node that is an end of the most `paths`.
fn most_frequent_node<'a>(paths: &[&'a CheckedPath]) -> Option<&'a String> {
    let mut counts: BTreeMap<&String, usize> = BTreeMap::new();
    for id in paths.iter().flat_map(|path| &path.node_ids) {
        *counts.entry(id).or_default() += 1;
    }

    let (id, _) = counts.into_iter().max_by_key(|(_, count)| *count)?;
    Some(id)
}

/// Words the problem of the paths to the nodes `others`, which use the UDP `ports`.
fn path_finding(
    state: &PathState,
    others: &str,
    ports: &str,
    mtu: Option<u16>,
    is_encrypted: bool,
) -> Finding {
    match (state, mtu) {
        (_, Some(mtu)) => Finding::warning(
            Check::Mtu,
            format!(
                "the tunnel to {others} carries packets of only {mtu} bytes instead of \
                 {NETWORK_MTU}"
            ),
            "raise the MTU of every link on that path to 1500, for example with `ip link set \
             DEVICE mtu 1500`; if the network does not allow that, no action is needed, because \
             the nodes send smaller packets",
        ),
        (PathState::TunnelBlocked, None) => Finding::error(
            Check::Ports,
            format!("containers cannot reach {others}, although the agents are connected"),
            format!(
                "allow {} packets on UDP port {ports} in every firewall between these nodes",
                if is_encrypted { "WireGuard" } else { "VXLAN" }
            ),
        ),
        (_, None) => Finding::error(
            Check::Ports,
            format!("the path to {others} is blocked"),
            format!(
                "allow UDP port {ports} in both directions, in every firewall between these nodes"
            ),
        ),
    }
}

/// Reports the nodes that responded to the checks, but could not probe their paths.
pub(super) fn incomplete_probes(reports: &Reports, network: &NetworkCheck) -> Vec<Finding> {
    let fix = "run `peer network check` in a few seconds";
    let responded: BTreeSet<String> = reports
        .iter()
        .filter(|(_, report)| report.is_some())
        .map(|(id, _)| id.to_string())
        .collect();

    // No node's error explains the untested paths, so the finding names no node.
    if network.untested_pairs > 0 && network.nodes.iter().all(|node| node.error.is_none()) {
        return vec![Finding::warning(
            Check::Ports,
            "some paths between nodes were not probed",
            fix,
        )];
    }

    let mut findings = Vec::new();
    for node in &network.nodes {
        if let Some(error) = &node.error
            && responded.contains(&node.id)
        {
            let error = clean_text(error);
            let problem = format!("the node did not probe its paths: {error}");
            findings.push(Finding::warning(Check::Ports, problem, fix).on(&node.hostname));
        }
    }
    findings
}
