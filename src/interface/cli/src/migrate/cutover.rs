//! The second half of a [move](crate::migrate) from Swarm to peer: Swarm's tasks stop, and peer's
//! remaining tasks start.
//!
//! The early services already run on peer. The remaining steps are:
//!
//! 1. Swarm is requested to stop the late services.
//! 2. peer takes the ports of the early services. Tasks reach only the services of their own
//!    cluster, so the clients must switch when the late services do.
//! 3. Each late service starts on peer once it has stopped in Swarm.
//! 4. The early services stop in Swarm, where they no longer receive connections.
//! 5. The journal entries record that the move is complete.

mod stopping;

pub use stopping::{
    has_stopped, still_stopping, stop_deadline, take_unblocked, volumes_to_wait_for,
    wait_for_volumes,
};

use super::Migration;
use super::cluster_client::{ClusterClient, Deadline, is_running, last_error};
use super::handover::{self, Owner, describe_pending_port};
use super::journal::{self, Journal, Phase};
use super::nodes::is_ready;
use super::plan::Group;
use super::prepare::{check_not_rejected, count_running, create};
use super::service::{ServicePlan, running_replicas};
use crate::console::Console;
use crate::error::CliError;
use peer_api_types::{Node, ServiceSpec};
use std::collections::BTreeSet;
use std::time::Duration;

/// How long a volume or a port may stay in use after its tasks have stopped.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(15);

/// Stops a prepared group in Swarm, and waits until it runs on peer.
pub async fn cut_over(
    migration: &Migration,
    group: &Group,
    console: &mut Console,
) -> Result<(), CliError> {
    let swarm = &migration.swarm;
    let name = group.name();

    // Check all services before stopping any, so that an outdated plan interrupts nothing.
    for service in group.unmoved() {
        check_unchanged(swarm, service).await?;
        check_data_nodes(swarm, service).await?;
    }

    for service in group.unmoved().filter(|service| service.is_late()) {
        console.note(&format!("{name}: stopping {} in Swarm", service.name));
        stop_in_swarm(swarm, service).await?;
    }

    // The *owner* of an ingress port is the cluster that receives its new connections.
    let early: Vec<&ServicePlan> = group
        .unfinished()
        .filter(|service| service.is_early())
        .collect();
    for service in &early {
        take_ports(migration, group, service).await?;
    }

    start_when_stopped(migration, group, console).await?;

    let deadline = Deadline::after(migration.timeout);
    for service in group.unfinished() {
        wait_until_running(&migration.peer, service, &deadline).await?;
    }

    // Swarm's early tasks may still have open connections. Give those time to end.
    handover::wait_until_drained(migration, &early, Owner::Peer, console).await?;

    // A service without a phase has no journal entry, so it still runs in Swarm.
    for service in early.iter().filter(|service| service.phase.is_none()) {
        console.note(&format!("{name}: stopping {} in Swarm", service.name));
        stop_in_swarm(swarm, service).await?;
    }

    // An agent may be unable to open a port until Swarm's tasks have stopped, so wait for the tasks
    // first.
    let deadline = stop_deadline(group);
    for service in &early {
        while !has_stopped(swarm, service).await? {
            deadline.sleep_or_fail(not_stopped_message(service)).await?;
        }
    }
    wait_for_ports(migration, group, console).await?;

    // A deploy to Swarm during the waits may have started a service there again.
    for service in group.unfinished() {
        check_still_stopped(swarm, service).await?;
    }
    for service in group.unfinished() {
        journal::set_phase(swarm, &service.name, Phase::Moved).await?;
    }

    console.line(&format!("{name} runs on peer"))
}

/// Fails if Swarm's spec is no longer the one that the plan was made for.
async fn check_unchanged(swarm: &ClusterClient, service: &ServicePlan) -> Result<(), CliError> {
    match swarm.service(&service.name).await? {
        Some(current) if current.spec == service.original => Ok(()),
        _ => Err(changed_in_swarm(service)),
    }
}

async fn stop_in_swarm(swarm: &ClusterClient, service: &ServicePlan) -> Result<(), CliError> {
    swarm
        .edit_service(&service.name, |spec| stop_and_record(service, spec))
        .await
}

/// Makes peer serve the ports of an early service, as soon as it has a ready replica.
async fn take_ports(
    migration: &Migration,
    group: &Group,
    service: &ServicePlan,
) -> Result<(), CliError> {
    // A resumed move skips the preparation, so the service may be missing or outdated on peer.
    if group.is_interrupted() {
        return create(migration, service, Owner::Peer).await;
    }

    handover::hand_over(migration, service, Owner::Peer).await
}

fn not_stopped_message(service: &ServicePlan) -> String {
    format!(
        "Swarm did not confirm that the tasks of {} have stopped",
        service.name
    )
}

