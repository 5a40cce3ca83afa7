//! The first half of a [move](crate::migrate) from Swarm to peer, which interrupts nothing.
//!
//! A service's `journal.running` is the number of its tasks that ran in Swarm.
//!
//! The steps are:
//!
//! 1. Start the early services on peer.
//! 2. Pull the images of the late services, to shorten their interruption.
//! 3. Wait for the tasks of the early services.
//! 4. Bind the volumes on peer. This is unrelated to bind mounts. The agents first adopt the
//!    anonymous ones, so that Swarm cannot delete them.

mod pull;

pub use pull::remove_pull_services;

use super::Migration;
use super::cluster_client::{ClusterClient, Deadline, POLL_INTERVAL, is_running, last_error};
use super::handover::{Owner, set_owner};
use super::plan::Group;
use super::service::ServicePlan;
use crate::client::service_path;
use crate::console::Console;
use crate::error::CliError;
use crate::images::reference;
use crate::volumes;
use peer_api_types::{Object, ServiceSpec, Task, TaskState};
use peer_model::volumes::names::anonymous_volume;
use pull::pull_images;
use std::time::Duration;

const PULL_TIMEOUT: Duration = Duration::from_secs(15 * 60);
/// How long tasks that start early get to become healthy. They may need services that start later.
pub const WARM_UP_TIMEOUT: Duration = Duration::from_secs(20);
/// A replicated service has failed after this many of its tasks were rejected.
const MAX_REJECTED_TASKS: usize = 3;

/// Prepares the services of a group that still run on Swarm.
pub async fn prepare(
    migration: &Migration,
    group: &Group,
    console: &mut Console,
) -> Result<(), CliError> {
    let peer = &migration.peer;
    let name = group.name();

    // A killed command may have left these services behind.
    remove_pull_services(peer).await?;

    // Once a part of the group is stopped, waiting would only prolong the interruption.
    if !group.is_interrupted() {
        for service in early_services(group) {
            console.note(&format!("{name}: starting {} on peer", service.name));
            // Swarm keeps serving the ingress ports until the second half of the move.
            create(migration, service, Owner::Swarm).await?;
        }
        pull_images(migration, group, console).await?;
        warm_up(migration, group).await?;
    }

    for service in group.unmoved() {
        adopt_volumes(migration, service).await?;
    }
    for (volume, node) in group.unmoved().flat_map(ServicePlan::bindings) {
        let Some(machine) = migration.plan.nodes.by_swarm_id(node) else {
            continue;
        };
        volumes::bind(volume, &machine.peer.id, &peer.client, console).await?;
    }

    Ok(())
}

/// Makes the agent on the node of a single replica adopt its anonymous volumes.
async fn adopt_volumes(migration: &Migration, service: &ServicePlan) -> Result<(), CliError> {
    let node = service.journal.data_nodes.first();
    let machine = node.and_then(|node| migration.plan.nodes.by_swarm_id(node));

    for volume in &service.adoptions {
        let name = anonymous_volume(&service.name, &volume.path);
        let machine = machine.ok_or_else(|| CliError::new(format!("no node has {name}")))?;
        migration
            .peer
            .adopt(&machine.peer.id, &name, &volume.name)
            .await?;
    }

    Ok(())
}

/// Returns the services that start on peer while Swarm still runs them.
fn early_services(group: &Group) -> impl Iterator<Item = &ServicePlan> {
    group.unmoved().filter(|service| service.is_early())
}

/// Returns the stored credentials for the service's image, if `--with-registry-auth` is set.
fn registry_auth(migration: &Migration, service: &ServicePlan) -> Result<Option<String>, CliError> {
    if migration.with_registry_auth {
        reference::stored_auth(service.spec.image())
    } else {
        Ok(None)
    }
}

/// Creates a service on peer. If an earlier run has created it, gives it the planned spec. `owner`
/// serves its ingress ports.
pub async fn create(
    migration: &Migration,
    service: &ServicePlan,
    owner: Owner,
) -> Result<(), CliError> {
    let peer = &migration.peer;
    let mut spec = service.spec.clone();
    set_owner(&mut spec, owner);
    resolve_references(peer, &mut spec).await?;

    // `is_on_peer` means that the migration created this service. Never overwrite another one.
    let path = match peer.service(&service.name).await? {
        Some(existing) if service.is_on_peer => format!(
            "{}/update?version={}",
            service_path(&existing.id),
            existing.version.index
        ),
        _ => "/services/create".to_owned(),
    };

    let auth = registry_auth(migration, service)?;
    peer.write(&path, &spec, auth.as_deref())
        .await
        .map_err(|error| CliError::new(format!("cannot create {} on peer: {error}", service.name)))
}

