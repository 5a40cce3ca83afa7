//! `peer service rebalance`.

use super::flags::WaitArgs;
use crate::client::{Client, service_path};
use crate::console::Console;
use crate::error::{CliError, combine_errors};
use crate::progress::{self, Operation, POLL_INTERVAL, WaitOptions, WaitTarget};
use crate::table::format_table;
use clap::Args;
use peer_api_types::{
    RebalanceRequest, RebalanceResponse, Service, ServiceRebalance, Task, TaskState,
};

const EXAMPLES: &str = "\
Examples:
  peer service rebalance web api          even out two services
  peer service rebalance --dry-run --all  list the moves, but change nothing
  peer cluster settings --rebalance even  let the cluster do this by itself";

/// Even out the tasks of services over the nodes, with the fewest moves
///
/// Each move replaces a task as a drain does, within the service's update policy. Services that keep
/// data on their nodes are not moved.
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
    #[arg(long, value_name = "FORMAT", default_value = "table", value_parser = ["table", "json"])]
    format: String,
    #[command(flatten)]
    wait_args: WaitArgs,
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
    let is_pending = console.print_warnings(&warnings);
    let mut errors = Vec::new();
    for ServiceRebalance {
        name,
        moves,
        skipped,
        ..
    } in &services
    {
        match skipped {
            Some(reason) if args.all => console.note(&format!("skipped {name}: {reason}")),
            Some(reason) => {
                errors.push(CliError::new(format!("cannot rebalance {name}: {reason}")))
            }
            None if moves.is_empty() => console.note(&format!("{name} is already balanced")),
            None => {}
        }
    }
    print_moves(&services, &args.format, console)?;
    if !args.dry_run && args.wait_args.detach != Some(true) {
        let options = WaitOptions::new(
            args.wait_args.quiet == Some(true) || args.format == "json",
            args.wait_args.timeout,
        );
        for service in services.iter().filter(|service| !service.moves.is_empty()) {
            match is_pending {
                true => errors.push(CliError::pending(&service.name)),
                false => errors.extend(
                    wait_for_moves(service, options, client, console)
                        .await
                        .err(),
                ),
            }
        }
    }
    combine_errors(errors)
}

fn print_moves(
    services: &[ServiceRebalance],
    format: &str,
    console: &mut Console,
) -> Result<(), CliError> {
    if format == "json" {
        return services
            .iter()
            .try_for_each(|service| console.line(&serde_json::json!(service).to_string()));
    }
    let mut rows = Vec::new();
    for ServiceRebalance { name, moves, .. } in services {
        rows.extend(
            moves
                .iter()
                .map(|m| vec![format!("{name}.{}", m.slot), m.from.clone(), m.to.clone()]),
        );
    }
    if rows.is_empty() {
        Ok(())
    } else {
        console.print(&format_table(&["TASK", "FROM", "TO"], &rows))
    }
}

/// Waits until the service has no remaining moves and has converged. Fails if a task stayed.
async fn wait_for_moves(
    service: &ServiceRebalance,
    options: WaitOptions,
    client: &Client,
    console: &mut Console,
) -> Result<(), CliError> {
    let ServiceRebalance {
        id, name, moves, ..
    } = service;
    let failure = |message: String| {
        CliError::new(message).hint(format!("see the tasks with: peer service ps {name}"))
    };
    let mut reported = 0;
    while let Some(remaining) = client
        .get::<Service>(&service_path(id))
        .await?
        .peer_remaining_moves
    {
        if options.has_timed_out() {
            return Err(failure(format!(
                "{name}: timed out with {remaining} moves left; the rebalancing continues"
            )));
        }
        if std::mem::replace(&mut reported, remaining) != remaining && !options.quiet {
            console.note(&format!(
                "{name}: {} of {} tasks moved",
                moves.len().saturating_sub(remaining),
                moves.len()
            ));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    for task_move in moves {
        match client
            .get::<Task>(&format!("/tasks/{}", task_move.task_id))
            .await
        {
            Ok(task) if task.desired_state == TaskState::Running => {
                let (slot, from, to) = (task_move.slot, &task_move.from, &task_move.to);
                return Err(failure(format!(
                    "{name}.{slot} stays on {from}, because its move to {to} was cancelled"
                )));
            }
            Err(error) if !error.is_not_found() => return Err(error.into()),
            _ => {}
        }
    }
    let target = WaitTarget {
        id,
        display_name: name,
        operation: Operation::Unchanged,
        options,
        poll_interval: POLL_INTERVAL,
    };
    progress::wait(&target, client, console).await
}
