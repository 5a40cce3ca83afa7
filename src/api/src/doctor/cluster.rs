//! Findings that are derived from the cluster's state, the nodes' reports and the network probes.

use super::NodeReport;
use crate::backend::Snapshot;
use crate::render;
use peer_api_types::{Check, CheckedPath, Finding, NetworkCheck, PathState, Severity};
use peer_core::view::NodeView;
use peer_model::ids::NodeId;
use peer_model::limits::MAX_CLOCK_DRIFT;
use peer_model::network::NETWORK_MTU;
use peer_model::node::Liveness;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The first protocol version whose agents serve the doctor stream.
const FIRST_PROTOCOL: u16 = 2;
/// Smaller differences between clocks are not reported. Synchronized clocks stay far below it.
const CLOCK_TOLERANCE: Duration = Duration::from_secs(5);
/// Maximum number of names in the text of a finding.
const MAX_NAMES: usize = 5;
/// Maximum number of findings for one kind of path problem. The last one summarizes the rest.
const MAX_PATH_FINDINGS: usize = 4;
const READ_LOG: &str = "read the agent's log with `journalctl -u peer`";
const UPGRADE: &str = "upgrade all nodes with `peer cluster upgrade FILE`";

/// The nodes' reports. A node that did not respond has `None`, and one that was not reached within
/// the time limit has no entry.
pub type Reports = BTreeMap<NodeId, Option<NodeReport>>;

/// Returns whether a node's agent is recent enough to run checks for other nodes.
pub fn supports_checks(node: &NodeView) -> bool {
    node.description
        .as_ref()
        .is_none_or(|description| description.protocol.max >= FIRST_PROTOCOL)
}

/// Returns the warnings of `peer status` that only the local node can see.
pub fn agent_findings(snapshot: &Snapshot) -> Vec<Finding> {
    let (cluster, network) = (&snapshot.cluster, &snapshot.network_status);
    let fix = format!("follow the advice in this message, or {READ_LOG}");
    let mut findings: Vec<_> = snapshot
        .agent_warnings
        .iter()
        .map(|text| Finding::warning(Check::Agent, text, &fix))
        .collect();
    findings.extend(cluster.disk_error.iter().map(|reason| {
        let fix = "free space on the disk of the data directory, or repair it; the agent then recovers by itself";
        Finding::error(Check::Disk, format!("the agent cannot write to its disk: {reason}"), fix)
    }));
    findings.extend(network.failure.iter().map(|reason| {
        Finding::error(
            Check::Kernel,
            format!("the agent cannot configure the cluster network: {reason}"),
            READ_LOG,
        )
    }));
    findings.extend(
        network
            .direct_port_warnings
            .iter()
            .map(|text| from_warning(Check::Ports, text, ": ")),
    );
    findings.extend(
        cluster
            .conflicts
            .iter()
            .map(|text| from_warning(Check::Cluster, text, ": ")),
    );
    findings
}

/// Converts a warning of `peer status`, whose advice follows the last `separator`.
fn from_warning(check: Check, text: &str, separator: &str) -> Finding {
    let (problem, fix) = text.rsplit_once(separator).unwrap_or((text, READ_LOG));
    Finding::warning(check, problem, fix)
}

/// Returns the findings in the nodes' reports, and one for each node that did not respond.
pub fn node_findings(snapshot: &Snapshot, reports: &Reports) -> Vec<Finding> {
    let mut findings = Vec::new();
    for node in &snapshot.nodes {
        let own = match reports.get(&node.id) {
            Some(Some(report)) => report.findings.clone(),
            Some(None) => vec![unresponsive(node)],
            None => continue,
        };
        let hostname = snapshot.hostname(node.id);
        findings.extend(own.into_iter().map(|finding| finding.on(&hostname)));
    }
    findings
}

fn unresponsive(node: &NodeView) -> Finding {
    let (problem, fix) = match node.liveness {
        Liveness::Away => (
            "the agent was stopped",
            "run `systemctl start peer` on the node".to_owned(),
        ),
        Liveness::Down => (
            "the node is down, locked or cut off",
            format!(
                "start it, allow UDP port {} between the nodes, and run `peer doctor` there; if it will not return, \
                 run `peer node rm NODE`",
                port(node)
            ),
        ),
        Liveness::Alive | Liveness::Suspect => (
            "the agent did not respond to the checks",
            format!(
                "run `peer doctor` on the node, and check its load and that UDP port {} is open",
                port(node)
            ),
        ),
    };
    Finding::error(Check::Agent, problem, fix)
}