/// Replaces Swarm's ids of secrets and configs with the ids that they have on peer.
async fn resolve_references(peer: &ClusterClient, spec: &mut ServiceSpec) -> Result<(), CliError> {
    let container = spec.container_mut();

    if let Some(references) = &mut container.secrets {
        let secrets: Vec<Object> = peer.get("/secrets").await?;
        for reference in references {
            reference.id = Some(id_of("secret", &secrets, reference.name.as_deref())?);
        }
    }

    if let Some(references) = &mut container.configs {
        let configs: Vec<Object> = peer.get("/configs").await?;
        for reference in references {
            reference.id = Some(id_of("config", &configs, reference.name.as_deref())?);
        }
    }

    Ok(())
}

/// Returns the id of the object with this name. `noun` is its kind, for the error.
fn id_of(noun: &str, objects: &[Object], name: Option<&str>) -> Result<String, CliError> {
    let name = name.unwrap_or_default();
    let found = objects.iter().find(|object| object.name() == name);
    found
        .map(|object| object.id.clone())
        .ok_or_else(|| CliError::new(format!("peer has no {noun} {name}")))
}

/// Waits until the services that start early have their containers, and briefly for their health.
async fn warm_up(migration: &Migration, group: &Group) -> Result<(), CliError> {
    let peer = &migration.peer;

    let start_deadline = Deadline::after(migration.timeout);
    let pull_deadline = Deadline::after(PULL_TIMEOUT);
    for service in early_services(group) {
        wait_for_containers(peer, service, &start_deadline, &pull_deadline).await?;
    }

    // Missing this deadline is no failure, because a task may need a service that starts later.
    let health_deadline = Deadline::after(WARM_UP_TIMEOUT);
    for service in early_services(group) {
        loop {
            let tasks = peer.tasks(&service.name).await?;
            if count_running(&tasks) >= service.journal.running || health_deadline.has_passed() {
                break;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    Ok(())
}

/// Waits until as many of the service's tasks have started on peer as ran in Swarm. While a task
/// pulls its image, `pull_deadline` applies instead of `start_deadline`.
async fn wait_for_containers(
    peer: &ClusterClient,
    service: &ServicePlan,
    start_deadline: &Deadline,
    pull_deadline: &Deadline,
) -> Result<(), CliError> {
    loop {
        let tasks = peer.tasks(&service.name).await?;
        let started = tasks.iter().filter(|task| has_started(task)).count();
        if started >= service.journal.running {
            return Ok(());
        }

        check_not_rejected(service, &tasks)?;

        let is_pulling = tasks
            .iter()
            .any(|task| task.status.state == TaskState::Preparing);
        let deadline = if is_pulling {
            pull_deadline
        } else {
            start_deadline
        };
        let message = format!(
            "{} did not start on peer{}",
            service.name,
            last_error(&tasks)
        );
        deadline.sleep_or_fail(message).await?;
    }
}

/// Returns true if the task's node has started its container. It may not be healthy, or may have
/// exited.
pub fn has_started(task: &Task) -> bool {
    task.status.state.rank() >= TaskState::Starting.rank()
        && task.status.state != TaskState::Rejected
}

/// Counts the tasks that are running.
pub fn count_running(tasks: &[Task]) -> usize {
    tasks.iter().filter(|task| is_running(task)).count()
}

/// Fails if the nodes keep rejecting the service's tasks, so that a move ends before its timeout.
pub fn check_not_rejected(service: &ServicePlan, tasks: &[Task]) -> Result<(), CliError> {
    let rejected = tasks
        .iter()
        .filter(|task| task.status.state == TaskState::Rejected)
        .count();
    // A global service has no replica count, and is exempt.
    if service.journal.replicas.is_some() && rejected >= MAX_REJECTED_TASKS {
        return Err(CliError::new(format!(
            "peer's nodes reject the tasks of {}{}",
            service.name,
            last_error(tasks)
        )));
    }

    Ok(())
}
