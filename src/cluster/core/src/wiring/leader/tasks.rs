//! The leader's controller of tasks. It runs the [planner](super::planner), which decides the
//! tasks, after it has prepared two inputs: the analysis of canary releases, and the settings that
//! new nodes inherit from [former nodes](super::former_nodes).

use super::former_nodes;
use super::planner::Planner;
use crate::features::canary::CanaryMonitor;
use crate::features::volumes::standby::planner::StandbyPlanner;
use crate::machinery::controller::{Context, Controller, Notification};
use peer_model::record::Key;
use peer_model::time::{MonoTime, earlier_deadline};

/// Decides the tasks and their addresses during one term.
pub struct TaskController {
    pub planner: Planner,
    canaries: CanaryMonitor,
    /// It is a part of this controller, because a failover depends on the planner's run permits.
    standbys: StandbyPlanner,
    /// True at the start of the term, and after a node's description has changed. That node may be
    /// new, and may have the hostname of a node in a restored backup. See [`former_nodes`].
    is_inheritance_check_due: bool,
}

impl TaskController {
    /// Creates the controller of a new term.
    pub fn new(planner: Planner) -> Self {
        Self {
            planner,
            canaries: CanaryMonitor::default(),
            standbys: StandbyPlanner::default(),
            is_inheritance_check_due: true,
        }
    }

    /// Gives new nodes the labels and the availability of former nodes, and pauses the planner
    /// until they have them. Returns true if it appended an entry.
    fn inherit_node_settings(&mut self, context: &mut Context<'_>) -> bool {
        if !self.is_inheritance_check_due {
            return false;
        }

        let changes = former_nodes::inheritance_changes(context.cluster, context.now);
        self.is_inheritance_check_due = !changes.is_empty();
        self.planner.set_paused(self.is_inheritance_check_due);

        if !context.cluster.log.can_append() {
            return false;
        }
        context.append(changes)
    }
}

impl Controller for TaskController {
    fn record_changed(&mut self, key: &Key) {
        self.planner.record_changed(key);
        self.canaries.record_changed(key);
        self.standbys.record_changed(key);
        self.is_inheritance_check_due |= matches!(key, Key::NodeDescription(_));
    }

    fn notify(&mut self, notification: &Notification) {
        match notification {
            Notification::LivenessChanged => self.planner.cluster_changed(),
            // Without an agent, nothing stops that node's containers when their permission to run
            // expires. The wait before such a task may be replaced therefore starts again.
            Notification::AgentMissing { node, at } => {
                self.planner.permits().record_agent_missing(*node, *at)
            }
            Notification::DiskFailing { node, at } => self.planner.record_failing_disk(*node, *at),
            Notification::CanaryTraffic { from, report } => {
                self.canaries.handle_traffic(*from, report)
            }
            _ => {}
        }
    }

    fn deadline(&self) -> Option<MonoTime> {
        let deadline = earlier_deadline(self.planner.deadline(), self.canaries.deadline());
        earlier_deadline(deadline, self.standbys.deadline())
    }

    fn step(&mut self, context: &mut Context<'_>) -> bool {
        let now = context.now;
        self.standbys.step(now.mono);

        // The plan acts on the results of the canary analysis.
        let assessments = self
            .canaries
            .step(context.term, context.cluster, context.outbox, now);
        for (service, assessment) in assessments {
            self.planner.set_assessment(service, assessment);
        }

        // A new node must have its inherited settings before it gets tasks.
        let mut progressed = self.inherit_node_settings(context);

        self.planner.observe_clock(context.cluster, now);
        if self.planner.is_due(now.mono) {
            progressed |= self
                .planner
                .plan(context.cluster, context.rng, context.outbox, now);
        }
        progressed
    }

    fn append_entry(&mut self, context: &mut Context<'_>) -> bool {
        let rollback = self.planner.take_rollback(context.cluster, context.now);
        if context.append(rollback) {
            return true;
        }

        let changes = self.planner.take_ordered_changes(&context.cluster.store);
        if context.append(changes) {
            return true;
        }

        let permits = self.planner.permits();
        let changes = self.standbys.plan(context.cluster, permits, context.now);
        context.append(changes)
    }
}
