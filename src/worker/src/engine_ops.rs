//! A task's in-flight engine operation and the handling of its result.
//!
//! A lost response never decides the outcome. The task waits for the next container listing and
//! repeats the operation if it had no effect.

use super::World;
use super::state_machine::{Machine, Step};
use peer_model::engine::*;
use peer_model::injected_bugs::{Bug, is_planted};
use peer_model::task::Desired;
use peer_model::time::Mono;
use std::time::Duration;

/// Delay before a failed container removal is retried.
const REMOVE_AGAIN: Duration = Duration::from_secs(10);
const REMOVE_TIMEOUT: Duration = Duration::from_secs(60);
/// Delay before a failed readiness probe is retried.
const PROBE_AGAIN: Duration = Duration::from_millis(100);
const MAX_PAUSE: Duration = Duration::from_secs(30);

/// The type of an engine operation. `Remove` carries the container's name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Kind {
    Pull,
    Create,
    Start,
    Probe,
    Stop,
    Remove(String),
}

/// An engine operation whose result has not arrived yet.
#[derive(Debug)]
pub(super) struct Flight {
    /// The id that the result will carry.
    pub op: OpId,
    /// The type of the operation.
    pub kind: Kind,
    /// The time at which the operation times out.
    pub deadline: Mono,
}

impl Machine {
    pub(super) fn issue(&mut self, kind: Kind, what: EngineOp, within: Duration, w: &mut World<'_>) {
        debug_assert!(self.flight.is_none(), "a task has at most one operation in flight");
        // Publish the status before the operation that it announces.
        self.say(w);
        let op = w.out.engine(what);
        self.flight = Some(Flight { op, kind, deadline: w.now.mono + within });
    }

    pub(super) fn awaits(&self, op: OpId) -> bool {
        self.flight.as_ref().is_some_and(|flight| flight.op == op)
    }

    /// Stops waiting for a pull or probe in flight. It is harmless if these finish later.
    pub(super) fn let_go(&mut self) {
        if self.flight.as_ref().is_some_and(|f| matches!(f.kind, Kind::Pull | Kind::Probe)) {
            self.flight = None;
        }
    }

    /// Handles the result or timeout of the operation in flight.
    pub(super) fn answered(&mut self, result: Result<(), OpError>, w: &mut World<'_>) {
        let Some(flight) = self.flight.take() else { return };
        self.last_done = Some(w.now.mono);
        match result {
            Ok(()) => self.succeeded(flight.kind, w),
            Err(error) => self.failed(flight.kind, error, w),
        }
    }

    fn succeeded(&mut self, kind: Kind, w: &mut World<'_>) {
        self.tries = 0;
        match (kind, self.step) {
            (Kind::Pull, Step::Pull) => {
                self.run.must_pull = false;
                self.step = Step::Create;
            }
            (Kind::Create, Step::Create) => {
                self.run.made = true;
                self.step = Step::Hold;
            }
            (Kind::Start, Step::Start) => self.enter_starting(w),
            (Kind::Probe, Step::Probe { .. }) => self.serve(w),
            (Kind::Stop, _) => (self.run.stopped, self.run.stopped_in) = (true, Some(w.observations)),
            (Kind::Remove(name), _) => {
                if self.container_name(w).is_some_and(|own| own == name) {
                    self.run.removed = true;
                    self.run.stopped = true;
                    self.run.exists = false;
                }
                self.litter.remove(&name);
                self.swept.insert(name);
            }
            _ => {}
        }
    }

    fn failed(&mut self, kind: Kind, error: OpError, w: &mut World<'_>) {
        match (kind, error) {
            (Kind::Remove(name), error) => {
                self.litter.insert(name, w.now.mono + REMOVE_AGAIN);
                if !matches!(error, OpError::Refused(_)) {
                    self.look = Some(w.observations);
                }
            }
            (Kind::Pull, OpError::TimedOut(why)) => self.reject(&format!("pull timed out: {why}"), w),
            (Kind::Pull | Kind::Create, OpError::Refused(why)) => self.reject(&why, w),
            (Kind::Start, OpError::Refused(why)) => {
                self.run.may_run = false;
                self.reject(&why, w);
            }
            (Kind::Probe, OpError::Refused(_) | OpError::TimedOut(_)) => {
                // The container may have exited. Wait for a listing before reporting anything.
                self.look = Some(w.observations);
                self.pause = Some(w.now.mono + PROBE_AGAIN);
            }
            (kind, error) => self.stumble(&kind, &error, w),
        }
    }

    /// Handles an operation whose outcome is unknown or that must eventually succeed: waits for a
    /// listing, backs off and retries.
    fn stumble(&mut self, kind: &Kind, error: &OpError, w: &mut World<'_>) {
        if is_planted(Bug::DuplicateAfterLostReply) && *kind == Kind::Start {
            self.status.attempt += 1;
            self.run.may_run = false;
            self.step = Step::Create;
            return;
        }
        self.tries = self.tries.saturating_add(1);
        self.trouble = error.to_string();
        self.look = Some(w.observations);
        self.pause = match self.tries {
            1 => None,
            more => Some(w.now.mono + Duration::from_secs(1 << (more - 2).min(5)).min(MAX_PAUSE)),
        };
        if *kind == Kind::Stop && !matches!(error, OpError::Unreachable(_)) {
            let text = format!("the container can't be stopped yet: {error}");
            self.status.message = text.chars().take(peer_model::limits::MAX_ERROR_CHARS).collect();
        }
    }

    // ---- Removal of stale containers

    /// Queues the containers of other attempts for removal.
    ///
    /// The most recent exited container is kept for its logs, until a later one exits or the task
    /// is removed.
    pub(super) fn collect_litter(&mut self, w: &World<'_>) {
        if self.step == Step::Look || is_planted(Bug::DuplicateAfterLostReply) {
            return;
        }
        let has_ended = |c: &ObservedContainer| matches!(c.state, ContainerState::Exited { .. });
        let before = w.containers.range(..self.status.attempt).rev();
        let kept = before.filter(|(_, c)| has_ended(c)).map(|(attempt, _)| *attempt).next();
        let kept = kept.filter(|_| self.desired() != Desired::Remove);
        for (attempt, container) in w.containers {
            if *attempt != self.status.attempt && Some(*attempt) != kept && !self.swept.contains(&container.name) {
                self.litter.entry(container.name.clone()).or_insert(w.now.mono);
            }
        }
    }

    /// Starts removing one queued container, if one is due and no operation is blocked. Returns
    /// `true` if it did.
    pub(super) fn sweep(&mut self, w: &mut World<'_>) -> bool {
        if !self.can_issue(w) {
            return false;
        }
        let due = self.litter.iter().find(|(_, at)| **at <= w.now.mono).map(|(name, _)| name.clone());
        let Some(name) = due else { return false };
        self.issue(Kind::Remove(name.clone()), EngineOp::Remove { name }, REMOVE_TIMEOUT, w);
        true
    }
}
