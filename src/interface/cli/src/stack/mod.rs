//! `peer stack`: deploys Compose files to the cluster.
//!
//! Names and labels match `docker stack`, so each tool sees the other's stacks. The client parses
//! the files ([`peer_compose`]), deploys the services in dependency order and shows their combined
//! progress. It can also roll back a whole deploy.

mod applied;
mod apply;
mod build;
mod dependency;
mod diff;
mod failure_logs;
mod folder;
mod hooks;
mod images;
mod masking;
mod plan;
mod platform;
mod report;
mod rollback;
mod route_moves;
mod sequence;
mod supersession;
mod validate;
mod volumes;

pub use folder::{FolderArgs, deploy_folder, print_project};

use super::client::{Client, POLL_INTERVAL, no_such, with_query};
use super::console::Console;
use super::error::{CliError, combine_errors};
use super::list::{self, FilteredListArgs, Row};
use super::progress::{self, CrashPolicy, WaitOptions, WaitTarget};
use super::table::natural_cmp;
use super::tasks;
use crate::https::routes;
use crate::images::reference::CredentialPolicy;
use crate::services;
use applied::AppliedChanges;
use clap::{Args, Subcommand, ValueEnum};
use peer_api_types::{
    ErrorCode, Network, Node, NodeState, Object, ResourceKind, Service, Task, UpdateResponse,
    percent_encode,
};
use peer_compose::{LoadError, LoadOptions, NAMESPACE_LABEL, Rule, Stack};
use peer_model::units::Nanos;
use report::{DeployReport, Format};
use sequence::Sequence;
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use supersession::KnownServices;

const DEPLOY_EXAMPLES: &str = "\
Examples:
  peer stack deploy -c compose.yml shop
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
    /// Each service is deployed as soon as the conditions in its depends_on are met. The command
    /// waits for all services, and exits with 1 if a required dependency fails, or a rollout
    /// pauses, rolls back or exceeds --timeout. A new service has no version to roll back to, so
    /// its failing tasks are retried indefinitely.
    #[command(
        override_usage = "peer stack deploy [OPTIONS] [-c FILE]... STACK",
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
        override_usage = "peer stack diff [OPTIONS] [-c FILE]... STACK",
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
    /// Revert the last deploy that changed a stack
    ///
    /// Each service changed by that deploy returns to its previous revision. Services that it added
    /// are kept, services removed by --prune are not restored, and services that were already
    /// rolled back are skipped. So are migrations, jobs, and new images of services with volumes.
    /// In a pipeline, use `peer stack deploy --rollback-on-failure` instead: if the failed deploy
    /// changed nothing, this command would revert the deploy before it.
    #[command(after_help = "Examples:\n  peer stack rollback shop\n  peer stack rollback -d shop")]
    Rollback(RollbackArgs),
    /// Remove one or more stacks with their services, secrets, configs and networks (volumes are
    /// kept)
    #[command(
        visible_aliases = ["remove", "down"],
        after_help = "Examples:\n  peer stack rm shop\n  peer stack rm shop test"
    )]
    Rm(RmArgs),
}

