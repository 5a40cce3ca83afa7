//! The steps before the agent exits, if its whole machine shuts down or reboots.
//!
//! 1. The node reports the shutdown in its description. Other replicas then get the traffic, and
//!    the leader moves the tasks that can run elsewhere.
//! 2. The executor stops the remaining tasks, each with its grace period.
//!
//! Both steps have a timeout, so that a machine without a working cluster still shuts down.

use crate::cluster::{ClusterState, StoreExt};
use crate::outbox::Outbox;
use crate::planning::node_infos;
use peer_executor::Executor;
use peer_model::node::EngineState;
use peer_model::task::Task;
use peer_model::time::{MonoTime, Now};
use peer_orchestrator::moves_at_shutdown;
use peer_store::Store;
use std::time::Duration;

/// How long tasks may take to move to other nodes.
const MOVE_TIMEOUT: Duration = Duration::from_secs(60);
/// How long the remaining tasks may take to stop. `TimeoutStopSec` in `deploy/peer.service` must
/// exceed the sum of both timeouts.
const STOP_TIMEOUT: Duration = Duration::from_secs(240);
/// How long the engine may be unreachable before the remaining tasks are given up. An engine that
/// stops many containers can miss a ping.
const ENGINE_TIMEOUT: Duration = Duration::from_secs(15);
/// How often the end of a step is checked. A check visits all nodes and all local tasks.
const CHECK_INTERVAL: Duration = Duration::from_millis(200);

#[derive(Clone, Copy)]
enum Step {
    Move,
    Stop,
}

/// The progress of a machine's shutdown.
pub struct MachineShutdown {
    step: Step,
    step_deadline: MonoTime,
    check_at: MonoTime,
    /// When a check last found the engine reachable.
    engine_seen_at: MonoTime,
}

impl MachineShutdown {
    /// Starts the first step. The caller updates the description.
    pub fn new(now: MonoTime) -> Self {
        Self {
            step: Step::Move,
            step_deadline: now + MOVE_TIMEOUT,
            check_at: now + CHECK_INTERVAL,
            engine_seen_at: now,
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

        let (is_busy, warning) = match self.step {
            Step::Move => (
                has_task_to_move(cluster, now.mono),
                "some tasks did not move in time",
            ),
            Step::Stop => (
                executor.has_container_to_stop(),
                "some tasks did not stop in time",
            ),
        };
        if is_busy {
            let deadline = self.step_deadline.min(self.engine_seen_at + ENGINE_TIMEOUT);
            if now.mono < deadline {
                return false;
            }
            outbox.warn(warning);
        }

        match self.step {
            Step::Move => {
                outbox.inform("stopping the remaining tasks");
                executor.stop_for_shutdown(now);
                self.step = Step::Stop;
                self.step_deadline = now.mono + STOP_TIMEOUT;
                false
            }
            Step::Stop => true,
        }
    }
}

/// Returns true if the leader is expected to move one of this node's running tasks.
fn has_task_to_move(cluster: &ClusterState, now: MonoTime) -> bool {
    if cluster.leader(now).is_none() {
        return false;
    }

    let store = &cluster.store;
    let nodes = node_infos(cluster);
    for task in store.tasks_on(cluster.me()) {
        let is_active = store
            .status_of(task)
            .is_some_and(|status| !status.has_ended());
        if task.must_stop() || !is_active {
            continue;
        }

        let spec = cluster.specs.get(task.revision);
        let moves = spec.is_some_and(|spec| moves_at_shutdown(task, spec, &nodes));
        if moves && !lacks_capacity(task, store) {
            return true;
        }
    }
    false
}

/// Returns true if the service of `task` has a task that fits on no node.
fn lacks_capacity(task: &Task, store: &Store) -> bool {
    store
        .tasks_of(task.service)
        .any(|other| other.node.is_none() && other.desired.is_live())
}
