//! The leader's work: catching up, deciding commands, planning, and granting run permits.
//!
//! A term consists of a round number and the leader's node id. Tasks, addresses and rollouts are
//! not ordered records, and wait for no other disk.
//!
//! The orchestrator keeps the table of run permits, because its plans depend on it.
//! [`PermitIssuer`] decides the requests in that table.
//!
//! | Module | Responsibility |
//! |---|---|
//! | [`clock_check`] | Detects that this node's clock is wrong, so that it gives up the lease |
//! | [`voter_sync`] | Reads the voters' records, and waits for them before the voter set changes |
//! | [`former_nodes`] | Gives new nodes the settings of the nodes in a restored backup |
//! | [`controllers`] | Lists the [controllers](crate::machinery::controller), and runs them in order |
//! | [`tasks`], [`planner`] | The controller that runs a plan of the tasks and their addresses |
//! | [`garbage`] | The controller that deletes unused records |
//! | [`commands`] | The controller that decides the requests of operators |
//! | [`permits`] | Responds to requests for run permits |
//!
//! # Terms
//!
//! - The *baseline* is the set of unordered records that the leader had when it caught up, or
//!   when the voter set last changed. A majority must have them before the next change (R6).
//! - The *leadership id* is a random number that a permit request must repeat. A node learns it
//!   only from this leader's response, so a request that has it was sent during this term.
//!
//! # Invariants
//!
//! - A new leader catches up before its first decision: it commits an entry, and with it all
//!   earlier ones, and it reads the other records from a majority of the voters (lease rule R5).
//! - The leader appends an entry only while none of its own is uncommitted.
//! - Every step first checks that this node still holds the lease.
//! - Decisions are written under the leader's term, so those of a later leader replace them.
//! - A new leader continues from the replicated records alone. Only the count of this node's
//!   handovers survives a term.

mod clock_check;
mod commands;
mod controllers;
mod failing_disks;
mod former_nodes;
mod garbage;
mod permits;
mod planner;
mod tasks;
mod voter_sync;

use crate::machinery::controller::{Context, Notification};
use crate::machinery::routing::Restrictions;
use crate::state::cluster::{ClusterState, Members};
use crate::state::consensus;
use crate::state::io::Notice;
use crate::state::outbox::Outbox;
use clock_check::ClockCheck;
use commands::{CommandDecider, Handovers};
use controllers::Controllers;
use peer_lease::Lease;
use peer_model::https::AcmeJob;
use peer_model::ids::NodeId;
use peer_model::injected_bugs::{Bug, is_injected};
use peer_model::nodes::Liveness;
use peer_model::record::{Key, Term, Value};
use peer_model::services::rollout::Rollout;
use peer_model::time::{MonoTime, Now, earlier_deadline};
use peer_model::wire::message::{Message, PermitRequest};
use peer_network::allocator::Allocator;
use peer_orchestrator::Orchestrator;
use peer_store::Store;
use permits::PermitIssuer;
use planner::Planner;
use rand::RngExt;
use rand::rngs::ChaCha8Rng;
use std::collections::BTreeSet;
use std::time::Duration;
use tasks::TaskController;
use voter_sync::VoterSync;

/// The leader's role. Its methods do nothing while this node is not the leader.
pub struct Leader {
    rebalance_delay: Duration,
    tombstone_retention: Duration,
    /// How often this node has given up the lease for a command that removes or demotes it.
    handovers: Handovers,
    /// `None` while this node is not the leader.
    state: Option<Box<LeaderState>>,
}

/// State that exists only while this node is the leader.
struct LeaderState {
    term: Term,
    voter_sync: VoterSync,
    clock_check: ClockCheck,
    /// True once an entry of this term is committed.
    has_committed: bool,
    controllers: Controllers,
    permit_issuer: PermitIssuer,
}

