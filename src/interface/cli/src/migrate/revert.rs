//! Moves services from peer back to Swarm, from any point of a [move](crate::migrate) or of an
//! earlier revert.
//!
//! The order mirrors a move, so that only the late services are interrupted:
//!
//! 1. The early services start in Swarm, while their copies serve the requests.
//! 2. The late services stop on peer, and start in Swarm.
//! 3. Swarm gets the ports of the early services back. `PortReturn` explains when.
//! 4. The copies of the early services are removed, after a wait for their open connections.
//!
//! A service keeps its journal entry until its copy is removed, so that a later revert finds the
//! copy.

mod checks;
mod early;
mod late;
mod placement;
mod state;

pub use checks::check;
#[cfg(test)]
pub use early::count_current;

use super::cluster_client::{ClusterClient, Deadline, is_running, last_error};
use super::handover::{self, Owner};
use super::journal::{self, Phase};
use super::plan::Group;
use super::prepare::{count_running, remove_pull_services};
use super::service::ServicePlan;
use super::{Migration, exclusive_ports, secret_reader};
use crate::console::Console;
use crate::error::CliError;
use checks::check_no_conflicts;
use early::{
    has_early_tasks, may_have_connections, return_ports, start_beside_copy,
    wait_for_early_services, warm_up,
};
use late::{finish_late_services, start_when_stopped, stop_on_peer};
use placement::resume_paused_nodes;
use state::{JournaledService, find_copies, read_swarm_state};
use std::time::Duration;

/// How long Swarm's new tasks get to open their ports. Without a health check, Swarm reports a task
/// as running before its program listens.
const LISTEN_MARGIN: Duration = Duration::from_secs(3);

/// When Swarm gets the ingress ports of the early services back.
#[derive(Clone, Copy, PartialEq, Eq)]
enum PortReturn {
    /// Before the late services start in Swarm, where only Swarm's tasks can reach them. Swarm
    /// already runs all tasks of the early services.
    BeforeLateServices,
    /// After the wait for all tasks in Swarm. Swarm still lacks some tasks of the early services,
    /// so their copies can serve more requests until then.
    AfterAllTasks,
}

/// Removes `services`, which belong to `group`, from peer, and restores their specs in Swarm.
pub async fn revert(
    migration: &Migration,
    group: &Group,
    services: &[&ServicePlan],
    console: &mut Console,
) -> Result<(), CliError> {
    let Migration { swarm, peer, .. } = migration;
    let name = group.name();

    // A killed revert may have left nodes paused, where Swarm would start no task.
    resume_paused_nodes(swarm).await?;
    check_no_conflicts(peer, services).await?;

    // Read Swarm again, because the plan is outdated if this command has moved the group.
    let state = read_swarm_state(migration, services).await?;

    // Mark the services first. A concurrent move fails when it finds this phase.
    for service in &state.journaled {
        journal::set_phase(swarm, &service.plan.name, Phase::Reverting).await?;
    }

    let copies = find_copies(peer, services, &state).await?;
    let (early_copies, late_copies): (Vec<&ServicePlan>, Vec<&ServicePlan>) =
        copies.into_iter().partition(|copy| copy.is_early());

    // The early services start in Swarm while their copies still serve the requests.
    for service in state.early() {
        console.note(&format!("{name}: starting {} in Swarm", service.plan.name));
        start_beside_copy(swarm, service).await?;
    }
    warm_up(migration, &state).await?;

    stop_on_peer(peer, group, &late_copies, console).await?;

    // This depends on which cluster has the ports, so it must precede their return to Swarm.
    let must_drain = may_have_connections(migration, &state, &early_copies).await?;

    let port_return = if has_early_tasks(swarm, &state, is_running).await? {
        PortReturn::BeforeLateServices
    } else {
        PortReturn::AfterAllTasks
    };
    if port_return == PortReturn::BeforeLateServices {
        return_ports(migration, &early_copies).await?;
    }

    start_when_stopped(migration, group, services, &late_copies, &state, console).await?;

    let deadline = Deadline::after(migration.timeout);
    finish_late_services(swarm, &state, &deadline, console).await?;
    wait_for_early_services(swarm, &state, &early_copies, &deadline, console).await?;

    if port_return == PortReturn::AfterAllTasks {
        tokio::time::sleep(LISTEN_MARGIN).await;
        return_ports(migration, &early_copies).await?;
    }
    if must_drain {
        handover::wait_until_drained(migration, &early_copies, Owner::Swarm, console).await?;
    }

    // Swarm now serves all requests, so the early services can leave peer.
    for copy in &early_copies {
        console.note(&format!("{name}: removing {} from peer", copy.name));
        peer.remove_service(&copy.name).await?;
    }
    for service in state.early() {
        restore(swarm, service).await?;
    }

    // An interrupted move may have left its temporary services behind.
    remove_pull_services(peer).await?;
    secret_reader::remove(swarm).await?;

    for service in state.late() {
        exclusive_ports::wait_until_open(migration, service.plan).await?;
    }

    if services.len() == group.services.len() {
        console.line(&format!("{name} runs on Swarm"))?;
    }
    Ok(())
}

/// Gives a service its original spec, which also removes its journal entry.
async fn restore(swarm: &ClusterClient, service: &JournaledService<'_>) -> Result<(), CliError> {
    swarm
        .edit_service(&service.plan.name, |spec| {
            service.entry.restore(spec);
            Ok(())
        })
        .await
}

/// Waits until the service has as many running tasks in Swarm as before the move.
async fn wait_until_running(
    swarm: &ClusterClient,
    service: &JournaledService<'_>,
    deadline: &Deadline,
) -> Result<(), CliError> {
    let name = &service.plan.name;
    let wanted = service.entry.running;

    loop {
        let tasks = swarm.tasks(name).await?;
        let count = count_running(&tasks);
        if count >= wanted {
            return Ok(());
        }

        let message = format!(
            "only {count} of {wanted} tasks of {name} run in Swarm{}",
            last_error(&tasks)
        );
        deadline.sleep_or_fail(message).await?;
    }
}
