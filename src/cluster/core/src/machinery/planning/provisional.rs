//! Provisional replicas. While the cluster has no leader, a full node may start a replica of a
//! service that has no reachable one. The next leader adopts or stops that task.
//!
//! [`peer_orchestrator::provisional_tasks`] selects the services and the node. This module decides
//! when to call it, and writes the result.
//!
//! Invariant: without a leader, a node only creates tasks for itself. It changes no existing task,
//! and writes no other decision.

use super::{addresses, node_infos, reconcile_input};
use crate::state::cluster::ClusterState;
use crate::state::outbox::Outbox;
use peer_model::ids::TaskId;
use peer_model::record::{Key, Term, Value};
use peer_model::tasks::Task;
use peer_model::time::{MonoTime, Now};
use peer_network::allocator::Allocator;
use peer_orchestrator::Change;
use rand::RngExt;
use rand::rngs::ChaCha8Rng;
use std::time::Duration;

/// How long this node must have seen no leader. The time starts when the old leader is marked down.
/// A partition with a quorum has usually elected a new leader by then.
const LEADERLESS_DELAY: Duration = Duration::from_secs(2);
/// The minimum interval between two checks, each of which visits every task.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// The schedule of the checks for services without a reachable replica.
#[derive(Default)]
pub struct ProvisionalReplicas {
    /// `None` while there is a leader.
    next_check: Option<MonoTime>,
    /// The argument `changes` of `step` at the last check.
    checked_changes: Option<u64>,
}

impl ProvisionalReplicas {
    /// Returns when [`ProvisionalReplicas::step`] must next run.
    pub fn deadline(&self) -> Option<MonoTime> {
        self.next_check
    }

    /// Writes this node's new provisional tasks if a check is due. Returns true if it wrote any.
    /// `changes` must increase whenever a record or a node's liveness changes.
    pub fn step(
        &mut self,
        cluster: &mut ClusterState,
        changes: u64,
        rng: &mut ChaCha8Rng,
        outbox: &mut Outbox,
        now: Now,
    ) -> bool {
        if cluster.leader(now.mono).is_some() || !cluster.is_full_member(cluster.me()) {
            *self = Self::default();
            return false;
        }

        let check_at = *self.next_check.get_or_insert(now.mono + LEADERLESS_DELAY);
        if now.mono < check_at {
            return false;
        }
        self.next_check = Some(now.mono + CHECK_INTERVAL);

        // Without a change, the check would have the same result as the last one.
        if self.checked_changes == Some(changes) {
            return false;
        }
        self.checked_changes = Some(changes);

        let tasks = plan_tasks(cluster, rng, now);
        if tasks.is_empty() {
            return false;
        }

        let mut writes = Vec::new();
        for task in with_addresses(tasks, cluster, rng, now) {
            let Some(service) = cluster.store.service(task.service) else {
                continue;
            };
            outbox.warn(format!(
                "starting a provisional replica of service {}: there is no leader, and no replica \
                 is reachable",
                service.name
            ));
            writes.push((Key::Task(task.id), Some(Value::Task(task))));
        }

        let written = cluster.store.write(writes, Term::ZERO, now);
        !written.is_empty()
    }
}

/// Returns the provisional tasks that this node should start.
fn plan_tasks(cluster: &ClusterState, rng: &mut ChaCha8Rng, now: Now) -> Vec<Task> {
    let nodes = node_infos(cluster);
    let input = reconcile_input(cluster, &nodes);
    let mut new_id = || TaskId::from_u128(rng.random());
    peer_orchestrator::provisional_tasks(&input, cluster.me(), now.wall, &mut new_id)
}

/// Gives new tasks their addresses. Omits a task that the allocator has left without a node.
fn with_addresses(
    tasks: Vec<Task>,
    cluster: &ClusterState,
    rng: &mut ChaCha8Rng,
    now: Now,
) -> Vec<Task> {
    // The allocator starts at a random address, so a clash with another partition is unlikely. The
    // next leader repairs it.
    let mut allocator = Allocator::new(rng.random());
    let mut changes = tasks.into_iter().map(Change::PutTask).collect();
    addresses::allocate(&mut allocator, cluster, None, &mut changes, now.wall);

    // The allocator's other results, such as changes of existing tasks, are for a leader to write.
    let mut new_tasks = Vec::new();
    for change in changes {
        if let Change::PutTask(task) = change
            && task.node.is_some()
            && cluster.store.task(task.id).is_none()
        {
            new_tasks.push(task);
        }
    }
    new_tasks
}
