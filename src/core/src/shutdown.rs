//! Shutdown of the agent, on request or because this node was removed from the cluster.

use crate::cluster::Members;
use crate::io::Effect;
use crate::local::LocalTasks;
use crate::outbox::Outbox;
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
        // A leader that missed the message would replace this node's tasks.
        members.detector.leave(&lease.voter_set().voters, now);
        self.deadline.get_or_insert(now + STOP_LINGER);
    }

    /// Makes the agent exit once it has stopped its containers, after this node was removed.
    pub fn await_removal(&mut self, now: MonoTime) {
        self.deadline.get_or_insert(now + REMOVAL_TIMEOUT);
    }

    /// Emits [`Effect::Stopped`] at the deadline, or as soon as a removed node has finished its
    /// work.
    pub fn check(
        &mut self,
        pending_writes: bool,
        members: &Members,
        local: &LocalTasks,
        outbox: &mut Outbox,
        now: MonoTime,
    ) {
        let Some(deadline) = self.deadline else {
            return;
        };
        // A node that accepted its own removal must replicate that write before it exits, because
        // no other node has it.
        let removal_complete =
            members.is_removed(members.me()) && local.worker.is_idle() && !pending_writes;
        if deadline <= now || (removal_complete && outbox.is_durable(outbox.last_persist())) {
            self.deadline = None;
            outbox.push(Effect::Stopped);
        }
    }
}
