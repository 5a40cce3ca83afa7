//! The executor's handling of engine events, and its requests for container listings.
//!
//! A listing has all containers of this agent, or those of the tasks that have changed.
//!
//! `advance` passes an event to the state machine of one task, and runs that machine.

use super::state_machine::TaskMachine;
use super::{Executor, Output, PendingList, is_running};
use peer_model::engine::*;
use peer_model::ids::TaskId;
use peer_model::nodes::{EngineState, generic_resources};
use peer_model::time::Now;
use std::collections::BTreeSet;
use std::time::Duration;

/// A container listing is requested again if there is no response within this time.
const LIST_TIMEOUT: Duration = Duration::from_secs(30);

/// Minimum interval between container listings.
const MIN_LIST_INTERVAL: Duration = Duration::from_secs(1);

/// Delay before requesting a listing after one has failed, or after the engine reconnected without
/// sending one.
const LIST_RETRY_DELAY: Duration = Duration::from_secs(5);

impl Executor {
    /// Handles an operation result, a container listing or a change in the engine's reachability.
    pub fn handle_engine(&mut self, event: EngineEvent, now: Now) {
        match event {
            EngineEvent::Done { op, result } => self.engine_done(op, result, now),
            EngineEvent::Progress { op, message } => {
                if let Some(task) = self.task_of(op) {
                    self.advance(task, now, |machine, _| machine.handle_progress(&message));
                }
            }
            EngineEvent::Observed(containers) => {
                // The listing is complete, so a task that it omits has no containers any more.
                let mut all = group_by_task(containers);
                for task in self.containers.keys() {
                    all.entry(*task).or_default();
                }
                self.engine_observed(all, now);
            }
            EngineEvent::Changed(changes) if self.containers_listed => {
                self.engine_observed(changes, now)
            }
            // Changes are relative to a complete listing.
            EngineEvent::Changed(_) => {}
            EngineEvent::ProcessExited { task, pid } => {
                self.advance(task, now, |machine, _| machine.handle_process_exit(pid));
            }
            EngineEvent::Reachable(info) => self.engine_reachable(info, now),
            EngineEvent::Unreachable(reason) => self.engine_unreachable(reason, now),
        }

        self.request_list_if_needed(now);
    }

    /// Returns the task that is waiting for this operation.
    pub fn task_of(&self, op: OpId) -> Option<TaskId> {
        self.index.task_of(op)
    }

    /// Returns whether the executor is still waiting for this operation's result.
    pub fn is_awaiting(&self, op: OpId) -> bool {
        self.is_pending_list(op) || self.task_of(op).is_some()
    }

    fn is_pending_list(&self, op: OpId) -> bool {
        self.pending_list.is_some_and(|list| list.op == op)
    }

    fn engine_done(&mut self, op: OpId, result: Result<(), OpError>, now: Now) {
        if self.is_pending_list(op) {
            match result {
                Ok(()) => self.pending_list = None,
                Err(_) => self.list_failed(now),
            }
            return;
        }

        // Ignore results of operations that timed out, were abandoned or predate an engine outage.
        let Some(task) = self.task_of(op) else { return };
        self.advance(task, now, |machine, ctx| {
            machine.handle_op_result(result, ctx)
        });
    }

    /// Applies a listing, in which `changes` has all containers of each task that it mentions.
    fn engine_observed(&mut self, changes: ContainersByTask, now: Now) {
        if self.engine != EngineState::Ready {
            return;
        }
        self.listing_count += 1;
        self.outbox.list_requested = false;

        let mut affected = BTreeSet::new();
        for (task, listed) in changes {
            if self.set_containers(task, listed) {
                affected.insert(task);
            }
        }

        // All tasks wait for the first listing.
        if self.containers_listed {
            affected.extend(self.index.listing_watchers());
        } else {
            affected.extend(self.tasks.keys());
        }
        self.containers_listed = true;

        for task in affected {
            self.advance(task, now, TaskMachine::handle_listing);
        }

        if self.left_cluster {
            for task in self.orphaned_tasks() {
                self.remove_task(task, now);
            }
        }
    }

    /// Replaces a task's containers. Returns true if they have changed.
    fn set_containers(&mut self, task: TaskId, listed: Vec<ObservedContainer>) -> bool {
        let old = self.containers_of(task);
        let is_unchanged = old.len() == listed.len()
            && listed.iter().all(|new| old.get(&new.attempt) == Some(new));
        if is_unchanged {
            return false;
        }

        self.restore_named_resources(task, &listed);
        self.containers.remove(&task);

        // If several containers have the same attempt number, a running one is preferred.
        for container in listed {
            let attempts = self.containers.entry(task).or_default();
            if is_running(&container) || !attempts.contains_key(&container.attempt) {
                attempts.insert(container.attempt, container);
            }
        }
        true
    }

    fn engine_reachable(&mut self, info: EngineInfo, now: Now) {
        let has_reconnected = self.engine != EngineState::Ready;
        if has_reconnected {
            self.engine_reconnected(now);
        }

        if has_reconnected || self.info.as_ref() != Some(&info) {
            self.set_engine_info(info);
            self.report_engine();
        }
    }

    fn engine_reconnected(&mut self, now: Now) {
        self.engine = EngineState::Ready;

        // The engine driver sends a listing by itself. Request one only if that does not arrive.
        self.pending_list = None;
        self.list_not_before = now.mono + LIST_RETRY_DELAY;

        for machine in self.tasks.values_mut() {
            machine.handle_engine_reconnected(now);
        }
        for task in self.task_ids() {
            self.reindex(task);
        }
    }

    fn set_engine_info(&mut self, info: EngineInfo) {
        self.node.os = info.os.clone();
        self.node.arch = info.arch.clone();

        let names = info.labels.get(generic_resources::RESOURCE_NAMES_LABEL);
        self.named_resources.advertised = names
            .map(|text| generic_resources::parse_names(text))
            .unwrap_or_default();
        self.info = Some(info);
    }

    fn engine_unreachable(&mut self, reason: String, now: Now) {
        self.containers_listed = false;
        self.pending_list = None;
        for machine in self.tasks.values_mut() {
            machine.handle_engine_disconnected();
        }

        let state = EngineState::Unreachable(reason);
        if self.engine != state {
            self.engine = state;
            self.report_engine();
        }

        for task in self.task_ids() {
            self.advance_without_input(task, now);
        }
    }

    fn report_engine(&mut self) {
        self.outbox.queue.push_back(Output::EngineState {
            state: self.engine.clone(),
            info: self.info.clone(),
        });
    }

    pub(super) fn list_failed(&mut self, now: Now) {
        self.pending_list = None;
        self.list_not_before = now.mono + LIST_RETRY_DELAY;
    }

    /// Requests a container listing if a task needs one, or if none has arrived since the engine
    /// became reachable.
    pub(super) fn request_list_if_needed(&mut self, now: Now) {
        self.next_list_at = None;
        if self.engine != EngineState::Ready || self.pending_list.is_some() {
            return;
        }

        let is_needed =
            !self.containers_listed || self.outbox.list_requested || self.index.needs_listing();
        if !is_needed {
            return;
        }
        if now.mono < self.list_not_before {
            self.next_list_at = Some(self.list_not_before);
            return;
        }

        let op = self.outbox.push_engine_op(EngineOp::List);
        self.pending_list = Some(PendingList {
            op,
            deadline: now.mono + LIST_TIMEOUT,
        });
        self.outbox.list_requested = false;
        self.list_not_before = now.mono + MIN_LIST_INTERVAL;
    }
}
