//! The progress line of a [pre-start hook](crate::jobs), and the output of a hook that has failed.

use super::counts::MAX_ERROR_CHARS;
use super::crashes::mask_environment;
use super::display::{HOOK_LINE, ProgressDisplay};
use super::verdict::ServicePoll;
use crate::client::{ApiResult, Client};
use crate::error::CliError;
use crate::jobs;
use crate::logs::FrameDecoder;
use crate::tasks::error;
use peer_api_types::{RunState, Service, Task, UpdateState, VerdictState, percent_encode};
use peer_model::spec::{DEFAULT_PRE_START_TIMEOUT, PRE_START_TIMEOUT_LABEL};
use peer_model::units::Nanos;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// How many lines of a failed step's output the error includes.
const OUTPUT_LINES: usize = 20;
const MAX_OUTPUT_BYTES: usize = 256 * 1024;
const OUTPUT_TIMEOUT: Duration = Duration::from_secs(5);

/// The hook of the revision that a command waits for.
#[derive(Default)]
pub struct HookProgress {
    /// The steps that were seen unfinished, by run number.
    steps: BTreeMap<u64, StepTime>,
    /// True once the hook has a result, or the revision has turned out to need none.
    has_ended: bool,
}

/// How long a step has been seen unfinished.
struct StepTime {
    first_seen: Instant,
    /// At most the step's timeout, so that the wait ends even if no leader enforces that.
    elapsed: Duration,
}

impl HookProgress {
    /// Returns the time that the hook has taken. It does not count towards the timeout of the wait,
    /// because the hook has its own.
    pub fn elapsed(&self) -> Duration {
        self.steps.values().map(|step| step.elapsed).sum()
    }

    /// Reads the state of the hook, and displays it.
    pub async fn observe(
        &mut self,
        poll: &ServicePoll,
        display: &mut ProgressDisplay,
        client: &Client,
    ) -> ApiResult<()> {
        let is_expected = jobs::has_hook(&poll.service.spec) || !self.steps.is_empty();
        if self.has_ended || !is_expected {
            return Ok(());
        }

        // The state of the hook is final only once the leader has reacted to the latest change.
        let is_final = poll.progress.is_observed;

        let Some(step) = jobs::fetch(&poll.service.id, client).await?.pre_start else {
            // No step is listed. Report the end of the steps that earlier polls have shown.
            if !self.steps.is_empty() {
                let text = if is_abandoned(poll) {
                    "ended"
                } else {
                    "succeeded"
                };
                display.set(HOOK_LINE, text);
            }

            self.has_ended = is_final;
            return Ok(());
        };

        let text = error::shorten(&jobs::describe(&step), MAX_ERROR_CHARS);
        display.set(HOOK_LINE, &text);

        if jobs::has_ended(&step) {
            self.has_ended = is_final;
            return Ok(());
        }

        let time = self.steps.entry(step.number).or_insert_with(|| StepTime {
            first_seen: Instant::now(),
            elapsed: Duration::ZERO,
        });
        time.elapsed = time.first_seen.elapsed().min(step_timeout(&poll.service));
        Ok(())
    }
}

/// Returns true if the service has left the revision that the command waits for. It then no longer
/// waits for the hook of that revision, whatever its result.
fn is_abandoned(poll: &ServicePoll) -> bool {
    let state = poll.service.update_state();
    let is_rollback = state.is_some_and(UpdateState::is_rollback);

    is_rollback || poll.verdict.state == VerdictState::Superseded
}

fn step_timeout(service: &Service) -> Duration {
    let label = service.spec.label(PRE_START_TIMEOUT_LABEL);
    match label.and_then(|text| text.parse().ok()) {
        Some(Nanos(nanos)) => Duration::from_nanos(nanos),
        None => DEFAULT_PRE_START_TIMEOUT,
    }
}

/// Adds the last output of the service's hook to `error`, if the hook has caused the failure.
pub async fn with_hook_output(error: CliError, poll: &ServicePoll, client: &Client) -> CliError {
    let may_be_cause = match poll.verdict.state {
        VerdictState::Superseded => false,
        // The service has its earlier spec again, which may lack the hook.
        VerdictState::RolledBack => true,
        _ => jobs::has_hook(&poll.service.spec),
    };
    if !may_be_cause {
        return error;
    }

    // Without the runs, the error is only less specific.
    let list = jobs::fetch(&poll.service.id, client).await;
    let Some(step) = list.ok().and_then(|list| list.pre_start) else {
        return error;
    };
    if !jobs::has_ended(&step) || step.state == RunState::Succeeded {
        return error;
    }

    let mut message = error.message().to_owned();
    if let Some(task) = step.tasks.first() {
        message.push_str(&hook_output(task, client).await);
    }

    CliError::new(message).hint(format!(
        "see all output with: peer service logs --run {} {}",
        step.number, step.job
    ))
}

/// Returns the last lines of a hook's task, to follow an error message. Each starts with a line break.
pub async fn hook_output(task: &str, client: &Client) -> String {
    let output = tokio::time::timeout(OUTPUT_TIMEOUT, last_output(task, client)).await;
    let Ok(Ok(output)) = output else {
        return "\nthe output of the hook is not available".to_owned();
    };
    if output.trim().is_empty() {
        return String::new();
    }

    let mut section = "\nlast output of the hook:".to_owned();
    for line in output.lines() {
        section.push_str("\n  | ");
        section.push_str(line);
    }

    section
}

/// Returns the last lines of the logs of a hook's task, which has no terminal.
async fn last_output(task: &str, client: &Client) -> ApiResult<String> {
    let task = percent_encode(task);
    let path = format!("/tasks/{task}/logs?stdout=1&stderr=1&tail={OUTPUT_LINES}");
    let mut stream = client.stream(&path).await?;

    let mut frames = FrameDecoder::default();
    let mut received = 0;
    while received < MAX_OUTPUT_BYTES
        && let Some(bytes) = stream.next().await?
    {
        received += bytes.len();
        frames.push(&bytes);
    }

    let mut output = Vec::new();
    while let Some(frame) = frames.next_frame() {
        output.extend(frame.payload);
    }

    let task: Task = client.get(&format!("/tasks/{task}")).await?;
    Ok(mask_environment(&String::from_utf8_lossy(&output), &task))
}
