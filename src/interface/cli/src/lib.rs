//! The client commands of the `peer` command line.
//!
//! The commands are clients of the agent's HTTP API. They use the types of `peer-api-types` and do
//! not depend on the core. Flags and tables match the docker CLI, so that existing scripts keep
//! working. The `peer` program calls [`run`] and adds the commands that run agents.
//!
//! The glossary in `ARCHITECTURE.md` defines the common terms. Docker calls a full node a manager.
//!
//! - Features: `services`, `jobs`, `canary`, `stack`, `nodes`, `networks`, `ports`, `https`,
//!   `volumes`, `backups`, `cluster_backup`, `images`, `secrets`, `alerts` and `trust`.
//! - Other commands: `cluster`, `leave`, `migrate`, `events`, `audit`, `queue`, `doctor` and
//!   `completions`.
//! - Arguments: this file builds the command tree, and `arguments` parses the command line.
//!   `global_flags` adds `--host`, `--queue` and others. `flag_values` parses values,
//!   `unsupported_flags` explains Docker flags that `peer` lacks, and `completer` completes names
//!   in the shell.
//! - API access: `context` selects the agent, and `client` sends the requests. `remote` connects
//!   over TLS, and `ssh` over SSH to `dial_stdio`. `hosts` installs and upgrades agents over SSH.
//! - Output: `console` writes results to stdout and everything else to stderr, both through
//!   `escape`. `list`, `table`, `inspect`, `template` and `units` format results.
//! - Errors: `error` defines them. `error_paths` translates the agent's field paths to flags and
//!   Compose keys, and `suggestion` finds the service that the user may have meant.
//! - Shared by several commands: `progress` waits for a rollout, `tasks` prints tasks, `logs`
//!   prints their logs, and `session` connects a terminal to one. `transfer` follows the copy of an
//!   archive. `local_engine` runs the `docker` program. `user_file` reads files up to a size limit.
//!
//! No two of these modules import each other, directly or through others.
//!
//! Exit codes: 0 success, 1 failure, 2 usage error, 3 the agent's node was removed, 4 the change was
//! queued, 5 the outcome of a change is unknown, 6 the agent's node has left, 130 interrupted.
//! `peer run` exits with the status of its command, or with 125 if it fails itself.
#![allow(
    rustdoc::broken_intra_doc_links,
    reason = "help texts use brackets for optional parts"
)]
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "this crate performs I/O"
)]

mod alerts;
mod arguments;
mod audit;
mod backups;
mod canary;
mod client;
mod cluster;
mod cluster_backup;
mod completer;
mod completions;
mod console;
mod context;
mod credential;
mod dashboard;
mod deletion;
mod dial_stdio;
mod doctor;
mod error;
mod error_paths;
mod escape;
mod events;
#[cfg(test)]
mod fixtures;
mod flag_values;
mod global_flags;
mod hidden_input;
mod hosts;
mod https;
mod images;
mod inspect;
mod jobs;
mod leave;
mod list;
mod local_engine;
mod logs;
mod migrate;
mod networks;
mod nodes;
mod ports;
mod progress;
mod queue;
mod remote;
mod secrets;
mod services;
mod session;
mod ssh;
mod stack;
mod suggestion;
mod table;
mod tasks;
mod template;
#[cfg(test)]
mod testing;
mod transfer;
mod trust;
mod units;
mod unsupported_flags;
mod user_file;
mod volumes;

pub use client::{ApiError, Client, default_agent_socket, default_data_dir, parse_socket_path};
pub use cluster_backup::RestoreArgs;
pub use console::Console;
pub use doctor::{MachineCheck, MachineOptions};
pub use error::{CliError, colours_enabled};
pub use flag_values::parse_pair;
pub use networks::{AddressPoolArgs, Switch};
pub use user_file::read_user_file;

#[cfg(test)]
use arguments::parse;
use arguments::{ParseError, ParsedArgs, parse_local, parse_or_explain};
use clap::{CommandFactory, Parser, Subcommand};
use client::{CommandPolicy, error_for_unsent_retry};
use context::AgentChoice;
use global_flags::with_global_flags;
use std::ffi::OsString;

const EXAMPLES: &str = "\
Examples:
  peer start                                      create a cluster
  peer start --join 10.0.0.1 --token \"$TOKEN\"     join a cluster
  peer service create --name web --replicas 3 -p 80:8080 nginx
  peer service update --image nginx:1.29 web
  peer service ls
  peer -H ssh://root@node1 node ls                use the agent on another machine";

