//! Findings that are derived from the nodes' reports and the network probes.

use super::node_report::{NodeReport, clean_text};
use crate::Snapshot;
use peer_api_types::{Check, CheckedPath, Finding, NetworkCheck, PathState, Severity};
use peer_core::view::NodeView;
use peer_model::ids::NodeId;
use peer_model::limits::MAX_CLOCK_DRIFT;
use peer_model::networks::NETWORK_MTU;
use peer_model::nodes::Liveness;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Smaller differences between clocks are not reported. Synchronized clocks stay far below it.
const CLOCK_TOLERANCE: Duration = Duration::from_secs(5);
/// Maximum number of names in the text of a finding.
const MAX_NAMES: usize = 5;
/// Maximum number of findings for one kind of path problem. The last one summarizes the rest.
const MAX_PATH_FINDINGS: usize = 4;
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

    findings.extend(paths(snapshot, network));
    findings.extend(incomplete_probes(reports, network));
    findings.extend(clocks(snapshot, reports));
    findings
}

/// Reports blocked paths and reduced MTUs. Paths to a node that is down add nothing to its finding.
fn paths(snapshot: &Snapshot, network: &NetworkCheck) -> Vec<Finding> {
    let live = LiveNodes::new(snapshot);
    let mut findings = Vec::new();

    for state in PathState::ALL {
        let mut remaining: Vec<&CheckedPath> = network
            .paths
            .iter()
            .filter(|path| path.state == *state && live.contains_both_ends(path))
            .collect();

        for number in 1..=MAX_PATH_FINDINGS {
            // The node with the most faulty paths is their most likely cause.
            let Some(suspect) = most_frequent_node(&remaining) else {
                break;
            };

            // The last finding has no suspect, and covers all remaining paths.
            let suspect = (number < MAX_PATH_FINDINGS).then_some(suspect);
            let (group, rest): (Vec<_>, Vec<_>) = remaining
                .into_iter()
                .partition(|path| suspect.is_none_or(|id| path.node_ids.contains(id)));
            remaining = rest;

            findings.push(live.describe_paths(state, &group, suspect, network.encrypted));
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
fn incomplete_probes(reports: &Reports, network: &NetworkCheck) -> Vec<Finding> {
    let fix = "run `peer network check` in a few seconds";
    let responded: BTreeSet<String> = reports
        .iter()
        .filter(|(_, report)| report.is_some())
        .map(|(id, _)| id.to_string())
        .collect();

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

/// Compares each clock with the median, so that the node that coordinates can be the wrong one.
fn clocks(snapshot: &Snapshot, reports: &Reports) -> Vec<Finding> {
    let mut clocks: Vec<(i64, NodeId)> = reports
        .iter()
        .filter_map(|(id, report)| Some((report.as_ref()?.clock_offset_ms, *id)))
        .collect();
    clocks.sort();

    let offsets: Vec<i64> = clocks.iter().map(|(offset, _)| *offset).collect();
    let median = median_offset(&offsets);

    let mut findings = Vec::new();
    for (offset, node) in clocks {
        if let Some(finding) = clock_finding(offset, median) {
            findings.push(finding.on(snapshot.hostname(node)));
        }
    }
    findings
}

/// Returns the median of sorted offsets. Of two middle values, it takes the one that is closer to
/// the local clock.
fn median_offset(offsets: &[i64]) -> i64 {
    if offsets.is_empty() {
        return 0;
    }

    let lower = offsets[(offsets.len() - 1) / 2];
    let upper = offsets[offsets.len() / 2];
    std::cmp::min_by_key(lower, upper, |offset| offset.unsigned_abs())
}

/// Reports a clock whose offset is too far from the median. Both are in milliseconds.
fn clock_finding(offset: i64, median: i64) -> Option<Finding> {
    let skew = Duration::from_millis(offset.abs_diff(median));
    if skew <= CLOCK_TOLERANCE {
        return None;
    }

    let direction = if offset > median {
        "ahead of"
    } else {
        "behind"
    };
    let (severity, effect) = if skew > MAX_CLOCK_DRIFT {
        (Severity::Error, "nodes reject each other's records")
    } else {
        (
            Severity::Warning,
            "times in logs and the expiry of tokens are wrong",
        )
    };

    let problem = format!(
        "the clock is {} {direction} the other nodes, so {effect}",
        approximate(skew)
    );
    let fix = "synchronize it with `timedatectl set-ntp true`";
    Some(Finding {
        severity,
        ..Finding::warning(Check::Clock, problem, fix)
    })
}

/// Rounds a duration to the largest unit that fits into it at least twice.
fn approximate(duration: Duration) -> String {
    let seconds = duration.as_secs();
    let units = [(86_400, "days"), (3_600, "hours"), (60, "minutes")];
    let (size, unit) = units
        .into_iter()
        .find(|(size, _)| seconds >= 2 * size)
        .unwrap_or((1, "seconds"));
    format!("{} {unit}", (seconds + size / 2) / size)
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