/// Fails if the replicas of a service with local data no longer run on the nodes in the plan.
async fn check_data_nodes(swarm: &ClusterClient, service: &ServicePlan) -> Result<(), CliError> {
    if service.journal.data_nodes.is_empty() {
        return Ok(());
    }

    let tasks = swarm.tasks(&service.name).await?;
    let nodes: Vec<String> = running_replicas(&tasks).into_values().collect();
    if nodes != service.journal.data_nodes {
        return Err(changed_in_swarm(service));
    }

    // A new task has other anonymous volumes than those that peer has adopted.
    let runs = |id: &str| tasks.iter().any(|task| task.id == id && is_running(task));
    if !service.adoptions.iter().all(|volume| runs(&volume.task_id)) {
        return Err(changed_in_swarm(service));
    }

    Ok(())
}

/// Changes Swarm's `spec` so that the service stops and has its journal entry. Fails if `spec` is
/// no longer the one that the plan was made for.
fn stop_and_record(service: &ServicePlan, spec: &mut ServiceSpec) -> Result<(), CliError> {
    if *spec != service.original {
        return Err(changed_in_swarm(service));
    }

    journal::stop(spec);
    service.journal.write(spec);
    Ok(())
}

/// Waits until the service has as many running tasks on peer as it had in Swarm.
async fn wait_until_running(
    peer: &ClusterClient,
    service: &ServicePlan,
    deadline: &Deadline,
) -> Result<(), CliError> {
    let name = &service.name;
    let wanted = service.journal.running;

    loop {
        let tasks = peer.tasks(name).await?;
        let count = count_running(&tasks);
        if count >= wanted {
            return Ok(());
        }

        check_not_rejected(service, &tasks)?;
        let message = format!(
            "only {count} of {wanted} tasks of {name} run on peer{}",
            last_error(&tasks)
        );
        deadline.sleep_or_fail(message).await?;
    }
}

fn changed_in_swarm(service: &ServicePlan) -> CliError {
    CliError::new(format!(
        "{} changed in Swarm after the plan was made",
        service.name
    ))
    .hint("run the command again")
}

/// Creates each late service on peer as soon as Swarm has stopped it and all late services that
/// share its storage.
async fn start_when_stopped(
    migration: &Migration,
    group: &Group,
    console: &mut Console,
) -> Result<(), CliError> {
    let Migration { swarm, peer, .. } = migration;

    // The late services whose tasks may still run in Swarm.
    let mut stopping: Vec<&ServicePlan> = group
        .services
        .iter()
        .filter(|service| service.is_late())
        .collect();

    // Each late service has either `started` on peer, or is `waiting` for that. An earlier command
    // may already have started some.
    let mut started: Vec<&ServicePlan> = Vec::new();
    let mut waiting: Vec<&ServicePlan> = Vec::new();
    for &service in &stopping {
        if service.phase == Some(Phase::Moved) || peer.service(&service.name).await?.is_some() {
            started.push(service);
        } else {
            waiting.push(service);
        }
    }

    let deadline = stop_deadline(group);
    loop {
        stopping = still_stopping(swarm, &stopping).await?;

        for service in take_unblocked(&mut waiting, &stopping) {
            check_still_stopped(swarm, service).await?;
            let volumes = volumes_to_wait_for(service, &started, &stopping);
            wait_for_volumes(migration, service, volumes).await?;

            console.note(&format!(
                "{}: starting {} on peer",
                group.name(),
                service.name
            ));
            create(migration, service, Owner::Peer).await?;

            // A concurrent revert may have started before the service existed on peer.
            check_still_stopped(swarm, service).await?;
            started.push(service);
        }

        let Some(service) = stopping.first() else {
            return Ok(());
        };
        deadline.sleep_or_fail(not_stopped_message(service)).await?;
    }
}

/// Fails if a revert on another manager, or a deploy, is starting the service in Swarm again.
async fn check_still_stopped(swarm: &ClusterClient, service: &ServicePlan) -> Result<(), CliError> {
    let current = swarm
        .service(&service.name)
        .await?
        .ok_or_else(|| changed_in_swarm(service))?
        .spec;

    if !journal::is_stopped(&current) {
        return Err(changed_in_swarm(service));
    }

    match Journal::read(&current)? {
        Some(entry) if entry.phase == Phase::Stopped => Ok(()),
        _ => Err(changed_in_swarm(service)),
    }
}

/// Waits until every agent has opened the group's ports. Only warns about a port that stays in use,
/// because Swarm also runs a service whose port is blocked on some nodes.
async fn wait_for_ports(
    migration: &Migration,
    group: &Group,
    console: &mut Console,
) -> Result<(), CliError> {
    let ports: BTreeSet<u16> = group
        .services
        .iter()
        .flat_map(|service| service.spec.ports())
        .map(|port| port.published())
        .collect();

    let deadline = Deadline::after(RELEASE_TIMEOUT);
    loop {
        let nodes: Vec<Node> = migration.peer.get("/nodes").await?;
        let blocked = nodes
            .iter()
            .filter(|node| is_ready(node))
            .find_map(|node| describe_pending_port(node, &ports, Owner::Peer));
        let Some(message) = blocked else {
            return Ok(());
        };

        if let Err(error) = deadline.sleep_or_fail(message).await {
            console.warn(error.message());
            return Ok(());
        }
    }
}
