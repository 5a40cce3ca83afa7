//! The interface of the leader's controllers.
//!
//! A *controller* does the leader's work for one feature, after a change or at a deadline. It
//! exists for one term. The list in `leader::controllers` determines the order in which they run.
//!
//! # Invariants
//!
//! - [`Controller::step`] and [`Controller::append_entry`] run only while this node holds the lease
//!   and has caught up.
//! - A controller starts from the replicated records alone, so its first step must check all of
//!   them.

use crate::machinery::routing::Restrictions;
use crate::state::cluster::{Changes, ClusterState};
use crate::state::entries;
use crate::state::outbox::Outbox;
use peer_model::ids::NodeId;
use peer_model::record::{Key, Term};
use peer_model::time::{MonoTime, Now};
use peer_model::wire::message::TrafficReport;
use rand::rngs::ChaCha8Rng;

/// The leader's work for one feature.
pub trait Controller: Send + Sync {
    /// Schedules the work that depends on the record of `key`, which was written or deleted.
    fn record_changed(&mut self, key: &Key);

    /// Schedules the work that depends on an input which is not a record.
    fn notify(&mut self, _notification: &Notification) {}

    /// Returns when [`Controller::step`] must next run. It also runs after every event.
    fn deadline(&self) -> Option<MonoTime>;

    /// Handles the deadline if it has passed, and does the work that need not wait for the log.
    /// Returns true if it has written records. The leader then repeats the step before it calls
    /// [`Controller::append_entry`], so that all controllers have seen them.
    ///
    /// It must clear or advance a deadline that has passed, even if the work has to wait for
    /// [`Controller::append_entry`]. The driver would otherwise wake the core without a pause.
    fn step(&mut self, context: &mut Context<'_>) -> bool;

    /// Does the work that is due and may need an entry of the command log. Appends at most one
    /// entry. Returns true if it has changed the log, the records or the lease.
    ///
    /// It runs only while no entry is uncommitted, and no earlier controller has returned true. It
    /// therefore sees exactly the state that its entry changes.
    fn append_entry(&mut self, context: &mut Context<'_>) -> bool;

    /// Ends the work outside the core, because the term has ended.
    fn stop(&mut self, _outbox: &mut Outbox) {}
}

/// An input of the controllers that is not a record.
pub enum Notification {
    /// A member's liveness has changed.
    LivenessChanged,
    /// A member's machine was up at the time `at`, but its agent was not running.
    AgentMissing { node: NodeId, at: MonoTime },
    /// A node has reported at the time `at` that it cannot write to its disk.
    DiskFailing { node: NodeId, at: MonoTime },
    /// The hosts of the routes have changed.
    RouteHostsChanged,
    /// A node has sent its counts of a canary release.
    CanaryTraffic { from: NodeId, report: TrafficReport },
}

/// What a controller may use during one step of the leader.
pub struct Context<'a> {
    /// The term in which this node leads.
    pub term: Term,
    pub cluster: &'a mut ClusterState,
    /// The restrictions of ports that the nodes have applied.
    pub restrictions: &'a Restrictions,
    pub rng: &'a mut ChaCha8Rng,
    pub outbox: &'a mut Outbox,
    pub now: Now,
}

impl Context<'_> {
    /// Appends the leader's own changes of ordered records as one entry. Returns false, and appends
    /// nothing, if there are none. The log must have no uncommitted entry.
    pub fn append(&mut self, changes: Changes) -> bool {
        if changes.is_empty() {
            return false;
        }

        let stamp = entries::next_stamp(self.term, self.cluster, self.now);
        let log = &mut self.cluster.log;
        let changes = entries::encode_changes(changes, stamp, log.last().index + 1);
        log.append(changes, self.now.mono);
        true
    }
}