/// The result of [`Leader::step`].
#[derive(Default)]
pub struct Step {
    /// True if the step produced any output.
    pub progressed: bool,
    /// Responses to permit requests. A recipient may be this node.
    pub responses: Vec<(NodeId, Message)>,
}

impl Leader {
    /// Creates the role of a node that does not lead yet. The durations are those of
    /// [`crate::state::io::Timing`].
    pub fn new(rebalance_delay: Duration, tombstone_retention: Duration) -> Self {
        Self {
            rebalance_delay,
            tombstone_retention,
            handovers: Handovers::default(),
            state: None,
        }
    }

    /// Starts the leader's work after this node has acquired the lease.
    pub fn start(
        &mut self,
        term: Term,
        store: &mut Store,
        members: &Members,
        rng: &mut ChaCha8Rng,
        outbox: &mut Outbox,
        now: Now,
    ) {
        outbox.notice(Notice::LeaseAcquired { term: term.round });
        if is_injected(Bug::NewLeaderResetsFailures) {
            reset_rollout_failures(store, term, now);
        }

        let down_since = members
            .others()
            .filter(|member| member.liveness == Liveness::Down)
            .map(|member| (member.node, member.since))
            .collect();

        let voter_sync = VoterSync::new(rng.random_range(1..u64::MAX), now.mono);
        let planner = Planner::new(
            term,
            Orchestrator::new(now.mono, down_since),
            Allocator::new(rng.random()),
            self.rebalance_delay,
        );
        let controllers = Controllers::new(
            TaskController::new(planner),
            CommandDecider::new(self.handovers),
            self.tombstone_retention,
        );

        self.state = Some(Box::new(LeaderState {
            term,
            voter_sync,
            clock_check: ClockCheck::new(store, now.mono),
            has_committed: false,
            controllers,
            permit_issuer: PermitIssuer::new(rng.random_range(1..u64::MAX)),
        }));
    }

    /// Stops the leader's work after the lease was lost.
    pub fn stop(&mut self, term: Term, lease: &mut Lease, outbox: &mut Outbox) {
        outbox.notice(Notice::LeaseLost { term: term.round });
        if let Some(mut state) = self.state.take() {
            self.handovers = state.controllers.commands.handovers;
            for controller in state.controllers.iter_mut() {
                controller.stop(outbox);
            }
        }
        lease.forbid_changes();
    }

    /// Returns true if this node is the leader and has caught up with a majority of the voters.
    pub fn is_ready(&self) -> bool {
        self.state
            .as_ref()
            .is_some_and(|state| state.is_caught_up())
    }

    /// Returns the jobs that this node's ACME client should run to get certificates.
    pub fn acme_jobs(&self) -> &[AcmeJob] {
        match &self.state {
            Some(state) => state.controllers.acme.jobs(),
            None => &[],
        }
    }

    /// Returns true if a plan is due, or waits only for the short pause that separates two plans.
    ///
    /// The simulator uses this to check the leader's decisions only when they reflect all changes.
    pub fn has_pending_plan(&self, now: MonoTime) -> bool {
        self.state
            .as_ref()
            .is_some_and(|state| state.controllers.tasks.planner.is_pending(now))
    }

    /// Returns when [`Leader::step`] must next run.
    pub fn deadline(&self) -> Option<MonoTime> {
        let state = self.state.as_ref()?;

        // All other work waits until the leader has caught up.
        if !state.is_caught_up() {
            let catch_up_at = state.voter_sync.deadline();
            return earlier_deadline(catch_up_at, state.permit_issuer.deadline());
        }

        let controllers = state.controllers.iter();
        let work_at = controllers
            .filter_map(|controller| controller.deadline())
            .min();
        earlier_deadline(work_at, state.permit_issuer.deadline())
    }