/// Arguments shared by `peer stack deploy` and `peer stack diff`.
#[derive(Debug, Args)]
pub struct ComposeArgs {
    /// Path to a Compose file, or - for standard input; later files override earlier ones [default:
    /// compose.yaml, compose.yml or docker-compose.yml]
    #[arg(short = 'c', long = "compose-file", value_name = "FILE")]
    files: Vec<PathBuf>,
    /// Enable the services of a profile
    #[arg(long, value_name = "NAME")]
    profile: Vec<String>,
    /// Read variables from this file instead of the .env next to the first Compose file
    #[arg(long, value_name = "FILE")]
    env_file: Vec<PathBuf>,
    /// Query the registry to resolve image digests; with auto, a service with a volume does not
    /// follow a tag that has moved
    #[arg(long, value_enum, default_value_t = ResolveImage::Auto, value_name = "WHEN")]
    resolve_image: ResolveImage,
    /// Send registry authentication details to the agents
    #[arg(long)]
    with_registry_auth: bool,
    #[arg(value_name = "STACK", value_parser = parse_stack_name)]
    stack: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum ResolveImage {
    Auto,
    Always,
    Changed,
    Never,
}

/// Arguments of `peer stack deploy`.
#[derive(Debug, Args)]
pub struct DeployArgs {
    #[command(flatten)]
    compose: ComposeArgs,
    /// Remove services that are no longer in the Compose files
    #[arg(long)]
    prune: bool,
    /// Exit immediately instead of waiting for the services to converge
    #[arg(
        short,
        long,
        num_args = 0..=1,
        require_equals = true,
        default_missing_value = "true",
        default_value_t = false
    )]
    detach: bool,
    /// Suppress progress output
    #[arg(short, long)]
    quiet: bool,
    /// Fail after waiting this long, such as 10m; the rollout continues in the cluster
    #[arg(long, value_name = "DURATION")]
    timeout: Option<Nanos>,
    /// Roll back the changed services if the deploy fails, except new services, migrations and new
    /// images of services with volumes
    #[arg(long, conflicts_with = "detach")]
    rollback_on_failure: bool,
    /// Format the result: json, or a Go template such as '{{.Succeeded}}'
    #[arg(long, value_name = "FORMAT")]
    format: Option<String>,
    /// Prints the plan, and the logs of failing tasks. `peer deploy` sets it.
    #[arg(skip)]
    shows_details: bool,
    /// Applies to the services that the deploy creates. `peer deploy` sets it.
    #[arg(skip)]
    crash_policy: CrashPolicy,
}

/// Arguments of `peer stack diff`.
#[derive(Debug, Args)]
pub struct DiffArgs {
    #[command(flatten)]
    compose: ComposeArgs,
    /// Exit with 1 if anything differs
    #[arg(long)]
    exit_code: bool,
    /// Format the output: json, or a Go template such as '{{len .Changes}}'
    #[arg(long, value_name = "FORMAT")]
    format: Option<String>,
}

/// Arguments of `peer stack ls`.
#[derive(Debug, Args)]
pub struct LsArgs {
    #[command(flatten)]
    list: FilteredListArgs,
}

/// Arguments of `peer stack ps`.
#[derive(Debug, Args)]
pub struct PsArgs {
    #[arg(value_name = "STACK", value_parser = parse_stack_name)]
    stack: String,
    #[command(flatten)]
    tasks: tasks::TaskArgs,
}

/// Arguments of `peer stack services`.
#[derive(Debug, Args)]
pub struct ServicesArgs {
    #[arg(value_name = "STACK", value_parser = parse_stack_name)]
    stack: String,
    #[command(flatten)]
    list: FilteredListArgs,
}

/// Arguments of `peer stack rollback`.
#[derive(Debug, Args)]
pub struct RollbackArgs {
    #[arg(value_name = "STACK", value_parser = parse_stack_name)]
    stack: String,
    /// Exit immediately instead of waiting for the services to converge
    #[arg(short, long)]
    detach: bool,
    /// Suppress progress output
    #[arg(short, long)]
    quiet: bool,
    /// Fail after waiting this long, such as 10m; the rollback continues in the cluster
    #[arg(long, value_name = "DURATION")]
    timeout: Option<Nanos>,
}

impl DeployArgs {
    fn wait_options(&self) -> WaitOptions {
        let mut options = WaitOptions::new(self.quiet, self.timeout);
        options.has_swarm_wording = !self.shows_details;
        options
    }
}

