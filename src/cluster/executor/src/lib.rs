//! The executor, which reconciles this node's assigned tasks with the containers of its Docker
//! Engine. Its entry point is [`Executor`], which every node runs, whatever its role.
//!
//! Its inputs are assignments and engine events. Its outputs are engine operations and task
//! statuses. It depends on no other node: it keeps, restarts and adopts containers even if the rest
//! of the cluster is unreachable (see ARCHITECTURE.md).
//!
//! # Terms
//!
//! The glossary in `ARCHITECTURE.md` defines the common terms. This crate adds these:
//!
//! - An **assignment** is a task together with its spec, files and networks. A task's
//!   **predecessor** is the task that it replaces in its slot.
//! - An **attempt** is one run of a task, with its own container. Each restart is a new attempt. A
//!   **try** is one sending of an engine operation within an attempt.
//! - A **listing** is the engine's report of all containers of this agent. It is **stale** if it
//!   predates the latest operation. A **stale container** is one that is queued for removal.
//! - To **adopt** a container is to take it over from an earlier generation. An **outage** is a
//!   period in which the engine or the agent was not running.
//! - An **orphan** is a task that has containers on this node, but no assignment.
//! - To **publish** a status is to pass it to the caller, which replicates it.
//! - A **probe** tests whether a container without a health check accepts connections on its ports.
//! - A deregistered task **drains**: it finishes its open connections.
//! - An **at-most-once** task has `--stop-after-disconnect`, and runs only while it has a run
//!   permit. To **fence** it is to stop it because that permit has expired.
//! - A **sealed** value is still encrypted, because this node lacks its key.
//!
//! # Invariants
//!
//! - A task's status only moves forward.
//! - A task has at most one engine operation in flight. An obsolete pull or probe is abandoned and
//!   its response is ignored.
//! - A container is stopped only on an explicit instruction, and only after it was deregistered and
//!   drained or those steps timed out.
//! - A missing record is not an instruction. Containers of unknown tasks are left alone.
//! - Every wait has a deadline, except the wait for an earlier writer of a task's volume. The
//!   task's status names that writer's container.
//!
//! The executor is level-triggered. It receives authoritative container listings, so a lost
//! response costs only one extra listing. It must stay independent of the engine driver, status
//! replication and routing.
//!
//! # Modules
//!
//! Start with `state_machine`, which drives one task. `steps` has the work of each of its steps.
//!
//! - `assignment` describes a task to run. `engine_events` handles the engine's reports.
//! - `attempt` and `container` hold the state of the current attempt and of its container.
//! - `engine_ops` and `op_tracker` run engine operations, and `status` reports the results.
//! - `container_config`, `file_templates` and `named_resources` prepare new containers.
//!   `stale_containers` removes old ones.
//! - `writers` and `fencing` keep two tasks from using one volume or one at-most-once slot.
//! - `readiness`, `probe_schedule` and `route_wait` decide when a task may receive traffic.
//! - `restart` has the restart policy.
//! - `index` finds the tasks that an event concerns, so that no event runs the state machines of
//!   the other tasks.

mod assignment;
mod attempt;
mod container;
mod container_config;
mod engine_events;
mod engine_ops;
mod fencing;
mod file_templates;
mod index;
mod named_resources;
mod op_tracker;
mod probe_schedule;
mod readiness;
mod restart;
mod route_wait;
mod stale_containers;
mod state_machine;
mod status;
mod steps;
#[cfg(test)]
mod tests;
mod writers;

pub use readiness::{ReadinessPorts, ServedPorts};

pub use assignment::{AnonymousVolumes, Assignment};

use container_config::LocalNode;
use index::{IndexKeys, TaskIndex};
use named_resources::NamedResources;
use peer_model::engine::*;
use peer_model::ids::TaskId;
use peer_model::nodes::EngineState;
use peer_model::tasks::TaskStatus;
use peer_model::time::{MonoTime, Now, earlier_deadline};
use state_machine::TaskMachine;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::IpAddr;
use std::time::Duration;

/// An action or report that the caller of [`Executor::poll_output`] must handle.
#[derive(Debug, Clone, PartialEq)]
pub enum Output {
    /// Run an engine operation and pass the result to [`Executor::handle_engine`].
    Engine {
        /// The id that the result must carry.
        op: OpId,
        /// The operation to run.
        operation: EngineOp,
    },
    /// Store and replicate a task's new status.
    Status(TaskStatus),
    /// Call [`Executor::handle_routes_applied`] once this node forwards to the task's current
    /// address.
    AwaitRoutes(TaskId),
    /// Stop routing new connections to the task on all nodes, then call
    /// [`Executor::handle_deregistered`].
    Deregister(TaskId),
    /// Call [`Executor::handle_drained`] once no connection to the task is open through this node.
    AwaitDrained {
        /// The task that is being stopped.
        task: TaskId,
        /// Whether all nodes confirmed the deregistration. If not, some may still route new
        /// connections to the task.
        deregistered_everywhere: bool,
    },
    /// The result of [`Executor::address`] has changed for the task.
    AddressChanged(TaskId),
    /// The engine's state or description has changed.
    EngineState {
        /// Whether the engine is reachable.
        state: EngineState,
        /// The engine's latest description, if it has ever been reached.
        info: Option<EngineInfo>,
    },
}

