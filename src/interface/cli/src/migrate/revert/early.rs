//! The steps of a revert for the [early](crate::migrate) services. They start in Swarm first, and
//! leave peer last.

use super::state::{JournaledService, SwarmState};
use super::{LISTEN_MARGIN, wait_until_running};
use crate::console::Console;
use crate::error::CliError;
use crate::migrate::Migration;
use crate::migrate::cluster_client::{ClusterClient, Deadline, POLL_INTERVAL, is_running};
use crate::migrate::handover::{self, Owner};
use crate::migrate::journal::Phase;
use crate::migrate::prepare::{WARM_UP_TIMEOUT, count_running, has_started};
use crate::migrate::service::ServicePlan;
use peer_api_types::Task;

/// Gives an early service its original spec in Swarm, but keeps its journal entry.
pub(super) async fn start_beside_copy(
    swarm: &ClusterClient,
    service: &JournaledService<'_>,
) -> Result<(), CliError> {
    swarm
        .edit_service(&service.plan.name, |spec| {
            service.entry.restart(spec);
            Ok(())
        })
        .await
}

/// Gives the early services time to start in Swarm while peer still serves all requests. A timeout
/// is no failure, because a task may need a late service.
pub(super) async fn warm_up(migration: &Migration, state: &SwarmState<'_>) -> Result<(), CliError> {
    if state.early().is_empty() {
        return Ok(());
    }

    // A move stops the early services last, so the late ones run on peer. Only an earlier revert
    // may have stopped the late ones, and waiting would then prolong their interruption.
    let late = state.late();
    if late
        .iter()
        .any(|service| service.entry.phase == Phase::Reverting)
    {
        return Ok(());
    }

    // A pull may take long, and does not depend on another service.
    let deadline = Deadline::after(migration.timeout);
    while !has_early_tasks(&migration.swarm, state, has_started).await? && !deadline.has_passed() {
        tokio::time::sleep(POLL_INTERVAL).await;
    }

    // A task that needs a late service cannot become healthy yet, so the wait is short if there
    // are late services.
    let deadline = if late.is_empty() {
        deadline
    } else {
        Deadline::after(WARM_UP_TIMEOUT)
    };
    while !has_early_tasks(&migration.swarm, state, is_running).await? && !deadline.has_passed() {
        tokio::time::sleep(POLL_INTERVAL).await;
    }

    tokio::time::sleep(LISTEN_MARGIN).await;
    Ok(())
}

/// Returns true if each early service has its earlier number of tasks in Swarm. Only the current
/// tasks that satisfy `condition` count.
pub(super) async fn has_early_tasks(
    swarm: &ClusterClient,
    state: &SwarmState<'_>,
    condition: fn(&Task) -> bool,
) -> Result<bool, CliError> {
    for service in state.early() {
        let tasks = swarm.tasks(&service.plan.name).await?;
        if count_current(&tasks, condition) < service.entry.running {
            return Ok(false);
        }
    }

    Ok(true)
}

/// Counts the tasks that satisfy `condition`, except those that Swarm has stopped or is stopping.
pub fn count_current(tasks: &[Task], condition: fn(&Task) -> bool) -> usize {
    tasks
        .iter()
        .filter(|task| !task.desired_state.is_terminal() && condition(task))
        .count()
}

/// Returns true if clients may be connected to one of the early `copies`. This is the case once a
/// move has stopped a service in Swarm, or has given peer the ports of a copy.
pub(super) async fn may_have_connections(
    migration: &Migration,
    state: &SwarmState<'_>,
    copies: &[&ServicePlan],
) -> Result<bool, CliError> {
    let mut has_taken_ports = false;
    for copy in copies {
        has_taken_ports |= handover::has_taken_ports(migration, copy).await?;
    }

    Ok(has_taken_ports || !state.journaled.is_empty())
}

/// Makes Swarm serve the ingress ports of `copies`.
pub(super) async fn return_ports(
    migration: &Migration,
    copies: &[&ServicePlan],
) -> Result<(), CliError> {
    for copy in copies {
        handover::hand_over(migration, copy, Owner::Swarm).await?;
    }

    Ok(())
}

/// Waits for the tasks of the early services in Swarm. Fails if one of the `copies` would be removed
/// while Swarm runs no task in its place.
pub(super) async fn wait_for_early_services(
    swarm: &ClusterClient,
    state: &SwarmState<'_>,
    copies: &[&ServicePlan],
    deadline: &Deadline,
    console: &mut Console,
) -> Result<(), CliError> {
    for service in state.early() {
        let Err(error) = wait_until_running(swarm, service, deadline).await else {
            continue;
        };

        let name = &service.plan.name;
        let has_copy = copies.iter().any(|copy| copy.name == *name);
        let tasks = swarm.tasks(name).await?;
        if has_copy && count_running(&tasks) == 0 {
            return Err(CliError::new(format!(
                "{}; it stays on peer until a task runs in Swarm, or until you remove it from peer",
                error.message()
            )));
        }

        console.warn(error.message());
    }

    Ok(())
}
