//! `peer stack`: deploys Compose files to the cluster.
//!
//! Names and labels match `docker stack`, so each tool sees the other's stacks. The client parses
//! the files ([`compose`]), deploys the services in dependency order and shows their combined
//! progress. It can also roll back a whole deploy.

mod apply;
pub mod compose;
mod diff;
mod error_paths;
mod rollback;

pub use apply::STAMP;

use super::client::{Client, escaped, no_such, with_query};
use super::console::Console;
use super::error::CliError;
use super::units::Nanos;
use super::json::{items, number, pairs, text};
use super::list::{self, ListArgs, Row};
use super::progress::{self, Doing, Limits, Wait};
use super::service::{self, one_error, path, tell_warnings};
use super::table::natural;
use super::tasks;
use clap::{Args, Subcommand, ValueEnum};
use compose::{NAMESPACE, Source, Stack};
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

/// Manage stacks of services defined in Compose files
#[derive(Debug, Subcommand)]
pub enum StackCommand {
    /// Deploy a new stack or update an existing stack
    ///
    /// Each service is deployed after the services in its depends_on have converged. The command
    /// waits for all services, and exits with 1 if a rollout pauses, rolls back or exceeds
    /// --timeout. A new service has no version to roll back to, so its failing tasks are retried
    /// indefinitely.
    #[command(
        override_usage = "peer stack deploy [OPTIONS] [-c FILE]... STACK",
        visible_alias = "up",
        after_help = "Examples:\n  peer stack deploy -c compose.yml shop\n  peer stack deploy -c compose.yml -c prod.yml --prune shop\n  TAG=1.3 peer stack deploy --quiet --timeout 10m --rollback-on-failure -c compose.yml shop"
    )]
    Deploy(Deploy),
    /// Show what a deploy would change
    ///
    /// Prints one line for each object that would be created (+), changed (~) or removed (-). If
    /// nothing differs, prints "no changes" to stderr. Differences cause exit code 1 only with
    /// --exit-code. An invalid file always causes exit code 1.
    #[command(
        override_usage = "peer stack diff [OPTIONS] [-c FILE]... STACK",
        after_help = "Examples:\n  peer stack diff -c compose.yml shop\n  peer stack diff --exit-code -c compose.yml shop     exit code 1 if anything differs"
    )]
    Diff(Diff),
    /// List stacks
    #[command(visible_alias = "list", after_help = "Examples:\n  peer stack ls\n  peer stack ls --format '{{.Name}}'")]
    Ls(Ls),
    /// List the tasks in a stack
    #[command(after_help = "Examples:\n  peer stack ps shop\n  peer stack ps --filter desired-state=running shop")]
    Ps(Ps),
    /// List the services in a stack
    #[command(after_help = "Examples:\n  peer stack services shop\n  peer stack services -q shop")]
    Services(Services),
    /// Revert the last deploy that changed a stack
    ///
    /// Each service changed by that deploy returns to its previous revision. Services that it added
    /// are kept, services removed by --prune are not restored, and services that were already
    /// rolled back are skipped. In a pipeline, use `peer stack deploy --rollback-on-failure`
    /// instead: if the failed deploy changed nothing, this command would revert the deploy before
    /// it.
    #[command(after_help = "Examples:\n  peer stack rollback shop\n  peer stack rollback -d shop")]
    Rollback(Rollback),
    /// Remove one or more stacks with their services, secrets, configs and networks (volumes are
    /// kept)
    #[command(visible_aliases = ["remove", "down"], after_help = "Examples:\n  peer stack rm shop\n  peer stack rm shop test")]
    Rm(Rm),
}

