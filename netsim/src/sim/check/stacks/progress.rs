//! Checks that releases exclude each other and move forward (G1), and that nothing else changes
//! their services (G4).

use super::{State, describe};
use crate::invariants::Violation;
use crate::sim::context::Context;
use peer_model::services::Service;
use peer_model::stacks::{Cause, Outcome, Phase, Release, StepState};

/// Describes active releases other than one running release and one newer waiting release (G1).
pub fn concurrent_releases(state: State<'_>, stack: &str) -> Option<Violation> {
    let active = state.releases(stack).filter(|release| release.is_active());
    let phases = Vec::from_iter(active.map(|release| release.phase));

    match phases[..] {
        [] | [_] | [Phase::Running | Phase::Reverting(_), Phase::Waiting] => None,
        _ => {
            let message = format!("the active releases of {stack} are {phases:?}");
            Some(Violation::new("G1", message))
        }
    }
}

/// Describes how an entry returns a release or one of its steps to an earlier state (G1).
pub fn step_back(state: State<'_>, new: &Release) -> Option<Violation> {
    let old = state.before().version_of(new)?;

    let mut steps = old.steps.iter().zip(&new.steps);
    let is_forward = if old.is_active() {
        phase_rank(old.phase) <= phase_rank(new.phase)
            && old.steps.len() <= new.steps.len()
            && steps.all(|(old, new)| may_follow(&old.state, &new.state))
    } else {
        old.phase == new.phase && old.steps == new.steps
    };
    if is_forward {
        return None;
    }

    let message = format!("{} goes from {old:?} back to {new:?}", describe(new));
    Some(Violation::new("G1", message))
}

fn phase_rank(phase: Phase) -> u8 {
    match phase {
        Phase::Waiting => 0,
        Phase::Running => 1,
        Phase::Reverting(_) => 2,
        Phase::Ended(_) => 3,
    }
}

/// Returns whether a step may change from `old` to `new`. It is written once, and reverted once.
fn may_follow(old: &StepState, new: &StepState) -> bool {
    match (old, new) {
        (StepState::Pending(_), _) => true,
        (StepState::Updated { .. }, StepState::Reverted(_) | StepState::NotReverted { .. }) => true,
        _ => old == new,
    }
}

/// Describes a new revision that the leader gives a stack's service without a reason (G4).
pub fn unexplained_write(state: State<'_>, service: &Service) -> Option<Violation> {
    let name = &service.name;
    let stack = state.checker.specs.get(service.current)?.stack()?;

    // The job of a hook changes with its owner.
    if service.owner.is_some() {
        return None;
    }

    let old = state.before().service(name);
    let is_unchanged = old.is_some_and(|old| old.current == service.current);
    let is_rejection = old.is_some_and(|old| old.current == service.requested());
    if is_unchanged || is_rejection {
        return None;
    }

    let running = state.before().releases(stack).find(|it| it.is_running());
    let is_step = running.is_some_and(|release| match state.step(release, name) {
        None | Some(StepState::Pending(_) | StepState::Unchanged(_)) => false,
        step => step != state.before().step(release, name),
    });
    if is_step {
        return None;
    }

    let message = format!("entry {} changes {name} outside a release", state.index);
    Some(Violation::new("G4", message))
}

/// Hits the coverage probes of a new record of a release.
pub fn hit_probes(ctx: &mut Context, state: State<'_>, release: &Release) {
    let Some(old) = state.log.record_at(&release.key(), state.index - 1) else {
        if release.phase == Phase::Waiting {
            ctx.coverage.hit("a release waited for another");
        }
        return;
    };
    let Some(version) = state.before().version_of(release) else {
        return;
    };

    if version.is_running() && state.log.term_of(old.seq) != state.log.term_of(state.index) {
        ctx.coverage.hit("another leader continued a release");
    }
    if version.phase == release.phase {
        return;
    }

    ctx.log(None, || {
        let failures = Vec::from_iter(release.failures.iter().map(|it| &it.message));
        format!("{}: {:?} {failures:?}", describe(release), release.phase)
    });
    if let Phase::Ended(outcome) = release.phase {
        ctx.coverage.hit(outcome_probe(&release.cause, outcome));
    }
}

fn outcome_probe(cause: &Cause, outcome: Outcome) -> &'static str {
    match (outcome, cause) {
        (Outcome::Succeeded, Cause::Deploy) => "a deploy succeeded",
        (Outcome::Succeeded, Cause::Variables(_)) => "a release of variables succeeded",
        (Outcome::Succeeded, Cause::RollbackTo(_)) => "a stack returned to an earlier release",
        (Outcome::Succeeded, Cause::Undo(_)) => "a release was undone",
        (Outcome::Applied, _) => "a detached release was applied",
        (Outcome::Failed, _) => "a release failed",
        (Outcome::RolledBack, _) => "a release rolled back",
        (Outcome::Cancelled, _) => "a release was cancelled",
        (Outcome::Replaced, _) => "a waiting release was replaced",
        (Outcome::Overridden, _) => "a release was overridden",
    }
}
