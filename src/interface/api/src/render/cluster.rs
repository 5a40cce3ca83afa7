//! Cluster JSON for `/swarm`, the `Swarm` section of `/info`, and `/peer/status`.
//!
//! A full node is reported as Swarm's manager.

use super::nodes::{liveness, state};
use super::{tls_info, version};
use crate::swarm_settings;
use peer_api_types::{
    self as api, ClusterStatus, JoinTokens, LeaderSummary, LocalNodeState, LogStatus,
    NetworkStatus, NodeCounts, NodeState, NodeSummary, RemoteManager, Severity, Subject, Swarm,
    SwarmInfo,
};
use peer_core::view::{NodeView, TaskView};
use peer_model::ids::NodeId;
use peer_model::networks::NetworkSupport;
use peer_model::nodes::Liveness;
use peer_model::tasks::TaskPhase;
use peer_model::trust::Role;
use peer_operations::Snapshot;
use std::collections::BTreeSet;

/// Renders the cluster. `trust_root` is the CA certificate as PEM.
///
/// Pass `join_tokens` only for `/swarm`.
pub fn cluster(snapshot: &Snapshot, join_tokens: Option<JoinTokens>, trust_root: &str) -> Swarm {
    let cluster = &snapshot.cluster;
    let network = &snapshot.network_status.settings;
    let local = snapshot
        .local_node()
        .and_then(|node| node.description.as_ref());
    let agent_port = local.map_or(0, |description| description.addr.port().into());

    Swarm {
        id: cluster.id.to_string(),
        version: version(cluster.index),
        created_at: cluster.created.rfc3339(),
        // The index is a hybrid logical clock, so it contains the time of the last change.
        updated_at: cluster.index.wall().max(cluster.created).rfc3339(),
        spec: swarm_settings::current(cluster),
        tls_info: tls_info(trust_root),
        default_addr_pool: Some(
            network
                .address_pools
                .iter()
                .map(ToString::to_string)
                .collect(),
        ),
        subnet_size: network.subnet_prefix_len.into(),
        // 0 means that no port was requested, so the agent's port is reported.
        data_path_port: api::omit_empty(swarm_settings::data_path_port(cluster))
            .unwrap_or(agent_port),
        join_tokens,
        ..Swarm::default()
    }
}

/// Renders the `Swarm` section of `/info`. `trust_root` is the CA certificate as PEM.
pub fn swarm(snapshot: &Snapshot, trust_root: &str) -> SwarmInfo {
    let local = snapshot
        .local_node()
        .and_then(|node| node.description.as_ref());

    SwarmInfo {
        node_id: snapshot.cluster.node.to_string(),
        node_addr: local
            .map(|description| description.addr.ip().to_string())
            .unwrap_or_default(),
        local_node_state: LocalNodeState::Active,
        control_available: snapshot.cluster.role == Role::Full,
        error: local_errors(snapshot).join("; "),
        remote_managers: Some(snapshot.nodes.iter().filter_map(remote_manager).collect()),
        nodes: Some(snapshot.nodes.len()),
        managers: Some(
            snapshot
                .nodes
                .iter()
                .filter(|node| node.role == Role::Full)
                .count(),
        ),
        cluster: Some(cluster(snapshot, None, trust_root)),
    }
}

/// Renders a node as a manager that clients can use, if it is a full node and not down.
fn remote_manager(node: &NodeView) -> Option<RemoteManager> {
    if node.liveness == Liveness::Down || node.role != Role::Full {
        return None;
    }

    Some(RemoteManager {
        node_id: node.id.to_string(),
        addr: node.description.as_ref()?.addr.to_string(),
    })
}

/// Returns the errors of the cluster and of this node. Docker's clients take the `Error` of `/info`
/// for a failure of the node, so it has no other conditions.
fn local_errors(snapshot: &Snapshot) -> Vec<String> {
    let subjects = [
        Subject::cluster(),
        Subject::node(snapshot.hostname(snapshot.cluster.node)),
    ];

    snapshot
        .conditions
        .iter()
        .filter(|condition| condition.severity == Severity::Error)
        .filter(|condition| subjects.contains(&condition.subject))
        .map(ToString::to_string)
        .collect()
}