/// Arguments shared by `peer stack deploy` and `peer stack diff`.
#[derive(Debug, Args)]
pub struct Files {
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
    /// Query the registry to resolve image digests
    #[arg(long, value_enum, default_value_t = Resolve::Always, value_name = "WHEN")]
    resolve_image: Resolve,
    /// Send registry authentication details to the agents
    #[arg(long)]
    with_registry_auth: bool,
    #[arg(value_name = "STACK", value_parser = stack_name)]
    stack: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Resolve {
    Always,
    Changed,
    Never,
}

/// Arguments of `peer stack deploy`.
#[derive(Debug, Args)]
pub struct Deploy {
    #[command(flatten)]
    files: Files,
    /// Remove services that are no longer in the Compose files
    #[arg(long)]
    prune: bool,
    /// Exit immediately instead of waiting for the services to converge
    #[arg(short, long, num_args = 0..=1, require_equals = true, default_missing_value = "true", default_value_t = false)]
    detach: bool,
    /// Suppress progress output
    #[arg(short, long)]
    quiet: bool,
    /// Fail after waiting this long, such as 10m; the rollout continues in the cluster
    #[arg(long, value_name = "DURATION")]
    timeout: Option<Nanos>,
    /// Roll back the changed services if the deploy fails; new services are kept
    #[arg(long, conflicts_with = "detach")]
    rollback_on_failure: bool,
}

/// Arguments of `peer stack diff`.
#[derive(Debug, Args)]
pub struct Diff {
    #[command(flatten)]
    files: Files,
    /// Exit with 1 if anything differs
    #[arg(long)]
    exit_code: bool,
}

/// Arguments of `peer stack ls`.
#[derive(Debug, Args)]
pub struct Ls {
    #[command(flatten)]
    list: ListArgs,
}

/// Arguments of `peer stack ps`.
#[derive(Debug, Args)]
pub struct Ps {
    #[arg(value_name = "STACK", value_parser = stack_name)]
    stack: String,
    #[command(flatten)]
    tasks: tasks::TaskArgs,
}

/// Arguments of `peer stack services`.
#[derive(Debug, Args)]
pub struct Services {
    #[arg(value_name = "STACK", value_parser = stack_name)]
    stack: String,
    #[command(flatten)]
    list: ListArgs,
}

/// Arguments of `peer stack rollback`.
#[derive(Debug, Args)]
pub struct Rollback {
    #[arg(value_name = "STACK", value_parser = stack_name)]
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

impl Deploy {
    fn limits(&self) -> Limits {
        Limits::new(self.quiet, self.timeout)
    }
}

/// Arguments of `peer stack rm`.
#[derive(Debug, Args)]
pub struct Rm {
    #[arg(value_name = "STACK", required = true, value_parser = stack_name)]
    stacks: Vec<String>,
    /// Accepted for docker compatibility; tasks always stop in the background
    #[arg(short, long, hide = true, num_args = 0..=1, require_equals = true, default_missing_value = "true", default_value_t = true)]
    detach: bool,
}

fn stack_name(text: &str) -> Result<String, String> {
    let fits = text.chars().all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c));
    if fits && text.starts_with(|c: char| c.is_ascii_alphanumeric()) && text.len() <= 48 {
        return Ok(text.to_owned());
    }
    Err("expected at most 48 letters, digits, hyphens, underscores and dots, starting with a letter or digit"
        .to_owned())
}

/// Runs a `peer stack` subcommand.
pub async fn run(command: &StackCommand, client: &Client, console: &mut Console) -> Result<(), CliError> {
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

impl Files {
    fn load(&self, console: &mut Console) -> Result<Stack, CliError> {
        let usual = ["compose.yaml", "compose.yml", "docker-compose.yaml", "docker-compose.yml"];
        let mut files = self.files.clone();
        if files.is_empty() {
            files.extend(usual.iter().map(PathBuf::from).find(|file| file.is_file()));
        }
        if files.is_empty() {
            return Err(CliError::misuse(
                "no compose.yaml, compose.yml or docker-compose.yml found in the current directory",
            )
            .hint("specify the file: --compose-file FILE"));
        }
        let source = Source {
            files: &files,
            stack: &self.stack,
            profiles: &self.profile,
            environment: std::env::vars_os()
                .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)))
                .collect(),
            env_files: &self.env_file,
        };
        let stack = compose::load(&source)?;
        stack.warnings.iter().for_each(|warning| console.warn(warning));
        Ok(stack)
    }
}

/// Adds a filter for the objects of one stack to an API path.
fn labelled(path: &str, stack: &str) -> String {
    let filters = serde_json::json!({ "label": { format!("{NAMESPACE}={stack}"): true } }).to_string();
    with_query(path, &[("filters", &filters)])
}

/// Returns the stack's deployed services by name.
async fn existing(stack: &str, client: &Client) -> Result<BTreeMap<String, Value>, CliError> {
    let answer = client.get(&labelled("/services", stack)).await?;
    Ok(items(&answer).iter().map(|service| (text(service, "/Spec/Name").to_owned(), service.clone())).collect())
}

async fn deploy(args: &Deploy, client: &Client, console: &mut Console) -> Result<(), CliError> {
    let stack = args.files.load(console)?;
    // The timestamp identifies this deploy. The client's clock is sufficient for that.
    let now = console.now();
    let limits = args.limits();
    let failure = match carry_out(args, &stack, now, limits, client, console).await {
        Err(error) if args.rollback_on_failure && !error.is_interrupt() => error,
        result => return result,
    };
    console.note(&format!("the deploy failed: {}", failure.message()));
    // The rollback gets a new deadline, because the deploy's may have expired.
    let limits = args.limits();
    let taken_back = match existing(&args.files.stack, client).await {
        Ok(services) if services.is_empty() => {
            let rest = format!(
                "the stack has no services; remove its other resources with: peer stack rm {}",
                args.files.stack
            );
            return Err(failure.hint(rest));
        }
        Ok(services) => rollback::take_back(&services, Some(now), Some(limits), client, console).await,
        Err(error) => Err(error),
    };
    match taken_back {
        Ok(()) => Err(failure.hint(format!(
            "the changes were rolled back; see what failed with: peer stack ps --no-trunc {}",
            args.files.stack
        ))),
        Err(error) => one_error(vec![failure, error]),
    }
}

