//! The steps before the agent exits, if its whole machine shuts down or reboots.
//!
//! 1. The node reports the shutdown in its description. Other replicas then get the traffic, and
//!    the leader moves the tasks that can run elsewhere.
//! 2. The executor stops the remaining tasks, each with its grace period.
//! 3. The standbys of this node's volumes receive the last writes, so that a failover loses none.
//!
//! Each step has a timeout, so that a machine without a working cluster still shuts down.

use crate::features::volumes::standby::sets;
use crate::machinery::planning::node_infos;
use crate::state::cluster::ClusterState;
use crate::state::outbox::Outbox;
use peer_executor::Executor;
use peer_model::ids::{ServiceId, TaskId};
use peer_model::nodes::EngineState;
use peer_model::record::RevisionId;
use peer_model::tasks::Task;
use peer_model::time::{MonoTime, Now};
use peer_orchestrator::{moves_at_shutdown, stable_revision_of_slot};
use peer_store::Store;
use std::collections::BTreeMap;
use std::time::Duration;

/// How long tasks may take to move to other nodes.
const MOVE_TIMEOUT: Duration = Duration::from_secs(60);
/// How long the remaining tasks may take to stop. `TimeoutStopSec` in `deploy/peer.service` must
/// exceed the sum of the three timeouts.
const STOP_TIMEOUT: Duration = Duration::from_secs(240);
/// How long the standbys may take to receive the last writes.
const REPLICATE_TIMEOUT: Duration = Duration::from_secs(15);
/// How long the engine may be unreachable before the remaining tasks are given up. An engine that
/// stops many containers can miss a ping.
const ENGINE_TIMEOUT: Duration = Duration::from_secs(15);
/// How long the tasks wait for their move while there is no leader. This covers an election.
const LEADER_TIMEOUT: Duration = Duration::from_secs(10);
/// The time until the first check, and between two checks of the containers.
const CHECK_INTERVAL: Duration = Duration::from_millis(200);
/// The time between two checks of the moves. Each visits all nodes, and all tasks of the services
/// that run here.
const MOVE_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The maximum number of task names in a warning.
const MAX_NAMES: usize = 5;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Step {
    Move,
    Stop,
    /// The tasks have stopped at this time.
    Replicate(MonoTime),
}

/// The progress of a machine's shutdown.
pub struct MachineShutdown {
    step: Step,
    step_deadline: MonoTime,
    check_at: MonoTime,
    /// When a check last found the engine reachable.
    engine_seen_at: MonoTime,
    /// When a check last found a leader.
    leader_seen_at: MonoTime,
}

impl MachineShutdown {
    /// Starts the first step. The caller updates the description.
    pub fn new(now: MonoTime) -> Self {
        Self {
            step: Step::Move,
            step_deadline: now + MOVE_TIMEOUT,
            check_at: now + CHECK_INTERVAL,
            engine_seen_at: now,
            leader_seen_at: now,
        }
    }

    /// Returns when [`Self::advance`] must be called next.
    pub fn deadline(&self) -> MonoTime {
        self.check_at
    }

    /// Ends the current step if possible. Returns true once the agent can exit.
    pub fn advance(
        &mut self,
        cluster: &ClusterState,
        executor: &mut Executor,
        outbox: &mut Outbox,
        now: Now,
    ) -> bool {
        if now.mono < self.check_at {
            return false;
        }
        self.check_at = now.mono + CHECK_INTERVAL;

        let description = cluster.store.description(cluster.me());
        if description.is_some_and(|description| description.engine == EngineState::Ready) {
            self.engine_seen_at = now.mono;
        }
        if cluster.leader(now.mono).is_some() {
            self.leader_seen_at = now.mono;
        }

        match self.step {
            Step::Move => {
                self.advance_moves(cluster, executor, outbox, now);
                false
            }
            Step::Stop => {
                if !self.advance_stops(cluster, executor, outbox, now.mono) {
                    return false;
                }

                self.step = Step::Replicate(now.mono);
                self.step_deadline = now.mono + REPLICATE_TIMEOUT;
                self.advance_standbys(now.mono, cluster, outbox, now.mono)
            }
            Step::Replicate(stopped_at) => {
                self.advance_standbys(stopped_at, cluster, outbox, now.mono)
            }
        }
    }

    /// Returns true once each reachable standby has a snapshot from after `stopped_at`, or is given
    /// up.
    fn advance_standbys(
        &self,
        stopped_at: MonoTime,
        cluster: &ClusterState,
        outbox: &mut Outbox,
        now: MonoTime,
    ) -> bool {
        let mut sets = sets::all(&cluster.store).into_values();
        let lagging = sets.find(|set| {
            let mut standbys = set.usable_standbys(cluster, now).into_iter();
            let assigned = standbys.find(|standby| Some(standby.node) == set.replication.standby);
            let lacks_writes = assigned.is_some_and(|standby| {
                cluster.members.is_reachable(standby.node) && standby.lag >= now.since(stopped_at)
            });
            set.node == cluster.me() && lacks_writes
        });

        let Some(set) = lagging else {
            return true;
        };
        let Some(reason) = self.reason_to_give_up(now) else {
            return false;
        };

        let volume = set.name();
        outbox.warn(format!(
            "the standby of volume {volume} lacks the last writes: {reason}"
        ));
        true
    }

