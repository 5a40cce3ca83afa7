//! The steps of a move that interrupt nothing: pulling images, starting the services that may run
//! twice, and binding volumes.

use super::Migration;
use super::journal::add_constraint;
use super::orchestrator::{Deadline, Orchestrator, is_running, last_error};
use super::plan::Group;
use super::service::ServicePlan;
use crate::client::service_path;
use crate::console::Console;
use crate::error::CliError;
use crate::{image, volume};
use peer_api_types::{
    Object, Placement, RestartCondition, ServiceMode, ServiceSpec, Task, TaskState,
};
use std::collections::BTreeSet;
use std::time::Duration;

/// The prefix of the temporary services that pull images.
const PULL_PREFIX: &str = "peer-migrate-pull-";
/// The command of those services. It does not exist, so no program of the image runs.
const PULL_COMMAND: &str = "/peer-migrate-pull-only";
const PULL_TIMEOUT: Duration = Duration::from_secs(15 * 60);
/// How long the leader gets to create a service's tasks.
const SCHEDULE_TIMEOUT: Duration = Duration::from_secs(30);
/// How long tasks that start early get to become healthy. They may need services that start later.
const WARM_UP_TIMEOUT: Duration = Duration::from_secs(20);
/// A replicated service has failed after this many of its tasks were rejected.
const MAX_REJECTED_TASKS: usize = 3;

/// Prepares the services of a group that still run on Swarm.
pub async fn prepare(
    migration: &Migration,
    group: &Group,
    console: &mut Console,
) -> Result<(), CliError> {
    let (peer, name) = (&migration.peer, group.name());
    remove_pull_services(peer).await?;
    // Once a part of the group is stopped, waiting would only prolong the interruption.
    if !group.is_interrupted() {
        for service in group.unmoved().filter(|service| service.may_run_twice) {
            console.note(&format!("{name}: starting {} on peer", service.name));
            create(migration, service).await?;
        }
        pull_images(migration, group, console).await?;
        warm_up(migration, group).await?;
    }
    for (volume, node) in group.unmoved().flat_map(ServicePlan::bindings) {
        let Some(machine) = migration.plan.nodes.by_swarm_id(node) else {
            continue;
        };
        volume::bind(volume, &machine.peer.id, &peer.client, console).await?;
    }
    Ok(())
}

fn registry_auth(migration: &Migration, service: &ServicePlan) -> Result<Option<String>, CliError> {
    if migration.with_registry_auth {
        image::stored_auth(service.spec.image())
    } else {
        Ok(None)
    }
}

/// Creates a service on peer. If an earlier run has created it, gives it the planned spec.
pub async fn create(migration: &Migration, service: &ServicePlan) -> Result<(), CliError> {
    let peer = &migration.peer;
    let mut spec = service.spec.clone();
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
    let path = match peer
        .service(&service.name)
        .await?
        .filter(|_| service.is_on_peer)
    {
        Some(existing) => format!(
            "{}/update?version={}",
            service_path(&existing.id),
            existing.version.index
        ),
        None => "/services/create".to_owned(),
    };
    let created = peer
        .write(&path, &spec, registry_auth(migration, service)?.as_deref())
        .await;
    created
        .map_err(|error| CliError::new(format!("cannot create {} on peer: {error}", service.name)))
}

fn id_of(noun: &str, objects: &[Object], name: Option<&str>) -> Result<String, CliError> {
    let name = name.unwrap_or_default();
    let found = objects.iter().find(|object| object.name() == name);
    found
        .map(|object| object.id.clone())
        .ok_or_else(|| CliError::new(format!("peer has no {noun} {name}")))
}

/// Removes the temporary services that pull images.
pub async fn remove_pull_services(peer: &Orchestrator) -> Result<(), CliError> {
    for service in peer
        .services()
        .await?
        .iter()
        .filter(|service| service.name().starts_with(PULL_PREFIX))
    {
        peer.delete(&service_path(&service.id)).await?;
    }
    Ok(())
}

/// Returns a global service that pulls the image on every node where `service` can run.
fn pull_spec(migration: &Migration, service: &ServicePlan) -> ServiceSpec {
    let mode = ServiceMode {
        global: Some(Default::default()),
        ..ServiceMode::default()
    };
    let mut spec = ServiceSpec {
        mode: Some(mode),
        ..ServiceSpec::default()
    };
    spec.container_mut().image = Some(service.spec.image().to_owned());
    spec.container_mut().command = Some(vec![PULL_COMMAND.to_owned()]);
    spec.task_mut()
        .restart_policy
        .get_or_insert_default()
        .condition = Some(RestartCondition::None);
    spec.task_mut().placement = service.spec.placement().map(|own| Placement {
        preferences: None,
        max_replicas: None,
        ..own.clone()
    });
    if let [node] = Vec::from_iter(BTreeSet::from_iter(&service.journal.data_nodes))[..]
        && let Some(machine) = migration.plan.nodes.by_swarm_id(node)
    {
        add_constraint(&mut spec, format!("node.id=={}", machine.peer.id));
    }
    spec
}