/// The containers of one task, by attempt number.
type TaskContainers = BTreeMap<u32, ObservedContainer>;

/// Sans-IO state machine that runs this node's tasks.
pub struct Executor {
    node: LocalNode,
    engine: EngineState,
    info: Option<EngineInfo>,
    /// Whether a container listing has arrived since the engine last became reachable.
    containers_listed: bool,
    /// The number of listings so far. A task uses it to wait for a listing that is newer than an
    /// event.
    listing_count: u64,
    /// The containers in the last listing. No task's entry is empty.
    containers: BTreeMap<TaskId, TaskContainers>,
    tasks: BTreeMap<TaskId, Box<TaskMachine>>,
    index: TaskIndex,
    /// The keys of `containers` that are not in `tasks`.
    orphans: BTreeSet<TaskId>,
    named_resources: NamedResources,
    pending_list: Option<PendingList>,
    /// The earliest time at which the next listing may be requested.
    list_not_before: MonoTime,
    /// The time at which a needed but rate-limited listing may be requested.
    next_list_at: Option<MonoTime>,
    /// Whether this node has left the cluster. See [`Executor::remove_all_tasks`].
    left_cluster: bool,
    /// See [`Executor::stop_for_shutdown`].
    is_shutting_down: bool,
    /// Whether a task or container may have changed since the last call to
    /// [`Executor::permit_requests`].
    tasks_changed: bool,
    outbox: Outbox,
}

/// A container listing whose response has not arrived yet.
#[derive(Debug, Clone, Copy)]
struct PendingList {
    op: OpId,
    deadline: MonoTime,
}

/// The output queue shared by all tasks.
#[derive(Debug)]
struct Outbox {
    next_op: u64,
    queue: VecDeque<Output>,
    /// True if a task has requested a listing, without waiting for it.
    list_requested: bool,
}

impl Outbox {
    fn push_engine_op(&mut self, operation: EngineOp) -> OpId {
        let op = OpId(self.next_op);
        self.next_op = self.next_op.wrapping_add(1);
        self.queue.push_back(Output::Engine { op, operation });
        op
    }
}

/// The executor's state that a task's state machine can access during one step.
struct TaskContext<'a> {
    now: Now,
    /// Whether the engine is reachable and its containers have been listed.
    engine_ready: bool,
    /// See [`Executor::stop_for_shutdown`].
    is_shutting_down: bool,
    listing_count: u64,
    /// True if a container that must end before this task starts may still be running. See
    /// [`Executor::has_running_predecessor`].
    predecessor_stopping: bool,
    /// Set if another container may still write to one of the task's volumes. It is the message
    /// for the task's status. See [`Executor::wait_for_writer`].
    writer_wait: Option<String>,
    containers: &'a TaskContainers,
    node: &'a LocalNode,
    named_resources: &'a mut NamedResources,
    outbox: &'a mut Outbox,
}

static NO_CONTAINERS: TaskContainers = BTreeMap::new();

impl Executor {
    /// Creates an executor with no tasks. Operation ids start at `first_op_id`, which must exceed
    /// every id whose result may still arrive from an earlier executor.
    pub fn new(owner: ContainerOwner, hostname: String, first_op_id: u64, now: MonoTime) -> Self {
        Self {
            node: LocalNode {
                owner,
                hostname,
                os: String::new(),
                arch: String::new(),
            },
            engine: EngineState::Unknown,
            info: None,
            containers_listed: false,
            listing_count: 0,
            containers: BTreeMap::new(),
            tasks: BTreeMap::new(),
            index: TaskIndex::default(),
            orphans: BTreeSet::new(),
            named_resources: NamedResources::default(),
            pending_list: None,
            list_not_before: now,
            next_list_at: None,
            left_cluster: false,
            is_shutting_down: false,
            tasks_changed: true,
            outbox: Outbox {
                next_op: first_op_id,
                queue: VecDeque::new(),
                list_requested: false,
            },
        }
    }

    // ---- Queries

    /// Returns the task's last published status. Returns `None` if there is none yet or the task
    /// was removed.
    pub fn status(&self, task: TaskId) -> Option<&TaskStatus> {
        self.tasks.get(&task)?.published_status()
    }

    /// Returns the last published status of every task.
    pub fn statuses(&self) -> impl Iterator<Item = &TaskStatus> {
        self.tasks
            .values()
            .filter_map(|machine| machine.published_status())
    }

