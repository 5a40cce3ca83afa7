//! Cluster JSON for `/swarm`, the `Swarm` section of `/info`, and `/peer/status`.

use super::node::{liveness, state};
use super::{tls_info, version};
use crate::backend::Snapshot;
use crate::swarm_settings;
use peer_api_types::{
    self as api, ClusterStatus, JoinTokens, LeaderSummary, LocalNodeState, LogStatus,
    NetworkStatus, NodeCounts, NodeState, NodeSummary, QueueState, RemoteManager, Swarm, SwarmInfo,
};
use peer_core::view::{NodeView, TaskView, VolumeView};
use peer_model::ids::NodeId;
use peer_model::network::NetworkSupport;
use peer_model::node::{Availability, Liveness};
use peer_model::task::TaskPhase;
use peer_model::trust::Role;
use std::collections::{BTreeMap, BTreeSet};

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
        error: warnings(snapshot).join("; "),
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

/// Returns the problems that need an operator's attention, most serious first.
fn warnings(snapshot: &Snapshot) -> Vec<String> {
    // These come first, because they can be the cause of the others.
    let mut warnings = snapshot.agent_warnings.clone();

    warnings.extend(quorum_warnings(snapshot));
    if let Some(reason) = &snapshot.cluster.disk_error {
        warnings.push(format!("this node cannot write to its disk: {reason}"));
    }
    warnings.extend(discarded_warning(snapshot));
    warnings.extend(queue_warnings(snapshot));
    warnings.extend(volume_warnings(snapshot));
    warnings.extend(network_warnings(snapshot));
    warnings.extend(node_warnings(snapshot));

    warnings
}

/// Reports the changes that this node had applied, and that a forced recovery discarded.
pub fn discarded_warning(snapshot: &Snapshot) -> Option<String> {
    let discarded = &snapshot.log.discarded;
    let latest = discarded.last()?;
    let change = format!("{} {}", latest.action, latest.object);

    Some(format!(
        "`peer cluster recover` on another node discarded changes that this node had applied ({} \
         in all, the latest is {}); see them with `peer status` on this node, and repeat those \
         that you still need",
        discarded.len(),
        change.trim_end()
    ))
}

/// Reports the requests in this node's queue that are still open, and those that have failed.
pub fn queue_warnings(snapshot: &Snapshot) -> Vec<String> {
    let mut open = 0;
    let mut failed = 0;
    for request in &snapshot.queue {
        match request.state {
            QueueState::Waiting | QueueState::Sent => open += 1,
            QueueState::Applied => {}
            _ => failed += 1,
        }
    }

    let mut warnings = Vec::new();
    if open > 0 {
        warnings.push(format!(
            "queued requests wait on this node for a quorum ({open} in all); see them with `peer \
             queue ls`"
        ));
    }
    if failed > 0 {
        warnings.push(format!(
            "queued requests were refused, expired or have no known outcome ({failed} in all); see \
             them with `peer queue ls` on this node, and dismiss them with `peer queue rm`"
        ));
    }
    warnings
}

/// Reports a lost quorum, and the provisional replicas that run for lack of a leader.
fn quorum_warnings(snapshot: &Snapshot) -> Vec<String> {
    let mut warnings = Vec::new();

    if !snapshot.cluster.has_quorum {
        let mut missing: Vec<&str> = snapshot
            .nodes
            .iter()
            .filter(|node| node.is_voter && node.liveness >= Liveness::Away)
            .filter_map(|node| Some(node.description.as_ref()?.hostname.as_str()))
            .collect();
        missing.sort_unstable();

        warnings.push(format!(
            "this node cannot reach a majority of the voters (missing: {}): running containers \
             continue, but changes are refused and only provisional replicas are scheduled; if the \
             voters are permanently lost, run `peer cluster recover`",
            missing.join(", ")
        ));
    }

    let services: BTreeSet<&str> = snapshot
        .tasks
        .iter()
        .filter(|view| view.task.is_provisional && view.task.desired.is_live())
        .map(|view| view.service_name.as_str())
        .collect();
    if !services.is_empty() {
        let names = Vec::from_iter(services).join(", ");
        warnings.push(format!(
            "provisional replicas stand in for unreachable ones until there is a leader: {names}"
        ));
    }

    warnings
}

/// Reports the problems of the cluster network on this node.
fn network_warnings(snapshot: &Snapshot) -> Vec<String> {
    let network = network_status(snapshot);
    let mut warnings = Vec::new();

    if let Some(reason) = &network.failure {
        warnings.push(format!(
            "this node cannot configure the cluster network: {reason}; see the agent's log with \
             `journalctl -u peer`"
        ));
    }

    if !network.unreachable.is_empty() {
        let names: Vec<String> = network.unreachable.iter().map(name_with_port).collect();
        warnings.push(format!(
            "unreachable on the cluster network: {}; to see what is blocked, run `peer network \
             check`",
            names.join(", ")
        ));
    }

    warnings.extend(snapshot.network_status.direct_port_warnings.iter().cloned());
    warnings
}

fn name_with_port(node: &NodeSummary) -> String {
    match node.addr.rsplit_once(':') {
        Some((_, port)) => format!("{} (UDP port {port})", node.hostname),
        None => node.hostname.clone(),
    }
}

