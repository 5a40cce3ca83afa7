//! Shutdown of the agent, on request or because this node was removed from the cluster.
//!
//! Invariant: once a shutdown has a deadline, a later request does not move it.

use crate::state::cluster::Members;
use crate::state::io::Effect;
use crate::state::outbox::Outbox;
use crate::wiring::local::LocalTasks;
use peer_lease::Lease;
use peer_model::time::MonoTime;
use std::time::Duration;

/// How long a removed node may take to stop its containers before the agent exits.
pub const REMOVAL_TIMEOUT: Duration = Duration::from_secs(30);
/// The delay before the agent exits, so that the lease release and the leave message are still
/// sent.
const STOP_LINGER: Duration = Duration::from_millis(200);

/// The progress of a shutdown.
#[derive(Default)]
pub struct Shutdown {
    /// When the agent must exit at the latest. `None` unless it is shutting down.
    deadline: Option<MonoTime>,
}

impl Shutdown {
    /// Returns when the agent must exit at the latest, if it is shutting down.
    pub fn deadline(&self) -> Option<MonoTime> {
        self.deadline
    }

    /// Starts a graceful shutdown. The containers keep running.
    pub fn stop(&mut self, members: &mut Members, lease: &mut Lease, now: MonoTime) {
        lease.release(now);

        // The voters are notified first. A leader that missed the leave message would mark this
        // node as down and replace its tasks.
        members.detector.leave(&lease.voter_set().voters, now);

        self.deadline.get_or_insert(now + STOP_LINGER);
    }

    /// Makes the agent exit once it has stopped its containers, after this node was removed.
    pub fn await_removal(&mut self, now: MonoTime) {
        self.deadline.get_or_insert(now + REMOVAL_TIMEOUT);
    }

    /// Emits [`Effect::Stopped`] at the deadline, or as soon as a removed node has finished its
    /// work. `has_open_requests` is true while a client still waits for its reply.
    pub fn check(
        &mut self,
        has_open_requests: bool,
        members: &Members,
        local: &LocalTasks,
        outbox: &mut Outbox,
        now: MonoTime,
    ) {
        let Some(deadline) = self.deadline else {
            return;
        };

        // The removal must be on this node's disk, and its client must have the reply.
        let is_settled = !has_open_requests && outbox.is_durable(outbox.last_persist());
        let is_removed_and_idle = members.is_removed(members.me()) && local.executor.is_idle();
        let is_removal_complete = is_removed_and_idle && is_settled;

        if deadline <= now || is_removal_complete {
            self.deadline = None;
            outbox.push(Effect::Stopped);
        }
    }
}
