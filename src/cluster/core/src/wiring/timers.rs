//! The timers of the components, and the periodic work.
//!
//! That work includes anti-entropy and [housekeeping](crate::wiring::housekeeping), which runs
//! every few seconds.

use crate::Core;
use crate::state::cluster::ClusterState;
use peer_model::problem::ConditionKind;
use peer_model::time::{MonoTime, Now};

impl Core {
    /// Runs the timers that are due, except for those that [`Core::make_decisions`] checks.
    ///
    /// The housekeeping timer covers two steps: [`Core::write_periodic_records`] and
    /// [`Core::run_housekeeping`]. As in [`Core::run_to_fixpoint`], changing the order of the steps
    /// changes every simulator run.
    pub(crate) fn handle_timers(&mut self, now: Now) {
        let is_housekeeping_due = self.housekeeping.deadline() <= now.mono;
        if is_housekeeping_due {
            self.write_periodic_records(now);
        }
        self.handle_component_deadlines(now);
        self.advance_machine_shutdown(now);

        // Anti-entropy does not slow down, and a removed node does not exit, while a client waits.
        let has_open_requests = !self.requests.is_empty();
        if self.anti_entropy.deadline() <= now.mono {
            self.start_anti_entropy_round(has_open_requests, now.mono);
        }
        if is_housekeeping_due {
            self.run_housekeeping(now);
        }

        let ClusterState { store, members, .. } = &self.cluster;
        let outbox = &mut self.outbox;
        self.pusher.relay(members, outbox, now.mono);
        self.deregistrations
            .send_requests(store, members, &self.local.executor, outbox, now);
        self.shutdown
            .check(has_open_requests, members, &self.local, outbox, now.mono);
    }

    fn advance_machine_shutdown(&mut self, now: Now) {
        let Some(steps) = &mut self.machine_shutdown else {
            return;
        };

        let executor = &mut self.local.executor;
        let is_finished = steps.advance(&self.cluster, executor, &mut self.outbox, now);
        if is_finished {
            self.machine_shutdown = None;
            let ClusterState { members, lease, .. } = &mut self.cluster;
            self.shutdown.stop(members, lease, now.mono);
        }
    }

    /// Brings this node's disk pressure record and its list of problems up to date.
    fn write_periodic_records(&mut self, now: Now) {
        // After this node's disk was restored from a snapshot, other nodes can send it a version of
        // the record that it wrote and lost. Replace that version if it is not the current state.
        self.disk_monitor.write(&mut self.cluster, now);

        let problems = self.query().observed_problems();
        self.description
            .set_observed_problems(problems, &mut self.cluster.store, now);

        let problems = Vec::from_iter(self.cluster.check_full_nodes());
        self.description.set_problems(
            ConditionKind::NoFullNode,
            problems,
            &mut self.cluster.store,
            &mut self.outbox,
            now,
        );
    }

    /// Runs the timers of the failure detector, the lease, the log, the executor, the outbox and
    /// the store.
    fn handle_component_deadlines(&mut self, now: Now) {
        let is_due = |deadline: Option<MonoTime>| deadline.is_some_and(|at| at <= now.mono);

        if is_due(self.cluster.members.detector.deadline()) {
            self.cluster.members.detector.handle_deadline(now.mono);
        }
        if is_due(self.cluster.lease.deadline()) {
            self.cluster.synchronize_consensus(now.mono);
            self.cluster.lease.handle_deadline(now.mono);
        }
        if is_due(self.cluster.log.deadline()) {
            self.cluster.synchronize_consensus(now.mono);
            self.cluster.log.handle_deadline(now.mono);
        }
        if is_due(self.local.executor.deadline()) {
            self.local.executor.handle_deadline(now);
        }

        self.outbox.handle_deadline(now.mono);
        self.cluster.store.handle_deadline(now.mono);
    }

    /// Starts anti-entropy, preferably with a voter whose acknowledgement this node waits for.
    fn start_anti_entropy_round(&mut self, has_open_requests: bool, now: MonoTime) {
        let awaited = self.leader.lagging_voters(&self.cluster);

        // `is_ahead` is true on a worker that has a record which the other nodes lack.
        let has_unreplicated_records = has_open_requests || self.resync.is_ahead();
        let ClusterState { store, members, .. } = &mut self.cluster;
        self.anti_entropy.start_round(
            &awaited,
            has_unreplicated_records,
            store,
            members,
            &mut self.rng,
            now,
        );
    }

    /// Runs the periodic cleanup, and stops the containers that have no task record.
    fn run_housekeeping(&mut self, now: Now) {
        self.housekeeping
            .run(&mut self.cluster, &mut self.rng, &mut self.outbox, now);
        self.disk_age.save_time(&mut self.outbox, now.wall);

        // An orphan is a container without a task record. The record may only be late, so the
        // container is stopped only if this node still lacks it when it is in sync after a grace
        // period.
        let orphans = &mut self.housekeeping.orphans;
        if self.leader.is_ready() {
            orphans.mark_in_sync(&self.cluster, now.mono);
        }
        orphans.stop_expired(&mut self.local.executor, &mut self.outbox, now);

        self.cluster.update_heartbeat_peers(now.mono);
    }
}