#[derive(Debug, Parser)]
#[command(name = "peer", bin_name = "peer", version)]
#[command(about = "Docker Swarm without managers", after_help = EXAMPLES)]
#[command(arg_required_else_help = true, max_term_width = 120)]
struct Cli<L: Subcommand> {
    #[command(subcommand)]
    command: AnyCommand<L>,
}

#[derive(Debug, Subcommand)]
enum AnyCommand<L: Subcommand> {
    #[command(flatten)]
    Local(L),
    #[command(flatten)]
    Client(Box<Command>),
}

#[derive(Debug, Subcommand)]
enum Command {
    Deploy(Box<stack::FolderArgs>),
    #[command(subcommand)]
    Service(services::ServiceCommand),
    #[command(subcommand)]
    Node(nodes::NodeCommand),
    #[command(subcommand)]
    Network(networks::NetworkCommand),
    #[command(subcommand)]
    Volume(volumes::VolumeCommand),
    #[command(subcommand)]
    Image(images::ImageCommand),
    #[command(subcommand)]
    Mesh(ports::MeshCommand),
    #[command(subcommand)]
    Route(https::routes::RouteCommand),
    #[command(subcommand)]
    Tls(https::TlsCommand),
    #[command(subcommand)]
    Stack(stack::StackCommand),
    #[command(subcommand)]
    Env(stack::env::EnvCommand),
    #[command(subcommand)]
    Secret(secrets::SecretCommand),
    #[command(subcommand)]
    Config(secrets::ConfigCommand),
    PortForward(ports::forward::PortForwardArgs),
    Run(Box<jobs::one_off::RunArgs>),
    Token(trust::tokens::TokenArgs),
    Status(cluster::StatusArgs),
    Doctor(doctor::DoctorArgs),
    #[command(subcommand)]
    Alert(alerts::AlertCommand),
    Dashboard(dashboard::DashboardArgs),
    Events(events::EventsArgs),
    Audit(audit::AuditArgs),
    #[command(subcommand)]
    Queue(queue::QueueCommand),
    Leave(leave::LeaveArgs),
    Unlock(trust::autolock::UnlockArgs),
    UnlockKey(trust::autolock::UnlockKeyArgs),
    #[command(subcommand)]
    Cert(trust::clients::CertCommand),
    #[command(subcommand)]
    Cluster(cluster::ClusterCommand),
    Migrate(migrate::MigrateArgs),
    Completions(completions::CompletionsArgs),
    Man(completions::ManArgs),
    DialStdio(dial_stdio::DialStdioArgs),
    ProveIdentity(hosts::proof::ProveIdentityArgs),
}

/// Runs the command in `args`, whose first item is the program name.
///
/// `L` lists the commands that the program adds to the client commands; `run_local` runs them.
/// `peer doctor` calls `check_machine` if no agent runs its checks.
/// Exits the process directly after printing the help or the version.
pub fn run<L: Subcommand>(
    args: impl IntoIterator<Item = OsString>,
    run_local: impl FnOnce(L) -> Result<(), CliError>,
    check_machine: MachineCheck,
) -> Result<(), CliError> {
    let args: Vec<OsString> = args.into_iter().collect();

    // The shell also runs this program to complete a command line.
    let was_completion =
        completer::try_complete(&args, command::<L>).unwrap_or_else(|error| error.exit());
    if was_completion {
        return Ok(());
    }

    if let Some(local) = parse_local(&args) {
        return run_local(local);
    }

    parse_and_run(args.clone(), run_local, check_machine).map_err(|error| {
        match unsupported_flags::subcommand_path(&Cli::<L>::command(), &args).as_str() {
            "run" => error.for_one_off_command(),
            _ => error,
        }
    })
}

fn parse_and_run<L: Subcommand>(
    args: Vec<OsString>,
    run_local: impl FnOnce(L) -> Result<(), CliError>,
    check_machine: MachineCheck,
) -> Result<(), CliError> {
    let ParsedArgs { cli, agent, policy } = match parse_or_explain(args) {
        Ok(parsed) => parsed,
        Err(ParseError::Unsupported(error)) => return Err(error),
        Err(ParseError::Clap(error)) if error.use_stderr() => {
            // If stderr is closed, the failure cannot be reported anywhere.
            let _ = error.print();
            return Err(CliError::usage(""));
        }
        Err(ParseError::Clap(help)) => help.exit(),
    };

    let policy = policy?;

    match cli.command {
        AnyCommand::Local(local) => run_local(local),
        AnyCommand::Client(client_command) => {
            run_client(*client_command, agent, policy, command::<L>, check_machine)
        }
    }
}

