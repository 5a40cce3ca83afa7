//! `peer stack`, `peer deploy` and `peer env`: the commands for a whole stack.
//!
//! Names and labels match `docker stack`, so each tool sees the other's stacks. The client prepares
//! and submits a release, and the cluster carries it out.
//!
//! - The commands: `deploy`, `project_deploy`, `diff`, `env`, `rollback`, `cancel`, `history`,
//!   `listing`, `logs`, `stats` and `remove`. `target` has the arguments that name a stack.
//! - The input of a release: `files` opens the Compose files, and `manifest` converts them. `folder`,
//!   `build`, `platform` and `images` provide paths and images. `derive` needs no folder.
//! - The checks that the cluster cannot make: `validate`, `networks` and `volumes`.
//! - `proposal` submits a release, and `watch` follows it. `masking` and `report` format the output.

mod build;
mod cancel;
mod deploy;
mod derive;
mod diff;
pub mod env;
mod files;
mod folder;
mod history;
mod images;
mod listing;
mod logs;
mod manifest;
mod masking;
mod new_faults;
mod platform;
mod project_deploy;
mod proposal;
mod remove;
mod report;
mod rollback;
mod stats;
mod target;
mod validate;
mod volumes;
mod watch;

pub use project_deploy::{FolderArgs, deploy_folder, print_project};

use crate::client::{ApiError, ApiResult, Client, no_such, with_query};
use crate::console::Console;
use crate::error::CliError;
use crate::list::encode_filters;
use cancel::CancelArgs;
use clap::Subcommand;
use deploy::DeployArgs;
use diff::DiffArgs;
use history::HistoryArgs;
use listing::{LsArgs, PsArgs, ServicesArgs};
use peer_api_types::{Service, StackStatus, StackVariables, percent_encode};
use peer_compose::NAMESPACE_LABEL;
use remove::RmArgs;
use rollback::RollbackArgs;
use std::collections::BTreeMap;

const DEPLOY_EXAMPLES: &str = "\
Examples:
  peer stack deploy -c compose.yml shop
  peer stack deploy -e staging
  peer stack deploy -c compose.yml -c prod.yml --prune shop
  TAG=1.3 peer stack deploy --quiet --timeout 10m --rollback-on-failure -c compose.yml shop";

const DIFF_EXAMPLES: &str = "\
Examples:
  peer stack diff -c compose.yml shop
  peer stack diff --exit-code -c compose.yml shop     exit code 1 if anything differs";

const PS_EXAMPLES: &str = "\
Examples:
  peer stack ps shop
  peer stack ps --filter desired-state=running shop";

/// Manage stacks of services defined in Compose files
#[derive(Debug, Subcommand)]
pub enum StackCommand {
    /// Deploy a new stack or update an existing stack
    ///
    /// The cluster validates the whole stack, and deploys each service as soon as the conditions in
    /// its depends_on are met. The command watches this release, and Ctrl-C does not stop it. It
    /// exits with 1 if a required dependency fails, or a rollout pauses, rolls back or exceeds
    /// --timeout. A new service has no version to roll back to, so its failing tasks are retried
    /// indefinitely.
    #[command(
        override_usage = "peer stack deploy [OPTIONS] [-c FILE]... [STACK]",
        visible_alias = "up",
        after_help = DEPLOY_EXAMPLES
    )]
    Deploy(DeployArgs),
    /// Show what a deploy would change
    ///
    /// Prints one line for each object that would be created (+), changed (~) or removed (-). If
    /// nothing differs, prints "no changes" to stderr. Differences cause exit code 1 only with
    /// --exit-code. An invalid file always causes exit code 1.
    #[command(
        override_usage = "peer stack diff [OPTIONS] [-c FILE]... [STACK]",
        after_help = DIFF_EXAMPLES
    )]
    Diff(DiffArgs),
    /// List stacks
    #[command(
        visible_alias = "list",
        after_help = "Examples:\n  peer stack ls\n  peer stack ls --format '{{.Name}}'"
    )]
    Ls(LsArgs),
    /// List the tasks in a stack
    #[command(after_help = PS_EXAMPLES)]
    Ps(PsArgs),
    /// List the services in a stack
    #[command(after_help = "Examples:\n  peer stack services shop\n  peer stack services -q shop")]
    Services(ServicesArgs),
    Logs(logs::LogsArgs),
    Stats(stats::StatsArgs),
    /// List the releases of a stack: its deploys, rollbacks and changes of variables
    #[command(after_help = "Examples:\n  peer stack history shop\n  peer stack history -e staging")]
    History(HistoryArgs),
    /// Stop the active releases of a stack, and wait until their updates are rolled back
    #[command(
        after_help = "Examples:\n  peer stack cancel shop\n  peer stack cancel shop --release 7"
    )]
    Cancel(CancelArgs),
    /// Revert the last deploy that changed a stack, or return to an earlier release
    ///
    /// Each service changed by that deploy returns to its previous revision. Services that it added
    /// are removed, and those that it removed return. The command first names what it must leave:
    /// migrations, jobs, new images of databases, and the restrictions of routes and ports.
    /// In a pipeline, use `peer stack deploy --rollback-on-failure` instead: if the failed deploy
    /// changed nothing, this command would revert the deploy before it.
    #[command(
        after_help = "Examples:\n  peer stack rollback shop\n  peer stack rollback --to 3 shop"
    )]
    Rollback(RollbackArgs),
    /// Remove one or more stacks with their services, secrets, configs and networks (volumes are
    /// kept)
    #[command(
        visible_aliases = ["remove", "down"],
        after_help = "Examples:\n  peer stack rm shop\n  peer stack rm shop test"
    )]
    Rm(RmArgs),
}

