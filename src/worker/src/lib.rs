//! The worker, which reconciles this node's assigned tasks with the containers of its Docker
//! Engine.
//!
//! Its inputs are assignments and engine events. Its outputs are engine operations and task
//! statuses. It depends on no other node: it keeps, restarts and adopts containers even if the rest
//! of the cluster is unreachable (see ARCHITECTURE.md).
//!
//! # Invariants
//!
//! - A task's status only moves forward.
//! - A task has at most one engine operation in flight. An obsolete pull or probe is abandoned and
//!   its response is ignored.
//! - A container is stopped only on an explicit instruction, and only after it was deregistered and
//!   drained or those steps timed out.
//! - A missing record is not an instruction. Containers of unknown tasks are left alone.
//! - Every wait has a deadline.
//!
//! The worker is level-triggered. It receives complete container listings, so a lost response costs
//! only one extra listing. It must stay independent of the engine driver, status replication and
//! routing.

mod attempt;
mod engine_ops;
mod fencing;
mod named_resources;
mod container_config;
mod restart;
mod adopt;
mod status;
mod stop;
mod state_machine;
#[cfg(test)]
mod tests;

use peer_model::engine::*;
use peer_model::generic_resources;
use peer_model::ids::TaskId;
use peer_model::node::EngineState;
use peer_model::object::{PlannedFile, PlannedNetwork};
use peer_model::spec::ServiceSpec;
use peer_model::task::{Task, TaskStatus};
use peer_model::time::{Mono, Now, sooner};
use named_resources::Pieces;
use container_config::ThisNode;
use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;
use state_machine::Machine;

/// A container listing is requested again if there is no response within this time.
const LIST_TIMEOUT: Duration = Duration::from_secs(30);
/// Minimum interval between container listings.
const LIST_EVERY: Duration = Duration::from_secs(1);
/// Delay before requesting a listing after one has failed, or after the engine reconnected without
/// sending one.
const LIST_AGAIN: Duration = Duration::from_secs(5);

/// A task assigned to this node, with everything needed to run it.
#[derive(Debug, Clone, PartialEq)]
pub struct Assignment {
    /// The task record written by the leader.
    pub task: Task,
    /// The service's name, used in the container's name and labels.
    pub service_name: String,
    /// The spec of the task's revision. `None` until that record has been replicated, and the task
    /// waits until then.
    pub spec: Option<Arc<ServiceSpec>>,
    /// The `X-Registry-Auth` header for pulling the image.
    pub auth: Option<String>,
    /// Whether the service currently publishes ports through the routing mesh. The task's own
    /// revision may differ.
    pub ingress: bool,
    /// The secrets and configs to provide to the container.
    pub files: Vec<PlannedFile>,
    /// The networks to attach the container to.
    pub networks: Vec<PlannedNetwork>,
    /// The status that this node last stored. It is read only when the task is first assigned in
    /// this generation of the agent.
    pub recorded: Option<TaskStatus>,
}

/// An action or report that the caller of [`Worker::poll_output`] must handle.
#[derive(Debug, Clone, PartialEq)]
pub enum Output {
    /// Run an engine operation and pass the result to [`Worker::handle_engine`].
    Engine {
        /// The id that the result must carry.
        op: OpId,
        /// The operation to run.
        what: EngineOp,
    },
    /// Store and replicate a task's new status.
    Status(TaskStatus),
    /// Stop routing new connections to the task on all nodes, then call
    /// [`Worker::handle_deregistered`].
    Withdraw(TaskId),
    /// Call [`Worker::handle_drained`] once no connection to the task is open through this node.
    AwaitDrained {
        /// The task that is being stopped.
        task: TaskId,
        /// Whether all nodes confirmed the deregistration. If not, some may still route new
        /// connections to the task.
        everywhere: bool,
    },
    /// The engine's state or description has changed.
    EngineState {
        /// Whether the engine is reachable.
        state: EngineState,
        /// The engine's latest description, if it has ever been reached.
        info: Option<EngineInfo>,
    },
}