    /// Returns the container of the task's current attempt, as last observed.
    pub fn current_container(&self, task: TaskId) -> Option<&ObservedContainer> {
        let machine = self.tasks.get(&task)?;
        machine.current_container(self.containers_of(task))
    }

    fn containers_of(&self, task: TaskId) -> &TaskContainers {
        self.containers.get(&task).unwrap_or(&NO_CONTAINERS)
    }

    /// Returns the locally reachable IP address of the task's current container, as last observed.
    pub fn address(&self, task: TaskId) -> Option<IpAddr> {
        self.current_container(task)?.address
    }

    /// Returns the unknown tasks that have containers on this node. The containers are left alone
    /// until [`Executor::remove_task`] is called.
    pub fn orphaned_tasks(&self) -> Vec<TaskId> {
        self.orphans.iter().copied().collect()
    }

    // ---- Inputs

    /// Adds a task, or updates it when its desired state advances or its spec arrives. Idempotent.
    pub fn assign(&mut self, assignment: Assignment, now: Now) {
        let task = assignment.task.id;
        if assignment.task.node != Some(self.node.owner.node) || self.left_cluster {
            return;
        }

        match self.tasks.get_mut(&task) {
            Some(machine) => machine.reassign(assignment),
            None => self.add_task(assignment, now),
        }
        self.advance_without_input(task, now);
        self.request_list_if_needed(now);
    }

    /// Replaces an assignment's [stored status](Assignment::stored_status) with a later one, which
    /// this node had lost with its disk. Returns true if `stored` is now the task's status.
    ///
    /// Has no effect once the engine's containers have been listed: the status then describes them.
    pub fn resume_from(&mut self, stored: &TaskStatus) -> bool {
        let machine = self.tasks.get_mut(&stored.task);
        let has_resumed = machine.is_some_and(|machine| machine.resume_from(stored));
        if has_resumed {
            self.reindex(stored.task);
        }
        has_resumed
    }

    fn add_task(&mut self, assignment: Assignment, now: Now) {
        let machine = TaskMachine::new(assignment, self.node.owner.node, now);
        self.tasks.insert(machine.id, Box::new(machine));
    }

    /// Returns whether no task is assigned or being stopped.
    ///
    /// After [`Executor::remove_all_tasks`], the containers must also have been listed, unless the
    /// engine is unreachable.
    pub fn is_idle(&self) -> bool {
        let awaiting_listing = self.left_cluster
            && !self.containers_listed
            && !matches!(self.engine, EngineState::Unreachable(_));
        self.tasks.is_empty() && !awaiting_listing
    }

    /// Stops and removes all of the cluster's containers on this node and ignores further
    /// assignments.
    ///
    /// This includes containers of unknown tasks and containers that appear later. Call it when the
    /// node leaves the cluster.
    pub fn remove_all_tasks(&mut self, now: Now) {
        self.left_cluster = true;

        let all: BTreeSet<TaskId> = self
            .tasks
            .keys()
            .chain(self.containers.keys())
            .copied()
            .collect();
        for task in all {
            self.remove_task(task, now);
        }
    }

    /// Stops all running containers gracefully, and starts no others, because the machine is
    /// shutting down. The next generation of the agent restarts the tasks as after an outage.
    pub fn stop_for_shutdown(&mut self, now: Now) {
        self.is_shutting_down = true;

        for task in self.task_ids() {
            self.advance_without_input(task, now);
        }
        self.request_list_if_needed(now);
    }

    /// Returns the tasks whose container may be running.
    pub fn tasks_to_stop(&self) -> Vec<TaskId> {
        self.tasks
            .values()
            .filter(|machine| machine.may_be_running_in(self.containers_of(machine.id)))
            .map(|machine| machine.id)
            .collect()
    }

    /// Stops and removes the containers of a task whose record was deleted. No further status is
    /// published for it.
    pub fn remove_task(&mut self, task: TaskId, now: Now) {
        let node = self.node.owner.node;
        let machine = self
            .tasks
            .entry(task)
            .or_insert_with(|| Box::new(TaskMachine::without_assignment(task, node, now)));
        machine.mark_for_removal();

        self.advance_without_input(task, now);
        self.request_list_if_needed(now);
    }

    /// Handles confirmation that this node forwards to the task's container.
    pub fn handle_routes_applied(&mut self, task: TaskId, now: Now) {
        self.advance(task, now, |machine, _| machine.handle_routes_applied());
        self.request_list_if_needed(now);
    }

    /// Handles confirmation that no live node routes new connections to the task. Open connections
    /// get at most `grace` to finish.
    pub fn handle_deregistered(&mut self, task: TaskId, grace: Duration, now: Now) {
        self.advance(task, now, |machine, ctx| {
            machine.handle_deregistered(grace, ctx)
        });
        self.request_list_if_needed(now);
    }

