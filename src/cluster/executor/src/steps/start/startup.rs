//! The step `Starting`: the wait between a container's start and its readiness for traffic.
//!
//! It has these stages:
//!
//! 1. A listing must show the container as running.
//! 2. Its health check must pass, if it has one.
//! 3. With a published UDP port, this node must forward to it (see `route_wait`).
//!
//! A healthy container then goes to the step `Serve`. One without a health check goes to `Probe`,
//! which waits for its ports. The attempt fails if the container exits, turns unhealthy, or misses
//! the deadline of stage 1 or 2.

use crate::TaskContext;
use crate::state_machine::{Flow, Step, TaskMachine};
use crate::status::AttemptError;
use peer_model::engine::{ContainerState, Health};
use peer_model::injected_bugs::{Bug, is_injected};
use peer_model::limits::START_TIMEOUT;
use peer_model::tasks::TaskPhase;
use peer_model::time::MonoTime;
use std::time::Duration;

/// Interval between listings while a started container has not been observed in the expected state.
const POLL_INTERVAL: Duration = Duration::from_secs(15);

/// Delay before the first of those listings.
const FIRST_POLL_DELAY: Duration = Duration::from_secs(3);

/// The state of [`Step::Starting`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Startup {
    awaited: Awaited,
    /// The time at which the attempt fails if the container has not reached the `awaited` state.
    pub deadline: MonoTime,
    /// The time at which the task next requests a listing. See [`POLL_INTERVAL`].
    pub next_poll_at: MonoTime,
    /// The container has been observed as paused.
    was_paused: bool,
}

/// The state that a started container must reach next.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Awaited {
    /// A listing must show the container as running.
    Running,
    /// The container runs, and its health check must pass.
    Healthy,
}

impl TaskMachine {
    pub(crate) fn enter_starting(&mut self, ctx: &TaskContext<'_>) {
        self.attempt.container.record_started();
        self.ops.reset_tries();
        self.step = Step::Starting(Startup {
            awaited: Awaited::Running,
            deadline: ctx.now.mono + START_TIMEOUT,
            next_poll_at: ctx.now.mono + FIRST_POLL_DELAY,
            was_paused: false,
        });
    }

    /// Waits until a started container is listed as running, and passes its health check if it has
    /// one.
    pub(crate) fn step_starting(
        &mut self,
        mut startup: Startup,
        ctx: &mut TaskContext<'_>,
    ) -> Flow {
        self.advance_phase(TaskPhase::Starting, "starting", ctx);
        if !ctx.engine_ready || self.ops.awaits_listing() {
            return Flow::Wait;
        }

        if self.is_listed_as_running(ctx) && is_injected(Bug::ReadyBeforeHealthy) {
            self.enter_serve(ctx);
            return Flow::Continue;
        }

        // `None` means that the container is not listed as running. `Some(Health::None)` means that
        // it runs and has no health check.
        let mut health = match self.container_state(ctx.containers) {
            Some(ContainerState::Running { health }) => Some(*health),
            _ => None,
        };
        if health == Some(Health::Paused) {
            startup.was_paused = true;
            self.step = Step::Starting(startup);
        }

        // After a pause, the engine ignores the check's start period, so "unhealthy" only means
        // "not healthy yet". The deadline still applies. In all other cases, an exited or unhealthy
        // container ends the attempt here.
        if startup.was_paused && health == Some(Health::Unhealthy) {
            health = Some(Health::Starting);
        } else if self.end_attempt_if_container_failed(ctx) {
            return Flow::Continue;
        }

        // The container passed stage 2, or has no health check. Stage 3 must come before the status
        // shows it as ready, because other nodes then send it traffic.
        let may_be_ready = matches!(health, Some(Health::Healthy | Health::None));
        if may_be_ready {
            self.start_route_wait(ctx);
            if self.waits_for_routes(ctx) {
                return Flow::Wait;
            }
        }

        match health {
            Some(Health::Healthy) => {
                // The ports count as closed until a probe has found them open.
                self.await_published_ports();
                self.enter_serve(ctx);
            }
            // Without a health check, the ports show whether the container is ready.
            Some(Health::None) if self.spec().is_some() => self.enter_probe(ctx),
            // The container is listed as running for the first time, and its check has not passed.
            Some(Health::Starting) if startup.awaited == Awaited::Running => {
                self.await_health(startup, ctx)
            }
            _ if ctx.now.mono >= startup.deadline => self.time_out_start(startup.awaited, ctx),
            _ => {
                self.poll_if_due(startup, ctx);
                return Flow::Wait;
            }
        }
        Flow::Continue
    }

    /// Extends the deadline of a running container to the time that its health check may take.
    fn await_health(&mut self, startup: Startup, ctx: &TaskContext<'_>) {
        self.record_container(ctx);
        self.status.message = "waiting for the health check".to_owned();

        let since = self.attempt.started_at.unwrap_or(ctx.now.mono);
        self.step = Step::Starting(Startup {
            awaited: Awaited::Healthy,
            deadline: since + self.health_wait(),
            ..startup
        });
    }

    fn time_out_start(&mut self, awaited: Awaited, ctx: &TaskContext<'_>) {
        let error = match awaited {
            Awaited::Running => format!("not running within {} s", START_TIMEOUT.as_secs()),
            Awaited::Healthy => format!("not healthy within {} s", self.health_wait().as_secs()),
        };
        self.end_attempt(TaskPhase::Failed, &AttemptError::other(error), ctx);
    }

    /// Requests a listing if the next one is due, in case an event of the engine was lost.
    fn poll_if_due(&mut self, startup: Startup, ctx: &mut TaskContext<'_>) {
        if ctx.now.mono < startup.next_poll_at {
            return;
        }

        ctx.outbox.list_requested = true;
        self.step = Step::Starting(Startup {
            next_poll_at: ctx.now.mono + POLL_INTERVAL,
            ..startup
        });
    }

    /// Returns how long after its start a container may take to become healthy.
    fn health_wait(&self) -> Duration {
        self.spec().map_or(START_TIMEOUT, |spec| {
            spec.health_timeout().max(START_TIMEOUT)
        })
    }
}
