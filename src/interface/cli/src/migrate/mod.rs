//! `peer migrate`: moves the services of a running Swarm to peer, on the same machines.
//!
//! # Terms
//!
//! - A *machine* is a host that is a node of both clusters.
//! - A *group* is a set of stacks that move together, because they share an overlay network or
//!   storage. A service without a stack counts as a stack of its own.
//! - A *move* has two parts. The *preparation* interrupts nothing: it starts on peer only the
//!   services that may run in both clusters at once. The *cutover* stops the services in Swarm, and
//!   starts the remaining ones on peer. A *revert* undoes a move. A service's *copy* is the service
//!   that the migration has created for it on peer. To *finalize* is to remove the stopped services
//!   from Swarm.
//! - An *early* service may run in both clusters at once. In both directions, it starts first and
//!   stops last. Every other service is *late*, and must stop in one cluster before it starts in
//!   the other.
//! - The *journal* is a label on each stopped Swarm service. Its *entry* has the service's *phase*,
//!   and its state before the move: the replica count, the placement and the number of running
//!   tasks.
//! - A service is *unmoved* while it has no journal entry, and *unfinished* until its move is
//!   complete. A group is *interrupted* while Swarm has stopped a service that is not known to run
//!   on peer. This state is unrelated to the *interrupt* error, which means Ctrl-C.
//! - A *problem* prevents the migration, and a *difference* is only reported.
//! - A service has *local data* if it uses volumes or writes to host paths that exist only on its
//!   nodes. Those are its *data nodes*.
//!
//! # Invariants
//!
//! - Swarm's task and peer's task never use one volume at the same time.
//! - A task with local data starts only on the node that has the data, in both directions.
//! - Every step can be repeated. All progress is stored in the two clusters, so a killed command
//!   resumes on any manager.
//!
//! # Modules
//!
//! `cluster_client` is the client of either cluster, and `journal` records a service's progress in
//! Swarm. `plan` and `service` decide what moves, with the node mapping from `nodes`. `objects`
//! copies what services refer to, and `secret_reader` reads the secrets. `prepare` and `cutover`
//! move one group of stacks, and `revert` moves it back. `handover` passes ingress ports between
//! the clusters, and `exclusive_ports` those that they cannot share. `lock` excludes commands on
//! other managers. `steps` has the three commands.

mod cluster_client;
mod cutover;
mod exclusive_ports;
mod handover;
mod journal;
mod lock;
mod nodes;
mod objects;
mod plan;
mod prepare;
mod revert;
mod secret_reader;
mod service;
mod steps;
#[cfg(test)]
mod tests;

use crate::client::{Client, parse_socket_path};
use crate::console::Console;
use crate::error::CliError;
use clap::{Args, Subcommand};
use cluster_client::ClusterClient;
use lock::SwarmLock;
use peer_api_types::Node;
use peer_model::units::Nanos;
use plan::Plan;
use std::fs::{File, TryLockError};
use std::path::{Path, PathBuf};
use std::time::Duration;
use steps::{run_finalize, run_move, run_revert};

const EXAMPLES: &str = "\
Examples:
  peer migrate --dry-run          print the plan and what would differ
  peer migrate shop               move one stack, or resume its move
  peer migrate                    move everything
  peer migrate revert shop        move the stack back to Swarm
  peer migrate finalize           remove the stopped services from Swarm";

/// Move the services of a running Swarm to this cluster
///
/// Run this on a Swarm manager, after the agents have formed a cluster on the Swarm's machines.
/// Stacks that share a network or a volume move together. Swarm's services are stopped, but not
/// removed until you finalize. If the command is killed, run it again to resume.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct MigrateArgs {
    #[command(subcommand)]
    step: Option<Step>,
    #[command(flatten)]
    selection: Selection,
    /// Send the credentials from docker login to the nodes that pull images
    #[arg(long)]
    with_registry_auth: bool,
    /// Print what would be done, and change nothing
    #[arg(long, global = true)]
    dry_run: bool,
    /// Do not ask for confirmation
    #[arg(short, long, global = true)]
    yes: bool,
    /// How long to wait for a stack's tasks to start
    #[arg(long, global = true, value_name = "DURATION", default_value = "2m")]
    timeout: Nanos,
    /// Socket of the Docker Engine that is a Swarm manager
    #[arg(
        long,
        global = true,
        value_name = "SOCKET",
        default_value = "unix:///var/run/docker.sock"
    )]
    swarm: String,
}

const REVERT_EXAMPLES: &str = "\
Examples:
  peer migrate revert shop        move one stack back
  peer migrate revert --dry-run   list the stacks that would move back";

const FINALIZE_EXAMPLES: &str = "\
Examples:
  peer migrate finalize           finalize all stacks that have moved
  peer migrate finalize shop      finalize one stack";