    /// Handles confirmation that no connection to the task is open through this node.
    pub fn handle_drained(&mut self, task: TaskId, now: Now) {
        self.advance(task, now, TaskMachine::handle_drained);
        self.request_list_if_needed(now);
    }

    /// Processes all timers that are due at `now`.
    pub fn handle_deadline(&mut self, now: Now) {
        if self
            .pending_list
            .is_some_and(|list| list.deadline <= now.mono)
        {
            self.list_failed(now);
        }

        for task in self.index.due(now.mono) {
            self.advance_without_input(task, now);
        }
        self.request_list_if_needed(now);
    }

    /// Returns the time at which [`Executor::handle_deadline`] must be called next.
    pub fn deadline(&self) -> Option<MonoTime> {
        let list_timeout = self.pending_list.map(|list| list.deadline);
        let list_deadline = earlier_deadline(list_timeout, self.next_list_at);
        earlier_deadline(self.index.next_timer(), list_deadline)
    }

    /// Returns the next queued output. Call it after every input until it returns `None`.
    pub fn poll_output(&mut self) -> Option<Output> {
        self.outbox.queue.pop_front()
    }

    // ---- Running the state machines

    fn task_ids(&self) -> Vec<TaskId> {
        self.tasks.keys().copied().collect()
    }

    /// Returns whether the container of the task that `task` replaces may still be running. The
    /// leader may already consider it ended, because a failed task restarts by itself.
    fn has_running_predecessor(&self, task: TaskId) -> bool {
        let Some(machine) = self.tasks.get(&task) else {
            return false;
        };
        let Some(assignment) = &machine.assignment else {
            return false;
        };

        let replaced = assignment.task.replaces.and_then(|id| self.tasks.get(&id));
        replaced.is_some_and(|replaced| replaced.is_being_stopped(self.containers_of(replaced.id)))
    }

    /// Runs a task's state machine without passing it an event.
    fn advance_without_input(&mut self, task: TaskId, now: Now) {
        self.advance(task, now, |_, _| ());
    }

    /// Applies `input` to a task's state machine, advances it, and drops it once it is fully
    /// removed.
    fn advance(
        &mut self,
        task: TaskId,
        now: Now,
        input: impl FnOnce(&mut TaskMachine, &mut TaskContext<'_>),
    ) {
        let predecessor_stopping = self.has_running_predecessor(task);
        let writer_wait = self.wait_for_writer(task);
        let Some(machine) = self.tasks.get_mut(&task) else {
            // The task is unknown, but its containers may have changed.
            self.reindex(task);
            return;
        };

        let mut ctx = TaskContext {
            now,
            engine_ready: self.engine == EngineState::Ready && self.containers_listed,
            is_shutting_down: self.is_shutting_down,
            listing_count: self.listing_count,
            predecessor_stopping,
            writer_wait,
            containers: self.containers.get(&task).unwrap_or(&NO_CONTAINERS),
            node: &self.node,
            named_resources: &mut self.named_resources,
            outbox: &mut self.outbox,
        };
        input(machine, &mut ctx);
        machine.advance(&mut ctx);

        if machine.can_release_named_resources(ctx.containers) {
            self.named_resources.release(task);
        }

        if machine.is_removed() {
            self.drop_removed_task(task, now);
        } else {
            self.reindex(task);
        }
    }

    /// Drops the state machine of a task whose cleanup has finished. Starts a new one if the task
    /// was assigned again in the meantime.
    fn drop_removed_task(&mut self, task: TaskId, now: Now) {
        let removed = self.tasks.remove(&task);

        match removed.and_then(|machine| machine.into_next_assignment()) {
            Some(assignment) => {
                self.add_task(assignment, now);
                self.advance_without_input(task, now);
            }
            None => self.reindex(task),
        }
    }

    /// Updates the indexes after a task's state machine or containers have changed.
    fn reindex(&mut self, task: TaskId) {
        self.tasks_changed = true;
        let machine = self.tasks.get(&task);

        if machine.is_none() && self.containers.contains_key(&task) {
            self.orphans.insert(task);
        } else {
            self.orphans.remove(&task);
        }

        let keys = match machine {
            Some(machine) => machine.index_keys(self.containers_of(task)),
            None => IndexKeys::of_orphan(self.containers_of(task)),
        };
        let address = keys.address;
        let old_keys = self.index.replace(task, keys);
        if old_keys.address != address {
            self.outbox.queue.push_back(Output::AddressChanged(task));
        }
    }
}

fn is_running(container: &ObservedContainer) -> bool {
    matches!(container.state, ContainerState::Running { .. })
}

fn has_exited(container: &ObservedContainer) -> bool {
    matches!(container.state, ContainerState::Exited { .. })
}
