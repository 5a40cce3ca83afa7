//! The steps of a revert for the [late](crate::migrate) services.

use super::placement::{place_replicas, resume_paused_nodes};
use super::state::{JournaledService, SwarmState};
use super::{restore, wait_until_running};
use crate::console::Console;
use crate::error::CliError;
use crate::migrate::cluster_client::{ClusterClient, Deadline};
use crate::migrate::cutover::{
    still_stopping, stop_deadline, take_unblocked, volumes_to_wait_for, wait_for_volumes,
};
use crate::migrate::plan::Group;
use crate::migrate::service::{ServicePlan, mount_by_name};
use crate::migrate::{Migration, exclusive_ports, journal};
use peer_api_types::{ServiceSpec, UpdateOrder};
use std::collections::BTreeSet;

/// Requests that peer stops all tasks of the late `copies`. It does not wait for that.
pub(super) async fn stop_on_peer(
    peer: &ClusterClient,
    group: &Group,
    copies: &[&ServicePlan],
    console: &mut Console,
) -> Result<(), CliError> {
    let name = group.name();
    for copy in copies {
        console.note(&format!("{name}: stopping {} on peer", copy.name));
        peer.edit_service(&copy.name, |spec| {
            stop_all_at_once(spec);
            Ok(())
        })
        .await?;
    }

    Ok(())
}

/// Changes a spec on peer so that all its tasks stop, regardless of its update policy.
fn stop_all_at_once(spec: &mut ServiceSpec) {
    journal::stop(spec);

    // A parallelism of 0 means no limit.
    let update = spec.update_config.get_or_insert_default();
    update.parallelism = Some(0);
    update.order = Some(UpdateOrder::StopFirst);
}

/// Starts each late service in Swarm as soon as peer has stopped its copy and all `copies` that
/// share its storage.
pub(super) async fn start_when_stopped(
    migration: &Migration,
    group: &Group,
    services: &[&ServicePlan],
    copies: &[&ServicePlan],
    state: &SwarmState<'_>,
    console: &mut Console,
) -> Result<(), CliError> {
    // The copies whose tasks may still run on peer.
    let mut stopping: Vec<&ServicePlan> = copies.to_vec();
    // A late service is `waiting` until its copy has stopped. It is then `started` in Swarm, unless
    // it has no journal entry, which means that Swarm never stopped it.
    let mut waiting: Vec<&ServicePlan> = services.to_vec();
    waiting.retain(|service| service.is_late());
    let mut started: Vec<&ServicePlan> = Vec::new();

    let deadline = stop_deadline(group);
    loop {
        stopping = still_stopping(&migration.peer, &stopping).await?;

        let unblocked = take_unblocked(&mut waiting, &stopping);
        for &service in &unblocked {
            let mut volumes = volumes_to_wait_for(service, &started, &stopping);
            volumes.retain(|volume| !state.busy_volumes.contains(*volume));
            release_from_peer(migration, service, copies, volumes).await?;

            let name = &service.name;
            if let Some(journaled) = state.find_journaled(name) {
                console.note(&format!("{}: starting {name} in Swarm", group.name()));
                start_in_swarm(migration, journaled).await?;
                started.push(service);
            }
        }

        let Some(copy) = stopping.first() else {
            return Ok(());
        };

        // A start can outlast the deadline, so check the tasks again before reporting a timeout.
        if !unblocked.is_empty() {
            continue;
        }

        let message = format!(
            "peer did not confirm that the tasks of {} have stopped",
            copy.name
        );
        deadline.sleep_or_fail(message).await?;
    }
}

/// Waits until no container uses the `volumes` of a late service. Then removes its copy, if it has
/// one among `copies`.
async fn release_from_peer(
    migration: &Migration,
    service: &ServicePlan,
    copies: &[&ServicePlan],
    volumes: BTreeSet<&str>,
) -> Result<(), CliError> {
    // If peer has never run the service, there is nothing to wait for: Swarm already ran it beside
    // any other container that uses its volumes.
    let has_copy = copies.iter().any(|copy| copy.name == service.name);
    if has_copy || service.phase.is_some() {
        wait_for_volumes(migration, service, volumes).await?;
    }

    // peer does not list the tasks of a removed service, so the copy had to stay until now.
    if has_copy {
        migration.peer.remove_service(&service.name).await?;
        exclusive_ports::wait_until_closed(migration, service).await?;
    }

    Ok(())
}

/// Starts a late service in Swarm, on the nodes that have its data.
async fn start_in_swarm(
    migration: &Migration,
    service: &JournaledService<'_>,
) -> Result<(), CliError> {
    let swarm = &migration.swarm;
    if service.data_nodes.is_empty() {
        return restore(swarm, service).await;
    }

    // Swarm would give its task new anonymous volumes.
    swarm
        .edit_service(&service.plan.name, |spec| {
            for (path, engine_name) in &service.anonymous_volumes {
                mount_by_name(spec, path, engine_name);
            }
            Ok(())
        })
        .await?;

    // The nodes must be resumed even if the placement has failed.
    let placed = place_replicas(migration, service).await;
    resume_paused_nodes(swarm).await?;
    placed
}

/// Waits for the tasks of the late services in Swarm, and restores their original specs.
pub(super) async fn finish_late_services(
    swarm: &ClusterClient,
    state: &SwarmState<'_>,
    deadline: &Deadline,
    console: &mut Console,
) -> Result<(), CliError> {
    for service in state.late() {
        let started = wait_until_running(swarm, service, deadline).await;
        if !service.data_nodes.is_empty() {
            // The temporary constraints stay until the tasks run. Without them, a task that fails
            // now could restart on another node.
            started?;
            restore(swarm, service).await?;
        } else if let Err(error) = started {
            console.warn(error.message());
        }
    }

    Ok(())
}