/// Arguments of `peer stack rm`.
#[derive(Debug, Args)]
pub struct RmArgs {
    #[arg(value_name = "STACK", required = true, value_parser = parse_stack_name)]
    stacks: Vec<String>,
    /// Exit immediately; with --detach=false, wait until the tasks have stopped
    #[arg(
        short,
        long,
        num_args = 0..=1,
        require_equals = true,
        default_missing_value = "true",
        default_value_t = true
    )]
    detach: bool,
}

/// The name of a stack is too long or has invalid characters.
#[derive(Debug, thiserror::Error)]
#[error(
    "expected at most 61 letters, digits, hyphens, underscores and dots, starting with a letter or \
     digit"
)]
struct InvalidStackName;

fn parse_stack_name(text: &str) -> Result<String, InvalidStackName> {
    let valid_chars = text
        .chars()
        .all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c));
    let has_valid_start = text.starts_with(|c: char| c.is_ascii_alphanumeric());
    if !valid_chars || !has_valid_start || text.len() > 61 {
        return Err(InvalidStackName);
    }

    Ok(text.to_owned())
}

/// Runs a `peer stack` subcommand.
pub async fn run(
    command: &StackCommand,
    client: &Client,
    console: &mut Console,
) -> Result<(), CliError> {
    match command {
        StackCommand::Deploy(args) => deploy(args, client, console).await,
        StackCommand::Diff(args) => diff::diff(args, client, console).await,
        StackCommand::Ls(args) => ls(args, client, console).await,
        StackCommand::Ps(args) => ps(args, client, console).await,
        StackCommand::Services(args) => services(args, client, console).await,
        StackCommand::Rollback(args) => rollback::roll_back(args, client, console).await,
        StackCommand::Rm(args) => rm(args, client, console).await,
    }
}

impl ComposeArgs {
    fn credential_policy(&self, stack: &Stack) -> CredentialPolicy {
        if stack.dialect.has(Rule::SendsNeededCredentials) && !self.with_registry_auth {
            return CredentialPolicy::WhenNeeded;
        }
        CredentialPolicy::of_flag(self.with_registry_auth)
    }

    /// Reads the Compose files, and prints their warnings.
    fn load(&self, console: &mut Console) -> Result<Stack, CliError> {
        self.load_with(peer_compose::load, console)
    }

