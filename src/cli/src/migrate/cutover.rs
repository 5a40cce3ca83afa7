//! The interruption of a move: Swarm's tasks stop, and peer's remaining tasks start.
//!
//! A published port needs no step of its own. Swarm closes it with the service's last task, and each
//! agent opens a port as soon as it is free.

use super::Migration;
use super::journal::{self, Journal, Phase};
use super::nodes::is_ready;
use super::orchestrator::{Deadline, Orchestrator, last_error, may_have_container};
use super::plan::Group;
use super::prepare::{check_not_rejected, create, running};
use super::service::{ServicePlan, running_replicas};
use crate::console::Console;
use crate::error::CliError;
use peer_api_types::{Node, ServiceSpec, Task, VolumeList};
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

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
    let (Migration { swarm, peer, .. }, name) = (migration, group.name());
    for service in group
        .unmoved()
        .filter(|service| !service.journal.data_nodes.is_empty())
    {
        let nodes =
            Vec::from_iter(running_replicas(&swarm.tasks(&service.name).await?).into_values());
        if nodes != service.journal.data_nodes {
            return Err(changed_in_swarm(service));
        }
    }
    console.note(&format!("{name}: stopping the services in Swarm"));
    let started = Instant::now();
    for service in group.unmoved() {
        let stop = |spec: &mut ServiceSpec| {
            if *spec != service.original {
                return Err(changed_in_swarm(service));
            }
            journal::stop(spec);
            service.journal.write(spec);
            Ok(())
        };
        swarm.edit_service(&service.name, stop).await?;
    }
    start_when_stopped(migration, group, console).await?;
    let unfinished = || {
        group
            .services
            .iter()
            .filter(|service| service.phase != Some(Phase::Moved))
    };
    let deadline = Deadline::after(migration.timeout);
    for service in unfinished() {
        loop {
            let tasks = peer.tasks(&service.name).await?;
            let (count, wanted) = (running(&tasks), service.journal.running);
            if count >= wanted {
                break;
            }
            check_not_rejected(service, &tasks)?;
            let name = &service.name;
            deadline
                .tick(|| {
                    format!(
                        "only {count} of {wanted} tasks of {name} run on peer{}",
                        last_error(&tasks)
                    )
                })
                .await?;
        }
    }
    wait_for_ports(migration, group, console).await?;
    let seconds = started.elapsed().as_secs_f64();
    for service in unfinished() {
        journal::set_phase(swarm, &service.name, Phase::Moved).await?;
    }
    let duration = if group.is_interrupted() {
        String::new()
    } else {
        format!("; the switch took {seconds:.1} s")
    };
    console.line(&format!("{name} runs on peer{duration}"))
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
pub async fn has_stopped(cluster: &Orchestrator, service: &ServicePlan) -> Result<bool, CliError> {
    let mut tasks: Vec<Task> = cluster.tasks(&service.name).await?;
    tasks.retain(may_have_container);
    if tasks.is_empty() || service.has_local_data {
        return Ok(tasks.is_empty());
    }
    let nodes: Vec<Node> = cluster.get("/nodes").await?;
    Ok(!tasks.iter().any(|task| {
        nodes
            .iter()
            .any(|node| node.id == task.node_id && is_ready(node))
    }))
}

