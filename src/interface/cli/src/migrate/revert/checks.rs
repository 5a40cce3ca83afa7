//! The checks that a [revert](crate::migrate) can finish.

use super::state::read_swarm_state;
use crate::error::CliError;
use crate::migrate::Migration;
use crate::migrate::cluster_client::{ClusterClient, Inventory, may_have_container};
use crate::migrate::nodes::agent_obstacle;
use crate::migrate::plan::Group;
use crate::migrate::service::ServicePlan;

/// Fails if a revert of `group` could not finish. Changes nothing.
pub async fn check(migration: &Migration, group: &Group) -> Result<(), CliError> {
    for service in &group.services {
        check_can_stop(service, &migration.plan.peer)?;
    }

    let services: Vec<&ServicePlan> = group.services.iter().collect();
    check_no_conflicts(&migration.peer, &services).await?;
    read_swarm_state(migration, &services).await?;
    Ok(())
}

/// Fails if a service with local data has a task that its agent cannot stop. A container outlives
/// its agent, so Swarm's task would be a second writer.
fn check_can_stop(service: &ServicePlan, peer: &Inventory) -> Result<(), CliError> {
    if !service.is_on_peer || !service.has_local_data {
        return Ok(());
    }

    let name = &service.name;
    let Some(copy) = peer
        .services
        .iter()
        .find(|copy| copy.name() == name.as_str())
    else {
        return Ok(());
    };

    for task in &peer.tasks {
        if task.service_id != copy.id || !may_have_container(task) {
            continue;
        }

        let node = peer.nodes.iter().find(|node| node.id == task.node_id);
        if let Some(obstacle) = node.and_then(agent_obstacle) {
            return Err(CliError::new(format!(
                "{name} cannot return to Swarm while its container may still use its data, and \
                 {obstacle}"
            )));
        }
    }

    Ok(())
}

/// Fails if a service that stays on peer uses a volume or a port of a service that returns.
pub(super) async fn check_no_conflicts(
    peer: &ClusterClient,
    services: &[&ServicePlan],
) -> Result<(), CliError> {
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

    Ok(())
}
