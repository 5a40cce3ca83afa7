//! `peer service runs` and `peer service trigger`.

use crate::client::{Client, POLL_INTERVAL, fetch_service};
use crate::console::Console;
use crate::error::CliError;
use crate::jobs;
use crate::jobs::RunRef;
use crate::list::{ListArgs, Row, print_rows};
use crate::logs;
use crate::suggestion::suggest_full_name;
use crate::tasks::error;
use crate::units::format_time;
use clap::Args;
use peer_api_types::{RunCreated, RunState, RunStatus};
use peer_model::units::Nanos;
use serde_json::{Map, Value, json};
use std::time::Duration;

const RUNS_EXAMPLES: &str = "\
Examples:
  peer service runs report
  peer service runs --format json report
  peer service runs web                   the steps of its hook, and its one-off commands";

/// List the runs of a scheduled job, or the hook steps and one-off commands of a service
#[derive(Debug, Args)]
#[command(after_help = RUNS_EXAMPLES)]
pub struct Runs {
    /// Name or ID of a service
    #[arg(value_name = "SERVICE")]
    service: String,
    #[command(flatten)]
    list: ListArgs,
}

const TRIGGER_EXAMPLES: &str = "\
Examples:
  peer service trigger report
  peer service trigger -d report          print the number of the run, and do not wait";

/// Run a scheduled job now, wait for its result and print its output
#[derive(Debug, Args)]
#[command(after_help = TRIGGER_EXAMPLES)]
pub struct Trigger {
    /// Name or ID of a scheduled job
    #[arg(value_name = "SERVICE")]
    service: String,
    /// Print the number of the run, and do not wait for it
    #[arg(short, long)]
    detach: bool,
    /// Fail if the run has not ended after this time (e.g. 2m); it continues in the background
    #[arg(long, value_name = "DURATION", conflicts_with = "detach")]
    timeout: Option<Nanos>,
}

const HEADER: [&str; 9] = [
    "JOB",
    "RUN",
    "CAUSE",
    "SCHEDULED",
    "STARTED",
    "FINISHED",
    "STATE",
    "EXIT CODE",
    "MESSAGE",
];
const MAX_MESSAGE_CHARS: usize = 50;
/// How long a trigger waits for its result without a quorum.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(60);

/// Runs `peer service runs`.
pub async fn list(args: &Runs, client: &Client, console: &mut Console) -> Result<(), CliError> {
    let service = match fetch_service(&args.service, client).await {
        Ok(service) => service,
        Err(error) => return Err(suggest_full_name(error, &args.service, client).await),
    };
    let list = jobs::fetch(&service.id, client).await?;

    let rows = list.runs.iter().map(|run| row(run, args.list.no_trunc));
    print_rows(&args.list, &HEADER, rows.collect(), console)?;

    let is_table = args.list.format == "table" && !args.list.quiet;
    if is_table && jobs::is_scheduled(&service.spec) {
        console.note(&jobs::describe_next(&service, &list));
    }
    Ok(())
}

fn row(run: &RunStatus, no_trunc: bool) -> Row {
    let mut state = run.state.to_string();
    if run.further_instants > 0 {
        state.push_str(&format!(" (+{} more)", run.further_instants));
    }

    let max_chars = if no_trunc {
        usize::MAX
    } else {
        MAX_MESSAGE_CHARS
    };
    let cells = vec![
        run.job.clone(),
        run.number.to_string(),
        run.cause.to_string(),
        format_time(&run.scheduled),
        format_time(&run.started),
        format_time(&run.finished),
        state,
        run.exit_code
            .map(|code| code.to_string())
            .unwrap_or_default(),
        error::shorten(&run.message, max_chars),
    ];

    // JSON and templates get the API's fields, with their types.
    let fields = match json!(run) {
        Value::Object(fields) => fields,
        _ => Map::new(),
    };

    Row {
        id: run.number.to_string(),
        cells,
        fields,
    }
}

/// Runs `peer service trigger`.
pub async fn trigger(
    args: &Trigger,
    client: &Client,
    console: &mut Console,
) -> Result<(), CliError> {
    let path = jobs::endpoint(&args.service, "trigger");
    let created: RunCreated = match client.post_empty(&path).await {
        Ok(created) => created,
        Err(error) => return Err(suggest_full_name(error, &args.service, client).await),
    };
    if args.detach {
        return console.line(&created.number.to_string());
    }

    let reference = RunRef::of_created(created, client).await?;
    let title = format!("run {} of {}", reference.number, reference.job);
    let continues = format!(
        "the run continues in the background; see it with: peer service runs {}",
        reference.job
    );

    let timeout = args
        .timeout
        .map_or(Duration::MAX, |Nanos(nanos)| Duration::from_nanos(nanos));
    let wait = reference.result(client, |run| {
        console.note_once(&format!("{title}: {}", jobs::describe(run)));
    });
    let run = tokio::select! {
        result = wait => result?,
        () = tokio::time::sleep(timeout) => {
            return Err(CliError::new(format!("timed out waiting for {title}")).hint(continues));
        }
        () = quorum_lost(client) => {
            let message = format!("the result of {title} is unknown: the node reaches no quorum");
            let hint = format!("check `peer status`, and then `peer service runs {}`", reference.job);
            return Err(CliError::new(message).hint(hint));
        }
    };

    // The exit status reports the run's result, even if its node cannot send the logs.
    if let Err(error) = logs::print_output(&run, client, console).await
        && !error.message().is_empty()
    {
        console.warn(&format!("cannot print the output of {title}: {error}"));
    }

    let summary = format!("{title}: {}", jobs::describe(&run));
    if run.state != RunState::Succeeded {
        return Err(CliError::new(summary));
    }

    console.note(&summary);
    Ok(())
}

/// Completes once the agent has had no quorum for [`QUORUM_TIMEOUT`]. Only a leader ends a run, even
/// after the run's timeout.
async fn quorum_lost(client: &Client) {
    while client.time_without_quorum() < QUORUM_TIMEOUT {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
