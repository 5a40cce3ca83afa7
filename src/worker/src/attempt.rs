//! The end of a task's attempt (exit or failure) and the start of the next attempt.

use super::World;
use super::restart::{Ended, Verdict};
use super::state_machine::{Machine, Run, Step};
use peer_model::engine::ContainerState;
use peer_model::limits::MAX_PAST_ATTEMPTS;
use peer_model::task::{ENDED_AWAY, PastAttempt, Standing, TaskPhase, TaskStatus};
use peer_model::time::Mono;
use std::time::Duration;

/// Number of consecutive inconclusive engine operations after which an attempt is rejected.
const MAX_TRIES: u32 = 5;

impl Machine {
    pub(super) fn exited(&mut self, code: i64, error: &str, w: &mut World<'_>) {
        self.run.stopped = true;
        self.note_container(w);
        self.status.exit_code = Some(code);
        match code {
            // An engine or machine that shuts down stops its containers, which may then exit with
            // 0. Report a failure so that the `on-failure` restart policy restarts the service.
            // Jobs are excluded, because a completed job would run twice.
            0 if self.away && !self.spec().is_some_and(|spec| spec.mode.is_job()) => {
                self.end(TaskPhase::Failed, ENDED_AWAY, w)
            }
            0 => self.end(TaskPhase::Complete, "", w),
            // If the engine reports a reason, such as out of memory, the container itself failed.
            _ if self.away && error.is_empty() => {
                self.end(TaskPhase::Failed, &format!("{ENDED_AWAY} (exit code {code})"), w)
            }
            _ if error.is_empty() => self.end(TaskPhase::Failed, &format!("task: non-zero exit ({code})"), w),
            _ => self.end(TaskPhase::Failed, &format!("task: non-zero exit ({code}): {error}"), w),
        }
    }

    pub(super) fn reject(&mut self, why: &str, w: &mut World<'_>) {
        self.end(TaskPhase::Rejected, why, w);
    }

    /// Rejects the attempt and returns `true` if it has reached `MAX_TRIES`.
    pub(super) fn tried_enough(&mut self, w: &mut World<'_>) -> bool {
        let enough = self.tries >= MAX_TRIES;
        if enough {
            let why = std::mem::take(&mut self.trouble);
            self.reject(&format!("gave up after {MAX_TRIES} tries: {why}"), w);
        }
        enough
    }

    /// Ends the attempt. If its container is still running, the next step stops it.
    pub(super) fn end(&mut self, phase: TaskPhase, error: &str, w: &World<'_>) {
        self.let_go();
        self.finish(phase, error, w);
        let ran = self.run.started.map_or(Duration::ZERO, |at| w.now.mono.since(at));
        self.history.note_end((!self.run.adopted).then_some(ran));
        self.run.blameless = self.away;
        self.retry = None;
        self.tries = 0;
        self.pause = None;
        self.step = Step::Over;
    }

    /// Applies the restart policy to an ended attempt whose desired state is `Running`. Returns
    /// `true` if a new attempt began.
    pub(super) fn restart_round(&mut self, w: &mut World<'_>) -> bool {
        let Some(spec) = self.spec().filter(|_| !self.status.is_given_up() && self.status.phase != TaskPhase::Shutdown)
        else {
            return false;
        };
        if self.retry.is_none() && self.run.cut_off {
            // Fencing is not a failure of the container, so restart immediately regardless of the
            // policy.
            self.retry_at(w.now.mono, w);
        } else if self.retry.is_none() {
            let ended = Ended { attempt: self.status.attempt, phase: self.status.phase, blameless: self.run.blameless };
            match self.history.verdict(&spec.task.restart, ended, w.now.mono) {
                Verdict::GiveUp => self.status.standing = Standing::GivenUp,
                Verdict::After(delay) => self.retry_at(w.now.mono + delay, w),
            }
        }
        if !self.can_act(w) || self.retry.is_none_or(|at| at > w.now.mono) {
            return false;
        }
        if self.run.stopped_in == Some(w.observations)
            && matches!(self.current(w.containers).map(|c| &c.state), Some(ContainerState::Running { .. }))
        {
            // The container was just stopped. Wait until a listing shows it as exited, so that it
            // is kept for its logs.
            self.look = Some(w.observations);
            return false;
        }
        self.begin_attempt(w);
        true
    }

    pub(super) fn retry_at(&mut self, at: Mono, w: &World<'_>) {
        self.retry = Some(at);
        self.status.retry_at = Some(w.now.wall_at(at));
    }

    fn begin_attempt(&mut self, w: &mut World<'_>) {
        // Publish the failure before the next attempt replaces the status.
        self.say(w);
        // An exited container is kept for its logs. See `queue_stale_containers`.
        let has_ended = matches!(self.current(w.containers).map(|c| &c.state), Some(ContainerState::Exited { .. }));
        if let Some(name) = self.container_name(w).filter(|_| self.run.exists && !has_ended) {
            self.litter.insert(name, w.now.mono);
        }
        self.history.note_restart(self.run.blameless, w.now.mono);
        // If the container was created, the image is already present.
        let must_pull = self.status.phase == TaskPhase::Rejected && !self.run.made;
        self.next_attempt(self.status.attempt.saturating_add(1), w);
        self.run = Run { must_pull, ..Run::default() };
        self.retry = None;
        self.step = Step::Pull;
        self.collect_litter(w);
    }

    /// Moves the current status into the list of past attempts and starts a `Preparing` status for
    /// `attempt`.
    pub(super) fn next_attempt(&mut self, attempt: u32, w: &World<'_>) {
        let old = TaskStatus::new(self.id, self.status.node, w.now.wall);
        let old = std::mem::replace(&mut self.status, old);
        self.status.past = old.past;
        if old.phase > TaskPhase::Assigned {
            self.status.past.push(PastAttempt {
                attempt: old.attempt,
                phase: old.phase,
                since: old.since,
                error: old.error,
                exit_code: old.exit_code,
                container_id: old.container_id,
            });
        }
        let too_many = self.status.past.len().saturating_sub(MAX_PAST_ATTEMPTS);
        self.status.past.drain(..too_many);
        self.status.attempt = attempt;
        self.status.phase = TaskPhase::Preparing;
        self.status.message = "preparing".to_owned();
    }
}
