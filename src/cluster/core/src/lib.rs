//! The sans-IO core of an agent. It combines membership, the store, the lease, the command log,
//! the orchestrator and the executor, which runs this node's containers.
//!
//! An event and the current time go in, and effects come out in order. Each component owns its
//! state and receives whatever else it needs as parameters. [`Core`] only connects them: it passes
//! an event to the responsible component, and then forwards outputs between the components until
//! none remain.
//!
//! # Invariants
//!
//! - The core never blocks, and it reads no clock, file or random device. The same events at the
//!   same times therefore produce the same effects.
//! - Every effect leaves through the `outbox`. It holds back an effect that reports state until
//!   that state is on disk.
//! - When [`Core::handle`] returns, every component has seen every change that the event caused.
//!
//! # Terms
//!
//! The glossary in `ARCHITECTURE.md` defines the common terms. This crate also uses these:
//!
//! - The *driver* runs the core and carries out its effects. It is the agent or the simulator.
//! - The *data plane* is the part of the agent that forwards traffic: the routing mesh for
//!   published ports and HTTP routes, and the router for cluster networks.
//! - A record's *stamp* (term, hybrid time, author) orders its versions. A write that needs no
//!   leader uses `Term::ZERO`.
//! - In the submodules' methods named `record_changed`, "record" is the noun. In other names, such
//!   as `record_activity`, it is the verb.
//! - A node sends its new records at once in a *push*, which may be lost.
//! - A node's *description* is the record with the facts and problems that it reports about itself.
//! - A leader has *caught up* once it has read all records of a majority of the voters.
//! - Every node *applies* an entry once that entry is committed.
//! - An *at-most-once* task runs only while its node has a run permit for it.
//! - A task is *live* if its desired state is `Ready` or `Running`.
//! - A deregistered task *drains*: it finishes its open connections before it is stopped.
//! - A service's *current* revision is the one that it should run.
//! - A *pre-start hook*, or *hook*, is a job that must succeed before a revision's tasks start.
//! - An *instant* is a time at which a schedule starts a run or a backup.
//! - To *open* a sealed value is to decrypt it.
//! - In the submodules, `is_injected(Bug::..)` enables an injected bug. It is false in production.
//! - R1 to R10, which the submodules cite, are the lease rules in `docs/internals/consensus.md`.
//!
//! # Layers
//!
//! A module imports only from its own layer and from the ones before it, and no modules import each
//! other in a circle. `scripts/lint` checks both.
//!
//! | Layer | Content |
//! |---|---|
//! | `state` | What this node has: the records, the lease, the log, and the driver's interface |
//! | `machinery` | What all features use: commands, permissions, controllers, queries and routing |
//! | `features` | One module for each thing that operators manage |
//! | `wiring` | What connects them: dispatch, the leader, replication and this node's tasks |

mod features;
mod machinery;
mod state;
#[cfg(test)]
mod tests;
mod wiring;

pub use features::cluster_backup::{InvalidBackup, restored_values};
pub use features::trust::autolock::Autolock;
pub use features::trust::commands::admission::ValidToken;
pub use features::{stacks, view};
pub use machinery::query::{Query, list_names};
pub use machinery::{cluster_events, permissions};
pub use peer_membership::select_neighbors;
pub use state::entries::decode_changes;
pub use state::{consensus, io, work};
pub use wiring::boot::BootError;
pub use wiring::{inspect, trace};

use features::{canary, https, trust};
use machinery::cluster_events::{ChangeTracker, ClusterEvent};
use machinery::{planning, query, routing};
use peer_model::stacks::Submission;
use peer_model::time::{MonoTime, Now};
use peer_model::trust::grant::Grant;
use rand::rngs::ChaCha8Rng;
use state::cluster::ClusterState;
use state::io::{Effect, Event};
use state::outbox;
use wiring::{housekeeping, leader, local, machine_shutdown, replication, requests, shutdown};

/// The state machine of one node. A driver feeds it [`Event`]s and carries out its [`Effect`]s.
pub struct Core {
    cluster: ClusterState,
    outbox: outbox::Outbox,
    /// The random number generator that the components share. Its seed is not secret.
    rng: ChaCha8Rng,

    /// Pushes this node's new records, and relays those of other nodes in a large cluster.
    pusher: replication::Pusher,
    anti_entropy: replication::AntiEntropy,
    /// On a worker, reverts the records that no full node has.
    resync: replication::Resync,
    /// Keeps the records of a disk that is older than the tombstones from spreading.
    disk_age: replication::DiskAge,

    /// The accepted requests that have no reply yet.
    requests: requests::OpenRequests,

    leader: leader::Leader,
    provisional: planning::ProvisionalReplicas,

    /// This node's executor, and the keys that decrypt its tasks' secrets.
    local: local::LocalTasks,
    /// The record in which this node describes itself: its address, resources and engine.
    description: local::LocalDescription,
    disk_monitor: local::DiskMonitor,
    /// Requests the run permits of this node's tasks from the leader.
    permits: local::PermitClient,

