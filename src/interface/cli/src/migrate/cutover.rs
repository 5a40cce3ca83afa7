//! The cutover of a move: Swarm's tasks stop, and peer's remaining tasks start.
//!
//! The late services move first. peer takes the ports of the early services at that moment: before
//! it, only Swarm's tasks can reach the late services, and afterwards only peer's can. The early
//! services stop in Swarm last, when they no longer receive connections.
//!
//! [`crate::migrate`] defines *group*, *early*, *late*, *journal*, *unmoved*, *unfinished*, *local
//! data* and *binding*.

use super::Migration;
use super::cluster_client::{ClusterClient, Deadline, last_error, may_have_container};
use super::handover::{self, Owner, describe_pending_port};
use super::journal::{self, Journal, Phase};
use super::nodes::is_ready;
use super::plan::Group;
use super::prepare::{check_not_rejected, count_running, create};
use super::service::{ServicePlan, running_replicas};
use crate::console::Console;
use crate::error::CliError;
use peer_api_types::{Node, ServiceSpec, Task, Volume, VolumeList};
use std::collections::BTreeSet;
use std::time::Duration;

/// How long a task may take to stop, in addition to its grace period.
const STOP_MARGIN: Duration = Duration::from_secs(60);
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

    for service in group.unmoved() {
        check_unchanged(swarm, service).await?;
        check_data_nodes(swarm, service).await?;
    }

    for service in group.unmoved().filter(|service| service.is_late()) {
        console.note(&format!("{name}: stopping {} in Swarm", service.name));
        stop_in_swarm(swarm, service).await?;
    }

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

    handover::wait_until_drained(migration, &early, Owner::Peer, console).await?;
    for service in early.iter().filter(|service| service.phase.is_none()) {
        console.note(&format!("{name}: stopping {} in Swarm", service.name));
        stop_in_swarm(swarm, service).await?;
    }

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

/// Returns the deadline by which all tasks of a group have stopped.
pub fn stop_deadline(group: &Group) -> Deadline {
    let grace = group
        .services
        .iter()
        .map(|service| service.stop_grace)
        .max()
        .unwrap_or_default();
    Deadline::after(grace.saturating_add(STOP_MARGIN))
}

/// Returns true if no task of the service can still have a running container.
///
/// A node that is down never confirms this. Only a service with local data waits for such a node.
pub async fn has_stopped(cluster: &ClusterClient, service: &ServicePlan) -> Result<bool, CliError> {
    let mut tasks: Vec<Task> = cluster.tasks(&service.name).await?;
    tasks.retain(may_have_container);
    if tasks.is_empty() {
        return Ok(true);
    }
    if service.has_local_data {
        return Ok(false);
    }

    let nodes: Vec<Node> = cluster.get("/nodes").await?;
    let has_task_on_ready_node = nodes
        .iter()
        .filter(|node| is_ready(node))
        .any(|node| tasks.iter().any(|task| task.node_id == node.id));
    Ok(!has_task_on_ready_node)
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

/// Returns those of `services` that may still have a running container in `cluster`.
pub async fn still_stopping<'a>(
    cluster: &ClusterClient,
    services: &[&'a ServicePlan],
) -> Result<Vec<&'a ServicePlan>, CliError> {
    let mut stopping = Vec::new();
    for &service in services {
        if !has_stopped(cluster, service).await? {
            stopping.push(service);
        }
    }

    Ok(stopping)
}

/// Removes the services that may start now from `waiting`, and returns them in the same order.
pub fn take_unblocked<'a>(
    waiting: &mut Vec<&'a ServicePlan>,
    stopping: &[&ServicePlan],
) -> Vec<&'a ServicePlan> {
    waiting
        .extract_if(.., |service| !must_wait(service, stopping))
        .collect()
}

/// Returns true if `service`, or a service that shares its storage, is still `stopping`.
fn must_wait(service: &ServicePlan, stopping: &[&ServicePlan]) -> bool {
    stopping
        .iter()
        .any(|other| other.name == service.name || other.shares_storage_with(service))
}

/// Returns the volumes that no container may use when `service` starts.
///
/// This excludes the volumes of services that have `started` in the new cluster. It also excludes
/// those of services that are still `stopping`, because a reader does not wait for other readers.
pub fn volumes_to_wait_for<'a>(
    service: &'a ServicePlan,
    started: &[&ServicePlan],
    stopping: &[&ServicePlan],
) -> BTreeSet<&'a str> {
    let mut volumes = BTreeSet::new();
    for volume in &service.volumes {
        let mut others = started.iter().chain(stopping);
        if !others.any(|other| other.volumes.contains(volume)) {
            volumes.insert(volume.as_str());
        }
    }

    volumes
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

/// Waits until the engines report that no running container mounts `volumes` of `service`.
pub async fn wait_for_volumes(
    migration: &Migration,
    service: &ServicePlan,
    volumes: BTreeSet<&str>,
) -> Result<(), CliError> {
    if volumes.is_empty() {
        return Ok(());
    }

    let data_hosts: BTreeSet<&str> = service
        .journal
        .data_nodes
        .iter()
        .filter_map(|id| migration.plan.nodes.by_swarm_id(id))
        .map(|machine| machine.peer.hostname())
        .collect();

    let deadline = Deadline::after(RELEASE_TIMEOUT);
    loop {
        let list: VolumeList = migration.peer.get("/peer/volumes").await?;
        match why_volumes_are_busy(service, &volumes, &data_hosts, &list) {
            Some(reason) => deadline.sleep_or_fail(reason).await?,
            None => return Ok(()),
        }
    }
}

/// Returns why one of `volumes` may still be in use, or `None` if all are free. `data_hosts` are
/// the hostnames of the nodes that had the service's data in Swarm.
fn why_volumes_are_busy(
    service: &ServicePlan,
    volumes: &BTreeSet<&str>,
    data_hosts: &BTreeSet<&str>,
    list: &VolumeList,
) -> Option<String> {
    let listed: Vec<&Volume> = list
        .volumes
        .iter()
        .filter(|volume| volumes.contains(volume.name.as_str()))
        .collect();

    // After a `peer volume move`, the data is on the node of the binding.
    let bound_hosts: BTreeSet<&str> = listed
        .iter()
        .map(|volume| volume.hostname.as_str())
        .collect();
    let has_data = |host: &str| data_hosts.contains(host) || bound_hosts.contains(host);

    if let Some(host) = list.unreachable.iter().find(|host| has_data(host)) {
        return Some(format!(
            "cannot check that the volumes of {} are unused, because {host} does not respond",
            service.name
        ));
    }

    // A global service has data on every node.
    let is_global = service.journal.replicas.is_none();
    for volume in listed {
        for copy in &volume.copies {
            if copy.in_use && (is_global || has_data(&copy.hostname)) {
                return Some(format!(
                    "a container on {} still uses the volume {}",
                    copy.hostname, volume.name
                ));
            }
        }
    }

    None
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
