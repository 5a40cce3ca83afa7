//! Moves a group back to Swarm, from any point of a move or of an earlier revert.
//!
//! Swarm has no volume bindings. A service with local data is therefore scaled up one replica at a
//! time, under temporary constraints. Swarm keeps a running task if only the constraints change and
//! its node satisfies the new ones, so restoring the original spec afterwards restarts nothing.

use super::cutover::{has_stopped, stop_deadline, wait_for_volumes};
use super::journal::{self, Journal, Phase};
use super::nodes::PAUSED_LABEL;
use super::orchestrator::{Deadline, Orchestrator, last_error, may_have_container};
use super::plan::Group;
use super::prepare::{remove_pull_services, running};
use super::service::{SOURCE_LABEL, ServicePlan};
use super::{Migration, secret_reader};
use crate::console::Console;
use crate::error::CliError;
use peer_api_types::{
    Availability, Node, NodeSpec, Placement, Service, ServiceSpec, TaskState, UpdateOrder,
    VolumeList,
};
use std::collections::BTreeSet;

/// Removes `services`, which belong to `group`, from peer, and restores their specs in Swarm.
pub async fn revert(
    migration: &Migration,
    group: &Group,
    services: &[&ServicePlan],
    console: &mut Console,
) -> Result<(), CliError> {
    let (Migration { swarm, peer, .. }, name) = (migration, group.name());
    resume_paused_nodes(swarm).await?;
    let mut others = peer.services().await?;
    others.retain(|other| services.iter().all(|service| service.name != other.name()));
    for service in services.iter().filter(|service| service.phase.is_some()) {
        if let Some(conflict) = others.iter().find_map(|other| service.conflict_with(other)) {
            return Err(CliError::new(format!(
                "{} cannot return to Swarm: {conflict}",
                service.name
            )));
        }
    }
    // The plan is outdated if this command has moved the group.
    let (mut stopped, mut placements, mut busy_volumes) = (Vec::new(), Vec::new(), BTreeSet::new());
    for &service in services {
        let current = swarm
            .service(&service.name)
            .await?
            .map(|current| current.spec)
            .unwrap_or_default();
        let entry = Journal::read(&current)?;
        if entry.is_none() || !journal::is_stopped(&current) {
            busy_volumes.extend(&service.volumes);
        }
        if let Some(entry) = entry {
            placements.push(data_nodes(migration, service, &entry).await?);
            stopped.push((service, entry));
        }
    }
    // After this, a concurrent move keeps no new service on peer.
    for (service, _) in &stopped {
        journal::set_phase(swarm, &service.name, Phase::Reverting).await?;
    }
    let mut copies = Vec::new();
    for &service in services {
        let has_entry = stopped.iter().any(|(other, _)| other.name == service.name);
        let is_copy = |copy: Service| {
            has_entry || copy.spec.label(SOURCE_LABEL) == service.spec.label(SOURCE_LABEL)
        };
        if peer.service(&service.name).await?.is_some_and(is_copy) {
            copies.push(service);
        }
    }
    console.note(&format!("{name}: removing the services from peer"));
    stop_on_peer(peer, group, &copies).await?;
    for service in services {
        let is_copied = copies.iter().any(|copy| copy.name == service.name);
        // Otherwise peer has never run the service, and Swarm ran it beside any other container.
        if is_copied || service.phase.is_some() {
            let volumes = service
                .volumes
                .iter()
                .filter(|volume| !busy_volumes.contains(volume));
            wait_for_volumes(migration, service, volumes.map(String::as_str).collect()).await?;
        }
        if is_copied {
            peer.remove_service(&service.name).await?;
        }
    }

    console.note(&format!("{name}: starting the services in Swarm"));
    for ((service, entry), nodes) in stopped.iter().zip(&placements) {
        if nodes.is_empty() {
            restore(swarm, service, entry).await?;
        } else {
            let placed = place_replicas(migration, service, entry, nodes).await;
            resume_paused_nodes(swarm).await?;
            placed?;
        }
    }
    let deadline = Deadline::after(migration.timeout);
    for ((service, entry), nodes) in stopped.iter().zip(&placements) {
        let started = wait_until_running(swarm, service, entry.running, &deadline).await;
        if !nodes.is_empty() {
            // Without the constraints, a task that fails now could restart on another node.
            started?;
            restore(swarm, service, entry).await?;
        } else if let Err(error) = started {
            console.warn(error.message());
        }
    }
    remove_pull_services(peer).await?;
    secret_reader::remove(swarm).await?;
    if services.len() == group.services.len() {
        console.line(&format!("{name} runs on Swarm"))
    } else {
        Ok(())
    }
}

async fn restore(
    swarm: &Orchestrator,
    service: &ServicePlan,
    entry: &Journal,
) -> Result<(), CliError> {
    let edit = |spec: &mut ServiceSpec| {
        entry.restore(spec);
        Ok(())
    };
    swarm.edit_service(&service.name, edit).await
}