    /// Like [`Self::load`], with another function that reads the files.
    fn load_with(
        &self,
        load: fn(&LoadOptions<'_>) -> Result<Stack, LoadError>,
        console: &mut Console,
    ) -> Result<Stack, CliError> {
        let files = if self.files.is_empty() {
            vec![default_compose_file()?]
        } else {
            self.files.clone()
        };

        // Variables that are not valid UTF-8 are skipped.
        let environment = std::env::vars_os().filter_map(|(name, value)| {
            Some((name.into_string().ok()?, value.into_string().ok()?))
        });
        let stack = load(&LoadOptions {
            files: &files,
            stack: &self.stack,
            profiles: &self.profile,
            environment: environment.collect(),
            env_files: &self.env_file,
        })?;

        for warning in &stack.warnings {
            console.warn(warning);
        }
        Ok(stack)
    }
}

/// Returns the Compose file in the current directory.
fn default_compose_file() -> Result<PathBuf, CliError> {
    let found = peer_compose::FILE_NAMES
        .iter()
        .map(PathBuf::from)
        .find(|file| file.is_file());
    found.ok_or_else(|| {
        CliError::usage(
            "no compose.yaml, compose.yml or docker-compose.yml found in the current directory",
        )
        .hint("specify the file: --compose-file FILE")
    })
}

impl From<LoadError> for CliError {
    fn from(error: LoadError) -> Self {
        let errors = error
            .errors()
            .iter()
            .map(|error| Self::new(error.to_string()))
            .collect();
        let combined = combine_errors(errors).err().unwrap_or_else(Self::silent);

        match error.hint() {
            Some(hint) => combined.hint(hint),
            None => combined,
        }
    }
}

/// Adds one filter to an API path.
fn with_filter(path: &str, key: &str, value: &str) -> String {
    let filters = list::encode_filters(&[(key, value)]).unwrap_or_default();
    with_query(path, &[("filters", &filters)])
}

/// Adds a filter for the objects of one stack to an API path.
fn with_stack_filter(path: &str, stack: &str) -> String {
    with_filter(path, "label", &format!("{NAMESPACE_LABEL}={stack}"))
}

/// Returns the stack's deployed services by name.
async fn deployed_services(
    stack: &str,
    client: &Client,
) -> Result<BTreeMap<String, Service>, CliError> {
    let services: Vec<Service> = client.get(&with_stack_filter("/services", stack)).await?;
    Ok(services
        .into_iter()
        .map(|service| (service.name().to_owned(), service))
        .collect())
}

async fn deploy(args: &DeployArgs, client: &Client, console: &mut Console) -> Result<(), CliError> {
    let mut applied = AppliedChanges::default();
    let Some(format) = Format::parse(args.format.as_deref())? else {
        return deploy_or_roll_back(args, &mut applied, client, console).await;
    };

    reserve_stdout(console);
    let result = deploy_or_roll_back(args, &mut applied, client, console).await;
    print_report(&format, args, result, applied, client, console).await
}

/// Keeps stdout for [`print_report`]. Progress goes to stderr, where it is not redrawn.
fn reserve_stdout(console: &mut Console) {
    console.is_terminal = false;
    console.is_stdout_reserved = true;
}

/// Prints the report of a deploy, and returns its `result`.
async fn print_report(
    format: &Format,
    args: &DeployArgs,
    result: Result<(), CliError>,
    applied: AppliedChanges,
    client: &Client,
    console: &mut Console,
) -> Result<(), CliError> {
    console.is_stdout_reserved = false;

    let report = DeployReport::read(&args.compose.stack, &result, applied, client).await;
    let printed = format.print(&report, console);
    result.and(printed)
}

/// Loads the Compose files, and calls [`apply_or_roll_back`].
async fn deploy_or_roll_back(
    args: &DeployArgs,
    applied: &mut AppliedChanges,
    client: &Client,
    console: &mut Console,
) -> Result<(), CliError> {
    let stack = args.compose.load(console)?;
    apply_or_roll_back(args, &stack, applied, client, console).await
}

/// Deploys a loaded stack, and records each change in `applied`. With `--rollback-on-failure`,
/// reverts these changes if the deploy fails.
async fn apply_or_roll_back(
    args: &DeployArgs,
    stack: &Stack,
    applied: &mut AppliedChanges,
    client: &Client,
    console: &mut Console,
) -> Result<(), CliError> {
    let mut earlier_failures = BTreeSet::new();
    if args.shows_details {
        earlier_failures = failure_logs::earlier_failures(&stack.name, client).await;
    }

    // The timestamp identifies this deploy. The client's clock is sufficient for that.
    let now = console.now();
    let Err(failure) = apply_stack(args, stack, now, applied, client, console).await else {
        return Ok(());
    };

    // The logs come before the rollback, which can remove the failed tasks.
    if args.shows_details && !failure.is_interrupt() {
        failure_logs::print(&stack.name, &earlier_failures, client, console).await;
    }
    applied.report(&failure, console);

    if !args.rollback_on_failure || failure.is_interrupt() {
        return Err(failure);
    }

    // A rollback would miss a change that takes effect after it.
    if failure.is_outcome_unknown() {
        console.note("Nothing was rolled back, because the last change may still take effect.");
        return Err(failure);
    }

    if applied.descriptions.is_empty() {
        return Err(failure);
    }
    roll_back_failed_deploy(args, now, failure, applied, client, console).await
}

/// Reverts the deploy that has the timestamp `stamp`. Always returns its `failure`, together with
/// any error of the rollback.
async fn roll_back_failed_deploy(
    args: &DeployArgs,
    stamp: jiff::Timestamp,
    failure: CliError,
    applied: &mut AppliedChanges,
    client: &Client,
    console: &mut Console,
) -> Result<(), CliError> {
    let result = rollback::revert_failed_deploy(args, stamp, applied, client, console).await;

    let mut errors = vec![failure];
    if !applied.pruned.is_empty() {
        errors.push(CliError::new(format!(
            "a rollback does not restore what --prune has removed: {}; deploy the previous files \
             with --prune",
            applied.pruned.join(", ")
        )));
    }

    match result {
        Ok(hint) => combine_errors(errors).map_err(|error| error.hint(hint)),
        Err(error) => {
            errors.push(error.about("the rollback failed too"));
            combine_errors(errors)
        }
    }
}

/// Writes the stack's resources and services, and waits for them unless `--detach` is set.
async fn apply_stack(
    args: &DeployArgs,
    stack: &Stack,
    now: jiff::Timestamp,
    applied: &mut AppliedChanges,
    client: &Client,
    console: &mut Console,
) -> Result<(), CliError> {
    let wait_options = args.wait_options();
    let plan = plan::plan(
        stack,
        &args.compose,
        args.compose.credential_policy(stack),
        client,
        console,
    )
    .await?;
    sequence::check_distinct_routes(&plan.services)?;
    if args.prune && plan.services.is_empty() && !plan.obsolete.is_empty() {
        let message = "the files define no services, so --prune would remove all of them";
        let hint = format!("to remove the stack, run: peer stack rm {}", stack.name);
        return Err(CliError::new(message).hint(hint));
    }
    if !args.prune {
        sequence::check_kept_services(&plan)?;
        sequence::warn_about_kept_services(&plan, console);
    }

    let mut sequence = Sequence::new(&plan, args, wait_options);
    sequence.check_redirects()?;

    if args.shows_details {
        diff::print_plan(&plan, &stack.name, console)?;
    } else {
        for note in &plan.notes {
            console.note(note);
        }
    }

    applied.services = KnownServices::of(&plan);
    let mut writer = apply::Writer {
        client,
        applied,
        stamp: now.to_string(),
        is_quiet: args.quiet,
    };
    let versions = writer.write_resources(&plan, console).await?;

    let result = tokio::select! {
        result = sequence.run(&mut writer, &versions, console) => result,
        _ = tokio::signal::ctrl_c() => Err(CliError::interrupted()),
    };
    writer.applied.remaining = sequence.remaining_services(&plan);
    result?;
    writer.applied.is_complete = sequence.to_prune.is_empty();

    if !args.detach {
        let targets: Vec<WaitTarget> = sequence.deployed.into_values().collect();
        progress::wait_all(&targets, client, console).await?;

        let known = &writer.applied.services;
        known
            .check_still_deployed(&plan, &stack.name, client)
            .await?;
    }

    // `sequence` has pruned only the obsolete services that were in the way. The others are pruned
    // last, so that a failed deploy does not remove them.
    for service in sequence.to_prune {
        writer.prune(service, console).await?;
    }

    if !args.detach {
        let with_routes: Vec<&str> = stack
            .services
            .iter()
            .filter(|service| !routes::routes_of(&service.spec).is_empty())
            .map(|service| service.name.as_str())
            .collect();
        routes::report_urls(&with_routes, args.quiet, client, console).await;
    }
    Ok(())
}

async fn ls(args: &LsArgs, client: &Client, console: &mut Console) -> Result<(), CliError> {
    if let Some((key, _)) = args.list.filter.iter().find(|(key, _)| key != "name") {
        return Err(CliError::usage(format!(
            "--filter {key}: stacks can only be filtered by name, such as name=web"
        )));
    }

    let services: Vec<Service> = client
        .get(&with_filter("/services", "label", NAMESPACE_LABEL))
        .await?;
    let mut service_counts: BTreeMap<&str, usize> = BTreeMap::new();
    for service in &services {
        let stack = service.spec.label(NAMESPACE_LABEL).unwrap_or_default();
        *service_counts.entry(stack).or_default() += 1;
    }

    // Names match by prefix, as in `service ls`.
    let filters = &args.list.filter;
    if !filters.is_empty() {
        service_counts.retain(|stack, _| filters.iter().any(|(_, name)| stack.starts_with(name)));
    }

    let mut rows = Vec::new();
    for (name, count) in service_counts {
        let cells = vec![name.to_owned(), count.to_string()];
        rows.push(Row::new(name.to_owned(), &["Name", "Services"], cells));
    }
    rows.sort_by(|a, b| natural_cmp(&a.id, &b.id));
    list::print_rows(&args.list.output, &["NAME", "SERVICES"], rows, console)
}

fn no_such_stack(stack: &str) -> CliError {
    no_such("stack", stack)
}

async fn ps(args: &PsArgs, client: &Client, console: &mut Console) -> Result<(), CliError> {
    let services = deployed_services(&args.stack, client).await?;
    if services.is_empty() {
        return Err(no_such_stack(&args.stack));
    }

    let ids: Vec<String> = services
        .values()
        .map(|service| service.id.clone())
        .collect();
    tasks::print_tasks(&args.tasks, "service", &ids, client, console).await
}

async fn services(
    args: &ServicesArgs,
    client: &Client,
    console: &mut Console,
) -> Result<(), CliError> {
    if deployed_services(&args.stack, client).await?.is_empty() {
        return Err(no_such_stack(&args.stack));
    }

    let stack_filter = [(
        "label".to_owned(),
        format!("{NAMESPACE_LABEL}={}", args.stack),
    )];
    services::list::print_services(&args.list, &stack_filter, client, console).await
}

async fn rm(args: &RmArgs, client: &Client, console: &mut Console) -> Result<(), CliError> {
    let mut applied = AppliedChanges::default();
    let mut errors = Vec::new();
    let mut missing_stacks = 0;

    for stack in &args.stacks {
        match remove_stack(stack, &mut applied, &mut errors, client, console).await {
            Ok(StackPresence::Found) => {}
            Ok(StackPresence::Missing) => {
                missing_stacks += 1;
                errors.push(no_such_stack(stack));
            }
            Err(error) => {
                errors.push(error);
                break;
            }
        }
    }

    // A missing stack is an error, but it leaves nothing to remove.
    applied.is_complete = errors.len() == missing_stacks;
    let result = combine_errors(errors);
    if let Err(failure) = &result {
        applied.report(failure, console);
    }

    if applied.is_complete && !args.detach {
        for stack in &args.stacks {
            wait_until_stopped(stack, client, console).await?;
        }
    }
    result
}

/// Waits until the tasks of a removed stack have ended. Fails if only tasks on nodes that are not
/// ready remain, because those may never be reported as ended.
async fn wait_until_stopped(
    stack: &str,
    client: &Client,
    console: &mut Console,
) -> Result<(), CliError> {
    let path = with_stack_filter("/tasks", stack);

    loop {
        let mut tasks: Vec<Task> = client.get(&path).await?;
        tasks.retain(|task| !task.status.state.is_terminal());
        if tasks.is_empty() {
            return Ok(());
        }

        let nodes: Vec<Node> = client.get("/nodes").await?;
        if tasks.iter().all(|task| is_on_unready_node(task, &nodes)) {
            let message = format!(
                "stack {stack} was removed, but its tasks may still run on nodes that are not ready"
            );
            return Err(CliError::new(message)
                .hint("they stop when these nodes return; list the nodes with: peer node ls"));
        }

        let remaining = tasks.len();
        console.note_once(&format!(
            "Waiting for the tasks of stack {stack} to stop: {remaining} left"
        ));
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn is_on_unready_node(task: &Task, nodes: &[Node]) -> bool {
    nodes
        .iter()
        .any(|node| node.id == task.node_id && node.status.state != NodeState::Ready)
}

/// Whether a stack had any objects before its removal.
enum StackPresence {
    Found,
    Missing,
}

/// Removes the objects of one stack.
///
/// A refusal is added to `refusals`, and the other objects are still removed. Any other failure
/// would affect them too, and ends the removal.
async fn remove_stack(
    stack: &str,
    applied: &mut AppliedChanges,
    refusals: &mut Vec<CliError>,
    client: &Client,
    console: &mut Console,
) -> Result<StackPresence, CliError> {
    // The services come first, because they use the other objects.
    let kinds = [
        ResourceKind::Service,
        ResourceKind::Secret,
        ResourceKind::Config,
        ResourceKind::Network,
    ];

    let mut presence = StackPresence::Missing;
    for kind in &kinds {
        for (id, name) in ids_and_names(kind, stack, client).await? {
            presence = StackPresence::Found;
            console.line(&format!("Removing {kind} {name}"))?;

            let path = format!("/{kind}s/{}", percent_encode(&id));
            match client.delete::<UpdateResponse>(&path).await {
                Ok(response) => {
                    console.print_warnings(&response.warnings);
                    applied.record(format!("removed {kind} {name}"));
                }
                Err(error) if error.body().is_none() || error.is(ErrorCode::NoQuorum) => {
                    return Err(error.into());
                }
                Err(error) => refusals.push(error.into()),
            }
        }
    }

    Ok(presence)
}

/// Returns the id and name of each of the stack's services, networks, secrets or configs.
async fn ids_and_names(
    kind: &ResourceKind,
    stack: &str,
    client: &Client,
) -> Result<Vec<(String, String)>, CliError> {
    let path = with_stack_filter(&format!("/{kind}s"), stack);
    Ok(match kind {
        ResourceKind::Service => {
            let services: Vec<Service> = client.get(&path).await?;
            services
                .iter()
                .map(|service| (service.id.clone(), service.name().to_owned()))
                .collect()
        }
        ResourceKind::Network => {
            let networks: Vec<Network> = client.get(&path).await?;
            networks
                .into_iter()
                .map(|network| (network.id, network.name))
                .collect()
        }
        _ => {
            let objects: Vec<Object> = client.get(&path).await?;
            objects
                .iter()
                .map(|object| (object.id.clone(), object.name().to_owned()))
                .collect()
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{FakeAgent, console, error_response};
    use peer_api_types::ErrorBody;
    use serde_json::{Value, json};

    /// Starts an agent that lists `services`, and loses its quorum after one change.
    fn agent_that_loses_quorum(services: Value) -> FakeAgent {
        let mut changes = 0;
        FakeAgent::start(move |request| {
            if request.method == "GET" {
                return (200, services.clone());
            }

            changes += 1;
            match changes {
                1 => (200, json!({ "ID": "1" })),
                _ => error_response(503, ErrorBody::new(ErrorCode::NoQuorum, "no quorum")),
            }
        })
    }

    #[tokio::test]
    async fn rm_prints_warnings_of_removal() {
        let agent = FakeAgent::start(|request| {
            if request.method == "DELETE" {
                return (200, json!({ "Warnings": ["the port is open on node2"] }));
            }
            (200, json!([{ "ID": "a", "Spec": { "Name": "a" } }]))
        });
        let args = RmArgs {
            stacks: vec!["st".to_owned()],
            detach: true,
        };
        let (mut console, _, err) = console(false);

        rm(&args, &agent.client(), &mut console).await.unwrap();

        assert!(err.text().contains("the port is open on node2"));
    }

    #[tokio::test]
    async fn rm_without_quorum_stops_and_lists_removed_objects() {
        let services = ["a", "b", "c"].map(|name| json!({ "ID": name, "Spec": { "Name": name } }));
        let agent = agent_that_loses_quorum(json!(services));
        let args = RmArgs {
            stacks: vec!["st".to_owned()],
            detach: true,
        };
        let (mut console, _, err) = console(false);

        let error = rm(&args, &agent.client(), &mut console).await.unwrap_err();

        assert_eq!(error.message(), "no quorum");
        assert_eq!(agent.requests().last().unwrap(), "DELETE /services/b");
        assert!(err.text().ends_with("took effect:\n  removed service a\n"));
    }

    #[tokio::test]
    async fn attached_rm_waits_until_tasks_have_stopped() {
        let mut states = ["running", "running", "shutdown"].into_iter();
        let agent = FakeAgent::start(move |request| {
            if request.path.starts_with("/tasks") {
                return (200, json!([{ "Status": { "State": states.next() } }]));
            }
            match request.method.as_str() {
                "GET" => (200, json!([{ "ID": "a" }])),
                _ => (200, json!({})),
            }
        });
        let args = RmArgs {
            stacks: vec!["st".to_owned()],
            detach: false,
        };

        let (mut console, _, err) = console(false);

        let result = rm(&args, &agent.client(), &mut console).await;

        let requests = agent.requests();
        let polls = requests.iter().filter(|line| line.contains("/tasks"));
        assert_eq!((result, polls.count()), (Ok(()), 3));
        assert_eq!(err.text().matches("to stop: 1 left").count(), 1);
    }

    #[tokio::test]
    async fn wait_for_task_on_down_node_fails() {
        let agent = FakeAgent::start(|request| {
            let task = json!({ "NodeID": "n", "Status": { "State": "running" } });
            let node = json!({ "ID": "n", "Status": { "State": "down" } });
            match request.path.as_str() {
                "/nodes" => (200, json!([node])),
                _ => (200, json!([task])),
            }
        });

        let error = wait_until_stopped("st", &agent.client(), &mut console(false).0)
            .await
            .unwrap_err();

        assert!(error.message().contains("may still run"));
    }

    #[tokio::test]
    async fn deploy_without_quorum_lists_created_services() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("c.yml");
        let service = "{image: x, networks: [host]}";
        let networks = "networks: {host: {external: true}}";
        let text = format!("services: {{a: {service}, b: {service}}}\n{networks}");
        std::fs::write(&file, text).unwrap();
        let args = DeployArgs {
            shows_details: false,
            crash_policy: CrashPolicy::Ignore,
            compose: ComposeArgs {
                files: vec![file],
                profile: Vec::new(),
                env_file: Vec::new(),
                resolve_image: ResolveImage::Never,
                with_registry_auth: false,
                stack: "st".to_owned(),
            },
            prune: false,
            detach: true,
            quiet: false,
            timeout: None,
            rollback_on_failure: false,
            format: None,
        };
        let agent = agent_that_loses_quorum(json!([]));
        let (mut console, _, err) = console(false);

        let result = deploy(&args, &agent.client(), &mut console).await;

        assert_eq!(result.unwrap_err().message(), "no quorum");
        assert!(
            err.text()
                .ends_with("took effect:\n  created service st_a\n")
        );
    }

    #[test]
    fn load_errors_are_combined_with_one_hint() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("c.yml");
        std::fs::write(&file, "services: {a: {image: x, imagge: y, colour: red}}").unwrap();
        let args = ComposeArgs {
            files: vec![file],
            profile: Vec::new(),
            env_file: Vec::new(),
            resolve_image: ResolveImage::Never,
            with_registry_auth: false,
            stack: "st".to_owned(),
        };
        let error = args.load(&mut console(false).0).unwrap_err();
        assert_eq!(
            error.message(),
            "services.a.colour: unknown key\nerror: services.a.imagge: unknown key; did you mean image?"
        );
        assert_eq!(
            error.hint_text(),
            Some("correct them, remove them, or prefix them with x-")
        );
    }
}
