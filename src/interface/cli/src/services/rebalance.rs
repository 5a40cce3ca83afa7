//! `peer service rebalance`: evens out the tasks of services over the nodes.
//!
//! The cluster chooses the moves and performs them. The command prints them, and waits until they
//! are done.

use super::flags::WaitArgs;
use crate::client::{Client, POLL_INTERVAL, service_path};
use crate::console::Console;
use crate::error::{CliError, combine_errors};
use crate::progress::{self, Operation, WaitOptions, WaitTarget};
use crate::table::format_table;
use clap::{Args, ValueEnum};
use peer_api_types::{
    RebalanceRequest, RebalanceResponse, Service, ServiceRebalance, Task, TaskMove, TaskState,
};

const EXAMPLES: &str = "\
Examples:
  peer service rebalance web api          even out two services
  peer service rebalance --dry-run --all  list the moves, but change nothing
  peer cluster settings --rebalance even  let the cluster do this by itself";

/// Even out the tasks of services over the nodes, with the fewest moves
///
/// Each move replaces a task as a drain does, within the service's update policy. Services that
/// keep data on their nodes are not moved.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct Rebalance {
    /// Name or ID of a service
    #[arg(
        value_name = "SERVICE",
        required_unless_present = "all",
        conflicts_with = "all"
    )]
    services: Vec<String>,
    /// Rebalance all replicated services, and skip those that cannot be moved
    #[arg(long)]
    all: bool,
    /// List the moves without starting them
    #[arg(long)]
    dry_run: bool,
    /// Format of the list of moves
    #[arg(long, value_name = "FORMAT", default_value = "table")]
    format: MovesFormat,
    #[command(flatten)]
    wait_args: WaitArgs,
}

impl Rebalance {
    /// Returns the arguments of `peer service rebalance --all --quiet`.
    pub fn all_quietly() -> Self {
        Self {
            services: Vec::new(),
            all: true,
            dry_run: false,
            format: MovesFormat::Table,
            wait_args: WaitArgs {
                detach: None,
                quiet: Some(true),
                timeout: None,
            },
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum MovesFormat {
    Table,
    Json,
}

/// Runs `peer service rebalance`.
pub async fn rebalance(
    args: &Rebalance,
    client: &Client,
    console: &mut Console,
) -> Result<(), CliError> {
    let request = RebalanceRequest {
        services: args.services.clone(),
        all: args.all,
        dry_run: args.dry_run,
    };
    let RebalanceResponse { services, warnings } = client.post("/peer/rebalance", &request).await?;
    console.print_warnings(&warnings);

    let mut errors = Vec::new();
    for service in &services {
        let name = &service.name;
        match &service.skipped {
            _ if args.all && args.wait_args.quiet == Some(true) => {}
            Some(reason) if args.all => console.note(&format!("skipped {name}: {reason}")),
            Some(reason) => {
                errors.push(CliError::new(format!("cannot rebalance {name}: {reason}")))
            }
            None if service.moves.is_empty() => {
                console.note(&format!("{name} is already balanced"))
            }
            None => {}
        }
    }
    print_moves(&services, args.format, console)?;

    if args.dry_run || args.wait_args.detach == Some(true) {
        return combine_errors(errors);
    }

    // Progress lines would mix with the JSON on standard output.
    let is_quiet = args.wait_args.quiet == Some(true) || args.format == MovesFormat::Json;
    let options = WaitOptions::new(is_quiet, args.wait_args.timeout);
    for service in services.iter().filter(|service| !service.moves.is_empty()) {
        if let Err(error) = wait_for_rebalancing(service, options, client, console).await {
            let is_interrupt = error.is_interrupt();
            errors.push(error);
            if is_interrupt {
                break;
            }
        }
    }

    combine_errors(errors)
}

fn print_moves(
    services: &[ServiceRebalance],
    format: MovesFormat,
    console: &mut Console,
) -> Result<(), CliError> {
    if format == MovesFormat::Json {
        for service in services {
            console.line(&serde_json::json!(service).to_string())?;
        }
        return Ok(());
    }

    let mut rows = Vec::new();
    for service in services {
        for TaskMove { slot, from, to, .. } in &service.moves {
            let task = format!("{}.{slot}", service.name);
            rows.push(vec![task, from.clone(), to.clone()]);
        }
    }

    if !rows.is_empty() {
        console.print(&format_table(&["TASK", "FROM", "TO"], &rows))?;
    }
    Ok(())
}

/// Waits until the service has no remaining moves and has converged. Fails if a task stayed.
async fn wait_for_rebalancing(
    service: &ServiceRebalance,
    options: WaitOptions,
    client: &Client,
    console: &mut Console,
) -> Result<(), CliError> {
    // After the wait for an earlier service, Ctrl-C no longer ends the process by itself.
    tokio::select! {
        result = wait_for_moves(service, options, client, console) => result?,
        _ = tokio::signal::ctrl_c() => return Err(CliError::interrupted()),
    }
    check_tasks_moved(service, client).await?;

    // The moves do not change the spec, so this waits for the latest revision.
    let target = WaitTarget {
        id: &service.id,
        display_name: &service.name,
        revision: None,
        operation: Operation::Unchanged,
        options,
        poll_interval: POLL_INTERVAL,
    };
    progress::wait(&target, client, console).await
}

/// Waits until the service has no remaining moves, and prints each change of their number.
async fn wait_for_moves(
    service: &ServiceRebalance,
    options: WaitOptions,
    client: &Client,
    console: &mut Console,
) -> Result<(), CliError> {
    let name = &service.name;
    let total = service.moves.len();
    let mut last_remaining = 0;

    loop {
        let current: Service = client.get(&service_path(&service.id)).await?;
        let Some(remaining) = current.peer_remaining_moves else {
            return Ok(());
        };

        if options.has_timed_out() {
            let message =
                format!("{name}: timed out with {remaining} moves left; the rebalancing continues");
            return Err(move_error(name, message));
        }

        if remaining != last_remaining && !options.quiet {
            let moved = total.saturating_sub(remaining);
            console.note(&format!("{name}: {moved} of {total} tasks moved"));
        }
        last_remaining = remaining;
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Fails if a task that was to be replaced is still meant to run.
async fn check_tasks_moved(service: &ServiceRebalance, client: &Client) -> Result<(), CliError> {
    let name = &service.name;

    for TaskMove {
        task_id,
        slot,
        from,
        to,
    } in &service.moves
    {
        let task: Task = match client.get(&format!("/tasks/{task_id}")).await {
            Ok(task) => task,
            Err(error) if error.is_not_found() => continue,
            Err(error) => return Err(error.into()),
        };

        if task.desired_state == TaskState::Running {
            let message =
                format!("{name}.{slot} stays on {from}, because its move to {to} was cancelled");
            return Err(move_error(name, message));
        }
    }

    Ok(())
}

fn move_error(name: &str, message: String) -> CliError {
    CliError::new(message).hint(format!("see the tasks with: peer service ps {name}"))
}