/// Sans-IO state machine that runs this node's tasks.
pub struct Worker {
    node: ThisNode,
    engine: EngineState,
    info: Option<EngineInfo>,
    /// Whether a container listing has arrived since the engine last became reachable.
    seen: bool,
    observations: u64,
    containers: BTreeMap<TaskId, BTreeMap<u32, ObservedContainer>>,
    tasks: BTreeMap<TaskId, Machine>,
    /// The ids of the at-most-once tasks in `tasks`.
    once: BTreeSet<TaskId>,
    pieces: Pieces,
    /// The listing in flight, and its deadline.
    list: Option<(OpId, Mono)>,
    list_not_before: Mono,
    /// The time at which a needed but rate-limited listing may be requested.
    list_wake: Option<Mono>,
    /// Whether this node has left the cluster. See [`Worker::remove_all_tasks`].
    abandoned: bool,
    /// Cache of the earliest task timer. The outer `None` means that it must be recomputed. Every
    /// event clears it.
    wake: Cell<Option<Option<Mono>>>,
    /// Whether a task or container may have changed since the last call to
    /// [`Worker::permit_requests`].
    has_moved: bool,
    out: Outbox,
}

/// The output queue shared by all tasks.
#[derive(Debug)]
struct Outbox {
    next_op: u64,
    queue: VecDeque<Output>,
    list_wanted: bool,
}

impl Outbox {
    fn engine(&mut self, what: EngineOp) -> OpId {
        let op = OpId(self.next_op);
        self.next_op = self.next_op.wrapping_add(1);
        self.queue.push_back(Output::Engine { op, what });
        op
    }
}

/// The worker state that a task's state machine can access during one step.
struct World<'a> {
    now: Now,
    /// Whether the engine is reachable and its containers have been listed.
    ready: bool,
    observations: u64,
    /// Whether the task that this one replaces is still being stopped on this node. The leader may
    /// already consider it ended.
    predecessor_stops: bool,
    /// This task's containers, by attempt number.
    containers: &'a BTreeMap<u32, ObservedContainer>,
    node: &'a ThisNode,
    pieces: &'a mut Pieces,
    out: &'a mut Outbox,
}

static NO_CONTAINERS: BTreeMap<u32, ObservedContainer> = BTreeMap::new();

impl Worker {
    /// Creates a worker with no tasks. `first_op_id` must be greater than every operation id used
    /// by earlier generations of the agent.
    pub fn new(owner: Owner, hostname: String, op_base: u64, now: Mono) -> Self {
        Self {
            node: ThisNode { owner, hostname, os: String::new(), arch: String::new() },
            engine: EngineState::Unknown,
            info: None,
            seen: false,
            observations: 0,
            containers: BTreeMap::new(),
            tasks: BTreeMap::new(),
            once: BTreeSet::new(),
            pieces: Pieces::default(),
            list: None,
            list_not_before: now,
            list_wake: None,
            abandoned: false,
            wake: Cell::new(None),
            has_moved: true,
            out: Outbox { next_op: op_base, queue: VecDeque::new(), list_wanted: false },
        }
    }

    // ---- Queries

    /// Returns the task's last published status. Returns `None` if there is none yet or the task
    /// was removed.
    pub fn status(&self, task: TaskId) -> Option<&TaskStatus> {
        self.tasks.get(&task)?.said()
    }

    /// Returns the last published status of every task.
    pub fn statuses(&self) -> impl Iterator<Item = &TaskStatus> {
        self.tasks.values().filter_map(Machine::said)
    }

    /// Returns the container of the task's current attempt, as last observed.
    pub fn observed(&self, task: TaskId) -> Option<&ObservedContainer> {
        self.tasks.get(&task)?.current(self.containers.get(&task)?)
    }

    /// Returns the locally reachable IP address of each task's current container, as last observed.
    pub fn addresses(&self) -> BTreeMap<TaskId, IpAddr> {
        let address = |task: &TaskId| Some((*task, self.observed(*task)?.address?));
        self.tasks.keys().filter_map(address).collect()
    }

    /// Returns whether the engine is reachable.
    pub fn engine_state(&self) -> &EngineState {
        &self.engine
    }

    /// Returns the unknown tasks that have containers on this node. The containers are left alone
    /// until [`Worker::remove_task`] is called.
    pub fn strays(&self) -> Vec<TaskId> {
        self.containers.keys().filter(|task| !self.tasks.contains_key(task)).copied().collect()
    }

    // ---- Inputs

    /// Adds a task, or updates it when its desired state advances or its spec arrives. Idempotent.
    pub fn assign(&mut self, assignment: Assignment, now: Now) {
        let task = assignment.task.id;
        if assignment.task.node != Some(self.node.owner.node) || self.abandoned {
            return;
        }
        match self.tasks.get_mut(&task) {
            Some(machine) => machine.reassign(assignment),
            None => {
                self.tasks.insert(task, Machine::new(assignment, self.node.owner.node, now));
            }
        }
        if self.tasks.get(&task).is_some_and(|machine| machine.disconnect().is_some()) {
            self.once.insert(task);
        }
        self.advance(task, now, |_, _| ());
        self.settle_list(now);
    }