/// Runs a client command. `command_tree` returns the definition of the whole command line.
///
/// This function is not generic, so the commands are compiled in this crate and not in the caller.
fn run_client(
    command: Command,
    agent: AgentChoice,
    policy: CommandPolicy,
    command_tree: fn() -> clap::Command,
    check_machine: MachineCheck,
) -> Result<(), CliError> {
    let mut console = Console::stdio();

    match command {
        Command::Completions(args) => completions::completions(&args, &mut console),
        Command::Man(args) => completions::man(&args, command_tree(), &mut console),
        Command::Deploy(args) if args.print => stack::print_project(&args, &mut console),
        Command::DialStdio(args) => {
            // The contexts of the remote user must not redirect the connection.
            let client = Client::for_host(agent.host.as_ref())?;
            let socket = client
                .socket()
                .ok_or_else(|| CliError::usage("dial-stdio requires a unix socket"))?;
            dial_stdio::run(&args, socket)
        }
        command => {
            let client = Client::for_host(agent.resolve()?.as_ref())?
                .with_policy(policy)
                .with_notices(Console::stdio());
            client.check_credential_is_used()?;

            let runtime = tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build()
                .map_err(|error| {
                    CliError::new(format!("cannot start the async runtime: {error}"))
                })?;

            let running = run_client_command(command, &client, &mut console, check_machine);
            let mut result = runtime.block_on(running);
            if result.as_ref().is_err_and(CliError::is_general_failure)
                && let Some(refusal) = runtime.block_on(credential::refusal(&client))
            {
                result = Err(refusal);
            }

            // Do not wait for a read of standard input that is still blocked.
            runtime.shutdown_background();

            result.map_err(|error| error_for_unsent_retry(error, client.unsent_request_id()))
        }
    }
}

async fn run_client_command(
    command: Command,
    client: &Client,
    console: &mut Console,
    check_machine: MachineCheck,
) -> Result<(), CliError> {
    // A password prompt must not count toward the timeout of the first request.
    if let Some(session) = client.ssh_session() {
        session.log_in().await?;
    }

    match command {
        // These commands do not use the API. `run_client` handles them.
        Command::Completions(_) | Command::Man(_) | Command::DialStdio(_) => Ok(()),
        Command::Deploy(args) => stack::deploy_folder(&args, client, console).await,
        Command::Service(command) => services::run(command, client, console).await,
        Command::Node(command) => nodes::run(command, client, console).await,
        Command::Network(command) => networks::run(&command, client, console).await,
        Command::Volume(command) => volumes::run(command, client, console).await,
        Command::Image(command) => images::run(&command, client, console).await,
        Command::Mesh(command) => ports::run(command, client, console).await,
        Command::Route(command) => https::routes::run(&command, client, console).await,
        Command::Tls(command) => https::run(&command, client, console).await,
        Command::Stack(command) => stack::run(&command, client, console).await,
        Command::Env(command) => stack::env::run(&command, client, console).await,
        Command::Secret(command) => secrets::secret(&command, client, console).await,
        Command::Config(command) => secrets::config(&command, client, console).await,
        Command::PortForward(args) => ports::forward::run(&args, client, console).await,
        Command::Run(args) => jobs::one_off::run(&args, client, console).await,
        Command::Token(args) => trust::tokens::run(&args, client, console).await,
        Command::Dashboard(args) => dashboard::run(&args, client, console).await,
        Command::Events(args) => events::events(&args, client, console).await,
        Command::Alert(command) => alerts::run(&command, client, console).await,
        Command::Audit(args) => audit::audit(&args, client, console).await,
        Command::Queue(command) => queue::run(&command, client, console).await,
        Command::Status(args) => cluster::status(&args, client, console).await,
        Command::Doctor(args) => doctor::run(&args, client, console, check_machine).await,
        Command::Unlock(_) => trust::autolock::unlock(client, console).await,
        Command::UnlockKey(args) => trust::autolock::unlock_key(&args, client, console).await,
        Command::ProveIdentity(args) => hosts::proof::run(&args, client, console).await,
        Command::Leave(args) => leave::leave(&args, client, console).await,
        Command::Migrate(args) => migrate::run(&args, client, console).await,
        Command::Cert(command) => trust::clients::run(&command, client, console).await,
        Command::Cluster(command) => cluster::run(&command, client, console).await,
    }
}

