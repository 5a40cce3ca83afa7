//! Runs the [planner of certificates](crate::features::https::planner) on the leader, whenever its
//! result may have changed. That result, a *plan*, has changes for the command log, and the jobs
//! that the agent must carry out at the certificate authority.

use crate::features::https::{WallTimer, planner};
use crate::machinery::controller::{Context, Controller, Notification};
use crate::state::outbox::Outbox;
use crate::state::work::WorkKind;
use peer_model::https::AcmeJob;
use peer_model::record::Key;
use peer_model::time::MonoTime;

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

    /// Returns the jobs of the latest plan.
    pub fn jobs(&self) -> &[AcmeJob] {
        &self.jobs
    }
}

impl Controller for AcmeScheduler {
    fn record_changed(&mut self, key: &Key) {
        self.is_plan_due |= key.is_tls();
    }

    fn notify(&mut self, notification: &Notification) {
        self.is_plan_due |= matches!(notification, Notification::RouteHostsChanged);
    }

    fn deadline(&self) -> Option<MonoTime> {
        self.timer.deadline()
    }

    /// Schedules a plan if the previous one has expired.
    fn step(&mut self, context: &mut Context<'_>) -> bool {
        if self.timer.take_expired(context.now) {
            self.is_plan_due = true;
        }
        false
    }

    /// Plans if that is due, announces changed jobs, and appends the changes.
    fn append_entry(&mut self, context: &mut Context<'_>) -> bool {
        if !std::mem::take(&mut self.is_plan_due) {
            return false;
        }

        let plan = planner::plan(context.cluster, context.term, context.now.wall);
        self.timer = WallTimer::new(plan.wake_at, context.now);
        if plan.jobs != self.jobs {
            self.jobs = plan.jobs;
            context.outbox.announce_work(WorkKind::Certificates);
        }
        context.append(plan.changes)
    }

    /// Announces that the jobs end with the term.
    fn stop(&mut self, outbox: &mut Outbox) {
        if !self.jobs.is_empty() {
            outbox.announce_work(WorkKind::Certificates);
        }
    }
}