    /// Runs one step of the leader's work. Writes decisions to the store, and allows the lease to
    /// change the voter set when that is safe.
    pub fn step(
        &mut self,
        cluster: &mut ClusterState,
        restrictions: &Restrictions,
        rng: &mut ChaCha8Rng,
        outbox: &mut Outbox,
        now: Now,
    ) -> Step {
        let Some(state) = self.state.as_deref_mut() else {
            return Step::default();
        };

        // The lease may have expired at this instant. A later `Output::Lost` stops the leader.
        if !state.holds_lease(cluster, now.mono) {
            return Step::default();
        }

        if state
            .clock_check
            .detect_wrong_clock(cluster, outbox, now.mono)
        {
            outbox.warn(
                "giving up the lease: this node's clock or timestamps differ from those of the \
                 other voters by more than a day: correct the clock",
            );
            cluster.lease.resign(now.mono);
            return Step::progress();
        }

        let mut context = Context {
            term: state.term,
            cluster,
            restrictions,
            rng,
            outbox,
            now,
        };
        state.step(&mut context)
    }

    /// Schedules the work that depends on the record of `key`, which was written or deleted.
    pub fn record_changed(&mut self, key: &Key) {
        let Some(state) = &mut self.state else { return };

        for controller in state.controllers.iter_mut() {
            controller.record_changed(key);
        }
        state.permit_issuer.record_changed(key);
    }

    /// Passes an input that is not a record to all controllers.
    pub fn notify(&mut self, notification: Notification) {
        let Some(state) = &mut self.state else { return };

        for controller in state.controllers.iter_mut() {
            controller.notify(&notification);
        }
    }

    /// Returns the changes that another plan would make now. Returns nothing if the leader is still
    /// catching up or a plan is already due.
    ///
    /// The simulator uses this to check that a plan leaves nothing for the next one to do.
    pub fn dry_run_plan(&self, cluster: &ClusterState, now: Now) -> Vec<String> {
        let Some(state) = &self.state else {
            return Vec::new();
        };
        if !state.holds_lease(cluster, now.mono) || !state.is_caught_up() {
            return Vec::new();
        }

        state.controllers.tasks.planner.dry_run(cluster, now)
    }

    /// Counts a member towards the catch-up. Its complete response to the request for records with
    /// the id `nonce` has been merged into the store.
    pub fn delta_merged(&mut self, from: NodeId, nonce: u64) {
        if let Some(state) = &mut self.state {
            state.voter_sync.delta_merged(from, nonce);
        }
    }

    /// Like [`Leader::delta_merged`], for a response of which the store has rejected a part.
    pub fn delta_rejected(&mut self, from: NodeId, nonce: u64, now: MonoTime) {
        if let Some(state) = &mut self.state {
            state.voter_sync.delta_rejected(from, nonce, now);
        }
    }

    /// Blocks further changes of the voter set until a majority has all current records. Called
    /// whenever a voter set is committed, including the first one of a term.
    pub fn reset_baseline(&mut self, store: &Store, lease: &mut Lease) {
        if let Some(state) = &mut self.state {
            state.voter_sync.reset_baseline(store);
            lease.forbid_changes();
        }
    }

    /// Returns the voters that the next change of the voter set is waiting for.
    pub fn lagging_voters(&self, cluster: &ClusterState) -> Vec<NodeId> {
        self.state
            .as_ref()
            .map(|state| state.voter_sync.lagging_voters(cluster))
            .unwrap_or_default()
    }

    /// Handles a message for the leader. Requests are recorded for a later step, even while the
    /// leader is still catching up. Returns an immediate response if a permit request lacks the
    /// current leadership id.
    pub fn handle_message(
        &mut self,
        from: NodeId,
        message: Message,
        cluster: &ClusterState,
        now: Now,
    ) -> Option<Message> {
        let state = self.state.as_deref_mut()?;
        match message {
            Message::ClockResponse { wall } => {
                state.clock_check.handle_response(from, wall, cluster, now)
            }
            Message::RequestPermits {
                number,
                leadership_id,
                requests,
            } if state.holds_lease(cluster, now.mono) => {
                // The request may predate this term. An empty response gives the sender the
                // current id, with which it repeats the request.
                if leadership_id != state.permit_issuer.leadership_id() {
                    return Some(state.permit_issuer.response(number, Vec::new()));
                }

                state.handle_permit_requests(from, number, requests, &cluster.store, now.mono);
            }
            _ => {}
        }
        None
    }
}

