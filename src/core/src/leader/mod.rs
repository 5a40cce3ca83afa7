//! The leader's work: catching up, committing writes, planning, and granting run permits.
//!
//! A new leader first reads all records from a majority of the voters. It then plans and writes
//! decisions under its term, and only while it holds the lease (R5).

mod clock_check;
mod commits;
mod former_nodes;
mod garbage;
mod key_rotation;
mod permits;
mod planner;
mod voter_sync;

use crate::canary::CanaryMonitor;
use crate::cluster::{ClusterState, Members};
use crate::io::Notice;
use crate::outbox::Outbox;
use clock_check::ClockCheck;
use commits::Commits;
use garbage::GarbageCollector;
use key_rotation::KeyRotation;
use peer_lease::Lease;
use peer_model::ids::NodeId;
use peer_model::injected_bugs::{Bug, is_injected};
use peer_model::node::Liveness;
use peer_model::record::{Key, Term, Value};
use peer_model::rollout::Rollout;
use peer_model::time::{MonoTime, Now, earlier_deadline};
use peer_model::wire::message::{Message, TrafficReport};
use peer_network::allocator::Allocator;
use peer_orchestrator::Orchestrator;
use peer_store::Store;
use permits::PermitIssuer;
use planner::Planner;
use rand::RngExt;
use rand::rngs::ChaCha8Rng;
use std::collections::BTreeSet;
use std::time::Duration;
use voter_sync::VoterSync;

/// The leader's role. Its methods do nothing while this node is not the leader.
pub struct Leader {
    rebalance_delay: Duration,
    tombstone_retention: Duration,
    state: Option<Box<LeaderState>>,
}

/// State that exists only while this node is the leader.
struct LeaderState {
    term: Term,
    voter_sync: VoterSync,
    clock_check: ClockCheck,
    commits: Commits,
    garbage: GarbageCollector,
    key_rotation: KeyRotation,
    planner: Planner,
    canaries: CanaryMonitor,
    permit_issuer: PermitIssuer,
    /// True if a member may have to inherit the settings of a node from a restored backup.
    has_new_nodes: bool,
}

/// The result of [`Leader::step`].
#[derive(Default)]
pub struct Step {
    /// True if the step produced any output.
    pub progressed: bool,
    /// Responses to commit requests and permit requests. A recipient may be this node.
    pub responses: Vec<(NodeId, Message)>,
}

impl Leader {
    /// Creates the role of a node that does not lead yet. The durations are from [`crate::io::Timing`].
    pub fn new(rebalance_delay: Duration, tombstone_retention: Duration) -> Self {
        Self {
            rebalance_delay,
            tombstone_retention,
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
            let active = store
                .rollouts()
                .filter(|r| r.state.is_active() && !r.failed.is_empty());
            let reset = active.map(|r| Rollout {
                failed: BTreeSet::new(),
                ..r.clone()
            });
            let reset = reset
                .map(|r| (Key::Rollout(r.service), Some(Value::Rollout(r))))
                .collect();
            store.write(reset, term, now);
        }
        let down = members
            .detector
            .members()
            .filter(|member| member.liveness == Liveness::Down);
        let down = down.map(|member| (member.node, member.since)).collect();

        self.state = Some(Box::new(LeaderState {
            term,
            voter_sync: VoterSync::new(rng.random_range(1..u64::MAX), now.mono),
            clock_check: ClockCheck::new(store, now.mono),
            commits: Commits::default(),
            garbage: GarbageCollector::new(self.tombstone_retention),
            key_rotation: KeyRotation::new(),
            planner: Planner::new(
                term,
                Orchestrator::new(now.mono, down),
                Allocator::new(rng.random()),
                self.rebalance_delay,
            ),
            canaries: CanaryMonitor::default(),
            permit_issuer: PermitIssuer::new(rng.random_range(1..u64::MAX)),
            has_new_nodes: true,
        }));
    }

    /// Stops the leader's work after the lease was lost.
    pub fn stop(&mut self, term: Term, lease: &mut Lease, outbox: &mut Outbox) {
        outbox.notice(Notice::LeaseLost { term: term.round });
        self.state = None;
        lease.forbid_changes();
    }

    /// Returns true if this node is the leader and has caught up with a majority of the voters.
    pub fn is_ready(&self) -> bool {
        self.state
            .as_ref()
            .is_some_and(|state| state.voter_sync.is_caught_up())
    }

    /// Returns true if a plan is due, or waits only for the end of the cooldown.
    pub fn has_pending_plan(&self, now: MonoTime) -> bool {
        self.state
            .as_ref()
            .is_some_and(|state| state.planner.is_pending(now))
    }

    /// Returns when [`Leader::step`] must next run.
    pub fn deadline(&self) -> Option<MonoTime> {
        let state = self.state.as_ref()?;
        // The leader does not plan until it has caught up.
        let work = earlier_deadline(state.planner.deadline(), state.key_rotation.deadline());
        let work = earlier_deadline(work, state.canaries.deadline());
        earlier_deadline(
            state.voter_sync.deadline().or(work),
            state.permit_issuer.deadline(),
        )
    }

