//! The connectivity check of `peer network check` and `peer doctor`: every node probes all others.
//!
//! A node's router carries the containers' traffic to other nodes through a *tunnel*. A path is
//! `TunnelBlocked` if the other node's agent responds but its router does not, and `Blocked` if
//! neither responds.

use crate::Snapshot;
use crate::networks::probe::{PathProbe, ProbeError, ProbeReport, Routers};
use futures_util::{StreamExt, stream};
use peer_api_types::{CheckedNode, CheckedPath, NetworkCheck, PathState};
use peer_core::view::NodeView;
use peer_model::ids::NodeId;
use peer_model::networks::{NETWORK_MTU, NetworkSupport};
use peer_model::problem::printable;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

/// Maximum number of nodes that run their probes at the same time.
const MAX_CONCURRENT_NODES: usize = 64;
/// Time limit of a whole check. Nodes that have not responded by then are reported as such.
const CHECK_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum number of paths in the response.
const MAX_LISTED_PATHS: usize = 10_000;

/// Makes each node of `snapshot` probe all others, and combines the results.
pub async fn probe_all(routers: &dyn Routers, snapshot: &Snapshot) -> NetworkCheck {
    let targets: Vec<_> = snapshot
        .nodes
        .iter()
        .filter_map(|node| Some((node.id, router_addr(node)?)))
        .collect();

    let reports = stream::iter(targets)
        .map(|(node, addr)| async move { (node, routers.probe(node, addr).await) })
        .buffer_unordered(MAX_CONCURRENT_NODES)
        .take_until(tokio::time::sleep(CHECK_TIMEOUT))
        .collect()
        .await;

    let encrypted = snapshot.network_status.settings.encrypted;
    NetworkCheck {
        encrypted,
        ..summarize(&snapshot.nodes, &reports)
    }
}

/// Returns the node's address if it takes part in the cluster network.
fn router_addr(node: &NodeView) -> Option<SocketAddr> {
    let description = node.description.as_ref()?;
    let has_router = description.network.available().is_some();
    has_router.then_some(description.addr)
}

/// Combines the nodes' reports. A pair of nodes gets the worse result of its two directions.
fn summarize(nodes: &[NodeView], reports: &BTreeMap<NodeId, ProbeReport>) -> NetworkCheck {
    let nodes_checked = nodes
        .iter()
        .map(|node| checked_node(node, reports.get(&node.id)))
        .collect();
    let mut check = NetworkCheck {
        nodes: nodes_checked,
        ..NetworkCheck::default()
    };

    let probe = |from: &NodeId, to: &NodeId| reports.get(from)?.as_ref().ok()?.get(to);
    let routers: Vec<NodeId> = nodes
        .iter()
        .filter(|node| router_addr(node).is_some())
        .map(|node| node.id)
        .collect();

    let mut problems = Vec::new();
    for (index, first) in routers.iter().enumerate() {
        for second in &routers[index + 1..] {
            let probes = [probe(first, second), probe(second, first)];
            let worst = probes.into_iter().flatten().filter_map(problem).min();
            add_to_totals(&mut check, probes, worst.as_ref().map(|(state, _)| state));

            if let Some((state, mtu)) = worst {
                problems.push(PathProblem {
                    state,
                    nodes: [*first, *second],
                    mtu,
                });
            }
        }
    }

    problems.sort();
    for problem in problems.into_iter().take(MAX_LISTED_PATHS) {
        check.paths.push(CheckedPath {
            node_ids: problem.nodes.map(|node| node.to_string()),
            state: problem.state,
            mtu: problem.mtu,
        });
    }

    let all_probed = check
        .nodes
        .iter()
        .all(|node| node.unavailable.is_none() && node.error.is_none());
    let all_forward = check.nodes.iter().all(|node| node.not_forwarding.is_none());
    let all_connected = check.blocked_pairs == 0 && check.untested_pairs == 0;
    check.healthy = all_probed && all_forward && all_connected;
    check
}

/// A faulty path between two nodes. Worse problems sort first, because `PathState` declares its
/// variants in that order.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct PathProblem {
    state: PathState,
    nodes: [NodeId; 2],
    mtu: Option<u16>,
}

/// Adds the probes of both directions of one path to the totals. `worst` is the worse of their
/// problems. If only one direction was probed, its result counts for the pair.
fn add_to_totals(
    check: &mut NetworkCheck,
    probes: [Option<&PathProbe>; 2],
    worst: Option<&PathState>,
) {
    for probe in probes {
        if let Some(PathProbe::Works { round_trip, .. }) = probe {
            let nanos = round_trip.as_nanos().try_into().unwrap_or(u64::MAX);
            check.max_round_trip = check.max_round_trip.max(nanos);
        }
    }

    match worst {
        Some(PathState::Blocked | PathState::TunnelBlocked) => check.blocked_pairs += 1,
        _ if probes == [None, None] => check.untested_pairs += 1,
        // A path with a reduced MTU still works.
        _ => check.working_pairs += 1,
    }
}