impl LeaderState {
    /// Returns true if the lease of this term is valid at `now`.
    fn holds_lease(&self, cluster: &ClusterState, now: MonoTime) -> bool {
        cluster.lease.held_term(now) == Some(self.term)
    }

    /// Returns true if this leader has every committed entry, and the records of a majority.
    fn is_caught_up(&self) -> bool {
        self.has_committed && self.voter_sync.is_caught_up()
    }

    /// Continues the catch-up, and then makes the decisions. The leader must hold the lease.
    fn step(&mut self, context: &mut Context<'_>) -> Step {
        let cluster = &mut *context.cluster;

        // This is the first entry of a term, and the first one under each new voter set.
        if let Some(voter_set) = consensus::unrecorded_voter_set(&cluster.lease, &cluster.log) {
            let change = (Key::VoterSet, Some(Value::VoterSet(voter_set.clone())));
            context.append(vec![change]);
            return Step::progress();
        }

        // `is_leading` means more than elected: an entry of this term has been applied.
        self.has_committed = cluster.log.is_leading();
        self.voter_sync.catch_up(
            cluster.me(),
            cluster.lease.voter_set(),
            &mut cluster.store,
            context.now.mono,
        );
        if !self.is_caught_up() {
            return Step::default();
        }

        self.decide(context)
    }

    /// Makes all decisions that are due. The leader must hold the lease and must have caught up.
    fn decide(&mut self, context: &mut Context<'_>) -> Step {
        let now = context.now;
        let mut progressed = self.voter_sync.check_baseline(context.cluster, now.mono);

        progressed |= self.controllers.step(context);
        // An entry is appended only in a step in which no other work has made progress.
        if !progressed && context.cluster.log.can_append() {
            progressed = self.controllers.append_entry(context);
        }

        let permits = self.controllers.tasks.planner.permits();
        let responses = self.permit_issuer.respond(permits, context.cluster, now);

        Step {
            progressed: progressed || !responses.is_empty(),
            responses,
        }
    }

    /// Stores a node's permit requests for the next step. They also report which of its tasks may
    /// be running, so the slots whose report has changed are planned again.
    fn handle_permit_requests(
        &mut self,
        from: NodeId,
        number: u64,
        requests: Vec<PermitRequest>,
        store: &Store,
        now: MonoTime,
    ) {
        let planner = &mut self.controllers.tasks.planner;
        let permits = planner.permits();
        let is_first_report = !permits.has_report(from);
        let Some(mut changed) = permits.record_requests(from, number, requests, now) else {
            // A later request has overtaken this one.
            return;
        };

        // The first report also shows that the node's other tasks are not running.
        if is_first_report {
            changed.extend(store.tasks_on(from).map(|task| task.id));
        }

        self.permit_issuer.recheck();
        for task in changed {
            planner.record_changed(&Key::TaskStatus(task));
        }
    }
}

impl Step {
    /// Returns the result of a step that has changed something, and has no responses.
    fn progress() -> Self {
        Self {
            progressed: true,
            responses: Vec::new(),
        }
    }
}

/// Implements [`Bug::NewLeaderResetsFailures`]: clears the failures of all active rollouts.
fn reset_rollout_failures(store: &mut Store, term: Term, now: Now) {
    let mut changes = Vec::new();
    for rollout in store.rollouts() {
        if rollout.state.is_active() && !rollout.failed.is_empty() {
            let reset = Rollout {
                failed: BTreeSet::new(),
                ..rollout.clone()
            };
            changes.push((Key::Rollout(reset.service), Some(Value::Rollout(reset))));
        }
    }
    store.write(changes, term, now);
}
