//! Scheduled jobs, pre-start hooks and one-off commands. This file reads their runs, and the
//! submodules have their commands and flags.
//!
//! A *pre-start hook* runs before the tasks of a new revision start. It consists of *steps*, each
//! of which is one run of a job. A service *owns* the jobs that run its hook and its one-off
//! commands.

pub mod cancel;
pub mod flags;
pub mod one_off;
pub mod one_shot;
pub mod runs;

use crate::client::{ApiResult, Client, POLL_INTERVAL, UNREACHABLE_TIMEOUT, service_path};
use crate::error::CliError;
use crate::tasks::error;
use crate::units::format_time;
use peer_api_types::{
    RunCreated, RunList, RunState, RunStatus, Service, ServiceSpec, percent_encode,
};
use peer_model::spec::{PRE_START_LABEL, SCHEDULE_LABEL, SCHEDULE_SUSPEND_LABEL};
use serde::de::IgnoredAny;
use std::time::Instant;

/// Returns the path of one of peer's own endpoints of a service.
pub fn endpoint(service: &str, action: &str) -> String {
    format!("/peer/services/{}/{action}", percent_encode(service))
}

/// Returns the runs of a service, and those of the jobs that it owns.
pub async fn fetch(service: &str, client: &Client) -> ApiResult<RunList> {
    client.get(&endpoint(service, "runs")).await
}

/// Cancels the active run of a job. Fails with a conflict if that is not the run `number`.
pub async fn cancel(job: &str, number: u64, client: &Client) -> ApiResult<()> {
    let path = endpoint(job, &format!("runs/{number}/cancel"));
    let _: IgnoredAny = client.post_empty(&path).await?;
    Ok(())
}

/// Returns true if a service with this spec has a pre-start hook.
pub fn has_hook(spec: &ServiceSpec) -> bool {
    spec.label(PRE_START_LABEL).is_some()
}

/// Returns true for the spec of a scheduled job.
pub fn is_scheduled(spec: &ServiceSpec) -> bool {
    spec.label(SCHEDULE_LABEL).is_some()
}

/// Returns true if the spec has a schedule that starts no runs.
pub fn is_suspended(spec: &ServiceSpec) -> bool {
    spec.label(SCHEDULE_SUSPEND_LABEL) == Some("true")
}

/// Returns true if the run has its result.
pub fn has_ended(run: &RunStatus) -> bool {
    !matches!(run.state, RunState::Pending | RunState::Running)
}

/// Returns the run's state, followed by its message if it has one.
pub fn describe(run: &RunStatus) -> String {
    let state = match &run.state {
        RunState::TimedOut => "timed out",
        RunState::Unknown => "outcome unknown",
        other => other.as_str(),
    };

    let message = error::without_generic_prefixes(&run.message);
    if message.is_empty() {
        state.to_owned()
    } else if message.starts_with(state) {
        message.to_owned()
    } else {
        format!("{state}: {message}")
    }
}

/// Returns a sentence about the next run of the scheduled job `job`.
pub fn describe_next(job: &Service, list: &RunList) -> String {
    let name = job.name();
    if is_suspended(&job.spec) {
        return format!("The schedule of {name} is suspended");
    }

    match &list.next {
        Some(next) => format!("Job {name} runs next at {}", format_time(next)),
        None => format!("Job {name} has no planned run"),
    }
}

/// Identifies one run.
pub struct RunRef {
    pub job_id: String,
    /// The name of the job.
    pub job: String,
    pub number: u64,
}

impl RunRef {
    /// Returns the reference to a run that was just added.
    pub async fn of_created(created: RunCreated, client: &Client) -> Result<Self, CliError> {
        let RunCreated { job_id, number } = created;

        match client.get::<Service>(&service_path(&job_id)).await {
            Ok(job) => Ok(Self {
                job_id,
                job: job.name().to_owned(),
                number,
            }),
            Err(error) => {
                let hint = format!("the run was added; see it with: peer service runs {job_id}");
                Err(CliError::from(error).hint(hint))
            }
        }
    }

    /// Returns the run's current state. It waits for an agent that is restarting.
    pub async fn read(&self, client: &Client) -> Result<RunStatus, CliError> {
        let start = Instant::now();
        loop {
            match self.read_once(client).await {
                Ok(Some(run)) => return Ok(run),
                Ok(None) => {
                    let Self { job, number, .. } = self;
                    let message = format!("{job} has no run {number} in its history");
                    let hint = format!(
                        "find the run and the name of its job with: peer service runs {job}"
                    );
                    return Err(CliError::new(message).hint(hint));
                }
                Err(error) if error.may_be_restart() && start.elapsed() < UNREACHABLE_TIMEOUT => {}
                Err(error) if error.is_not_found() => {
                    return Err(CliError::new(format!("job {} was removed", self.job)));
                }
                Err(error) => return Err(error.into()),
            }

            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    async fn read_once(&self, client: &Client) -> ApiResult<Option<RunStatus>> {
        let list = fetch(&self.job_id, client).await?;

        // The list also has the runs of the jobs that this one owns, with numbers of their own.
        let is_own = |run: &RunStatus| run.job == self.job;
        let mut runs = list.runs.into_iter();
        Ok(runs.find(|run| is_own(run) && run.number == self.number))
    }

    /// Waits for the run's result, and passes each state before it to `observe`.
    pub async fn result(
        &self,
        client: &Client,
        mut observe: impl FnMut(&RunStatus),
    ) -> Result<RunStatus, CliError> {
        loop {
            let run = self.read(client).await?;
            if has_ended(&run) {
                return Ok(run);
            }

            observe(&run);
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{FakeAgent, HANG_UP};
    use serde_json::json;

    #[tokio::test]
    async fn read_outlasts_graceful_restart_of_agent() {
        let mut responses = [
            (
                503,
                json!({"message": "the agent is stopping", "PeerCode": "unavailable"}),
            ),
            (HANG_UP, json!({})),
            (200, json!({"Runs": [{"Job": "report", "Number": 1}]})),
        ]
        .into_iter();
        let agent = FakeAgent::start(move |_| responses.next().unwrap());

        let reference = RunRef {
            job_id: "id".to_owned(),
            job: "report".to_owned(),
            number: 1,
        };
        assert_eq!(reference.read(&agent.client()).await.unwrap().number, 1);
    }
}