/// Returns the whole command tree: the local commands `L`, the client commands and global flags.
pub fn command<L: Subcommand>() -> clap::Command {
    with_global_flags(Cli::<L>::command())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::NoLocalCommands;
    use clap::error::ErrorKind;

    fn parse_line(line: &str) -> Result<(Command, Option<String>), clap::Error> {
        let ParsedArgs { cli, agent, .. } =
            parse::<NoLocalCommands>(line.split_whitespace().map(OsString::from))?;
        let AnyCommand::Client(command) = cli.command;
        Ok((*command, agent.host.map(|spec| spec.host)))
    }

    #[test]
    fn host_flag_is_accepted_at_any_level() {
        for line in [
            "peer -H unix:///a service ls",
            "peer --host unix:///a service ls",
            "peer service -H unix:///a ls",
            "peer service ls --host unix:///a",
            "peer service create -H unix:///a nginx",
        ] {
            assert_eq!(
                parse_line(line).unwrap().1.as_deref(),
                Some("unix:///a"),
                "{line}"
            );
        }
        let (command, host) =
            parse_line("peer -H unix:///a service create --host db:10.0.0.9 nginx").unwrap();
        assert_eq!(host.as_deref(), Some("unix:///a"));
        let Command::Service(services::ServiceCommand::Create(create)) = command else {
            panic!("{command:?}")
        };
        assert_eq!(create.host, ["10.0.0.9 db"]);
    }

    #[test]
    fn repeated_flags_override_and_list_flags_accumulate() {
        let line = "peer service create --replicas 2 --name a --name b --replicas 5 -q -q -e A=1 -e B=2 nginx";
        let Command::Service(services::ServiceCommand::Create(create)) =
            parse_line(line).unwrap().0
        else {
            panic!()
        };
        let spec = serde_json::json!(create.to_spec().unwrap());
        assert_eq!(spec["Name"], "b");
        assert_eq!(spec["Mode"]["Replicated"]["Replicas"], 5);
        assert_eq!(
            spec["TaskTemplate"]["ContainerSpec"]["Env"],
            serde_json::json!(["A=1", "B=2"])
        );
        assert_eq!(
            parse_line("peer service ls -H unix:///a -H unix:///b")
                .unwrap()
                .1
                .as_deref(),
            Some("unix:///b")
        );
    }

    #[test]
    fn invalid_number_error_states_expected_value() {
        for line in [
            "peer service create --replicas abc nginx",
            "peer service create --replicas -1 nginx",
            "peer service update --update-parallelism -1 web",
            "peer service rollback --to abc web",
        ] {
            let error = parse_line(line).unwrap_err().to_string();
            assert!(
                error.contains("expected a whole number, 0 or more"),
                "{line}: {error}"
            );
        }
    }

    /// Regression test: with `PEER_HOST` set, the output listed hidden commands.
    #[test]
    fn missing_subcommand_prints_help() {
        for (line, command) in [
            ("peer -H unix:///a", "peer"),
            ("peer", "peer"),
            ("peer service -H unix:///a", "peer service"),
            ("peer -H unix:///a node", "peer node"),
        ] {
            let error = parse_line(line).unwrap_err();
            assert_eq!(
                error.kind(),
                ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand,
                "{line}"
            );
            let help = error.to_string();
            assert!(
                help.contains(&format!("Usage: {command} ")) && help.contains("Commands:"),
                "{line}: {help}"
            );
            assert!(!help.contains("greeter"), "{line}: {help}");
            assert_eq!(error.exit_code(), 2);
        }
    }

    #[test]
    fn usage_error_exits_with_2_and_help_with_0() {
        assert_eq!(
            parse_line("peer service create --update-delay 5 nginx")
                .unwrap_err()
                .exit_code(),
            2
        );
        assert_eq!(
            parse_line("peer service frobnicate")
                .unwrap_err()
                .exit_code(),
            2
        );
        assert_eq!(
            parse_line("peer service create --update-delay -1s nginx")
                .unwrap_err()
                .exit_code(),
            2
        );
        assert_eq!(
            parse_line("peer service create --help")
                .unwrap_err()
                .exit_code(),
            0
        );
    }
}
