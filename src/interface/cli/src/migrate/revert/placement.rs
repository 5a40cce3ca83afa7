//! Starts each replica of a service in Swarm on its [data node](crate::migrate).
//!
//! This is a step of moving a service from peer back to Swarm. Unlike peer, Swarm does not record
//! which node has a volume. The service is therefore scaled up one replica at a time, under
//! temporary constraints. Swarm keeps a running task if only the constraints change and its node
//! satisfies the new ones, so restoring the original spec afterwards restarts nothing.

use super::state::JournaledService;
use crate::error::CliError;
use crate::migrate::Migration;
use crate::migrate::cluster_client::{ClusterClient, Deadline, last_error, may_have_container};
use crate::migrate::cutover::has_stopped;
use crate::migrate::journal::{self, Journal};
use crate::migrate::nodes::{NodeMap, PAUSED_LABEL};
use peer_api_types::{Availability, Node, NodeSpec, Placement, ServiceSpec, TaskState};
use std::collections::BTreeSet;

/// Scales a service up so that Swarm assigns replica N to the Nth of its data nodes.
pub(super) async fn place_replicas(
    migration: &Migration,
    service: &JournaledService<'_>,
) -> Result<(), CliError> {
    let swarm = &migration.swarm;
    let name = &service.plan.name;
    let deadline = Deadline::after(migration.timeout.saturating_add(service.plan.stop_grace));

    let current = swarm.service(name).await?;
    let replicas = current
        .and_then(|current| current.spec.replicas())
        .unwrap_or_default();

    // A move that failed early may have left tasks that are still stopping.
    while replicas == 0 && !has_stopped(swarm, service.plan).await? {
        let message = format!("Swarm did not confirm that the old tasks of {name} have stopped");
        deadline.sleep_or_fail(message).await?;
    }

    let mut allowed = BTreeSet::new();
    for (slot, node) in (1..).zip(&service.data_nodes) {
        let is_new_node = allowed.insert(node);

        // An earlier revert has placed this replica. Only its last step may be incomplete.
        if slot < replicas {
            continue;
        }

        // The scheduler prefers the allowed node with the fewest replicas, which is a new one. For
        // a node that already has a replica, the other allowed nodes must refuse new tasks.
        if !is_new_node {
            for other in allowed.iter().filter(|other| **other != node) {
                swarm.edit_node(other, pause).await?;
            }
        }

        swarm
            .edit_service(name, |spec| {
                restrict_to_nodes(spec, &service.entry, &allowed, &migration.plan.nodes);
                journal::set_replicas(spec, Some(slot));
                Ok(())
            })
            .await?;
        wait_until_assigned(migration, name, slot, node, &deadline).await?;

        if !is_new_node {
            resume_paused_nodes(swarm).await?;
        }
    }

    Ok(())
}

/// Sets the original placement without its preferences, and excludes all nodes but the `allowed`
/// ones.
fn restrict_to_nodes(
    spec: &mut ServiceSpec,
    entry: &Journal,
    allowed: &BTreeSet<&String>,
    nodes: &NodeMap,
) {
    let original = entry.placement.clone().unwrap_or_default();
    spec.task_mut().placement = Some(Placement {
        preferences: None,
        ..original
    });

    for node in nodes.swarm_nodes() {
        if !allowed.contains(&node.id) {
            journal::add_constraint(spec, format!("node.id!={}", node.id));
        }
    }
}

/// Waits until Swarm has assigned the replica `slot` of the service `name` to `node`.
async fn wait_until_assigned(
    migration: &Migration,
    name: &str,
    slot: u64,
    node: &str,
    deadline: &Deadline,
) -> Result<(), CliError> {
    let host = migration.plan.nodes.hostname(node);

    loop {
        let tasks = migration.swarm.tasks(name).await?;
        let is_assigned = tasks
            .iter()
            .filter(|task| may_have_container(task) && task.desired_state == TaskState::Running)
            .any(|task| task.slot == Some(slot) && task.node_id == node);
        if is_assigned {
            return Ok(());
        }

        let message = format!(
            "Swarm did not assign {name}.{slot} to {host}{}",
            last_error(&tasks)
        );
        deadline.sleep_or_fail(message).await?;
    }
}

/// Pauses an active node. The label lets a later command resume it if this one is killed.
fn pause(spec: &mut NodeSpec) {
    if spec.availability == Availability::Active {
        spec.availability = Availability::Pause;
        spec.labels
            .insert(PAUSED_LABEL.to_owned(), "true".to_owned());
    }
}

fn resume(spec: &mut NodeSpec) {
    spec.labels.remove(PAUSED_LABEL);
    spec.availability = Availability::Active;
}

/// Activates the nodes that this revert or a killed one has paused.
pub(super) async fn resume_paused_nodes(swarm: &ClusterClient) -> Result<(), CliError> {
    let nodes: Vec<Node> = swarm.get("/nodes").await?;
    for node in nodes {
        if node.spec.labels.contains_key(PAUSED_LABEL) {
            swarm.edit_node(&node.id, resume).await?;
        }
    }

    Ok(())
}