    routes: routing::Routes,
    /// Passes the certificates of the routes to the data plane.
    certificates: https::CertificatePublisher,
    /// Opens the secrets and configs that the rules of the routes need.
    route_files: https::files::RouteFiles,
    /// Sends this node's traffic counts of canary releases to the leader.
    traffic: canary::TrafficReporter,
    /// Passes the members' keys and roles to the transport.
    roster: trust::roster::RosterPublisher,
    deregistrations: routing::Deregistrations,

    housekeeping: housekeeping::Housekeeping,
    shutdown: shutdown::Shutdown,
    machine_shutdown: Option<machine_shutdown::MachineShutdown>,
    changes: ChangeTracker,
    status_ages: query::StatusAges,
    /// True once this generation has completed anti-entropy with a full node.
    is_synchronized: bool,
    /// The time of the latest event. Queries use it as the current time.
    last_now: Now,
}

impl Core {
    /// Returns a read-only view of the cluster for the API.
    pub fn query(&self) -> Query<'_> {
        Query {
            cluster: &self.cluster,
            routes: &self.routes,
            executor: &self.local.executor,
            binding_check: &self.local.binding_check,
            disk_space: self.disk_monitor.latest(),
            outbox: &self.outbox,
            queue: &self.requests.queue,
            changes: &self.changes,
            status_ages: &self.status_ages,
            acme_jobs: self.leader.acme_jobs(),
            now: self.last_now,
        }
    }

    /// Validates a release against this node's records, as the leader would. It changes no record.
    /// `grant` has the client's rights, unless it is an administrator.
    pub fn plan_release(
        &mut self,
        stack: &str,
        submission: &Submission,
        draft: &stacks::draft::Draft,
        grant: Option<Grant>,
    ) -> stacks::plan::Plan {
        let now = self.last_now;
        stacks::plan::of_submission(stack, submission, draft, grant, &mut self.cluster, now)
    }

    /// Returns a read-only view of the internal state for invariant checkers.
    pub fn inspect(&self) -> inspect::Inspector<'_> {
        inspect::Inspector { core: self }
    }

    /// Returns a counter that increases whenever a record, a node's liveness or the lease changes.
    /// Two things in the views can change without increasing the counter: lease grants to another
    /// node, and the log's position.
    pub fn change_count(&self) -> u64 {
        self.changes.count()
    }

    /// Starts recording [`ClusterEvent`]s, the changes that `docker events` shows, for
    /// [`Core::take_events`]. They are unrelated to the [`Event`]s that the driver passes in. Call
    /// this directly after [`Core::boot`].
    pub fn enable_event_recording(&mut self, now: Now) {
        self.changes
            .enable_events(&self.cluster, self.last_now.mono, now);
    }

    /// Returns the cluster events since the last call, oldest first. Returns nothing if recording
    /// is off.
    pub fn take_events(&mut self, now: Now) -> Vec<ClusterEvent> {
        self.changes
            .take_events(&self.cluster, self.last_now.mono, now)
    }

    /// Returns when the driver must next send [`Event::Wake`].
    pub fn deadline(&self) -> Option<MonoTime> {
        let deadlines = [
            self.cluster.members.detector.deadline(),
            self.cluster.lease.deadline(),
            self.cluster.log.deadline(),
            self.cluster.store.deadline(),
            self.outbox.deadline(),
            self.pusher.deadline(),
            Some(self.anti_entropy.deadline()),
            self.requests.deadline(),
            self.leader.deadline(),
            self.provisional.deadline(),
            self.local.sync_deadline(),
            self.local.binding_check.deadline(),
            self.local.keys.deadline(),
            self.local.executor.deadline(),
            self.permits.deadline(),
            self.traffic.deadline(),
            self.certificates.deadline(),
            self.route_files.deadline(),
            self.deregistrations.deadline(),
            Some(self.housekeeping.deadline()),
            self.shutdown.deadline(),
            self.machine_shutdown.as_ref().map(|steps| steps.deadline()),
        ];
        deadlines.into_iter().flatten().min()
    }

    /// Returns the next effect. The driver must drain all effects after [`Core::boot`] and after
    /// each [`Core::handle`].
    pub fn poll_effect(&mut self) -> Option<Effect> {
        loop {
            match self.outbox.poll()? {
                // A failing disk delayed this operation until the executor abandoned it.
                Effect::Engine { op, .. } if !self.local.executor.is_awaiting(op) => {}
                effect => return Some(effect),
            }
        }
    }

    /// Processes one event and all timers that are due at `now`.
    pub fn handle(&mut self, event: Event, now: Now) {
        self.last_now = now;
        let change_count = self.changes.count();

        self.handle_event(event, now);
        self.handle_timers(now);
        self.run_to_fixpoint(now);

        // After a change, anti-entropy returns to its normal rate. The leader or the voters may be
        // others now, whose lease messages serve the failure detector as heartbeats.
        if self.changes.count() != change_count {
            self.anti_entropy.record_activity(now.mono);
            self.cluster.update_heartbeat_peers(now.mono);
        }
    }
}
