//! `peer service`: the list of subcommands and their dispatch.
//!
//! `ps` and `rm` run here. The other subcommands run in submodules.

mod canary;
mod crashes;
mod create;
mod exec;
pub mod flags;
mod history;
mod image;
mod inspect;
pub mod list;
mod logs;
mod mounts;
pub(crate) mod rebalance;
mod references;
mod revision_summary;
mod rollback;
mod routes;
mod run_create;
mod run_update;
mod running;
mod scale;
mod stats;
#[cfg(test)]
mod tests;
mod update;
mod write;

use super::client::{Client, fetch_service, no_such, service_path};
use super::console::Console;
use super::error::{CliError, combine_errors};
use super::tasks;
use crate::flag_values;
use crate::jobs::cancel;
use clap::{Args, Subcommand};
use flags::WaitArgs;
use peer_api_types::UpdateResponse;
use rollback::roll_back;
use run_create::create;
use run_update::update;
use scale::scale;

/// Maximum number of attempts for an update that conflicts with concurrent writes. Each attempt
/// reads the service again.
const MAX_UPDATE_ATTEMPTS: usize = 4;

/// Manage services
#[derive(Debug, Subcommand)]
pub enum ServiceCommand {
    /// Create a service and wait until its tasks are running
    Create(Box<create::Create>),
    /// List services
    Ls(list::Ls),
    /// List the tasks of one or more services
    Ps(Ps),
    /// Display detailed information on one or more services
    Inspect(inspect::Inspect),
    /// Update a service and wait until the rollout is complete
    Update(Box<update::Update>),
    /// Scale one or more replicated services
    Scale(Scale),
    /// Roll back a service to an earlier revision
    Rollback(Rollback),
    /// End the current step of a canary release, and wait for the rollout
    Promote(canary::Promote),
    /// Return all traffic of a canary release to the stable revision, and roll back
    Abort(canary::Abort),
    /// Even out the tasks of services over the nodes, with the fewest moves
    Rebalance(rebalance::Rebalance),
    /// List the retained revisions of a service, newest first
    History(history::History),
    /// List the runs of a scheduled job, or the hook steps and one-off commands of a service
    Runs(crate::jobs::runs::Runs),
    /// Run a scheduled job now, wait for its result and print its output
    Trigger(crate::jobs::runs::Trigger),
    Cancel(cancel::Cancel),
    /// Fetch the logs of a service or task
    Logs(logs::Logs),
    Crashes(crashes::Crashes),
    /// Run a command in a running task of a service, on any node
    Exec(exec::Exec),
    /// Display the resource usage of the tasks of services, on all nodes
    Stats(stats::Stats),
    /// Remove one or more services and their containers
    Rm(Rm),
}

const PS_EXAMPLES: &str = "\
Examples:
  peer service ps web
  peer service ps --filter desired-state=running web db
  peer service ps --no-trunc --format '{{.Node}} {{.Error}}' web";

/// List the tasks of one or more services
#[derive(Debug, Args)]
#[command(after_help = PS_EXAMPLES)]
pub struct Ps {
    /// Name or ID of a service
    #[arg(value_name = "SERVICE", required = true)]
    services: Vec<String>,
    #[command(flatten)]
    tasks: tasks::TaskArgs,
}

const SCALE_EXAMPLES: &str = "\
Examples:
  peer service scale web=5
  peer service scale web=5 worker=20
  peer service scale -d web=0";

/// Scale one or more replicated services
#[derive(Debug, Args)]
#[command(after_help = SCALE_EXAMPLES)]
pub struct Scale {
    /// Name or ID of a service, and the desired number of tasks
    #[arg(value_name = "SERVICE=N", required = true, value_parser = flag_values::parse_scale)]
    services: Vec<(String, u64)>,
    #[command(flatten)]
    wait_args: WaitArgs,
}

const ROLLBACK_EXAMPLES: &str = "\
Examples:
  peer service rollback web               roll back to the previous revision; run again to undo
  peer service rollback --to 3 web        roll back to a revision from `peer service history web`";

