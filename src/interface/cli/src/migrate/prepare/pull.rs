//! Pulls images in advance, for the [late](crate::migrate) services.
//!
//! A temporary global service makes the nodes pull each image. Its command does not exist, so its
//! tasks end as soon as they have the image.

use super::{PULL_TIMEOUT, registry_auth};
use crate::client::service_path;
use crate::console::Console;
use crate::error::CliError;
use crate::migrate::Migration;
use crate::migrate::cluster_client::{ClusterClient, Deadline, last_error};
use crate::migrate::journal::add_constraint;
use crate::migrate::plan::Group;
use crate::migrate::service::ServicePlan;
use peer_api_types::{Placement, RestartCondition, ServiceMode, ServiceSpec, Task, TaskState};
use std::collections::BTreeSet;
use std::time::Duration;

/// The prefix of the temporary services that pull images.
const PULL_PREFIX: &str = "peer-migrate-pull-";
/// The command of those services. It does not exist, so no program of the image runs.
const PULL_COMMAND: &str = "/peer-migrate-pull-only";
/// How long peer's leader, the elected node that assigns tasks, gets to create a service's tasks.
const SCHEDULE_TIMEOUT: Duration = Duration::from_secs(30);

/// A temporary service that pulls an image.
struct Pull<'a> {
    /// The name of the temporary service.
    name: String,
    /// Its spec, without the name.
    spec: ServiceSpec,
    /// The name of the first service that needs the image.
    service: &'a str,
}

/// Pulls the images of the services that start late. Fails if no node gets one of the images.
pub(super) async fn pull_images(
    migration: &Migration,
    group: &Group,
    console: &mut Console,
) -> Result<(), CliError> {
    let peer = &migration.peer;
    let pulls = start_pulls(migration, group, console).await?;

    let schedule_deadline = Deadline::after(SCHEDULE_TIMEOUT);
    let pull_deadline = Deadline::after(PULL_TIMEOUT);
    for pull in pulls {
        let tasks = wait_for_pull(peer, &pull, &schedule_deadline, &pull_deadline).await?;
        let (succeeded, failed): (Vec<Task>, Vec<Task>) =
            tasks.into_iter().partition(has_pulled_image);

        let service = pull.service;
        if succeeded.is_empty() {
            return Err(CliError::new(format!(
                "no node can pull the image of {service}{}",
                last_error(&failed)
            ))
            .hint("for a private image, run docker login and add --with-registry-auth"));
        }
        if !failed.is_empty() {
            console.warn(&format!(
                "some nodes cannot pull the image of {service}{}",
                last_error(&failed)
            ));
        }
    }

    remove_pull_services(peer).await
}

/// Creates the temporary services. Services with the same image and placement share one.
async fn start_pulls<'a>(
    migration: &Migration,
    group: &'a Group,
    console: &mut Console,
) -> Result<Vec<Pull<'a>>, CliError> {
    // A service that had no running task in Swarm is skipped.
    let late_services = group
        .unmoved()
        .filter(|service| service.is_late() && service.journal.running > 0);

    let mut pulls: Vec<Pull> = Vec::new();
    for service in late_services {
        let spec = pull_spec(migration, service);
        if pulls.iter().any(|pull| pull.spec == spec) {
            continue;
        }

        console.note(&format!(
            "{}: pulling the image of {}",
            group.name(),
            service.name
        ));
        let name = format!("{PULL_PREFIX}{}", pulls.len() + 1);
        let named_spec = ServiceSpec {
            name: Some(name.clone()),
            ..spec.clone()
        };
        let auth = registry_auth(migration, service)?;
        migration
            .peer
            .write("/services/create", &named_spec, auth.as_deref())
            .await?;

        pulls.push(Pull {
            name,
            spec,
            service: &service.name,
        });
    }

    Ok(pulls)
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

    // If all the data is on one node, no other node needs the image.
    let data_nodes: BTreeSet<&String> = service.journal.data_nodes.iter().collect();
    if data_nodes.len() == 1
        && let Some(node) = data_nodes.first()
        && let Some(machine) = migration.plan.nodes.by_swarm_id(node)
    {
        add_constraint(&mut spec, format!("node.id=={}", machine.peer.id));
    }

    spec
}

/// Waits until the tasks of a pull have ended, and returns them. After `schedule_deadline`, it
/// ignores the tasks that are still pending.
async fn wait_for_pull(
    peer: &ClusterClient,
    pull: &Pull<'_>,
    schedule_deadline: &Deadline,
    pull_deadline: &Deadline,
) -> Result<Vec<Task>, CliError> {
    let service = pull.service;

    loop {
        let mut tasks = peer.tasks(&pull.name).await?;

        // A task stays pending on a node that is short of disk space.
        if schedule_deadline.has_passed() {
            tasks.retain(|task| task.status.state.rank() > TaskState::Pending.rank());
        }

        if tasks.is_empty() {
            schedule_deadline
                .sleep_or_fail(format!("no peer node can run {service}"))
                .await?;
        } else if tasks.iter().all(|task| task.status.state.is_terminal()) {
            return Ok(tasks);
        } else {
            let message = format!(
                "timed out while pulling the image of {service}{}",
                last_error(&tasks)
            );
            pull_deadline.sleep_or_fail(message).await?;
        }
    }
}

/// Returns true if a task that has ended got its image. A task that was rejected only because
/// [`PULL_COMMAND`] does not exist has it.
fn has_pulled_image(task: &Task) -> bool {
    task.status.state != TaskState::Rejected || task.status.err.contains(PULL_COMMAND)
}

/// Removes the temporary services that pull images.
pub async fn remove_pull_services(peer: &ClusterClient) -> Result<(), CliError> {
    for service in peer.services().await? {
        if service.name().starts_with(PULL_PREFIX) {
            peer.delete(&service_path(&service.id)).await?;
        }
    }

    Ok(())
}