/// Pulls the images of the services that start late. Fails if no node gets one of the images.
async fn pull_images(
    migration: &Migration,
    group: &Group,
    console: &mut Console,
) -> Result<(), CliError> {
    let peer = &migration.peer;
    let (mut specs, mut pulls) = (Vec::new(), Vec::new());
    for service in group
        .unmoved()
        .filter(|service| !service.may_run_twice && service.journal.running > 0)
    {
        let spec = pull_spec(migration, service);
        if specs.contains(&spec) {
            continue;
        }
        console.note(&format!(
            "{}: pulling the image of {}",
            group.name(),
            service.name
        ));
        let name = format!("{PULL_PREFIX}{}", pulls.len() + 1);
        let named = ServiceSpec {
            name: Some(name.clone()),
            ..spec.clone()
        };
        peer.write(
            "/services/create",
            &named,
            registry_auth(migration, service)?.as_deref(),
        )
        .await?;
        specs.push(spec);
        pulls.push((name, &service.name));
    }
    let (scheduled, pulled) = (
        Deadline::after(SCHEDULE_TIMEOUT),
        Deadline::after(PULL_TIMEOUT),
    );
    for (name, service) in pulls {
        let tasks = loop {
            let mut tasks = peer.tasks(&name).await?;
            // A task stays pending on a node that is short of disk space.
            if scheduled.has_passed() {
                tasks.retain(|task| task.status.state.rank() > TaskState::Pending.rank());
            }
            if tasks.is_empty() {
                scheduled
                    .tick(|| format!("no peer node can run {service}"))
                    .await?;
            } else if tasks.iter().all(|task| task.status.state.is_terminal()) {
                break tasks;
            } else {
                pulled
                    .tick(|| {
                        format!(
                            "timed out while pulling the image of {service}{}",
                            last_error(&tasks)
                        )
                    })
                    .await?;
            }
        };
        let has_image = |task: &Task| {
            task.status.state != TaskState::Rejected || task.status.err.contains(PULL_COMMAND)
        };
        let (succeeded, failed): (Vec<Task>, Vec<Task>) = tasks.into_iter().partition(has_image);
        if succeeded.is_empty() {
            return Err(CliError::new(format!(
                "no node can pull the image of {service}{}",
                last_error(&failed)
            ))
            .hint("for a private image, run docker login and add --with-registry-auth"));
        } else if !failed.is_empty() {
            console.warn(&format!(
                "some nodes cannot pull the image of {service}{}",
                last_error(&failed)
            ));
        }
    }
    remove_pull_services(peer).await
}

/// Waits until the services that start early have their containers, and briefly for their health.
async fn warm_up(migration: &Migration, group: &Group) -> Result<(), CliError> {
    let early = || group.unmoved().filter(|service| service.may_run_twice);
    let (scheduled, pulled) = (
        Deadline::after(migration.timeout),
        Deadline::after(PULL_TIMEOUT),
    );
    for service in early() {
        loop {
            let tasks = migration.peer.tasks(&service.name).await?;
            let has_started = |task: &&Task| {
                task.status.state.rank() >= TaskState::Starting.rank()
                    && task.status.state != TaskState::Rejected
            };
            if tasks.iter().filter(has_started).count() >= service.journal.running {
                break;
            }
            check_not_rejected(service, &tasks)?;
            let is_pulling = tasks
                .iter()
                .any(|task| task.status.state == TaskState::Preparing);
            let message = || {
                format!(
                    "{} did not start on peer{}",
                    service.name,
                    last_error(&tasks)
                )
            };
            if is_pulling { &pulled } else { &scheduled }
                .tick(message)
                .await?;
        }
    }
    let deadline = Deadline::after(WARM_UP_TIMEOUT);
    for service in early() {
        while running(&migration.peer.tasks(&service.name).await?) < service.journal.running
            && deadline.tick(String::new).await.is_ok()
        {}
    }
    Ok(())
}

/// Counts the tasks that are running.
pub fn running(tasks: &[Task]) -> usize {
    tasks.iter().filter(|task| is_running(task)).count()
}

/// Fails if the nodes keep rejecting the service's tasks, so that a move ends before its timeout.
pub fn check_not_rejected(service: &ServicePlan, tasks: &[Task]) -> Result<(), CliError> {
    let rejected = tasks
        .iter()
        .filter(|task| task.status.state == TaskState::Rejected)
        .count();
    if service.journal.replicas.is_some() && rejected >= MAX_REJECTED_TASKS {
        return Err(CliError::new(format!(
            "peer's nodes reject the tasks of {}{}",
            service.name,
            last_error(tasks)
        )));
    }
    Ok(())
}
