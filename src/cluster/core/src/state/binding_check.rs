//! Confirmation, after the agent has started, that this node's volume bindings are current. Tasks
//! on bound volumes wait for this check.
//!
//! The machine may have been restored from a snapshot that predates the move of a volume. Another
//! node's records prove nothing, because that node may have missed the move too. A barrier of the
//! command log does: it needs a quorum, and when it passes, this node has applied every committed
//! change.
//!
//! Restoring a machine reboots it. The first agent after each boot therefore waits for the barrier
//! without a time limit. If the quorum never returns, `peer cluster recover` ends that wait. A
//! later agent of the same boot waits for at most [`BINDING_CHECK_TIMEOUT`], because a task must
//! not depend on other nodes.

use crate::state::cluster::ClusterState;
use crate::state::disk;
use crate::state::outbox::Outbox;
use peer_model::limits::BINDING_CHECK_TIMEOUT;
use peer_model::probes;
use peer_model::time::MonoTime;

/// The id under which the command log reports this barrier. The ids of requests count up from zero,
/// and the request queue uses the highest one.
pub const BARRIER_TOKEN: u64 = u64::MAX - 1;

/// The confirmation for one run of the agent.
#[derive(Debug)]
pub struct BindingCheck {
    state: State,
    /// Identifies the machine's current boot, if the system can.
    machine_boot: Option<String>,
    /// True if an earlier run of the agent has confirmed the bindings since that boot.
    is_boot_confirmed: bool,
}

/// The progress of the confirmation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    /// The agent has just started.
    New,
    /// The barrier is open, and is expected to pass by this time.
    Waiting(MonoTime),
    /// The barrier is still open after that time, and the machine may have been restored.
    Overdue,
    /// The barrier has passed, but the tasks have not been updated yet.
    Passed,
    /// Tasks may start on their bound volumes.
    Ended,
}

impl BindingCheck {
    /// Creates the check. `confirmed_boot` is the stored value of [`disk::CONFIRMED_BOOT`].
    pub fn new(machine_boot: Option<String>, confirmed_boot: Option<&str>) -> Self {
        Self {
            state: State::New,
            is_boot_confirmed: confirmed_boot.is_some()
                && confirmed_boot == machine_boot.as_deref(),
            machine_boot,
        }
    }

    /// Returns true if tasks may start on their bound volumes.
    pub fn has_ended(&self) -> bool {
        self.state == State::Ended
    }

    /// Returns true if the wait is long enough to need an operator's attention.
    pub fn is_overdue(&self) -> bool {
        self.state == State::Overdue
    }

    /// Returns when [`BindingCheck::step`] must be called at the latest.
    pub fn deadline(&self) -> Option<MonoTime> {
        match self.state {
            State::Waiting(deadline) => Some(deadline),
            _ => None,
        }
    }

    /// Records that the barrier has passed.
    pub fn handle_barrier_passed(&mut self) {
        if matches!(self.state, State::Waiting(_) | State::Overdue) {
            probes::hit("a quorum confirmed the volume bindings after a restart");
            self.state = State::Passed;
        }
    }

    /// Starts or ends the wait. Returns true if the state has changed.
    pub fn step(&mut self, cluster: &mut ClusterState, outbox: &mut Outbox, now: MonoTime) -> bool {
        self.state = match self.state {
            State::New if needs_confirmation(cluster) => {
                cluster.log.barrier(BARRIER_TOKEN, now);
                State::Waiting(now + BINDING_CHECK_TIMEOUT)
            }
            State::New | State::Passed => {
                self.save_confirmation(outbox);
                State::Ended
            }
            State::Waiting(deadline) if deadline > now => return false,
            State::Waiting(_) if self.is_boot_confirmed => {
                cluster.log.cancel(BARRIER_TOKEN);
                State::Ended
            }
            State::Waiting(_) => State::Overdue,
            State::Overdue | State::Ended => return false,
        };
        true
    }

    fn save_confirmation(&self, outbox: &mut Outbox) {
        if !self.is_boot_confirmed
            && let Some(machine_boot) = &self.machine_boot
        {
            outbox.persist(vec![disk::put(disk::CONFIRMED_BOOT, machine_boot)]);
        }
    }
}

/// Returns true if this node has a bound volume, and another member could have moved it.
fn needs_confirmation(cluster: &ClusterState) -> bool {
    let me = cluster.me();
    let has_volume = cluster.store.volumes().any(|binding| binding.node == me);
    has_volume && cluster.members.others().next().is_some()
}
