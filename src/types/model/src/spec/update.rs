//! The policy of a rolling update, and the rules that decide how tasks are replaced.

use super::{Mode, Mount, MountKind, RestartCondition, ServiceSpec, Usage};
use crate::stacks::START_FIRST_LABEL;
use crate::volumes::names::is_anonymous_volume;
use std::time::Duration;

/// Policy for a rolling update or a rollback.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct UpdateConfig {
    /// Number of slots that are replaced at the same time. 0 means all.
    pub parallelism: u32,
    /// How long a replaced slot continues to count against `parallelism`.
    pub delay: Duration,
    /// What happens when the failures exceed `max_failure_ratio`.
    pub failure_action: FailureAction,
    /// A task that fails within this time after it first ran counts as a failure of the rollout.
    pub monitor: Duration,
    /// Fraction of the slots that may fail, from 0 to 1.
    pub max_failure_ratio: f64,
    /// The update order. `None` if the spec omits this whole config. The order is then stop-first,
    /// except that a drain uses start-first if [`ServiceSpec::tolerates_extra_replica`] is true.
    pub order: Option<Order>,
    /// True if the order is start-first only because [`ServiceSpec::implies_start_first`]. A task
    /// whose successor has no room is then stopped first.
    pub is_order_implied: bool,
}

/// The reaction to a failing rollout.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FailureAction {
    /// Stop replacing tasks.
    Pause,
    /// Continue to replace tasks.
    Continue,
    /// Return to the previous revision.
    Rollback,
}

/// The order of the steps that replace a task.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Order {
    /// Stop the old task, then start the new one.
    StopFirst,
    /// Start the new task, and stop the old one when the new one is running.
    StartFirst,
}

impl ServiceSpec {
    /// Returns true if tasks created from `old` must be replaced to run `self`.
    ///
    /// Changes to ordinary service labels, the replica count, the update policy or the placement do
    /// not require it. The caller checks separately that each node is still eligible. As in Swarm,
    /// a change of the restart policy does, because a task keeps the policy that it was created
    /// with.
    pub fn needs_replacement(&self, old: &ServiceSpec) -> bool {
        self.task.container != old.task.container
            || self.task.resources != old.task.resources
            || self.task.restart != old.task.restart
            || self.task.log_driver != old.task.log_driver
            || self.task.force_update != old.task.force_update
            || self.host_ports().ne(old.host_ports())
    }

    /// Returns true if briefly running one extra replica is as safe as scaling up.
    ///
    /// That is the case if all of the following hold:
    ///
    /// - The service has at least two replicas, always restarts them, and is not at-most-once.
    /// - No replica has its own state or identity: a writable mount, or a `.Task` template in its
    ///   environment or hostname.
    /// - The operator set no update or rollback policy, which might have been chosen for its order.
    ///
    /// The caller must check separately for templates in the service's secrets and configs.
    pub fn tolerates_extra_replica(&self) -> bool {
        let container = &self.task.container;
        let restart = &self.task.restart;

        let has_several_replicas = matches!(self.mode, Mode::Replicated(2..));
        let always_restarts =
            restart.condition == RestartCondition::Any && restart.max_attempts == 0;
        // An *at-most-once* task must never run at the same time as its replacement.
        let is_at_most_once = container.stop_after_disconnect.is_some();
        if !has_several_replicas || !always_restarts || is_at_most_once {
            return false;
        }

        let is_chosen = |config: &UpdateConfig| config.order.is_some() && !config.is_order_implied;
        if is_chosen(&self.update) || is_chosen(&self.rollback) {
            return false;
        }

        let is_writable_storage =
            |mount: &Mount| mount.kind != MountKind::Tmpfs && !mount.read_only;
        !container.mounts.iter().any(is_writable_storage) && !self.has_task_identity()
    }

    /// Returns true for a service of `peer deploy` that receives traffic, and whose old and new task
    /// may run together. It starts first, unless its spec names an order.
    ///
    /// The leader also checks what the spec does not show: the volumes of the image, and templates
    /// in secrets and configs.
    pub fn implies_start_first(&self) -> bool {
        let container = &self.task.container;

        let receives_traffic = self.has_route_target() || !self.ports.is_empty();
        if !self.labels.contains_key(START_FIRST_LABEL) || !receives_traffic || self.mode.is_job() {
            return false;
        }

        // The new task would have to move to another node, and so change the service's address.
        if container.host_network || self.host_ports().next().is_some() {
            return false;
        }
        // The scheduler would exceed this limit for a task that starts first.
        if self.task.placement.max_replicas > 0 {
            return false;
        }
        // These belong to one task at a time.
        if !container.hardware.devices.is_empty() || self.has_task_identity() {
            return false;
        }
        if container.stop_after_disconnect.is_some() || self.standby().is_some() {
            return false;
        }

        // One replica without a route may be a database, which shares its files only with a helper.
        let has_one_task = matches!(self.mode, Mode::Replicated(..=1) | Mode::Global);
        if self.shares_volumes() && (self.has_route_target() || !has_one_task) {
            return true;
        }

        // Even files that do not matter can break a second program, as a lock file does.
        let mut written = self.written_data().into_iter();
        written.all(|data| data.usage == Usage::Discards && is_anonymous_volume(&data.name))
    }

    /// Returns true if the environment or the hostname has a `.Task` template.
    pub(super) fn has_task_identity(&self) -> bool {
        let container = &self.task.container;
        container
            .env
            .iter()
            .chain(&container.hostname)
            .any(|text| has_task_template(text))
    }
}

/// Returns true if `text` appears to contain a template whose value differs between tasks.
pub(super) fn has_task_template(text: &str) -> bool {
    text.contains("{{") && text.contains(".Task")
}
