//! Turns the notices of the cores into log lines and coverage probes.

use super::coverage::{Coverage, DISK_ROLLBACK_DETECTED, LEADER_RESIGNED};
use super::node::Nodes;
use peer_core::Core;
use peer_core::io::Notice;
use peer_model::ids::{NodeId, TaskId};
use peer_model::nodes::Availability;

/// Returns the log line for a notice of node `n`.
pub fn describe(nodes: &Nodes, n: usize, notice: &Notice) -> String {
    match notice {
        Notice::NodeUp(node) => format!("marks {} up", nodes.name(*node)),
        Notice::NodeDown(node) => format!("marks {} DOWN", nodes.name(*node)),
        Notice::LeaseAcquired { term } => format!("ACQUIRED the lease, term {term}"),
        Notice::LeaseLost { term } => format!("lost the lease, term {term}"),
        Notice::VoterSetChanged { voters } => {
            let voters: Vec<usize> = voters.iter().filter_map(|v| nodes.index_of(*v)).collect();
            format!("voter set {voters:?}")
        }
        Notice::TaskStatus { task, phase, error } => {
            let core = nodes[n].core.as_ref();
            let suffix = core
                .and_then(|core| service_and_slot(core, *task))
                .unwrap_or_default();
            format!("task {task:?}{suffix} {phase} {error}")
        }
        Notice::RolloutState { state, message, .. } => format!("rollout {state}: {message}"),
        Notice::RebalanceStarted { service, moves } => {
            format!("rebalances {service:?} with {moves} moves")
        }
        Notice::Removed => "was removed from the cluster".to_owned(),
        Notice::RecordsDiscarded { count, reason } => {
            format!("discarded {count} records, because {}", reason.as_str())
        }
        Notice::Warning(text) => format!("warning: {text}"),
        Notice::Info(text) => text.clone(),
    }
}

/// Returns the text that follows a task's id in the log, or `None` if `core` lacks the records.
fn service_and_slot(core: &Core, task: TaskId) -> Option<String> {
    let store = core.inspect().store();
    let task = store.task(task)?;
    let service = store.service(task.service)?;
    Some(format!(" of {} {:?}", service.name, task.slot))
}

/// Hits the coverage probes for a notice of `core`. `voters` is the previously reported voter set.
pub fn hit_probes(
    coverage: &mut Coverage,
    core: Option<&Core>,
    voters: &[NodeId],
    notice: &Notice,
) {
    match notice {
        Notice::LeaseLost { .. } => {
            coverage.hit("a leader lost its lease");
            if core.is_some_and(is_draining) {
                coverage.hit("the leader lost its lease during a drain");
            }
        }
        Notice::NodeDown(_) => coverage.hit("a node was marked down"),
        Notice::VoterSetChanged { voters: new } => {
            if voters.len() > new.len() || voters.iter().any(|voter| !new.contains(voter)) {
                coverage.hit("a voter was removed from the voter set");
            }
            if !voters.is_empty() && voters != new {
                coverage.hit("the voter set changed");
            }
        }
        Notice::RolloutState {
            state: "paused", ..
        } => coverage.hit("an update paused"),
        Notice::RolloutState {
            state: "rollback_started",
            message,
            ..
        } => {
            let automatic = message.starts_with("update rolled back");
            coverage.hit(if automatic {
                "a rollback started automatically"
            } else {
                "an operator rolled back"
            });
        }
        Notice::RolloutState {
            state: "rollback_completed",
            ..
        } => coverage.hit("a rollback completed"),
        Notice::RolloutState {
            state: "completed", ..
        } => coverage.hit("an update completed"),
        Notice::Warning(text) if text.contains("giving up the lease") => {
            coverage.hit(LEADER_RESIGNED)
        }
        Notice::Warning(text) if text.contains("disk was restored") => {
            coverage.hit(DISK_ROLLBACK_DETECTED)
        }
        _ => {}
    }
}

/// Returns whether a live task is still assigned to a drained node.
fn is_draining(core: &Core) -> bool {
    let drained: Vec<NodeId> = core
        .query()
        .nodes()
        .iter()
        .filter(|node| node.spec.availability == Availability::Drain)
        .map(|node| node.id)
        .collect();

    core.inspect()
        .store()
        .tasks()
        .filter(|task| task.desired.is_live())
        .filter_map(|task| task.node)
        .any(|node| drained.contains(&node))
}