    /// Runs one step of the leader's work. Writes decisions to the store, and allows the lease to
    /// change the voter set when that is safe.
    pub fn step(
        &mut self,
        cluster: &mut ClusterState,
        rng: &mut ChaCha8Rng,
        outbox: &mut Outbox,
        now: Now,
    ) -> Step {
        // If the lease is not valid at this instant, make no decisions. A later `Output::Lost` from
        // the lease stops the leader.
        let state = self
            .state
            .as_deref_mut()
            .filter(|state| cluster.lease.held_term(now.mono) == Some(state.term));
        let Some(state) = state else {
            return Step::default();
        };
        let LeaderState {
            term,
            voter_sync,
            clock_check,
            commits,
            garbage,
            key_rotation,
            planner,
            canaries,
            permit_issuer,
            has_new_nodes,
            ..
        } = state;
        if clock_check.is_clock_wrong(cluster, outbox, now.mono) {
            outbox.warn(
                "giving up the lease: this node's clock or timestamps differ from those of the other voters by more than a day: correct the clock",
            );
            cluster.lease.resign(now.mono);
            return Step {
                progressed: true,
                responses: Vec::new(),
            };
        }
        if !voter_sync.catch_up(
            cluster.me(),
            cluster.lease.voter_set(),
            &mut cluster.store,
            now.mono,
        ) {
            return Step::default();
        }
        // The next plan must already use the inherited labels and availability.
        if std::mem::take(has_new_nodes) && former_nodes::pass_on_settings(cluster, now) {
            return Step {
                progressed: true,
                responses: Vec::new(),
            };
        }
        let mut responses = Vec::new();
        let confirmed = commits.step(*term, cluster, &mut responses, now);
        let voter_change_unblocked = voter_sync.check_baseline(cluster, now.mono);
        for (service, assessment) in canaries.step(*term, cluster, outbox, now) {
            planner.set_assessment(service, assessment);
        }
        let mut planned =
            planner.is_due(now.mono) && planner.plan(cluster, commits, rng, outbox, now);
        planned |= garbage.step(*term, cluster, now);
        planned |= key_rotation.step(*term, cluster, outbox, now);
        responses.extend(permit_issuer.respond(planner.permits(), cluster, now));
        Step {
            progressed: confirmed || planned || voter_change_unblocked || !responses.is_empty(),
            responses,
        }
    }

    /// Schedules the work that depends on a record.
    pub fn record_changed(&mut self, key: &Key) {
        let Some(state) = &mut self.state else { return };
        state.planner.record_changed(key);
        state.garbage.record_changed(key);
        state.canaries.record_changed(key);
        state.key_rotation.record_changed(key);
        state.has_new_nodes |= matches!(key, Key::NodeDescription(_));
        if matches!(key, Key::Task(_)) {
            state.permit_issuer.recheck();
        }
    }

    /// Schedules a plan of all services, because a node's liveness has changed.
    pub fn liveness_changed(&mut self) {
        if let Some(state) = &mut self.state {
            state.planner.cluster_changed();
            state.key_rotation.liveness_changed();
        }
    }

    /// Returns the changes that another plan would make now. Returns nothing if the leader is still
    /// catching up or a plan is already due.
    pub fn dry_run_plan(&self, cluster: &ClusterState, now: Now) -> Vec<String> {
        let held_term = cluster.lease.held_term(now.mono);
        let state = self
            .state
            .as_ref()
            .filter(|state| held_term == Some(state.term) && state.voter_sync.is_caught_up());
        state
            .map(|state| state.planner.dry_run(cluster, now))
            .unwrap_or_default()
    }

    /// Records that a member's complete response to the delta request `nonce` has been merged.
    pub fn delta_merged(&mut self, from: NodeId, nonce: u64) {
        if let Some(state) = &mut self.state {
            state.voter_sync.delta_merged(from, nonce);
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

    /// Records that a member's machine is up but its agent is not running.
    pub fn record_agent_missing(&mut self, node: NodeId, now: MonoTime) {
        if let Some(state) = &mut self.state {
            state.planner.permits().record_agent_missing(node, now);
        }
    }

    /// Adds a node's counts to the analysis of a canary release.
    pub fn handle_traffic(&mut self, from: NodeId, traffic: TrafficReport) {
        if let Some(state) = &mut self.state {
            state.canaries.handle_traffic(from, traffic);
        }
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
        let LeaderState {
            term,
            commits,
            clock_check,
            planner,
            permit_issuer,
            ..
        } = self.state.as_deref_mut()?;
        match message {
            Message::CommitRequest { key, after } => {
                commits.handle_request(from, key, after, now.mono)
            }
            Message::Committed(version) => planner.handle_committed(&version),
            Message::ClockResponse { wall } => {
                clock_check.handle_response(from, wall, cluster, now)
            }
            Message::RequestPermits {
                number,
                leadership_id,
                requests,
            } if cluster.lease.held_term(now.mono) == Some(*term) => {
                if leadership_id != permit_issuer.leadership_id() {
                    return Some(permit_issuer.response(number, Vec::new()));
                }
                let is_first = !planner.permits().has_report(from);
                let mut changed = planner
                    .permits()
                    .record_requests(from, number, requests, now.mono)?;
                if is_first {
                    // The report also shows that the node's other tasks are not running.
                    changed.extend(cluster.store.tasks_on(from).map(|task| task.id));
                }
                permit_issuer.recheck();
                changed
                    .into_iter()
                    .for_each(|task| planner.record_changed(&Key::TaskStatus(task)));
            }
            _ => {}
        }
        None
    }
}