    /// Starts the second step, unless a task is still expected to move.
    fn advance_moves(
        &mut self,
        cluster: &ClusterState,
        executor: &mut Executor,
        outbox: &mut Outbox,
        now: Now,
    ) {
        let moves = PendingMoves::find(cluster);
        if !moves.expected.is_empty() {
            let Some(reason) = self.reason_to_give_up(now.mono) else {
                self.check_at = now.mono + MOVE_CHECK_INTERVAL;
                return;
            };

            let names = task_names(&moves.expected, cluster);
            outbox.warn(format!("cannot move {names}: {reason}"));
        }
        if !moves.without_capacity.is_empty() {
            let names = task_names(&moves.without_capacity, cluster);
            outbox.warn(format!("cannot move {names}: no other node has capacity"));
        }

        outbox.inform("stopping the remaining tasks");
        executor.stop_for_shutdown(now);
        self.step = Step::Stop;
        self.step_deadline = now.mono + STOP_TIMEOUT;
    }

    /// Returns true once all containers have stopped, or are given up.
    fn advance_stops(
        &self,
        cluster: &ClusterState,
        executor: &Executor,
        outbox: &mut Outbox,
        now: MonoTime,
    ) -> bool {
        let running = executor.tasks_to_stop();
        if running.is_empty() {
            return true;
        }
        let Some(reason) = self.reason_to_give_up(now) else {
            return false;
        };

        let names = task_names(&running, cluster);
        outbox.warn(format!("cannot stop {names}: {reason}"));
        true
    }

    /// Returns why the current step must end although it is not complete.
    fn reason_to_give_up(&self, now: MonoTime) -> Option<&'static str> {
        if now >= self.engine_seen_at + ENGINE_TIMEOUT {
            return Some("the engine is unreachable");
        }

        // Stopping needs no leader, so the tasks get their grace period without one.
        if self.step == Step::Move && now >= self.leader_seen_at + LEADER_TIMEOUT {
            return Some("the cluster has no leader");
        }

        (now >= self.step_deadline).then_some("the shutdown's time limit has passed")
    }
}

/// The active tasks of this node that should move. There are none if all other nodes shut down too.
#[derive(Default)]
struct PendingMoves {
    /// The tasks that the leader is expected to move.
    expected: Vec<TaskId>,
    /// The tasks whose replacement would fit on no node.
    without_capacity: Vec<TaskId>,
}

impl PendingMoves {
    fn find(cluster: &ClusterState) -> Self {
        let store = &cluster.store;
        let nodes = node_infos(cluster);
        let mut is_full_by_service = BTreeMap::new();
        let mut moves = Self::default();

        for task in store.tasks_on(cluster.me()) {
            let is_active = store
                .status_of(task)
                .is_some_and(|status| !status.has_ended());
            if task.must_stop() || !is_active {
                continue;
            }

            let spec = successor_revision(task, store).and_then(|id| cluster.specs.get(id));
            if !spec.is_some_and(|spec| moves_at_shutdown(task, spec, &nodes, store)) {
                continue;
            }

            // "Full" means that a task of the service already waits for a node, so no replacement
            // would fit.
            let is_full = *is_full_by_service
                .entry(task.service)
                .or_insert_with(|| lacks_capacity(task.service, store));
            if is_full {
                moves.without_capacity.push(task.id);
            } else {
                moves.expected.push(task.id);
            }
        }
        moves
    }
}

/// Returns the revision whose constraints the leader uses to place the replacement of `task`.
///
/// The task's own revision can have other constraints, because changing them keeps a task whose
/// node still fits.
fn successor_revision(task: &Task, store: &Store) -> Option<RevisionId> {
    let service = store.service(task.service)?;
    let rollout = store
        .rollout(service.id)
        .filter(|rollout| rollout.to == service.current);

    // A canary release keeps the slots outside of it on the earlier, stable revision.
    stable_revision_of_slot(rollout, task.slot).or(Some(service.current))
}

/// Returns true if the service has a task that fits on no node.
fn lacks_capacity(service: ServiceId, store: &Store) -> bool {
    store
        .tasks_of(service)
        .any(|task| task.node.is_none() && task.desired.is_live())
}

/// Lists the names of the first tasks, and the number of the others.
fn task_names(tasks: &[TaskId], cluster: &ClusterState) -> String {
    let names: Vec<String> = tasks
        .iter()
        .take(MAX_NAMES)
        .map(|id| task_name(*id, cluster).unwrap_or_else(|| id.to_string()))
        .collect();
    let names = names.join(", ");

    match tasks.len().saturating_sub(MAX_NAMES) {
        0 => names,
        others => format!("{names} and {others} more"),
    }
}

fn task_name(id: TaskId, cluster: &ClusterState) -> Option<String> {
    let ClusterState { store, specs, .. } = cluster;
    let task = store.task(id)?;
    let service = specs.service_name(task.service, task.revision, store)?;
    Some(task.name(service))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_leader_ends_the_moves_but_not_the_grace_periods() {
        let start = MonoTime(1_000_000);
        let mut shutdown = MachineShutdown::new(start);
        assert_eq!(shutdown.reason_to_give_up(start + LEADER_TIMEOUT / 2), None);
        assert_eq!(
            shutdown.reason_to_give_up(start + LEADER_TIMEOUT),
            Some("the cluster has no leader")
        );

        shutdown.step = Step::Stop;
        assert_eq!(shutdown.reason_to_give_up(start + LEADER_TIMEOUT), None);
        assert_eq!(
            shutdown.reason_to_give_up(start + ENGINE_TIMEOUT),
            Some("the engine is unreachable")
        );
    }
}
