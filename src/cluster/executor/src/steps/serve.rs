//! A task that is running and ready for traffic.

use crate::TaskContext;
use crate::state_machine::{Flow, Step, TaskMachine};
use peer_model::tasks::TaskPhase;

impl TaskMachine {
    pub(super) fn enter_serve(&mut self, ctx: &mut TaskContext<'_>) {
        self.step = Step::Serve;

        let named_resources = self
            .current_container(ctx.containers)
            .map_or("", |container| &container.named_resources);
        let message = if named_resources.is_empty() {
            "started".to_owned()
        } else {
            format!("started with {named_resources}")
        };

        self.advance_phase(TaskPhase::Running, &message, ctx);
        self.record_container(ctx);
    }

    pub(crate) fn step_serve(&mut self, ctx: &mut TaskContext<'_>) -> Flow {
        if self.end_attempt_if_container_failed(ctx) {
            return Flow::Continue;
        }

        self.record_container(ctx);
        self.remove_stale_container(ctx);
        self.probe_closed_ports(ctx);
        Flow::Wait
    }
}