/// Runs a `peer stack` subcommand.
pub async fn run(
    command: &StackCommand,
    client: &Client,
    console: &mut Console,
) -> Result<(), CliError> {
    match command {
        StackCommand::Deploy(args) => deploy::deploy(args, client, console).await,
        StackCommand::Diff(args) => diff::diff(args, client, console).await,
        StackCommand::Ls(args) => listing::ls(args, client, console).await,
        StackCommand::Ps(args) => listing::ps(args, client, console).await,
        StackCommand::Services(args) => listing::services(args, client, console).await,
        StackCommand::Logs(args) => logs::logs(args, client, console).await,
        StackCommand::Stats(args) => stats::stats(args, client, console).await,
        StackCommand::History(args) => history::history(args, client, console).await,
        StackCommand::Cancel(args) => cancel::cancel(args, client, console).await,
        StackCommand::Rollback(args) => rollback::roll_back(args, client, console).await,
        StackCommand::Rm(args) => remove::rm(args, client, console).await,
    }
}

/// Adds one filter to an API path.
pub(crate) fn with_filter(path: &str, key: &str, value: &str) -> String {
    let filters = encode_filters(&[(key, value)]).unwrap_or_default();
    with_query(path, &[("filters", &filters)])
}

/// Adds a filter for the objects of one stack to an API path.
pub(crate) fn with_stack_filter(path: &str, stack: &str) -> String {
    with_filter(path, "label", &format!("{NAMESPACE_LABEL}={stack}"))
}

pub(crate) fn stack_path(stack: &str) -> String {
    format!("/peer/stacks/{}", percent_encode(stack))
}

/// Returns the state of a stack, or `None` if it does not exist.
async fn stack_status(stack: &str, client: &Client) -> ApiResult<Option<StackStatus>> {
    match client.get(&stack_path(stack)).await {
        Ok(status) => Ok(Some(status)),
        Err(error) if error.is_not_found() => Ok(None),
        Err(error) => Err(error),
    }
}

/// Returns the variables that the cluster holds for a stack.
async fn read_variables(stack: &str, client: &Client) -> ApiResult<StackVariables> {
    client
        .get(&format!("{}/variables", stack_path(stack)))
        .await
}

/// Services by name.
type DeployedServices = BTreeMap<String, Service>;

/// Returns the stack's deployed services by name.
async fn deployed_services(stack: &str, client: &Client) -> Result<DeployedServices, CliError> {
    let services: Vec<Service> = client.get(&with_stack_filter("/services", stack)).await?;
    Ok(services
        .into_iter()
        .map(|service| (service.name().to_owned(), service))
        .collect())
}

/// Returns the stack's services with their progress.
async fn services_with_status(stack: &str, client: &Client) -> ApiResult<Vec<Service>> {
    let path = format!("{}&status=true", with_stack_filter("/services", stack));
    client.get(&path).await
}

fn no_such_stack(stack: &str) -> CliError {
    no_such("stack", stack)
}

/// Converts the error of a request in which only the stack can be missing.
fn stack_error(error: ApiError, stack: &str) -> CliError {
    if error.is_not_found() {
        return no_such_stack(stack);
    }
    error.into()
}
