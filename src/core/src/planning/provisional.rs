//! Starts provisional replicas on this node while the cluster has no leader.

use super::{addresses, node_infos, reconcile_input};
use crate::cluster::ClusterState;
use crate::outbox::Outbox;
use peer_model::ids::TaskId;
use peer_model::record::{Key, Term, Value};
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
    /// The core's change counter at the last check.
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
        let me = cluster.me();
        if cluster.leader(now.mono).is_some()
            || cluster.members.is_removed(me)
            || cluster.is_worker(me)
        {
            *self = Self::default();
            return false;
        }
        if now.mono < *self.next_check.get_or_insert(now.mono + LEADERLESS_DELAY) {
            return false;
        }
        self.next_check = Some(now.mono + CHECK_INTERVAL);
        if self.checked_changes.replace(changes) == Some(changes) {
            return false;
        }
        let (nodes, mut new_id) = (node_infos(cluster), || TaskId::from_u128(rng.random()));
        let tasks = peer_orchestrator::provisional_tasks(
            &reconcile_input(cluster, &nodes),
            me,
            now.wall,
            &mut new_id,
        );
        if tasks.is_empty() {
            return false;
        }
        // The allocator starts at a random address, so a clash with another partition is unlikely.
        // The next leader repairs it. The allocator's other results are for a leader to write.
        let mut changes = tasks.into_iter().map(Change::PutTask).collect();
        addresses::allocate(
            &mut Allocator::new(rng.random()),
            cluster,
            None,
            &mut changes,
            now.wall,
        );
        let mut writes = Vec::new();
        for change in changes {
            if let Change::PutTask(task) = change
                && let Some(service) = cluster.store.service(task.service)
                && task.node.is_some()
                && cluster.store.task(task.id).is_none()
            {
                outbox.warn(format!(
                    "starting a provisional replica of service {}: there is no leader, and no replica is reachable",
                    service.name
                ));
                writes.push((Key::Task(task.id), Some(Value::Task(task))));
            }
        }
        !cluster.store.write(writes, Term::ZERO, now).is_empty()
    }
}
