//! The wait of a started task for its own node's routes.
//!
//! Other nodes route to a task as soon as its status shows that it is ready. They may be faster than
//! the task's own node, which rejects the traffic until it has a rule for the new container. The
//! routing mesh retries a rejected TCP connection, but a rejected datagram is lost. Therefore only a
//! task with a published UDP port waits.

use super::state_machine::TaskMachine;
use super::{Output, TaskContext};
use peer_model::time::MonoTime;
use std::time::Duration;

/// After this time the task becomes ready anyway, so that a broken data plane blocks no update.
pub(super) const ROUTE_WAIT_TIMEOUT: Duration = Duration::from_secs(3);

/// The progress of one attempt's wait.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum RouteWait {
    #[default]
    NotStarted,
    Pending {
        deadline: MonoTime,
    },
    Finished,
}

impl RouteWait {
    pub fn deadline(self) -> Option<MonoTime> {
        match self {
            Self::Pending { deadline } => Some(deadline),
            Self::NotStarted | Self::Finished => None,
        }
    }
}

impl TaskMachine {
    /// Starts the wait of a running container if it needs one. Idempotent.
    pub(super) fn start_route_wait(&mut self, ctx: &mut TaskContext<'_>) {
        if self.attempt.route_wait == RouteWait::NotStarted && self.receives_datagrams() {
            ctx.outbox.queue.push_back(Output::AwaitRoutes(self.id));
            self.attempt.route_wait = RouteWait::Pending {
                deadline: ctx.now.mono + ROUTE_WAIT_TIMEOUT,
            };
        }
    }

    /// Returns true if the wait has started, and has neither ended nor timed out.
    pub(super) fn waits_for_routes(&self, ctx: &TaskContext<'_>) -> bool {
        let deadline = self.attempt.route_wait.deadline();
        deadline.is_some_and(|deadline| ctx.now.mono < deadline)
    }

    /// Ends the wait. A confirmation that arrives before its start is for an earlier attempt.
    pub(super) fn handle_routes_applied(&mut self) {
        if let RouteWait::Pending { .. } = self.attempt.route_wait {
            self.attempt.route_wait = RouteWait::Finished;
        }
    }

    fn receives_datagrams(&self) -> bool {
        self.assignment
            .as_ref()
            .is_some_and(|assignment| assignment.ingress && assignment.readiness.has_udp_port)
    }
}
