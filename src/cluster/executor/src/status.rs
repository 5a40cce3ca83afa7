//! Updating and publishing a task's status.
//!
//! Within an attempt, the phase only advances. Texts have a bounded length.
//!
//! The methods that change the status do not publish it, so several changes become one write. An
//! unchanged status is not published again.

use super::state_machine::{Step, TaskMachine};
use super::{Assignment, Output, TaskContext, is_running};
use peer_model::engine::{BoundPort, ContainerState, Health};
use peer_model::invariants;
use peer_model::limits::MAX_ERROR_CHARS;
use peer_model::masking::Masker;
use peer_model::spec::PublishedPort;
use peer_model::tasks::EndReason;
use peer_model::tasks::TaskPhase;
use std::collections::BTreeSet;

/// The number of anonymous volumes that a status lists. An image usually has one or two.
const MAX_ANONYMOUS_VOLUMES: usize = 32;
/// The length of the longest path of such a volume.
const MAX_VOLUME_PATH_BYTES: usize = 512;

/// Why an attempt has ended. The default is that of a success or a requested stop.
#[derive(Debug, Clone, Default)]
pub(crate) struct AttemptError {
    pub reason: EndReason,
    pub text: String,
}

impl AttemptError {
    pub fn new(reason: EndReason, text: impl Into<String>) -> Self {
        let text = text.into();
        Self { reason, text }
    }

    /// Returns an error that programs do not distinguish from others.
    pub fn other(text: impl Into<String>) -> Self {
        Self::new(EndReason::Other, text)
    }
}

impl TaskMachine {
    /// Advances the status to `phase`. Does nothing if the attempt has already reached it.
    pub(super) fn advance_phase(&mut self, phase: TaskPhase, message: &str, ctx: &TaskContext<'_>) {
        if self.status.phase < phase {
            self.status.phase = phase;
            self.status.since = ctx.now.wall;
            self.status.message = truncate(message);
        }
    }

    /// Like [`Self::advance_phase`], for a phase that ends the attempt.
    pub(super) fn set_terminal_phase(
        &mut self,
        phase: TaskPhase,
        error: &AttemptError,
        ctx: &TaskContext<'_>,
    ) {
        let message = match phase {
            TaskPhase::Complete => "finished",
            TaskPhase::Shutdown => "shutdown",
            TaskPhase::Rejected => "could not be started",
            _ => "failed",
        };

        if self.status.phase < phase {
            self.advance_phase(phase, message, ctx);
            self.status.end_reason = error.reason;
            self.status.error = truncate(&error.text);
        }
    }

    /// Masks what a `text` of the engine quotes from the task's sealed fields. A status is
    /// replicated in plain text.
    pub(crate) fn without_sealed_values(&self, text: &str) -> String {
        let spec = self.spec();
        let Some(spec) = spec.filter(|spec| spec.task.container.has_sealed_fields()) else {
            return text.to_owned();
        };

        let mut masker = Masker::default();
        for sealed in spec.task.sealed_texts() {
            masker.add_sealed_text(sealed);
        }
        masker.mask(text)
    }

    /// If the assignment has this `blocker`, a reason to wait, shows it in the status and returns
    /// true.
    pub(super) fn show_blocker(&mut self, blocker: fn(&Assignment) -> &Option<String>) -> bool {
        let Some(assignment) = &self.assignment else {
            return false;
        };
        let Some(reason) = blocker(assignment) else {
            return false;
        };

        self.status.message.clone_from(reason);
        true
    }

    /// Copies the container's id, pid and ports into the status, once they have been observed.
    pub(super) fn record_container(&mut self, ctx: &TaskContext<'_>) {
        let Some(container) = self.current_container(ctx.containers) else {
            return;
        };

        self.status.container_id = Some(container.id.clone());
        if container.pid.is_some() && is_running(container) {
            self.status.pid = container.pid;
        }
        if let Some(spec) = self.spec()
            && let Some(ports) = chosen_ports(spec.host_ports(), &container.bound_ports)
        {
            self.status.chosen_ports = ports;
        }
    }

    /// Copies the exit code into the status for a container that the executor stopped. It is
    /// observed only after the stop.
    pub(super) fn record_exit_code(&mut self, ctx: &TaskContext<'_>) {
        let was_stopped = matches!(self.status.phase, TaskPhase::Shutdown | TaskPhase::Failed);
        if !was_stopped || self.status.exit_code.is_some() {
            return;
        }

        if let Some(ContainerState::Exited { code, .. }) = self.container_state(ctx.containers) {
            self.status.exit_code = Some(*code);
            self.record_container(ctx);
        }
    }

    /// Removes the pid from a failed attempt whose container no longer runs. The leader then
    /// releases the task's addresses.
    fn forget_exited_process(&mut self, ctx: &TaskContext<'_>) {
        let has_listing = self.step != Step::AwaitListing;
        // `is_stopping` means that the phase is `Failed` and the status still has a pid.
        if self.status.is_stopping() && has_listing && !self.is_listed_as_running(ctx) {
            self.status.pid = None;
        }
    }

