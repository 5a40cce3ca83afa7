//! Runs the [planner of certificates](crate::https::planner) whenever its result may have changed.

use crate::cluster::ClusterState;
use crate::entries::Changes;
use crate::https::{WallTimer, planner};
use crate::io::Effect;
use crate::outbox::Outbox;
use peer_model::https::AcmeJob;
use peer_model::record::Term;
use peer_model::time::{MonoTime, Now};

/// Schedules the plans of one term, and keeps the jobs of the latest one.
pub struct AcmeScheduler {
    is_plan_due: bool,
    timer: WallTimer,
    jobs: Vec<AcmeJob>,
}

impl AcmeScheduler {
    /// Creates a scheduler whose first step is a plan.
    pub fn new() -> Self {
        Self {
            is_plan_due: true,
            timer: WallTimer::default(),
            jobs: Vec::new(),
        }
    }

    /// Schedules a plan, because a TLS record or the hosts of the routes have changed.
    pub fn schedule(&mut self) {
        self.is_plan_due = true;
    }

    /// Returns when [`AcmeScheduler::handle_deadline`] must next run.
    pub fn deadline(&self) -> Option<MonoTime> {
        self.timer.deadline()
    }

    /// Schedules a plan if the previous one has expired.
    pub fn handle_deadline(&mut self, now: Now) {
        if self.timer.take_expired(now) {
            self.schedule();
        }
    }

    /// Plans if that is due, passes the jobs to the issuer, and returns the changes to append.
    ///
    /// The caller must lead in `term`, and the log must have no uncommitted entry.
    pub fn step(
        &mut self,
        term: Term,
        cluster: &ClusterState,
        outbox: &mut Outbox,
        now: Now,
    ) -> Changes {
        if !std::mem::take(&mut self.is_plan_due) {
            return Changes::new();
        }

        let plan = planner::plan(cluster, term, now.wall);
        self.timer = WallTimer::new(plan.wake_at, now);
        if plan.jobs != self.jobs {
            self.jobs.clone_from(&plan.jobs);
            outbox.push_now(Effect::UpdateAcmeJobs(plan.jobs));
        }
        plan.changes
    }

    /// Ends all jobs, because the term has ended.
    pub fn stop(&self, outbox: &mut Outbox) {
        if !self.jobs.is_empty() {
            outbox.push_now(Effect::UpdateAcmeJobs(Vec::new()));
        }
    }
}
