//! The kinds of steps, and the choice of the next one.

mod releases;
mod volumes;

use super::Backend;
use super::api::StackState;
use super::project::{Environment, EnvironmentKind, Project};
use super::report::Outcome;
use super::sequence::Sequence;
use std::collections::BTreeMap;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Step {
    /// Deploys a new project.
    FirstDeploy,
    /// Edits the project, and deploys an existing stack.
    Deploy,
    /// Like `Deploy`, with a service that crashes.
    FailingDeploy,
    /// Deploys staging or a preview.
    NewEnvironment,
    /// Removes staging or a preview with its data.
    RemoveEnvironment,
    Rollback,
    RollbackTo,
    SetVariable,
    UnsetVariable,
    /// Sets a variable that no file uses.
    MisspellVariable,
    Drain,
    MoveVolume,
    /// Backs up a service, deletes its markers, and restores it.
    Restore,
    /// Removes a stack without its data, deploys its last files, and compares the two.
    Reinstall,
}

const WEIGHTS: [(Step, u64); 12] = [
    (Step::Deploy, 28),
    (Step::FailingDeploy, 6),
    (Step::NewEnvironment, 11),
    (Step::RemoveEnvironment, 4),
    (Step::Rollback, 20),
    (Step::RollbackTo, 8),
    (Step::SetVariable, 12),
    (Step::UnsetVariable, 4),
    (Step::MisspellVariable, 2),
    (Step::Drain, 5),
    (Step::MoveVolume, 5),
    (Step::Restore, 7),
];

impl Step {
    pub fn choose(sequence: &mut Sequence<impl Backend>) -> Self {
        if sequence.states[&sequence.project.name].services.is_empty() {
            return Self::FirstDeploy;
        }
        sequence.generator.choose(&WEIGHTS)
    }

    /// Returns the outcome that a good part of these steps must have.
    pub fn usual_outcome(self) -> Outcome {
        match self {
            Self::FailingDeploy => Outcome::Failed,
            Self::MisspellVariable => Outcome::Refused,
            _ => Outcome::Accepted,
        }
    }
}

/// What the steps remember of one stack.
#[derive(Default)]
pub struct History {
    /// The files that the stack must be the result of, unless a failure or a rollback came later.
    files: Option<Project>,
    /// The state before the last command, if that command has succeeded and changed a service.
    undo_target: Option<StackState>,
    /// The state after each successful deploy, by the number of its release.
    releases: BTreeMap<u64, StackState>,
}

/// What a step has done.
pub struct Effect {
    pub outcome: Outcome,
    /// The only stack that the step may have changed.
    pub stack: Option<String>,
}

/// Takes a step. Returns `None` if the cluster has nothing to apply it to.
pub fn take(step: Step, sequence: &mut Sequence<impl Backend>) -> Option<Effect> {
    let environment = choose_environment(step, sequence)?;

    let outcome = match step {
        Step::FirstDeploy => releases::deploy_new_project(sequence),
        Step::Deploy => releases::deploy_edits(sequence, &environment),
        Step::FailingDeploy => releases::deploy_crash(sequence, &environment)?,
        Step::NewEnvironment => releases::deploy(sequence, &environment, sequence.project.clone()),
        Step::RemoveEnvironment => releases::remove(sequence, &environment),
        Step::Rollback => releases::roll_back(sequence, &environment, None),
        Step::RollbackTo => releases::return_to_release(sequence, &environment)?,
        Step::SetVariable => releases::set_variable(sequence, &environment),
        Step::UnsetVariable => releases::unset_variable(sequence, &environment)?,
        Step::MisspellVariable => releases::misspell_variable(sequence, &environment),
        Step::Reinstall => releases::reinstall(sequence, &environment)?,
        Step::Drain => return volumes::drain(sequence).map(Effect::on_nodes),
        Step::MoveVolume => return volumes::move_volume(sequence).map(Effect::on_nodes),
        Step::Restore => return volumes::restore(sequence).map(Effect::on_nodes),
    };

    Some(Effect {
        outcome,
        stack: Some(environment.stack),
    })
}

impl Effect {
    fn on_nodes(outcome: Outcome) -> Self {
        Self {
            outcome,
            stack: None,
        }
    }
}

/// Returns one of the environments that `step` applies to.
fn choose_environment(step: Step, sequence: &mut Sequence<impl Backend>) -> Option<Environment> {
    let mut candidates = Vec::new();

    for environment in &sequence.project.environments {
        let stack = &environment.stack;
        let is_production = *stack == sequence.project.name;
        let exists = !sequence.states[stack].services.is_empty();
        let last_release = sequence.states[stack].last_release;
        let history = sequence.histories.get(stack);

        let applies = match step {
            Step::FirstDeploy => is_production,
            Step::NewEnvironment => !exists,
            Step::RemoveEnvironment => exists && !is_production,
            // A stack that has data cannot become a preview.
            Step::Reinstall if environment.kind == EnvironmentKind::Preview => false,
            Step::Reinstall => history.is_some_and(|history| history.files.is_some()),
            Step::Rollback | Step::RollbackTo => exists && last_release > Some(1),
            _ => exists,
        };
        if applies {
            candidates.push(environment);
        }
    }

    sequence.generator.rng.pick(&candidates).copied().cloned()
}

/// Returns the flag that limits the wait of a command.
fn timeout_flag<B: Backend>() -> String {
    format!("--timeout={}s", B::TIMEOUT.as_secs())
}