/// Creates each service on peer as soon as Swarm has stopped it, and all that share its storage.
async fn start_when_stopped(
    migration: &Migration,
    group: &Group,
    console: &mut Console,
) -> Result<(), CliError> {
    let Migration { swarm, peer, .. } = migration;
    let mut stopping: Vec<&ServicePlan> = group.services.iter().collect();
    let (mut waiting, mut started) = (Vec::new(), Vec::new());
    for service in &group.services {
        let is_started =
            service.phase == Some(Phase::Moved) || peer.service(&service.name).await?.is_some();
        if is_started {
            &mut started
        } else {
            &mut waiting
        }
        .push(service);
    }
    let deadline = stop_deadline(group);
    loop {
        for service in std::mem::take(&mut stopping) {
            if !has_stopped(swarm, service).await? {
                stopping.push(service);
            }
        }
        let is_free = |service: &mut &ServicePlan| {
            !stopping
                .iter()
                .any(|other| other.name == service.name || other.shares_storage_with(service))
        };
        for service in Vec::from_iter(waiting.extract_if(.., is_free)) {
            check_still_stopped(swarm, service).await?;
            // A service that only reads a volume does not wait for other readers.
            let is_used = |volume: &str| {
                started
                    .iter()
                    .chain(&stopping)
                    .any(|other| other.volumes.contains(volume))
            };
            let volumes = service
                .volumes
                .iter()
                .map(String::as_str)
                .filter(|volume| !is_used(volume));
            wait_for_volumes(migration, service, volumes.collect()).await?;
            console.note(&format!(
                "{}: starting {} on peer",
                group.name(),
                service.name
            ));
            create(migration, service).await?;
            check_still_stopped(swarm, service).await?;
            started.push(service);
        }
        let Some(service) = stopping.first() else {
            return Ok(());
        };
        deadline
            .tick(|| {
                format!(
                    "Swarm did not confirm that the tasks of {} have stopped",
                    service.name
                )
            })
            .await?;
    }
}

/// Fails if a revert on another manager, or a deploy, is starting the service in Swarm again.
async fn check_still_stopped(swarm: &Orchestrator, service: &ServicePlan) -> Result<(), CliError> {
    let current = swarm
        .service(&service.name)
        .await?
        .ok_or_else(|| changed_in_swarm(service))?
        .spec;
    let is_stopped = journal::is_stopped(&current)
        && Journal::read(&current)?.is_some_and(|e| e.phase == Phase::Stopped);
    if is_stopped {
        Ok(())
    } else {
        Err(changed_in_swarm(service))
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
    let machines = service
        .journal
        .data_nodes
        .iter()
        .filter_map(|id| migration.plan.nodes.by_swarm_id(id));
    let hosts: BTreeSet<&str> = machines.map(|machine| machine.peer.hostname()).collect();
    let deadline = Deadline::after(RELEASE_TIMEOUT);
    loop {
        let list: VolumeList = migration.peer.get("/peer/volumes").await?;
        let listed = list
            .volumes
            .iter()
            .filter(|volume| volumes.contains(volume.name.as_str()));
        // After a `peer volume move`, the data is on the node of the binding.
        let bound: BTreeSet<&str> = listed
            .clone()
            .map(|volume| volume.hostname.as_str())
            .collect();
        let is_global = service.journal.replicas.is_none();
        let has_data = |host: &str| hosts.contains(host) || bound.contains(host);
        let mut copies =
            listed.flat_map(|volume| volume.copies.iter().map(move |copy| (&volume.name, copy)));
        let message = if let Some(host) = list.unreachable.iter().find(|host| has_data(host)) {
            format!(
                "cannot check that the volumes of {} are unused, because {host} does not respond",
                service.name
            )
        } else if let Some((name, copy)) =
            copies.find(|(_, copy)| copy.in_use && (is_global || has_data(&copy.hostname)))
        {
            format!(
                "a container on {} still uses the volume {name}",
                copy.hostname
            )
        } else {
            return Ok(());
        };
        deadline.tick(|| message).await?;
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
        .flat_map(|s| s.spec.ports())
        .map(|p| p.published())
        .collect();
    let deadline = Deadline::after(RELEASE_TIMEOUT);
    loop {
        let nodes: Vec<Node> = migration.peer.get("/nodes").await?;
        let blocked = nodes.iter().filter(|node| is_ready(node)).find_map(|node| {
            let (port, reason) = node
                .peer_status
                .as_ref()?
                .blocked_ports
                .iter()
                .find(|(port, _)| ports.contains(port))?;
            Some(format!(
                "port {port} is not open on {}: {reason}",
                node.hostname()
            ))
        });
        let Some(message) = blocked else {
            return Ok(());
        };
        if let Err(error) = deadline.tick(|| message).await {
            console.warn(error.message());
            return Ok(());
        }
    }
}