async fn carry_out(
    args: &Deploy,
    stack: &Stack,
    now: jiff::Timestamp,
    limits: Limits,
    client: &Client,
    console: &mut Console,
) -> Result<(), CliError> {
    let before = existing(&args.files.stack, client).await?;
    let objects = apply::prepare(stack, client, console).await?;
    // Prune last, so that a failed deploy does not remove any service. The exception is a service
    // whose published port is needed by another service: it is removed first.
    let kept: BTreeSet<&String> = stack.services.iter().map(|service| &service.name).collect();
    let gone = before.iter().filter(|(name, _)| args.prune && !kept.contains(name));
    let wanted: BTreeSet<(String, u64)> =
        stack.services.iter().flat_map(|service| ports_of(&Value::Object(service.spec.clone()), "")).collect();
    let (first, last): (Vec<_>, Vec<_>) =
        gone.partition(|(_, service)| ports_of(service, "/Spec").iter().any(|port| wanted.contains(port)));
    prune(&first, client, console).await?;
    let stamp = now.to_string();
    let mut deployed: Vec<apply::Deployed> = Vec::new();
    let mut converged = 0;
    for service in in_turn(&stack.services, &before) {
        let waits_for = deployed[converged..].iter().any(|done| service.depends_on.contains(&done.short));
        if waits_for && !args.detach {
            wait(&deployed[converged..], Doing::Deploying, limits, client, console).await?;
            converged = deployed.len();
        }
        let old = before.get(&service.name);
        deployed.push(apply::service(service, old, &objects, &stamp, &args.files, client, console).await?);
    }
    if !args.detach {
        wait(&deployed[converged..], Doing::Deploying, limits, client, console).await?;
    }
    prune(&last, client, console).await
}

/// Orders the services so that each comes after its dependencies and after any service that
/// releases a port that it needs.
fn in_turn<'a>(services: &'a [compose::Service], before: &BTreeMap<String, Value>) -> Vec<&'a compose::Service> {
    let mut left: Vec<&compose::Service> = services.iter().collect();
    let mut turns = Vec::new();
    while !left.is_empty() {
        let can_go = |service: &&compose::Service| {
            let wanted = ports_of(&Value::Object(service.spec.clone()), "");
            let has_one = |old: &Value| ports_of(old, "/Spec").iter().any(|port| wanted.contains(port));
            let goes_before = |other: &compose::Service| {
                service.depends_on.contains(&other.short) || before.get(&other.name).is_some_and(has_one)
            };
            !left.iter().any(|other| other.name != service.name && goes_before(other))
        };
        // Services that swap ports have no valid order. Take the first one; the agent then reports
        // the conflict.
        turns.push(left.remove(left.iter().position(can_go).unwrap_or(0)));
    }
    turns
}

async fn prune(services: &[(&String, &Value)], client: &Client, console: &mut Console) -> Result<(), CliError> {
    for (name, service) in services {
        console.line(&format!("Removing service {name}"))?;
        let answer = client.delete(&path(text(service, "/ID"))).await?;
        tell_warnings(&answer, console);
    }
    Ok(())
}

/// Returns the protocol and number of each published port. `spec_pointer` is the JSON pointer to
/// the spec within `service`.
fn ports_of(of: &Value, spec: &str) -> Vec<(String, u64)> {
    let ports = of.pointer(&format!("{spec}/EndpointSpec/Ports")).map(items).unwrap_or_default();
    let port = |port: &Value| (text(port, "/Protocol").to_owned(), number(port, "/PublishedPort"));
    ports.iter().map(port).filter(|(_, number)| *number != 0).collect()
}

async fn wait(
    services: &[apply::Deployed],
    doing: Doing,
    limits: Limits,
    client: &Client,
    console: &mut Console,
) -> Result<(), CliError> {
    let named = services.iter().filter(|service| !service.held);
    let waits: Vec<Wait<'_>> = named
        .map(|service| {
            let doing = if service.changed { doing } else { Doing::Nothing };
            Wait { id: &service.id, shown: &service.name, doing, limits, poll: progress::POLL }
        })
        .collect();
    let waited = progress::wait_all(&waits, client, console).await.err();
    let pending = services.iter().filter(|service| service.held).map(|service| CliError::pending(&service.name));
    one_error(waited.into_iter().chain(pending).collect())
}

