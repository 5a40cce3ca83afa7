//! The problems that follow from this node's own state, which no record of another node shows.
//!
//! This node lists them at once. The housekeeping timer copies them to its description, the record
//! that other nodes read. The timer also limits the writes that a flapping problem causes.

use crate::machinery::query::Query;
use crate::machinery::query::describe::list;
use peer_api_types::{ConditionKind, QueueState};
use peer_model::problem::{MAX_PROBLEMS_PER_KIND, NodeProblem};

/// The kinds that [`Query::observed_problems`] returns.
pub const OBSERVED_KINDS: [ConditionKind; 7] = [
    ConditionKind::VoterWaiting,
    ConditionKind::ChangesDiscarded,
    ConditionKind::NetworkFailed,
    ConditionKind::PeersUnreachable,
    ConditionKind::DirectPortBlocked,
    ConditionKind::RequestsQueued,
    ConditionKind::RequestsFailed,
];

impl Query<'_> {
    /// Returns the problems in this node's own state. The cost does not depend on the tasks.
    pub(crate) fn observed_problems(&self) -> Vec<NodeProblem> {
        let mut problems = Vec::new();
        problems.extend(waiting_voter(self));
        problems.extend(discarded_changes(self));
        network(self, &mut problems);
        queue(self, &mut problems);
        problems
    }
}

/// Reports failing disk writes. A node sends no record that is not on its disk, so this problem
/// reaches other nodes only through `peer doctor`.
pub fn failing_disk(query: &Query<'_>) -> Option<NodeProblem> {
    let reason = query.outbox.disk_error()?;
    Some(NodeProblem::error(
        ConditionKind::DiskFailing,
        format!("the agent cannot write to its disk: {reason}"),
        "check the disk of the data directory with `df -h` and `dmesg`, and free space or repair \
         it; the agent then recovers by itself",
    ))
}

/// Reports the volumes on which no task starts, because no quorum has confirmed since the machine
/// booted that they are still on this node. A *binding* is the record that names the node of a
/// volume.
pub fn unconfirmed_volumes(query: &Query<'_>) -> Option<NodeProblem> {
    if !query.binding_check.is_overdue() {
        return None;
    }

    let cluster = query.cluster;
    let me = cluster.me();
    let own = cluster.store.volumes().filter(|binding| binding.node == me);
    let names: Vec<String> = own.map(|binding| binding.name.clone()).collect();
    if names.is_empty() {
        return None;
    }

    let place = if cluster.is_worker(me) {
        "a surviving full node"
    } else {
        "this node"
    };
    Some(NodeProblem::error(
        ConditionKind::VolumeUnavailable,
        format!(
            "it has booted or was restored, so no task starts on these volumes until a quorum \
             confirms that they have not moved: {}",
            list(names)
        ),
        format!(
            "start the other nodes; if they are permanently lost, run `peer cluster recover` on \
             {place}"
        ),
    ))
}

/// Reports a restarted voter that waits for nodes that are down. It may have lost its votes with a
/// restored disk, so it does not vote until those nodes have responded.
fn waiting_voter(query: &Query<'_>) -> Option<NodeProblem> {
    let cluster = query.cluster;

    // Without a quorum, the `QuorumLost` condition already names the missing nodes.
    if !cluster.lease.is_voter() || !cluster.has_quorum() {
        return None;
    }

    let mut lost = Vec::new();
    for node in cluster.lease.awaited_nodes() {
        if !cluster.members.is_present(node) {
            lost.push(query.hostname(node));
        }
    }
    if lost.is_empty() {
        return None;
    }

    let commands = list(lost.iter().map(|name| format!("`peer node rm {name}`")));
    let names = list(lost);
    Some(NodeProblem::warning(
        ConditionKind::VoterWaiting,
        format!(
            "it does not vote after its restart until these nodes have responded, because its disk \
             may have been restored: {names}"
        ),
        format!(
            "start them; if they are permanently lost, remove them with {commands}; without a \
             leader, first run `peer cluster recover` on the waiting node"
        ),
    ))
}

/// Reports the changes that this node had applied, and that a forced recovery (`peer cluster
/// recover` after the loss of the quorum) discarded.
fn discarded_changes(query: &Query<'_>) -> Option<NodeProblem> {
    let discarded = query.cluster.discarded.recent(query.now.wall);
    let latest = discarded.last()?;
    let change = format!("{} {}", latest.action, latest.object);

    Some(NodeProblem::warning(
        ConditionKind::ChangesDiscarded,
        format!(
            "a forced recovery on another node discarded changes that the node had applied ({} in \
             all, the latest is {})",
            discarded.len(),
            change.trim_end()
        ),
        "see them with `peer status` on the node, and repeat those that you still need",
    ))
}

/// Adds the problems of the cluster network. A node that has failed has its own condition.
fn network(query: &Query<'_>, problems: &mut Vec<NodeProblem>) {
    let members = &query.cluster.members;
    let routes = query.routes;

    if let Some(reason) = &routes.network_failure {
        problems.push(NodeProblem::error(
            ConditionKind::NetworkFailed,
            format!("the agent cannot configure the cluster network: {reason}"),
            "read the agent's log with `journalctl -u peer` on the node",
        ));
    }

    let mut unreachable = Vec::new();
    for &node in &routes.unreachable {
        if members.is_alive(node) {
            let port = members.address(node).map_or(0, |addr| addr.port());
            unreachable.push(format!("{} (UDP port {port})", query.hostname(node)));
        }
    }
    if !unreachable.is_empty() {
        problems.push(NodeProblem::error(
            ConditionKind::PeersUnreachable,
            format!(
                "it cannot reach {} on the cluster network",
                list(unreachable)
            ),
            "to see what is blocked, run `peer network check`",
        ));
    }

    let direct_ports = routes.direct_port_problems(query.cluster);
    problems.extend(direct_ports.into_iter().take(MAX_PROBLEMS_PER_KIND));
}

/// Adds the requests in this node's queue that are still open, and those that have failed.
fn queue(query: &Query<'_>, problems: &mut Vec<NodeProblem>) {
    let mut open = 0;
    let mut failed = 0;
    for request in query.queued_requests() {
        match request.state {
            QueueState::Waiting | QueueState::Sent => open += 1,
            QueueState::Applied => {}
            _ => failed += 1,
        }
    }

    if open > 0 {
        problems.push(NodeProblem::warning(
            ConditionKind::RequestsQueued,
            format!("queued requests wait on the node for a quorum ({open} in all)"),
            "see them with `peer queue ls` on the node",
        ));
    }
    if failed > 0 {
        problems.push(NodeProblem::warning(
            ConditionKind::RequestsFailed,
            format!(
                "queued requests were refused, expired or have no known outcome ({failed} in all)"
            ),
            "see them with `peer queue ls` on the node, and dismiss them with `peer queue rm`",
        ));
    }
}
