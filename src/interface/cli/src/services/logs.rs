//! `peer service logs`: selects the service, the task or the run whose logs are printed.

use crate::client::{Client, service_path};
use crate::console::Console;
use crate::error::CliError;
use crate::flag_values::parse_count;
use crate::jobs::{self, RunRef};
use crate::logs::{LogOptions, LogSource, print_logs, task_path};
use crate::stack::with_filter;
use clap::Args;
use peer_api_types::{Service, Task};

const EXAMPLES: &str = "\
Examples:
  peer service logs web
  peer service logs -f --tail 20 web
  peer service logs --since 10m --timestamps web
  peer service logs --grep 'timeout|refused' --since 2h --until 1h web
  peer service logs --run 12 report       a run from `peer service runs report`";

/// Fetch the logs of a service or task
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct Logs {
    /// Name or ID of a service or task, or SERVICE.SLOT
    #[arg(value_name = "SERVICE|TASK")]
    service: String,
    /// Show only the tasks of this run of a job (see: peer service runs)
    #[arg(long, value_name = "N", value_parser = parse_count::<u64>)]
    run: Option<u64>,
    #[command(flatten)]
    options: LogOptions,
}

/// Runs `peer service logs`.
pub async fn logs(args: &Logs, client: &Client, console: &mut Console) -> Result<(), CliError> {
    let sources = match args.run {
        Some(number) => tasks_of_run(args, number, client).await?,
        None => vec![resolve_source(&args.service, client).await?],
    };

    for source in &sources {
        print_logs(source, &args.options, client, console).await?;
    }
    Ok(())
}

/// Returns the tasks of a run. Fails if there are none.
async fn tasks_of_run(
    args: &Logs,
    number: u64,
    client: &Client,
) -> Result<Vec<LogSource>, CliError> {
    let job: Service = client.get(&service_path(&args.service)).await?;
    let reference = RunRef {
        job: job.name().to_owned(),
        job_id: job.id,
        number,
    };
    let run = reference.read(client).await?;

    let title = format!("run {number} of {}", run.job);
    if run.tasks.is_empty() && run.started.is_empty() {
        return Err(CliError::new(format!(
            "{title} has not started ({})",
            jobs::describe(&run)
        )));
    }
    if run.tasks.is_empty() {
        let message = format!("{title} has no logs, because its tasks have left the task history");
        return Err(CliError::new(message));
    }
    if args.options.follow && run.tasks.len() > 1 {
        let hint = format!("follow all tasks with: peer service logs -f {}", run.job);
        return Err(CliError::new(format!("--follow: {title} has several tasks")).hint(hint));
    }

    Ok(run.tasks.into_iter().map(LogSource::Task).collect())
}

/// Returns the service called `name`, or else the task with that name or id.
async fn resolve_source(name: &str, client: &Client) -> Result<LogSource, CliError> {
    match client.get::<Service>(&service_path(name)).await {
        Ok(service) => return Ok(LogSource::Service(service.id)),
        Err(error) if error.is_not_found() => {}
        Err(error) => return Err(error.into()),
    }

    if let Some(task) = newest_task_of_slot(name, client).await {
        return Ok(LogSource::Task(task.id));
    }

    match client.get::<Task>(&task_path(name)).await {
        Ok(task) => Ok(LogSource::Task(task.id)),
        Err(error) if error.is_not_found() => {
            Err(CliError::new(format!("no such task or service: {name}"))
                .hint("list services with: peer service ls"))
        }
        Err(error) => Err(error.into()),
    }
}

/// Finds a task by `SERVICE.SLOT`, which the start of its id may follow as in a line's prefix.
async fn newest_task_of_slot(name: &str, client: &Client) -> Option<Task> {
    let (service, rest) = name.split_once('.')?;
    let (slot, id_start) = rest.split_once('.').unwrap_or((rest, ""));
    let slot = Some(slot.parse().ok()?);

    let service: Service = client.get(&service_path(service)).await.ok()?;
    let path = with_filter("/tasks", "service", &service.id);
    let mut tasks: Vec<Task> = client.get(&path).await.ok()?;

    tasks.retain(|task| task.slot == slot && task.id.starts_with(id_start));
    tasks
        .into_iter()
        .max_by_key(|task| task.created_at.parse::<jiff::Timestamp>().ok())
}