/// Renders `/peer/status`. `mesh` is a description of the data plane.
pub fn status(snapshot: &Snapshot, agent_version: &str, mesh: &str) -> ClusterStatus {
    let cluster = &snapshot.cluster;
    let count_tasks = |includes: &dyn Fn(&TaskView) -> bool| {
        snapshot.tasks.iter().filter(|view| includes(view)).count()
    };
    let is_local = |view: &TaskView| view.task.node == Some(cluster.node);

    // A task that waits for its volume also has a stale status, on a node that is up.
    let present_nodes: BTreeSet<NodeId> = snapshot
        .nodes
        .iter()
        .filter(|node| node.liveness != Liveness::Down)
        .map(|node| node.id)
        .collect();
    let is_on_down_node = |view: &TaskView| {
        let is_absent = view
            .task
            .node
            .is_some_and(|node| !present_nodes.contains(&node));
        is_absent && view.stale_reason.is_some() && !has_ended(view)
    };

    ClusterStatus {
        cluster_id: cluster.id.to_string(),
        created_at: cluster.created.rfc3339(),
        agent_version: agent_version.to_owned(),
        mesh: mesh.to_owned(),
        network: network_status(snapshot),
        node: node_summary(snapshot, cluster.node),
        role: super::nodes::role(cluster.role),
        quorum: cluster.has_quorum,
        leader: cluster.leader.map(|(node, term)| LeaderSummary {
            term: term.round,
            node: node_summary(snapshot, node),
        }),
        voter_set_epoch: cluster.voter_set_epoch,
        voters: cluster
            .voters
            .iter()
            .map(|node| node_summary(snapshot, *node))
            .collect(),
        nodes: node_counts(&snapshot.nodes),
        services: snapshot.listed_services().count(),
        tasks: snapshot.tasks.len(),
        tasks_here: count_tasks(&is_local),
        tasks_running: count_tasks(&TaskView::is_running),
        tasks_running_here: count_tasks(&|view| is_local(view) && view.is_running()),
        tasks_ended: count_tasks(&has_ended),
        tasks_on_down_nodes: count_tasks(&is_on_down_node),
        log: log_status(snapshot),
        records: cluster.records,
        refused_records: cluster.rejected_records,
        conditions: snapshot.conditions.clone(),
        warnings: snapshot
            .conditions
            .iter()
            .map(ToString::to_string)
            .collect(),
        ..ClusterStatus::default()
    }
}

fn node_counts(nodes: &[NodeView]) -> NodeCounts {
    let count = |wanted: NodeState| nodes.iter().filter(|node| state(node) == wanted).count();

    NodeCounts {
        total: nodes.len(),
        ready: count(NodeState::Ready),
        away: count(NodeState::Disconnected),
        down: count(NodeState::Down),
    }
}

fn log_status(snapshot: &Snapshot) -> LogStatus {
    let log = &snapshot.log;
    let discarded = log.discarded.iter().cloned();

    LogStatus {
        applied_index: log.applied_index,
        last_index: log.last_index,
        epoch: log.epoch,
        discarded: discarded.map(super::audit::entry).collect(),
    }
}

/// Renders the state of the cluster network, except for the tunnel, which only the router reports.
fn network_status(snapshot: &Snapshot) -> NetworkStatus {
    let status = &snapshot.network_status;
    NetworkStatus {
        encrypted: status.settings.encrypted,
        tunnel: String::new(),
        unavailable: match &status.support {
            NetworkSupport::Available(_) => None,
            NetworkSupport::Unavailable(reason) => Some(reason.clone()),
        },
        failure: status.failure.clone(),
        unreachable: status
            .unreachable
            .iter()
            .map(|node| node_summary(snapshot, *node))
            .collect(),
    }
}

/// Returns whether a task has ended. A task without a status has ended if it should no longer run.
fn has_ended(view: &TaskView) -> bool {
    match &view.status {
        // The phases are ordered, and all those after `Running` are final.
        Some(status) => status.phase > TaskPhase::Running,
        None => !view.task.desired.is_live(),
    }
}

fn node_summary(snapshot: &Snapshot, id: NodeId) -> NodeSummary {
    let node = snapshot.node(id);
    let description = node.and_then(|node| node.description.as_ref());

    NodeSummary {
        id: id.to_string(),
        hostname: description
            .map(|description| description.hostname.clone())
            .unwrap_or_default(),
        addr: description
            .map(|description| description.addr.to_string())
            .unwrap_or_default(),
        state: node.map_or(NodeState::Unknown, state),
        liveness: node.map_or(api::Liveness::Unknown, |node| liveness(node.liveness)),
    }
}

