//! Checks of the leader's verdicts on services.
//!
//! - U5: when a leader reports that a service has converged, its rollout has ended, and it has
//!   exactly the desired tasks, all up to date and running. A global service may have other tasks
//!   on the nodes that the verdict's warning counts.

use super::{is_reported_running, live_tasks_of};
use crate::sim::context::Context;
use peer_core::Core;
use peer_model::services::progress::{Progress, RolloutVerdict};
use peer_model::spec::Mode;

/// Checks U5 for the verdict that the leader `n` has just written.
pub fn check_verdict(ctx: &mut Context, n: usize, core: &Core, progress: &Progress) {
    // The leader may have revised the verdict during the same event.
    let stored = core.inspect().store().progress(progress.service);
    if progress.rollout != RolloutVerdict::Converged || stored != Some(progress) {
        return;
    }

    if let Some(reason) = objection(core, progress) {
        ctx.report_violation("U5", || {
            format!(
                "n{n} reported service {} as converged, but {reason}",
                progress.service
            )
        });
    }
}

/// Describes why the service has not converged according to the records of `core`, if it has not.
fn objection(core: &Core, progress: &Progress) -> Option<String> {
    let view = core.query().service(progress.service)?;
    if !progress.is_about(&view.service) || view.spec.mode.is_job() {
        return None;
    }

    if let Some(rollout) = &view.rollout
        && (rollout.completed.is_none() || view.service.rejection.is_some())
    {
        return Some(format!("its rollout is {}", rollout.state.as_str()));
    }

    let ids = live_tasks_of(core, progress.service).map(|task| task.id);
    let tasks = core.query().tasks_by_id(ids);
    let good = tasks
        .iter()
        .filter(|task| task.up_to_date && is_reported_running(core, task.task.id))
        .count();

    let desired = match view.spec.mode {
        Mode::Replicated(replicas) => replicas as usize,
        _ => progress.slots as usize,
    };
    let has_unreported_tasks = tasks.len() != desired && progress.warning.is_empty();
    if good < desired || has_unreported_tasks {
        let count = tasks.len();
        return Some(format!(
            "{good} of its {count} tasks run the revision, and {desired} should"
        ));
    }
    None
}