fn port(node: &NodeView) -> u16 {
    node.description
        .as_ref()
        .map_or(peer_transport::DEFAULT_PORT, |description| {
            description.addr.port()
        })
}

/// Checks that the cluster has a quorum and a leader, and that it survives another failure.
pub fn quorum(snapshot: &Snapshot) -> Option<Finding> {
    let voters = &snapshot.cluster.voters;
    let is_missing = |id: &&NodeId| {
        snapshot
            .node(**id)
            .is_none_or(|node| node.liveness >= Liveness::Away)
    };
    let missing: Vec<String> = voters
        .iter()
        .filter(is_missing)
        .map(|id| snapshot.hostname(*id))
        .collect();
    let (total, alive, names) = (voters.len(), voters.len() - missing.len(), join(&missing));
    if !snapshot.cluster.has_quorum {
        return Some(Finding::error(
            Check::Quorum,
            format!(
                "the quorum is lost: {alive} of {total} voters are reachable, so changes stay pending"
            ),
            format!(
                "start or reconnect {names}; if they are permanently lost, run `peer cluster recover` on one node"
            ),
        ));
    }
    if snapshot.cluster.leader.is_none() {
        let fix =
            format!("an election takes a few seconds; if this persists, {READ_LOG} on the voters");
        return Some(Finding::warning(
            Check::Quorum,
            "the cluster has no leader",
            fix,
        ));
    }
    (!missing.is_empty() && alive.saturating_sub(1) * 2 <= total).then(|| {
        Finding::warning(
            Check::Quorum,
            format!(
                "only {alive} of {total} voters are reachable, so one more failure loses the quorum"
            ),
            format!("start or reconnect {names}, or add a full node"),
        )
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
        let hostname = snapshot.hostname(node.id);
        if !reports.contains_key(&node.id) {
            findings.push(unchecked(node).on(&hostname));
        }
        let description = node
            .description
            .iter()
            .filter(|_| node.liveness != Liveness::Down);
        for (port, reason) in description.flat_map(|description| &description.blocked_ports) {
            let fix = format!(
                "find the process that uses it with `ss -tulpn 'sport = :{port}'`, or publish another port"
            );
            let problem = format!("published port {port} cannot be opened: {reason}");
            findings.push(Finding::error(Check::Ports, problem, fix).on(&hostname));
        }
    }
    findings.extend(paths(snapshot, network));
    findings.extend(incomplete_probes(reports, network));
    findings.extend(clocks(snapshot, reports));
    findings.extend(versions(snapshot));
    findings.extend(
        snapshot
            .cluster
            .role_warning
            .iter()
            .map(|text| from_warning(Check::Quorum, text, "; ")),
    );
    let volumes = render::cluster::volume_warnings(snapshot);
    findings.extend(
        volumes
            .iter()
            .map(|text| from_warning(Check::Cluster, text, "; ")),
    );
    findings
}

/// Explains why a node was not asked to run its checks.
fn unchecked(node: &NodeView) -> Finding {
    if node.liveness >= Liveness::Away {
        unresponsive(node)
    } else if supports_checks(node) {
        Finding::warning(
            Check::Agent,
            "the node was not checked within the time limit",
            "run `peer doctor` on the node",
        )
    } else {
        Finding::warning(
            Check::Versions,
            "the agent is too old to check its machine",
            UPGRADE,
        )
    }
}

/// Reports blocked paths and reduced MTUs. Paths to a node that is down add nothing to its finding.
fn paths(snapshot: &Snapshot, network: &NetworkCheck) -> Vec<Finding> {
    let live = snapshot
        .nodes
        .iter()
        .filter(|node| node.liveness < Liveness::Away);
    let live: BTreeMap<String, &NodeView> = live.map(|node| (node.id.to_string(), node)).collect();
    let names = |ids: BTreeSet<&String>| -> Vec<String> {
        let names = ids
            .into_iter()
            .filter_map(|id| live.get(id))
            .map(|node| snapshot.hostname(node.id));
        names.collect::<BTreeSet<_>>().into_iter().collect()
    };
    let mut findings = Vec::new();
    for state in PathState::ALL {
        let is_relevant = |path: &&CheckedPath| {
            path.state == *state && path.node_ids.iter().all(|id| live.contains_key(id))
        };
        let mut remaining: Vec<&CheckedPath> = network.paths.iter().filter(is_relevant).collect();
        for n in 1..=MAX_PATH_FINDINGS {
            // The node with the most faulty paths is their most likely cause.
            let Some(suspect) = most_frequent_node(&remaining) else {
                break;
            };
            let is_summary = n == MAX_PATH_FINDINGS;
            let (group, rest): (Vec<_>, Vec<_>) = remaining
                .into_iter()
                .partition(|path| is_summary || path.node_ids.contains(suspect));
            remaining = rest;
            let mut ids: BTreeSet<&String> = group.iter().flat_map(|path| &path.node_ids).collect();
            let ports: BTreeSet<u16> = ids
                .iter()
                .filter_map(|id| live.get(*id))
                .map(|node| port(node))
                .collect();
            let (nodes, others) = if is_summary {
                (
                    names(ids),
                    "some other nodes (`peer network check` lists them)".to_owned(),
                )
            } else {
                ids.remove(suspect);
                (names([suspect].into()), join(&names(ids)))
            };
            let mtu = group.iter().filter_map(|path| path.mtu).min();
            let ports = join(&ports.iter().map(u16::to_string).collect::<Vec<_>>());
            findings.push(Finding {
                nodes,
                ..path_finding(state, &others, &ports, mtu, network.encrypted)
            });
        }
    }
    findings
}

fn most_frequent_node<'a>(paths: &[&'a CheckedPath]) -> Option<&'a String> {
    let mut counts: BTreeMap<&String, usize> = BTreeMap::new();
    for path in paths {
        path.node_ids
            .iter()
            .for_each(|id| *counts.entry(id).or_default() += 1);
    }
    counts
        .into_iter()
        .max_by_key(|(_, count)| *count)
        .map(|(id, _)| id)
}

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
                "the tunnel to {others} carries packets of only {mtu} bytes instead of {NETWORK_MTU}"
            ),
            "raise the MTU of every link on that path to 1500, for example with `ip link set DEVICE mtu 1500`; if \
             the network does not allow that, no action is needed, because the nodes send smaller packets",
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
    let nodes = network
        .nodes
        .iter()
        .filter(|node| responded.contains(&node.id));
    let failures = nodes.filter_map(|node| Some((&node.hostname, node.error.as_ref()?)));
    let finding = |(hostname, error): (&String, &String)| {
        let error = super::stream::clean_text(error);
        Finding::warning(
            Check::Ports,
            format!("the node did not probe its paths: {error}"),
            fix,
        )
        .on(hostname)
    };
    failures.map(finding).collect()
}