#[cfg(test)]
mod tests {
    use super::super::super::tests::views;
    use super::*;
    use serde_json::json;

    #[test]
    fn full_nodes_are_managers_and_info_has_no_tokens() {
        let snapshot = views::snapshot();
        let swarm = serde_json::to_value(swarm(&snapshot, "PEM")).unwrap();
        assert_eq!(
            (&swarm["Nodes"], &swarm["Managers"]),
            (&json!(3), &json!(3))
        );
        assert_eq!(
            (&swarm["LocalNodeState"], &swarm["ControlAvailable"]),
            (&json!("active"), &json!(true))
        );
        assert_eq!(swarm["NodeAddr"], "10.0.0.1");
        assert_eq!(swarm["RemoteManagers"][0]["Addr"], "10.0.0.1:7717");
        assert_eq!(
            swarm["Cluster"].get("JoinTokens"),
            None,
            "`docker info` must not reveal the join tokens"
        );
        assert_eq!(
            swarm["Cluster"]["Spec"]["Orchestration"]["TaskHistoryRetentionLimit"],
            5
        );
    }

    #[test]
    fn task_on_down_node_is_not_counted_as_running() {
        let mut snapshot = views::snapshot();
        let counts = |snapshot: &Snapshot| {
            let status = serde_json::to_value(status(snapshot, "0.1.0", "")).unwrap();
            ["Tasks", "TasksRunning", "TasksOnDownNodes", "TasksEnded"]
                .map(|key| status[key].as_u64().unwrap())
        };
        assert_eq!(counts(&snapshot), [3, 3, 0, 0]);

        snapshot.tasks[1].stale_reason = Some("waiting for the data of volume db".to_owned());
        assert_eq!(counts(&snapshot), [3, 2, 0, 0]);

        snapshot.nodes[1].liveness = Liveness::Down;
        snapshot.tasks[1].stale_reason = Some("node node2 is down".to_owned());
        assert_eq!(counts(&snapshot), [3, 2, 1, 0]);
    }

    #[test]
    fn status_names_unreachable_nodes_and_router_failure() {
        let mut snapshot = views::snapshot();
        snapshot.network_status.unreachable = vec![views::node_id(2), views::node_id(3)];
        snapshot.network_status.failure = Some("nft is missing".to_owned());
        let status = status(&snapshot, "0.1.0", "");
        assert_eq!(status.network.unreachable[1].hostname, "node3");
        assert_eq!(status.network.failure.as_deref(), Some("nft is missing"));
    }

    #[test]
    fn swarm_reports_address_pools_and_tunnel_port() {
        let cluster = json!(cluster(&views::snapshot(), None, "PEM"));
        assert_eq!(
            cluster["DefaultAddrPool"],
            json!(["10.192.0.0/10", "172.24.0.0/13"])
        );
        assert_eq!(
            (&cluster["SubnetSize"], &cluster["DataPathPort"]),
            (&json!(20), &json!(7717))
        );
    }

    #[test]
    fn status_has_all_conditions_and_info_only_local_errors() {
        let mut snapshot = views::snapshot();
        assert_eq!(swarm(&snapshot, "PEM").error, "");

        let kind = api::ConditionKind::DiskFailing;
        snapshot.conditions = [
            Subject::node("node1"),
            Subject::node("node2"),
            Subject::service("web"),
        ]
        .map(|subject| api::Condition::error(kind.clone(), subject, "cause", "fix"))
        .into();
        assert_eq!(swarm(&snapshot, "PEM").error, "node node1: cause; fix");

        let status = serde_json::to_value(status(&snapshot, "0.1.0", "in userspace")).unwrap();
        assert_eq!(status["Conditions"][1]["Kind"], "disk-failing");
        assert_eq!(status["Conditions"][1]["Subject"]["Name"], "node2");
        assert_eq!(status["Warnings"][2], "service web: cause; fix");
        assert_eq!(status["Log"]["AppliedIndex"], 12);
        assert_eq!(status["Leader"]["Hostname"], "node1");
        assert_eq!(status["Leader"]["Term"], 7);
    }
}