    /// Returns whether no task is assigned or being stopped.
    ///
    /// After [`Worker::remove_all_tasks`], the containers must also have been listed, unless the
    /// engine is unreachable.
    pub fn is_idle(&self) -> bool {
        let unseen = self.abandoned && !self.seen && !matches!(self.engine, EngineState::Unreachable(_));
        self.tasks.is_empty() && !unseen
    }

    /// Stops and removes all of the cluster's containers on this node and ignores further
    /// assignments.
    ///
    /// This includes containers of unknown tasks and containers that appear later. Call it when the
    /// node leaves the cluster.
    pub fn abandon(&mut self, now: Now) {
        self.abandoned = true;
        let all: BTreeSet<TaskId> = self.tasks.keys().chain(self.containers.keys()).copied().collect();
        for task in all {
            self.forget(task, now);
        }
    }

    /// Stops and removes the containers of a task whose record was deleted. No further status is
    /// published for it.
    pub fn forget(&mut self, task: TaskId, now: Now) {
        let node = self.node.owner.node;
        self.tasks.entry(task).or_insert_with(|| Machine::ghost(task, node, now)).forget();
        self.advance(task, now, |_, _| ());
        self.settle_list(now);
    }

    /// Invalidates the results that are cached across all tasks.
    fn note_move(&mut self) {
        self.wake.set(None);
        self.has_moved = true;
    }

    /// Handles an operation result, a container listing or a change in the engine's reachability.
    pub fn handle_engine(&mut self, event: EngineEvent, now: Now) {
        self.note_move();
        match event {
            EngineEvent::Done { op, result } => self.engine_done(op, result, now),
            EngineEvent::Observed(containers) => self.engine_observed(containers, now),
            EngineEvent::Reachable(info) => self.engine_reachable(info, now),
            EngineEvent::Unreachable(why) => self.engine_unreachable(why, now),
        }
        self.settle_list(now);
    }

    /// Handles confirmation that no live node routes new connections to the task. Open connections
    /// get at most `grace` to finish.
    pub fn handle_withdrawn(&mut self, task: TaskId, grace: Duration, now: Now) {
        self.advance(task, now, |machine, world| machine.withdrawn(grace, world));
        self.settle_list(now);
    }

    /// Handles confirmation that no connection to the task is open through this node.
    pub fn handle_drained(&mut self, task: TaskId, now: Now) {
        self.advance(task, now, Machine::drained);
        self.settle_list(now);
    }

    /// Processes all timers that are due at `now`.
    pub fn handle_deadline(&mut self, now: Now) {
        if self.list.is_some_and(|(_, deadline)| deadline <= now.mono) {
            self.list_failed(now);
        }
        let due = |machine: &Machine| machine.wake().is_some_and(|at| at <= now.mono);
        let due: Vec<TaskId> = self.tasks.iter().filter(|(_, m)| due(m)).map(|(task, _)| *task).collect();
        for task in due {
            self.advance(task, now, |_, _| ());
        }
        self.settle_list(now);
    }

    /// Returns the time at which [`Worker::handle_deadline`] must be called next.
    pub fn deadline(&self) -> Option<Mono> {
        let wake = self.wake.get().unwrap_or_else(|| self.tasks.values().filter_map(Machine::wake).min());
        self.wake.set(Some(wake));
        let list = self.list.map(|(_, deadline)| deadline);
        sooner(wake, sooner(list, self.list_wake))
    }

    /// Returns the next queued output. Call it after every input until it returns `None`.
    pub fn poll_output(&mut self) -> Option<Output> {
        self.out.queue.pop_front()
    }

    // ---- Engine events

    /// Returns the task that is waiting for this operation.
    pub fn task_of(&self, op: OpId) -> Option<TaskId> {
        self.tasks.iter().find(|(_, machine)| machine.awaits(op)).map(|(task, _)| *task)
    }

    /// Returns whether the worker is still waiting for this operation's result.
    pub fn awaits(&self, op: OpId) -> bool {
        self.list.is_some_and(|(list, _)| list == op) || self.tasks.values().any(|machine| machine.awaits(op))
    }

    fn engine_done(&mut self, op: OpId, result: Result<(), OpError>, now: Now) {
        if self.list.is_some_and(|(list, _)| list == op) {
            match result {
                Ok(()) => self.list = None,
                Err(_) => self.list_failed(now),
            }
            return;
        }
        // Ignore results of operations that timed out, were abandoned or predate an engine outage.
        let Some(task) = self.tasks.iter().find(|(_, m)| m.awaits(op)).map(|(task, _)| *task) else { return };
        self.advance(task, now, |machine, world| machine.answered(result, world));
    }