#[derive(Debug, Subcommand)]
enum Step {
    /// Move stacks back to Swarm, with their original specs
    #[command(after_help = REVERT_EXAMPLES)]
    Revert(Selection),
    /// Remove the stopped services from Swarm; their stacks can then no longer be reverted
    #[command(after_help = FINALIZE_EXAMPLES)]
    Finalize(Selection),
}

#[derive(Debug, Args)]
struct Selection {
    /// Stacks, or services that belong to no stack [default: all]
    #[arg(value_name = "STACK")]
    stacks: Vec<String>,
}

/// The two clusters, and the plan that was made from their state.
struct Migration {
    swarm: ClusterClient,
    peer: ClusterClient,
    /// `None` in a dry run.
    lock: Option<SwarmLock>,
    plan: Plan,
    timeout: Duration,
    /// True if the credentials from `docker login` are sent with each service.
    with_registry_auth: bool,
}

/// Runs `peer migrate`.
pub async fn run(
    args: &MigrateArgs,
    client: &Client,
    console: &mut Console,
) -> Result<(), CliError> {
    if args.step.is_some() && !args.selection.stacks.is_empty() {
        return Err(CliError::usage("the stacks must follow the subcommand")
            .hint("for example: peer migrate revert shop"));
    }

    let socket = parse_socket_path("--swarm", &args.swarm)?;
    if socket.try_exists().is_ok_and(|exists| !exists) {
        let message = format!("the socket {} does not exist", socket.display());
        return Err(CliError::new(message).hint("start Docker, or specify its socket with --swarm"));
    }

    let _local_lock = if args.dry_run {
        None
    } else {
        lock_manager(&socket)?
    };

    let swarm = ClusterClient::swarm(socket.clone());
    check_is_swarm(&swarm, args).await?;
    if args.dry_run {
        return run_step(args, socket, client, None, console).await;
    }

    // If the lock is lost, the step ends at once, without its usual revert. That would undo the
    // work of the command that has taken over.
    let lock = SwarmLock::acquire(&swarm).await?;
    let result = tokio::select! {
        result = run_step(args, socket, client, Some(lock.clone()), console) => result,
        error = lock.keep(&swarm) => Err(error),
    };

    lock.release(&swarm).await;
    result
}

/// Fails unless `--swarm` is the socket of a Swarm manager.
async fn check_is_swarm(swarm: &ClusterClient, args: &MigrateArgs) -> Result<(), CliError> {
    let nodes: Vec<Node> = swarm.get("/nodes").await.map_err(|error| {
        error.hint(
            "run this command as root on a manager of the Swarm; -H and PEER_HOST select only the \
             peer agent",
        )
    })?;

    // Only peer's API returns `peer_status`.
    if nodes.iter().any(|node| node.peer_status.is_some()) {
        return Err(CliError::usage(format!(
            "--swarm {}: this is the socket of a peer agent",
            args.swarm
        ))
        .hint("specify the socket of the Docker Engine, such as unix:///var/run/docker.sock"));
    }

    Ok(())
}

/// Makes the plan, and runs the selected step.
async fn run_step(
    args: &MigrateArgs,
    socket: PathBuf,
    client: &Client,
    lock: Option<SwarmLock>,
    console: &mut Console,
) -> Result<(), CliError> {
    let swarm = ClusterClient::swarm(socket);
    let peer = ClusterClient::peer(client.clone());
    let swarm_inventory = swarm.inventory().await?;
    let peer_inventory = peer.inventory().await?;

    let selection = match &args.step {
        None => &args.selection,
        Some(Step::Revert(selection) | Step::Finalize(selection)) => selection,
    };
    let plan = Plan::new(swarm_inventory, peer_inventory, &selection.stacks)?;
    let timeout = Duration::from_nanos(args.timeout.0);
    let migration = Migration {
        swarm,
        peer,
        lock,
        plan,
        timeout,
        with_registry_auth: args.with_registry_auth,
    };

    match args.step {
        None => run_move(&migration, args, console).await,
        Some(Step::Revert(_)) => run_revert(&migration, args, console).await,
        Some(Step::Finalize(_)) => run_finalize(&migration, args, console).await,
    }
}

/// Excludes other commands on this manager by locking the directory of the engine's socket. Unlike
/// the [`SwarmLock`], this lock does not expire while a prompt is open.
///
/// The lock lasts until the returned file is dropped. `None` means that nothing was locked.
fn lock_manager(socket: &Path) -> Result<Option<File>, CliError> {
    // If the directory cannot be opened, the first request reports that.
    let Some(directory) = socket.parent().and_then(|parent| File::open(parent).ok()) else {
        return Ok(None);
    };

    match directory.try_lock() {
        Err(TryLockError::WouldBlock) => Err(CliError::new(
            "another peer migrate command is running on this manager",
        )
        .hint("wait until it has ended")),
        // If the directory cannot be locked at all, the command runs without the lock.
        Ok(()) | Err(TryLockError::Error(_)) => Ok(Some(directory)),
    }
}