/// Compares each clock with the median, so that the node that coordinates can be the wrong one.
fn clocks(snapshot: &Snapshot, reports: &Reports) -> Vec<Finding> {
    let offsets = reports
        .iter()
        .filter_map(|(id, report)| Some((report.as_ref()?.clock_offset_ms, *id)));
    let offsets: Vec<(i64, NodeId)> = offsets.collect::<BTreeSet<_>>().into_iter().collect();
    // Of two middle values, take the one that is closer to the local clock.
    let middle = [offsets.len().saturating_sub(1) / 2, offsets.len() / 2];
    let middle = middle.iter().filter_map(|n| Some(offsets.get(*n)?.0));
    let median = middle
        .min_by_key(|offset| offset.unsigned_abs())
        .unwrap_or_default();
    let finding = |&(offset, id): &(i64, NodeId)| {
        let skew = Duration::from_millis(offset.abs_diff(median));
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
        let finding = Finding {
            severity,
            ..Finding::warning(Check::Clock, problem, fix)
        };
        (skew > CLOCK_TOLERANCE).then(|| finding.on(snapshot.hostname(id)))
    };
    offsets.iter().filter_map(finding).collect()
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

fn versions(snapshot: &Snapshot) -> Option<Finding> {
    let mut by_version: BTreeMap<&str, Vec<String>> = BTreeMap::new();
    for description in snapshot
        .nodes
        .iter()
        .filter_map(|node| node.description.as_ref())
    {
        by_version
            .entry(&description.agent_version)
            .or_default()
            .push(description.hostname.clone());
    }
    let versions: Vec<_> = by_version
        .iter()
        .map(|(version, names)| format!("{version} ({})", join(names)))
        .collect();
    (versions.len() > 1).then(|| {
        Finding::warning(
            Check::Versions,
            format!("the agents have different versions: {}", join(&versions)),
            UPGRADE,
        )
    })
}

/// Lists the first few names in alphabetical order, and counts the others.
fn join(names: &[String]) -> String {
    let mut names = names.to_vec();
    names.sort();
    match names.split_at_checked(MAX_NAMES) {
        Some((first, rest @ [_, ..])) => format!("{} and {} more", first.join(", "), rest.len()),
        _ => names.join(", "),
    }
}
