//! The state of a pre-start hook, which follows from the runs of its steps.

use super::{JobRuns, Run, RunCause, RunOutcome};
use crate::ids::ServiceId;
use serde::{Deserialize, Serialize};

/// Names the run with which a service's pre-start hook ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct PreStartRun {
    /// The hook's job.
    pub job: ServiceId,
    /// The run of the last step.
    pub number: u64,
}

/// The state of the hook that a service's current revision waits for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PreStartState {
    /// The hook has succeeded, or the revision needs none.
    Passed,
    /// A step has not finished. The text describes it, as in "step 1 of 2 of the pre-start hook".
    Running(String),
    /// A step has failed. The text is a sentence with the cause.
    Failed(String),
    /// The result of a step is unknown. The text is a sentence with the cause.
    Unknown(String),
}

impl PreStartRun {
    /// Returns the state of the hook. `runs` is the record of its job, which a backup lacks.
    pub fn state(self, runs: Option<&JobRuns>) -> PreStartState {
        let Some(step) = runs.and_then(|runs| self.deciding_step(runs)) else {
            return unknown_state("the pre-start hook", "the cluster has no record of it");
        };

        let title = step.step_title();
        let Some(result) = &step.result else {
            return PreStartState::Running(title);
        };

        match result.outcome {
            RunOutcome::Succeeded => PreStartState::Passed,
            RunOutcome::Unknown => unknown_state(&title, &result.message),
            _ => PreStartState::Failed(format!("{title} failed: {}", result.message)),
        }
    }

    /// Returns the first step that has not succeeded, or else the last one.
    pub fn deciding_step(self, runs: &JobRuns) -> Option<&Run> {
        let last = runs.get(self.number)?;
        let RunCause::PreStart { steps, .. } = last.cause else {
            return None;
        };

        let before_first = self.number.saturating_sub(steps.into());
        let mut earlier = (before_first + 1..self.number).filter_map(|number| runs.get(number));
        let unsuccessful = earlier.find(|run| run.outcome() != Some(RunOutcome::Succeeded));

        Some(unsuccessful.unwrap_or(last))
    }
}

/// Returns what an operator must do about a hook of `service` whose outcome is unknown.
pub fn unknown_hook_remedy(service: &str) -> String {
    format!("check what it has done, and run it again with `peer service update --force {service}`")
}

fn unknown_state(title: &str, cause: &str) -> PreStartState {
    PreStartState::Unknown(format!("outcome unknown for {title}: {cause}"))
}

impl Run {
    /// Names this step of a hook.
    fn step_title(&self) -> String {
        match self.cause {
            RunCause::PreStart { step, steps } if steps > 1 => {
                format!("step {step} of {steps} of the pre-start hook")
            }
            _ => "the pre-start hook".to_owned(),
        }
    }
}