    fn engine_observed(&mut self, containers: Vec<ObservedContainer>, now: Now) {
        if self.engine != EngineState::Ready {
            return;
        }
        self.seen = true;
        self.observations += 1;
        self.out.list_wanted = false;
        self.containers.clear();
        for container in containers {
            let attempts = self.containers.entry(container.task).or_default();
            let running = matches!(container.state, ContainerState::Running { .. });
            if running || !attempts.contains_key(&container.attempt) {
                attempts.insert(container.attempt, container);
            }
        }
        self.note_pieces();
        for task in self.tasks.keys().copied().collect::<Vec<_>>() {
            self.advance(task, now, Machine::observed);
        }
        if self.abandoned {
            self.abandon(now);
        }
    }

    fn engine_reachable(&mut self, info: EngineInfo, now: Now) {
        let back = self.engine != EngineState::Ready;
        if back {
            self.engine = EngineState::Ready;
            self.list = None;
            self.list_not_before = now.mono + LIST_AGAIN;
            self.tasks.values_mut().for_each(|machine| machine.reconnected(now));
        }
        if back || self.info.as_ref() != Some(&info) {
            (self.node.os, self.node.arch) = (info.os.clone(), info.arch.clone());
            self.pieces.here =
                info.labels.get(generic_resources::NAMES).map(|text| generic_resources::parse_names(text)).unwrap_or_default();
            self.info = Some(info);
            self.report_engine();
        }
    }

    fn engine_unreachable(&mut self, why: String, now: Now) {
        self.seen = false;
        self.list = None;
        self.tasks.values_mut().for_each(Machine::disconnected);
        let state = EngineState::Unreachable(why);
        if self.engine != state {
            self.engine = state;
            self.report_engine();
        }
        for task in self.tasks.keys().copied().collect::<Vec<_>>() {
            self.advance(task, now, |_, _| ());
        }
    }

    fn report_engine(&mut self) {
        let (state, info) = (self.engine.clone(), self.info.clone());
        self.out.queue.push_back(Output::EngineState { state, info });
    }

    fn list_failed(&mut self, now: Now) {
        self.list = None;
        self.list_not_before = now.mono + LIST_AGAIN;
    }

    /// Requests a container listing if a task needs one, or if none has arrived since the engine
    /// became reachable.
    fn settle_list(&mut self, now: Now) {
        self.list_wake = None;
        let wanted = !self.seen || self.out.list_wanted || self.tasks.values().any(Machine::needs_look);
        if self.engine != EngineState::Ready || self.list.is_some() || !wanted {
            return;
        }
        if now.mono < self.list_not_before {
            self.list_wake = Some(self.list_not_before);
            return;
        }
        self.out.list_wanted = false;
        self.list = Some((self.out.engine(EngineOp::List), now.mono + LIST_TIMEOUT));
        self.list_not_before = now.mono + LIST_EVERY;
    }

    /// Applies `input` to a task's state machine, advances it, and drops it once it is fully
    /// removed.
    fn advance(&mut self, task: TaskId, now: Now, input: impl FnOnce(&mut Machine, &mut World<'_>)) {
        self.note_move();
        let predecessor = self.tasks.get(&task).and_then(Machine::replaces).and_then(|old| self.tasks.get(&old));
        let predecessor_stops =
            predecessor.is_some_and(|old| old.is_being_stopped(self.containers.get(&old.id).unwrap_or(&NO_CONTAINERS)));
        let Some(machine) = self.tasks.get_mut(&task) else { return };
        let mut world = World {
            now,
            ready: self.engine == EngineState::Ready && self.seen,
            observations: self.observations,
            predecessor_stops,
            containers: self.containers.get(&task).unwrap_or(&NO_CONTAINERS),
            node: &self.node,
            pieces: &mut self.pieces,
            out: &mut self.out,
        };
        input(machine, &mut world);
        machine.advance(&mut world);
        if machine.has_no_pieces(world.containers) {
            self.pieces.give_back(task);
        }
        if !machine.is_gone() {
            return;
        }
        let Some(order) = self.tasks.remove(&task).and_then(|mut gone| gone.again.take()) else {
            self.once.remove(&task);
            return;
        };
        self.tasks.insert(task, Machine::new(order, self.node.owner.node, now));
        let nothing: fn(&mut Machine, &mut World<'_>) = |_, _| ();
        self.advance(task, now, nothing);
    }
}
