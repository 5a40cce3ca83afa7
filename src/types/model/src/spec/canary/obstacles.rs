//! The reasons why a service cannot have a canary release.
//!
//! An *obstacle* is such a reason, as a clause that follows "this service".

use super::CANARY_LABEL;
use crate::spec::{EndpointMode, Mode, ServiceSpec, SpecError};

impl ServiceSpec {
    /// Returns why the tasks of this spec cannot run beside those of another revision and share the
    /// traffic with them, or `None` if they can.
    pub fn canary_obstacle(&self) -> Option<&'static str> {
        self.obstacle_in_settings()
            .or(self.canary_obstacle_in_data())
    }

    /// Returns the part of [`Self::canary_obstacle`] that is about the service's data. The leader
    /// refuses it in a change, but a stored spec can have it.
    pub fn canary_obstacle_in_data(&self) -> Option<&'static str> {
        // Scaling to zero makes every volume count as that of one task, but runs no task.
        if self.mode == Mode::Replicated(0) {
            return None;
        }

        let claims = self.sample_volume_claims();
        let is_sole_writer = claims.iter().any(|claim| claim.is_exclusive())
            || self.is_sole_writer_of_remote_volume();
        is_sole_writer.then_some("writes to a volume that only one task may use")
    }

    pub(super) fn obstacle_in_settings(&self) -> Option<&'static str> {
        match self.mode {
            Mode::Replicated(_) => {}
            Mode::Global => return Some("is global, so it has no additional slots"),
            Mode::ReplicatedJob { .. } | Mode::GlobalJob => return Some("is a job"),
        }

        // A remote volume also makes a service at-most-once. `canary_obstacle_in_data` reports it.
        let is_at_most_once = self.task.container.stop_after_disconnect.is_some();
        if is_at_most_once && !self.is_sole_writer_of_remote_volume() {
            return Some("runs at most once (peer.stop-after-disconnect)");
        }

        if self.host_ports().next().is_some() {
            return Some("publishes a port with mode=host, whose traffic cannot be split");
        }
        if self.task.container.host_network {
            return Some("uses the host network, whose traffic cannot be split");
        }
        if self.endpoint_mode == EndpointMode::DnsRr {
            return Some("has the endpoint mode dnsrr, whose traffic cannot be split");
        }

        None
    }
}

/// Returns the error for a spec that has a canary policy and a [`ServiceSpec::canary_obstacle`].
pub fn canary_refusal(obstacle: &str) -> SpecError {
    let reason = format!(
        "a canary release runs two revisions side by side, but this service {obstacle}: \
         change that, or remove the label to use rolling updates"
    );
    SpecError::in_label(CANARY_LABEL, reason)
}
