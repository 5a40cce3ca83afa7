//! `peer service cancel`: stops the active run of a scheduled job, a pre-start hook or a command.
//!
//! Unless the command is detached, exit status 0 means that the run's tasks have stopped.

use crate::client::{Client, fetch_service};
use crate::console::Console;
use crate::error::CliError;
use crate::jobs;
use crate::jobs::RunRef;
use crate::suggestion::suggest_full_name;
use clap::Args;
use peer_api_types::{RunCause, RunState, RunStatus};
use peer_model::units::Nanos;
use std::time::Duration;

const EXAMPLES: &str = "\
Examples:
  peer service cancel report              the current run of a scheduled job
  peer service cancel web                 the pre-start hook of web, which fails its update
  peer service cancel web.run-3           a command of peer run";

/// Stop the current run of a scheduled job, a pre-start hook or a one-off command
///
/// The tasks get their stop signal, and are killed after their grace period. The work that they have
/// done is not undone. A schedule continues with its next run.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct Cancel {
    /// Name or ID of a job, or of a service with a pre-start hook
    #[arg(value_name = "SERVICE")]
    service: String,
    /// Do not wait until the tasks have stopped
    #[arg(short, long)]
    detach: bool,
    /// Fail if a task has not stopped after this time
    #[arg(
        long,
        value_name = "DURATION",
        default_value = "2m",
        conflicts_with = "detach"
    )]
    timeout: Nanos,
}

/// Runs `peer service cancel`.
pub async fn cancel(args: &Cancel, client: &Client, console: &mut Console) -> Result<(), CliError> {
    let service = match fetch_service(&args.service, client).await {
        Ok(service) => service,
        Err(error) => return Err(suggest_full_name(error, &args.service, client).await),
    };
    let list = jobs::fetch(&service.id, client).await?;
    let run = select_run(service.name(), &list.runs)?;

    jobs::cancel(&run.job, run.number, client).await?;

    let title = format!("run {} of {}", run.number, run.job);
    if args.detach {
        return console.line(&format!("{title}: cancellation requested"));
    }
    console.note(&format!("{title}: waiting for its tasks to stop"));

    // The API accepts a name in place of an id.
    let reference = RunRef {
        job_id: run.job.clone(),
        job: run.job.clone(),
        number: run.number,
    };
    let limit = Duration::from_nanos(args.timeout.0);
    let cause = match tokio::time::timeout(limit, reference.result(client, |_| {})).await {
        Ok(Ok(run)) if run.state == RunState::Cancelled => {
            return console.line(&format!("{title}: {}", jobs::describe(&run)));
        }
        Ok(result) => jobs::describe(&result?),
        Err(_) => "timed out waiting for it".to_owned(),
    };

    let message = format!("a task of {title} may still be running: {cause}");
    let hint = format!(
        "see its state and its node with: peer service ps {}",
        run.job
    );
    Err(CliError::new(message).hint(hint))
}

/// Returns the active run of `service` or of its hook. A command may be the console of another
/// operator, so only the name of its own job selects it.
fn select_run<'a>(service: &str, all: &'a [RunStatus]) -> Result<&'a RunStatus, CliError> {
    let mut commands = Vec::new();
    for run in all.iter().filter(|run| !jobs::has_ended(run)) {
        if run.job == service || run.cause == RunCause::PreStart {
            return Ok(run);
        }
        commands.push(run.job.as_str());
    }

    let hint = if commands.is_empty() {
        format!("see its past runs with: peer service runs {service}")
    } else {
        format!("to cancel a command, name its job: {}", commands.join(", "))
    };
    Err(CliError::new(format!("{service} has no run to cancel")).hint(hint))
}