/// Returns what is wrong with a path, and its MTU if that is reduced. Worse results sort first.
fn problem(probe: &PathProbe) -> Option<(PathState, Option<u16>)> {
    match probe {
        PathProbe::Blocked => Some((PathState::Blocked, None)),
        PathProbe::TunnelBlocked => Some((PathState::TunnelBlocked, None)),
        PathProbe::Works { mtu: Some(mtu), .. } if *mtu < NETWORK_MTU => {
            Some((PathState::ReducedMtu, Some(*mtu)))
        }
        // The MTU is not reduced, or it was not measured.
        PathProbe::Works { .. } => None,
    }
}

/// Describes a node, with the reason why it has no router or did not run its probes.
fn checked_node(node: &NodeView, report: Option<&ProbeReport>) -> CheckedNode {
    let description = node.description.as_ref();
    let (unavailable, error) = match (description.map(|description| &description.network), report) {
        (Some(NetworkSupport::Unavailable(reason)), _) => (Some(reason.clone()), None),
        (_, Some(report)) => (None, report.as_ref().err().map(ToString::to_string)),
        (_, None) => (None, Some(ProbeError::NoResponse.to_string())),
    };

    CheckedNode {
        id: node.id.to_string(),
        hostname: description
            .map(|description| description.hostname.clone())
            .unwrap_or_default(),
        addr: description
            .map(|description| description.addr.to_string())
            .unwrap_or_default(),
        unavailable,
        error,
        not_forwarding: description
            .and_then(|description| description.traffic_problem())
            .map(|problem| printable(&format!("{}: {}", problem.cause, problem.fix))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::views::{self, node_id};

    fn works(millis: u64, mtu: u16) -> PathProbe {
        PathProbe::Works {
            round_trip: Duration::from_millis(millis),
            mtu: Some(mtu),
        }
    }

    fn report(from: u8, probes: &[(u8, PathProbe)]) -> (NodeId, ProbeReport) {
        (
            node_id(from),
            Ok(probes
                .iter()
                .map(|(to, probe)| (node_id(*to), probe.clone()))
                .collect()),
        )
    }

    fn nodes(count: u8) -> Vec<NodeView> {
        (1..=count)
            .map(|n| views::with_router(views::node(n, &format!("node{n}"))))
            .collect()
    }

    #[test]
    fn check_with_reduced_mtu_is_healthy_and_lists_the_smaller_mtu() {
        let reports = [
            report(1, &[(2, works(1, 1_300))]),
            report(2, &[(1, works(3, 1_200))]),
        ]
        .into();
        let check = summarize(&nodes(2), &reports);
        assert!(check.healthy);
        assert_eq!((check.working_pairs, check.max_round_trip), (1, 3_000_000));
        assert_eq!(
            (&check.paths[0].state, check.paths[0].mtu),
            (&PathState::ReducedMtu, Some(1_200))
        );
    }

    #[test]
    fn check_with_one_failing_direction_reports_the_pair_as_blocked() {
        let reports = [
            report(1, &[(2, works(1, NETWORK_MTU)), (3, PathProbe::Blocked)]),
            report(
                2,
                &[(1, PathProbe::TunnelBlocked), (3, works(1, NETWORK_MTU))],
            ),
            (node_id(3), Err(ProbeError::NoResponse)),
        ];
        let check = summarize(&nodes(3), &reports.into());
        assert!(!check.healthy);
        assert_eq!(
            (
                check.working_pairs,
                check.blocked_pairs,
                check.untested_pairs
            ),
            (1, 2, 0)
        );
        let paths: Vec<_> = check
            .paths
            .iter()
            .map(|path| (path.node_ids[1].clone(), path.state.as_str()))
            .collect();
        assert_eq!(
            paths,
            [
                (node_id(3).to_string(), "blocked"),
                (node_id(2).to_string(), "tunnel_blocked")
            ]
        );
        assert_eq!(
            check.nodes[2].error.as_deref(),
            Some("its agent does not respond")
        );
    }

    #[test]
    fn check_without_probes_or_without_router_is_not_healthy() {
        let check = summarize(&nodes(2), &[report(1, &[]), report(2, &[])].into());
        assert_eq!((check.healthy, check.untested_pairs), (false, 1));
        let check = summarize(&[views::node(1, "node1")], &BTreeMap::new());
        assert!(
            !check.healthy
                && check.nodes[0].unavailable.is_some()
                && check.nodes[0].error.is_none()
        );
    }
}