/// Roll back a service to an earlier revision
#[derive(Debug, Args)]
#[command(after_help = ROLLBACK_EXAMPLES)]
pub struct Rollback {
    /// Name or ID of the service
    #[arg(value_name = "SERVICE")]
    service: String,
    /// Revision number to roll back to (default: the previous revision)
    #[arg(long, value_name = "REVISION", value_parser = flag_values::parse_revision)]
    to: Option<String>,
    #[command(flatten)]
    wait_args: WaitArgs,
}

const RM_EXAMPLES: &str = "\
Examples:
  peer service rm web
  peer service rm web db cache";

/// Remove one or more services and their containers
#[derive(Debug, Args)]
#[command(visible_alias = "remove", after_help = RM_EXAMPLES)]
pub struct Rm {
    /// Name or ID of a service
    #[arg(value_name = "SERVICE", required = true)]
    services: Vec<String>,
}

/// Runs a `peer service` command.
pub async fn run(
    command: ServiceCommand,
    client: &Client,
    console: &mut Console,
) -> Result<(), CliError> {
    match command {
        ServiceCommand::Create(args) => create(&args, client, console).await,
        ServiceCommand::Ls(args) => list::ls(&args, client, console).await,
        ServiceCommand::Ps(args) => ps(&args, client, console).await,
        ServiceCommand::Inspect(args) => inspect::inspect(&args, client, console).await,
        ServiceCommand::Update(args) => update(&args, client, console).await,
        ServiceCommand::Scale(args) => scale(&args, client, console).await,
        ServiceCommand::Rollback(args) => {
            let to = args.to.as_deref();
            roll_back(&args.service, to, args.wait_args, client, console).await
        }
        ServiceCommand::Promote(args) => canary::promote(&args, client, console).await,
        ServiceCommand::Abort(args) => canary::abort(&args, client, console).await,
        ServiceCommand::Rebalance(args) => rebalance::rebalance(&args, client, console).await,
        ServiceCommand::History(args) => history::history(&args, client, console).await,
        ServiceCommand::Runs(args) => crate::jobs::runs::list(&args, client, console).await,
        ServiceCommand::Trigger(args) => crate::jobs::runs::trigger(&args, client, console).await,
        ServiceCommand::Cancel(args) => cancel::cancel(&args, client, console).await,
        ServiceCommand::Crashes(args) => crashes::crashes(&args, client, console).await,
        ServiceCommand::Logs(args) => logs::logs(&args, client, console).await,
        ServiceCommand::Exec(args) => exec::exec(&args, &client.without_retries()).await,
        ServiceCommand::Stats(args) => stats::stats(&args, client, console).await,
        ServiceCommand::Rm(args) => remove(&args, client, console).await,
    }
}

async fn remove(args: &Rm, client: &Client, console: &mut Console) -> Result<(), CliError> {
    let mut errors = Vec::new();
    for service in &args.services {
        match client
            .delete::<UpdateResponse>(&service_path(service))
            .await
        {
            Ok(response) => {
                console.print_warnings(&response.warnings);
                console.line(service)?;
            }
            Err(error) => errors.push(error.into()),
        }
    }

    combine_errors(errors)
}

async fn ps(args: &Ps, client: &Client, console: &mut Console) -> Result<(), CliError> {
    let mut found = Vec::new();
    let mut errors = Vec::new();
    for service in &args.services {
        match fetch_service(service, client).await {
            Ok(current) => found.push(current),
            Err(error) if error.is_not_found() => {
                errors.push(no_such("service", service));
            }
            Err(error) => return Err(error.into()),
        }
    }

    if !found.is_empty() {
        tasks::print_tasks(
            &args.tasks,
            tasks::Owners::Services(&found),
            client,
            console,
        )
        .await?;
    }
    for service in &found {
        list::print_notes(service, console);
    }

    combine_errors(errors)
}