/// Returns the Swarm node that has each replica's data now. A volume may have moved on peer.
async fn data_nodes(
    migration: &Migration,
    service: &ServicePlan,
    entry: &Journal,
) -> Result<Vec<String>, CliError> {
    let mut nodes = entry.data_nodes.clone();
    if service.bound_volumes.iter().all(Vec::is_empty) {
        return Ok(nodes);
    }
    let list: VolumeList = migration.peer.get("/peer/volumes").await?;
    for (node, names) in nodes.iter_mut().zip(&service.bound_volumes) {
        let Some(volume) = list
            .volumes
            .iter()
            .find(|v| names.contains(&v.name) && !v.node_id.is_empty())
        else {
            continue;
        };
        let machine = migration
            .plan
            .nodes
            .by_peer_id(&volume.node_id)
            .filter(|machine| machine.is_available());
        let machine = machine.ok_or_else(|| {
            let (name, host) = (&volume.name, &volume.hostname);
            CliError::new(format!(
                "the volume {name} is on {host}, which is not a ready and active node of the Swarm"
            ))
        })?;
        node.clone_from(&machine.swarm.id);
    }
    Ok(nodes)
}

/// Stops services and waits for their tasks. peer does not list the tasks of a removed service, so
/// this removes only the services that need no confirmation.
async fn stop_on_peer(
    peer: &Orchestrator,
    group: &Group,
    services: &[&ServicePlan],
) -> Result<(), CliError> {
    for service in services {
        let stop = |spec: &mut ServiceSpec| {
            journal::stop(spec);
            let update = spec.update_config.get_or_insert_default();
            (update.parallelism, update.order) = (Some(0), Some(UpdateOrder::StopFirst));
            Ok(())
        };
        if service.may_run_twice {
            peer.remove_service(&service.name).await?;
        } else {
            peer.edit_service(&service.name, stop).await?;
        }
    }
    let deadline = stop_deadline(group);
    for service in services {
        while !has_stopped(peer, service).await? {
            deadline
                .tick(|| {
                    format!(
                        "peer did not confirm that the tasks of {} have stopped",
                        service.name
                    )
                })
                .await?;
        }
    }
    Ok(())
}

/// Scales a service up so that Swarm assigns replica N to the Nth of `nodes`.
async fn place_replicas(
    migration: &Migration,
    service: &ServicePlan,
    entry: &Journal,
    nodes: &[String],
) -> Result<(), CliError> {
    let (swarm, name) = (&migration.swarm, &service.name);
    let deadline = Deadline::after(migration.timeout.saturating_add(service.stop_grace));
    let replicas = swarm
        .service(name)
        .await?
        .and_then(|current| current.spec.replicas())
        .unwrap_or_default();
    // A move that failed early may have left tasks that are still stopping.
    while replicas == 0 && !has_stopped(swarm, service).await? {
        deadline
            .tick(|| format!("Swarm did not confirm that the old tasks of {name} have stopped"))
            .await?;
    }
    let mut allowed = BTreeSet::new();
    for (slot, node) in (1..).zip(nodes) {
        let is_new = allowed.insert(node);
        if slot < replicas {
            continue;
        }
        // The scheduler prefers the allowed node with the fewest replicas, which is a new one. For a
        // node that already has a replica, the other allowed nodes must refuse new tasks.
        for other in allowed.iter().filter(|other| !is_new && **other != node) {
            swarm.edit_node(other, pause).await?;
        }
        let scale = |spec: &mut ServiceSpec| {
            let original = entry.placement.clone().unwrap_or_default();
            spec.task_mut().placement = Some(Placement {
                preferences: None,
                ..original
            });
            for other in migration
                .plan
                .nodes
                .swarm_nodes()
                .filter(|other| !allowed.contains(&other.id))
            {
                journal::add_constraint(spec, format!("node.id!={}", other.id));
            }
            journal::set_replicas(spec, Some(slot));
            Ok(())
        };
        swarm.edit_service(name, scale).await?;
        let host = migration.plan.nodes.hostname(node);
        loop {
            let tasks = swarm.tasks(name).await?;
            let mut assigned = tasks
                .iter()
                .filter(|t| may_have_container(t) && t.desired_state == TaskState::Running);
            if assigned.any(|task| task.slot == Some(slot) && task.node_id == *node) {
                break;
            }
            deadline
                .tick(|| {
                    format!(
                        "Swarm did not assign {name}.{slot} to {host}{}",
                        last_error(&tasks)
                    )
                })
                .await?;
        }
        if !is_new {
            resume_paused_nodes(swarm).await?;
        }
    }
    Ok(())
}

fn pause(spec: &mut NodeSpec) {
    if spec.availability == Availability::Active {
        spec.availability = Availability::Pause;
        spec.labels
            .insert(PAUSED_LABEL.to_owned(), "true".to_owned());
    }
}

/// Activates the nodes that this revert or a killed one has paused.
async fn resume_paused_nodes(swarm: &Orchestrator) -> Result<(), CliError> {
    let nodes: Vec<Node> = swarm.get("/nodes").await?;
    for node in nodes
        .iter()
        .filter(|node| node.spec.labels.contains_key(PAUSED_LABEL))
    {
        let resume = |spec: &mut NodeSpec| {
            spec.labels.remove(PAUSED_LABEL);
            spec.availability = Availability::Active;
        };
        swarm.edit_node(&node.id, resume).await?;
    }
    Ok(())
}

async fn wait_until_running(
    swarm: &Orchestrator,
    service: &ServicePlan,
    wanted: usize,
    deadline: &Deadline,
) -> Result<(), CliError> {
    loop {
        let tasks = swarm.tasks(&service.name).await?;
        let (count, name) = (running(&tasks), &service.name);
        if count >= wanted {
            return Ok(());
        }
        deadline
            .tick(|| {
                format!(
                    "only {count} of {wanted} tasks of {name} run in Swarm{}",
                    last_error(&tasks)
                )
            })
            .await?;
    }
}
