//! The results of `peer stack deploy` and `peer stack diff`: their duration, and the output
//! for `--format`.

use super::watch::describe_change;
use super::{services_with_status, stack_status};
use crate::canary;
use crate::client::Client;
use crate::console::Console;
use crate::error::CliError;
use crate::template::FormatTemplate;
use peer_api_types::{ReleaseStatus, Service};
use serde::Serialize;
use serde_json::json;
use std::time::Duration;

/// A parsed `--format` value.
pub enum Format {
    Json,
    Template(Box<FormatTemplate>),
}

impl Format {
    /// Parses the flag. A missing or empty value selects the ordinary output.
    pub fn parse(flag: Option<&str>) -> Result<Option<Self>, CliError> {
        Ok(match flag {
            None | Some("") => None,
            Some("json") => Some(Self::Json),
            Some(text) => Some(Self::Template(Box::new(FormatTemplate::parse(text)?))),
        })
    }

    /// Prints `report` to stdout.
    pub fn print(&self, report: &impl Serialize, console: &mut Console) -> Result<(), CliError> {
        let value = json!(report);
        match self {
            Self::Json => console.line(&value.to_string()),
            Self::Template(template) => console.line(&template.render(&value)?),
        }
    }
}

/// The durations of a deploy's phases.
#[derive(Default)]
pub struct Phases {
    pub build: Duration,
    pub push: Duration,
    /// From the submission of the release to its end, with hooks and the monitoring of new tasks.
    pub rollout: Duration,
}

impl Phases {
    /// Returns the last line of a deploy that has taken `total`. The rest of that was its plan.
    pub fn describe(&self, total: Duration) -> String {
        let plan = total.saturating_sub(self.build + self.push + self.rollout);
        let [total, build, push, plan, rollout] =
            [total, self.build, self.push, plan, self.rollout].map(|it| it.as_secs_f64());

        format!(
            "Took {total:.1} s: build {build:.1} s, push {push:.1} s, plan {plan:.1} s, rollout \
             {rollout:.1} s"
        )
    }
}

/// The result of a deploy.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct DeployReport {
    succeeded: bool,
    /// Empty after a success.
    error: String,
    /// The number of the release, or `None` if the cluster has not accepted one.
    release: Option<u64>,
    /// The changes that took effect, in order.
    changes: Vec<String>,
    /// The stack's services at the end of the command, or `None` if they could not be read.
    services: Option<Vec<ServiceReport>>,
    /// The addresses of the stack's routes.
    #[serde(rename = "URLs")]
    urls: Vec<String>,
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct ServiceReport {
    name: String,
    /// The verdict on the service's latest change, or `waiting_for_promotion`.
    state: String,
    /// The cause of a failure.
    cause: String,
}

impl DeployReport {
    /// Reads the state in which a deploy with this `result` has left `stack`.
    pub async fn read(
        stack: Option<&str>,
        release: Option<&ReleaseStatus>,
        result: &Result<(), CliError>,
        client: &Client,
    ) -> Self {
        let mut services = None;
        let mut status = None;
        if let Some(stack) = stack {
            services = services_with_status(stack, client).await.ok();
            status = stack_status(stack, client).await.unwrap_or_default();
        }
        let changes = release.iter().flat_map(|release| &release.changes);

        Self {
            succeeded: result.is_ok(),
            error: match result {
                Ok(()) => String::new(),
                Err(error) => error.to_string(),
            },
            release: release.map(|release| release.summary.number),
            changes: changes.map(describe_change).collect(),
            urls: status.unwrap_or_default().urls,
            services: services.map(|services| services.iter().map(ServiceReport::of).collect()),
        }
    }
}

impl ServiceReport {
    fn of(service: &Service) -> Self {
        let verdict = service.peer_progress.clone().unwrap_or_default().rollout;
        let state = if canary::active(service).is_some_and(canary::is_waiting) {
            "waiting_for_promotion"
        } else {
            verdict.state.as_str()
        };

        Self {
            name: service.name().to_owned(),
            state: state.to_owned(),
            cause: verdict.cause,
        }
    }
}