async fn ls(args: &Ls, client: &Client, console: &mut Console) -> Result<(), CliError> {
    if let Some((key, _)) = args.list.filter.iter().find(|(key, _)| key != "name") {
        return Err(CliError::misuse(format!("--filter {key}: stacks can only be filtered by name, such as name=web")));
    }
    let names: Vec<&String> = args.list.filter.iter().map(|(_, name)| name).collect();
    let filters = serde_json::json!({ "label": { NAMESPACE: true } }).to_string();
    let answer = client.get(&with_query("/services", &[("filters", &filters)])).await?;
    let mut stacks: BTreeMap<&str, usize> = BTreeMap::new();
    for service in items(&answer) {
        let labels = pairs(service, "/Spec/Labels");
        let stack = labels.iter().find(|(key, _)| *key == NAMESPACE).map_or("", |(_, stack)| stack);
        *stacks.entry(stack).or_default() += 1;
    }
    // Names match by prefix, as in `service ls`.
    let is_wanted = |stack: &str| names.is_empty() || names.iter().any(|name| stack.starts_with(name.as_str()));
    let mut stacks: Vec<(&str, usize)> = stacks.into_iter().filter(|(stack, _)| is_wanted(stack)).collect();
    stacks.sort_by(|(a, _), (b, _)| natural(a, b));
    let row = |(name, count): (&str, usize)| {
        Row::new(name.to_owned(), &["Name", "Services"], vec![name.to_owned(), count.to_string()])
    };
    list::show(&args.list, &["NAME", "SERVICES"], stacks.into_iter().map(row).collect(), console)
}

fn nothing(stack: &str) -> CliError {
    no_such("stack", stack)
}

async fn ps(args: &Ps, client: &Client, console: &mut Console) -> Result<(), CliError> {
    let services = existing(&args.stack, client).await?;
    if services.is_empty() {
        return Err(nothing(&args.stack));
    }
    let ids: Vec<String> = services.values().map(|service| text(service, "/ID").to_owned()).collect();
    tasks::show(&args.tasks, "service", &ids, client, console).await
}

async fn services(args: &Services, client: &Client, console: &mut Console) -> Result<(), CliError> {
    if existing(&args.stack, client).await?.is_empty() {
        return Err(nothing(&args.stack));
    }
    let of_stack = [("label".to_owned(), format!("{NAMESPACE}={}", args.stack))];
    service::list::show(&args.list, &of_stack, client, console).await
}

async fn rm(args: &Rm, client: &Client, console: &mut Console) -> Result<(), CliError> {
    let mut failed = Vec::new();
    for stack in &args.stacks {
        let mut found = false;
        for (what, list) in
            [("service", "/services"), ("secret", "/secrets"), ("config", "/configs"), ("network", "/networks")]
        {
            let answer = client.get(&labelled(list, stack)).await?;
            for object in items(&answer) {
                let (id, name) = match what {
                    "network" => (text(object, "/Id"), text(object, "/Name")),
                    _ => (text(object, "/ID"), text(object, "/Spec/Name")),
                };
                found = true;
                console.line(&format!("Removing {what} {name}"))?;
                if let Err(error) = client.delete(&format!("{list}/{}", escaped(id))).await {
                    failed.push(CliError::from(error));
                }
            }
        }
        if !found {
            failed.push(nothing(stack));
        }
    }
    one_error(failed)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn who_gives_up_a_port_goes_before_who_gets_it() {
        let service = |name: &str, port: u16, after: &[&str]| compose::Service {
            short: name.to_owned(),
            name: name.to_owned(),
            spec: ports(port).as_object().cloned().unwrap_or_default(),
            depends_on: after.iter().map(|name| (*name).to_owned()).collect(),
        };
        let before = BTreeMap::from(
            [("web", 80), ("zoo", 81)].map(|(name, port)| (name.to_owned(), json!({ "Spec": ports(port) }))),
        );
        let turns = |services: &[compose::Service]| -> Vec<String> {
            in_turn(services, &before).into_iter().map(|service| service.name.clone()).collect()
        };
        let moved = [service("edge", 80, &[]), service("web", 81, &[]), service("zoo", 82, &[])];
        assert_eq!(turns(&moved), ["zoo", "web", "edge"]);
        let as_they_are = [service("a", 1, &[]), service("b", 2, &["a"]), service("web", 80, &["b"])];
        assert_eq!(turns(&as_they_are), ["a", "b", "web"]);
        let swapped = [service("web", 81, &[]), service("zoo", 80, &[])];
        assert_eq!(turns(&swapped), ["web", "zoo"]);
    }

    fn ports(published: u16) -> Value {
        json!({ "EndpointSpec": { "Ports": [{ "Protocol": "tcp", "TargetPort": 5000, "PublishedPort": published }] } })
    }
}
