//! A release before the cluster has accepted it: its plan, and its submission.

use super::diff::print_plan;
use super::report::Phases;
use super::stack_path;
use super::watch::{ReleaseWatcher, WatchOptions};
use crate::client::Client;
use crate::console::Console;
use crate::error::{CliError, combine_errors};
use crate::error_paths::compose_keys::{plan_error, plan_warning};
use peer_api_types::{ErrorCode, ReleaseCreated, ReleasePlan, ReleaseRequest, StringMap};
use peer_model::masking::Masker;

/// How often a command prepares its release, if other commands keep changing the stack.
pub const MAX_ATTEMPTS: usize = 10;

/// A release that a command has prepared.
pub struct Proposal {
    pub stack: String,
    pub request: ReleaseRequest,
    /// Lines for the plan, about the client's own decisions.
    pub notes: Vec<String>,
    pub values: HiddenValues,
    /// How long its preparation has taken.
    pub phases: Phases,
}

/// The values of a stack's variables, which no message may quote.
pub struct HiddenValues(Masker);

impl HiddenValues {
    pub fn new(variables: &StringMap) -> Self {
        // A message can quote a value with escapes.
        let mut entries = Vec::new();
        for (name, value) in variables {
            let quoted = format!("{value:?}");
            entries.push(format!("{name}={value}"));
            entries.push(format!("{name}={}", &quoted[1..quoted.len() - 1]));
        }
        Self(Masker::of_environment(entries))
    }

    /// Prints a warning without the values, unless it was printed before.
    pub fn warn(&self, warning: &str, console: &mut Console) {
        console.warn_once(&self.0.mask(warning));
    }

    /// Removes the values from the message of an error.
    pub fn hide(&self, error: impl Into<CliError>) -> CliError {
        let error = error.into();
        let message = self.0.mask(error.message());
        error.with_message(message)
    }
}

impl Proposal {
    /// Returns the cluster's plan, with the client's notes. It may have errors.
    pub async fn plan(&self, client: &Client) -> Result<ReleasePlan, CliError> {
        let path = format!("{}/plan", stack_path(&self.stack));
        let client = client.without_retries();
        let mut plan: ReleasePlan = client.post(&path, &self.request).await?;

        plan.notes.splice(..0, self.notes.iter().cloned());
        Ok(plan)
    }

    /// Fails with the errors of `plan`. Otherwise prints its warnings.
    pub fn check(&self, plan: &ReleasePlan, console: &mut Console) -> Result<(), CliError> {
        let errors = plan.errors.iter().map(plan_error);
        combine_errors(errors.collect()).map_err(|error| self.values.hide(error))?;

        for warning in &plan.warnings {
            self.values.warn(&plan_warning(warning), console);
        }
        Ok(())
    }

    /// Prints the plan, and submits the release. Returns `None` if another command has changed the
    /// stack since this one read it, so that the release must be prepared again.
    pub async fn submit<'a>(
        &self,
        options: WatchOptions,
        client: &'a Client,
        console: &mut Console,
    ) -> Result<Option<ReleaseWatcher<'a>>, CliError> {
        let result = self.try_submit(options, client, console).await;
        result.map_err(|error| report_refusal(error, console))
    }

    async fn try_submit<'a>(
        &self,
        options: WatchOptions,
        client: &'a Client,
        console: &mut Console,
    ) -> Result<Option<ReleaseWatcher<'a>>, CliError> {
        let plan = self.plan(client).await?;
        let mut errors = plan.errors.iter();
        if errors.any(|it| it.error.is(ErrorCode::OutOfSequence)) {
            return Ok(None);
        }

        self.check(&plan, console)?;

        if options.shows_details {
            print_plan(&plan, &self.stack, console)?;
        } else {
            for note in &plan.notes {
                console.note(note);
            }
        }

        let path = format!("{}/releases", stack_path(&self.stack));
        let created: ReleaseCreated = match client.post(&path, &self.request).await {
            Ok(created) => created,
            Err(error) if error.is_out_of_sequence() => return Ok(None),
            Err(error) => return Err(self.values.hide(error)),
        };

        let mut watcher = ReleaseWatcher::new(&self.stack, created, options, client);
        watcher.omit_notes(plan.notes);
        Ok(Some(watcher))
    }
}

/// Prints what a command leaves behind that has failed before it had a release. Returns `error`.
pub fn report_refusal(error: CliError, console: &mut Console) -> CliError {
    // After any other failure, the last request may still take effect.
    if error.is_general_failure() {
        console.note("Nothing was changed.");
    } else {
        console.note("The command stopped before any change was confirmed.");
    }
    error
}

/// Returns the error after [`MAX_ATTEMPTS`].
pub fn keeps_changing(stack: &str) -> CliError {
    let message = format!("other commands keep changing stack {stack}; nothing was changed");
    CliError::new(message).hint(format!(
        "see them with `peer stack history {stack}`, and try again"
    ))
}