    /// Records whether the container of a running task is paused.
    fn record_pause(&mut self, ctx: &TaskContext<'_>) {
        if self.step == Step::AwaitListing {
            return;
        }

        let paused = ContainerState::Running {
            health: Health::Paused,
        };
        let is_paused = self.container_state(ctx.containers) == Some(&paused);
        self.status.is_paused = is_paused && self.status.phase == TaskPhase::Running;
    }

    /// Records whether the container is still listed with a process that has exited.
    fn record_lost_process(&mut self, ctx: &TaskContext<'_>) {
        if self.step == Step::AwaitListing {
            return;
        }

        let container = self.current_container(ctx.containers);
        let listed_pid = container.and_then(|container| container.pid);
        // `exited_pid` comes from the kernel, which can report an exit before the engine does.
        let is_lost = listed_pid.is_some() && listed_pid == self.attempt.exited_pid;
        self.status.has_lost_process = is_lost && !self.status.has_ended();
    }

    /// Records the paths of the container's anonymous volumes whose data could matter.
    pub(super) fn record_anonymous_volumes(&mut self, ctx: &TaskContext<'_>) {
        let Some(container) = self.current_container(ctx.containers) else {
            return;
        };
        let Some(spec) = self.spec() else {
            return;
        };

        self.status.anonymous_volumes = container
            .anonymous_volumes
            .iter()
            .filter(|path| path.len() <= MAX_VOLUME_PATH_BYTES && spec.has_anonymous_data_at(path))
            .take(MAX_ANONYMOUS_VOLUMES)
            .cloned()
            .collect();
    }

    /// Publishes the status if it has changed.
    pub(super) fn publish_status(&mut self, ctx: &mut TaskContext<'_>) {
        self.record_anonymous_volumes(ctx);
        self.forget_exited_process(ctx);
        self.record_pause(ctx);
        self.record_lost_process(ctx);

        // The task is no longer assigned to this node, so no node needs its status.
        if self.is_marked_for_removal() {
            return;
        }

        // Such a status adds nothing: the leader's record already shows that the task is assigned.
        if self.status.phase <= TaskPhase::Assigned {
            return;
        }

        if self.published_status.as_ref() == Some(&self.status) {
            return;
        }

        debug_assert!(
            self.published_status
                .as_ref()
                .is_none_or(|old| invariants::status_moves_forward(old, &self.status)),
            "status moved backward: {:?} to {:?}",
            self.published_status,
            self.status
        );
        self.published_status = Some(self.status.clone());
        ctx.outbox
            .queue
            .push_back(Output::Status(self.status.clone()));
    }
}

/// Shortens a text to the length that a status allows.
pub(super) fn truncate(text: &str) -> String {
    text.chars().take(MAX_ERROR_CHARS).collect()
}

/// Returns the host ports that the engine chose for the `requested` ports whose number is 0, in
/// their order. `bound` are the container's actual ports.
///
/// Returns `None` if there is no such port, or if one of them is not bound yet.
fn chosen_ports<'a>(
    requested: impl Iterator<Item = &'a PublishedPort>,
    bound: &[BoundPort],
) -> Option<Vec<u16>> {
    let (unnumbered, numbered): (Vec<&PublishedPort>, Vec<_>) =
        requested.partition(|port| port.published == 0);
    if unnumbered.is_empty() {
        return None;
    }

    // One container port can be published several times, with and without a number. Each host port
    // therefore counts only once.
    let mut taken: BTreeSet<_> = numbered
        .iter()
        .map(|port| (port.protocol, port.published))
        .collect();

    let mut chosen = Vec::with_capacity(unnumbered.len());
    for port in unnumbered {
        let number = bound
            .iter()
            .filter(|bound| bound.protocol == port.protocol && bound.target == port.target)
            .map(|bound| bound.published)
            .find(|number| !taken.contains(&(port.protocol, *number)))?;

        taken.insert((port.protocol, number));
        chosen.push(number);
    }
    Some(chosen)
}

#[cfg(test)]
mod tests {
    use super::*;
    use peer_model::spec::Protocol::{Tcp, Udp};
    use peer_model::spec::PublishMode;

    #[test]
    fn chosen_ports_follow_the_spec_and_skip_requested_numbers() {
        let requested =
            [(Udp, 0), (Tcp, 0), (Tcp, 8_080), (Tcp, 0)].map(|(protocol, published)| {
                PublishedPort {
                    name: String::new(),
                    protocol,
                    target: 80,
                    published,
                    mode: PublishMode::Host,
                }
            });
        let bound = [(Tcp, 8_080), (Tcp, 40_000), (Tcp, 40_001), (Udp, 40_000)].map(
            |(protocol, published)| BoundPort {
                protocol,
                target: 80,
                published,
            },
        );
        assert_eq!(
            chosen_ports(requested.iter(), &bound),
            Some(vec![40_000, 40_000, 40_001])
        );
        assert_eq!(chosen_ports(requested.iter(), &[]), None);
    }
}