/// Reports the disk pressure and the blocked ports of the nodes that are not down.
fn node_warnings(snapshot: &Snapshot) -> Vec<String> {
    let mut warnings = Vec::new();

    for node in &snapshot.nodes {
        let Some(description) = &node.description else {
            continue;
        };
        if node.liveness == Liveness::Down {
            continue;
        }

        let hostname = &description.hostname;
        if let Some(space) = node.disk_pressure {
            warnings.push(format!("{hostname} is {}", space.describe_pressure()));
        }
        for (port, reason) in &description.blocked_ports {
            warnings.push(format!(
                "published port {port} cannot be opened on {hostname}: {reason}"
            ));
        }
    }

    warnings
}

/// Why the volumes on one node cannot be used, in the words of the warning.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct VolumeProblem<'a> {
    host: &'a str,
    state: &'static str,
    advice: &'static str,
}

/// Returns a warning for each unavailable or drained node that has the volume of a task.
pub fn volume_warnings(snapshot: &Snapshot) -> Vec<String> {
    let live_services: BTreeSet<&String> = snapshot
        .tasks
        .iter()
        .filter(|view| view.task.desired.is_live())
        .map(|view| &view.service_name)
        .collect();

    let mut by_problem = BTreeMap::<_, Vec<&str>>::new();
    for view in &snapshot.volumes {
        let is_needed = view
            .services
            .iter()
            .any(|name| live_services.contains(name));
        if is_needed && let Some(problem) = volume_problem(snapshot, view) {
            by_problem
                .entry(problem)
                .or_default()
                .push(&view.binding.name);
        }
    }

    let mut warnings = Vec::new();
    for (
        VolumeProblem {
            host,
            state,
            advice,
        },
        names,
    ) in by_problem
    {
        warnings.push(format!(
            "tasks are waiting for volumes on {host}, which {state}: {}; {advice}",
            names.join(", ")
        ));
    }
    warnings
}

fn volume_problem<'a>(snapshot: &Snapshot, view: &'a VolumeView) -> Option<VolumeProblem<'a>> {
    let (state, advice) = match snapshot.node(view.binding.node) {
        None => ("was removed", "see the other copies with `peer volume ls`"),
        Some(_) if !view.is_available => (
            "is unavailable",
            "restore the node, or see the other copies with `peer volume ls`",
        ),
        Some(node) if node.spec.availability == Availability::Drain => (
            "is drained",
            "move them with `peer volume move VOLUME NODE`",
        ),
        Some(_) => return None,
    };

    Some(VolumeProblem {
        host: &view.hostname,
        state,
        advice,
    })
}

/// Renders `/peer/status`. `mesh` is a description of the data plane.
pub fn status(snapshot: &Snapshot, agent_version: &str, mesh: &str) -> ClusterStatus {
    let cluster = &snapshot.cluster;
    let count_tasks = |includes: &dyn Fn(&TaskView) -> bool| {
        snapshot.tasks.iter().filter(|view| includes(view)).count()
    };
    let is_local = |view: &TaskView| view.task.node == Some(cluster.node);

    // Docker's clients take the `Error` of `/info` for a failure, so only this list has the advice
    // about roles.
    let mut warnings = warnings(snapshot);
    if let Some(advice) = &cluster.role_warning {
        warnings.push(advice.clone());
    }

    ClusterStatus {
        cluster_id: cluster.id.to_string(),
        created_at: cluster.created.rfc3339(),
        agent_version: agent_version.to_owned(),
        mesh: mesh.to_owned(),
        network: network_status(snapshot),
        node: node_summary(snapshot, cluster.node),
        role: super::node::role(cluster.role),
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
        services: snapshot.services.len(),
        tasks: snapshot.tasks.len(),
        tasks_here: count_tasks(&is_local),
        tasks_running: count_tasks(&TaskView::is_running),
        tasks_running_here: count_tasks(&|view| is_local(view) && view.is_running()),
        tasks_ended: count_tasks(&has_ended),
        tasks_on_down_nodes: count_tasks(&|view| view.stale_reason.is_some() && !has_ended(view)),
        log: log_status(snapshot),
        records: cluster.records,
        refused_records: cluster.rejected_records,
        warnings,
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
        assert!(
            status.warnings[0].contains("nft is missing"),
            "{:?}",
            status.warnings
        );
        assert!(status.warnings[1].contains(
            "node2 (UDP port 7717), node3 (UDP port 7717); to see what is blocked, run `peer network check`"
        ));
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
    fn lost_quorum_is_first_warning() {
        let mut snapshot = views::snapshot();
        assert_eq!(
            serde_json::to_value(swarm(&snapshot, "PEM")).unwrap()["Error"],
            ""
        );
        snapshot.nodes[1]
            .description
            .as_mut()
            .unwrap()
            .blocked_ports
            .insert(7373, "address in use".to_owned());
        snapshot.cluster.has_quorum = false;
        let status = serde_json::to_value(status(&snapshot, "0.1.0", "in userspace")).unwrap();
        assert!(
            status["Warnings"][0]
                .as_str()
                .unwrap()
                .contains("peer cluster recover")
        );
        assert_eq!(
            status["Warnings"][1],
            "published port 7373 cannot be opened on node2: address in use"
        );
        assert_eq!(status["Log"]["AppliedIndex"], 12);
        assert_eq!(status["Leader"]["Hostname"], "node1");
        assert_eq!(status["Leader"]["Term"], 7);
    }
}
