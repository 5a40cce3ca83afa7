//! Decides when a service has stopped in one cluster, so that it may start in the other. A
//! [move](crate::migrate) to peer and a revert to Swarm both use these rules.
//!
//! A service may start once all of these hold:
//!
//! 1. Its old tasks have stopped.
//! 2. The old tasks of the services that share its storage have stopped.
//! 3. No container uses its volumes.

use super::RELEASE_TIMEOUT;
use crate::error::CliError;
use crate::migrate::Migration;
use crate::migrate::cluster_client::{ClusterClient, Deadline, may_have_container};
use crate::migrate::nodes::is_ready;
use crate::migrate::plan::Group;
use crate::migrate::service::ServicePlan;
use peer_api_types::{Node, Task, Volume, VolumeList};
use std::collections::BTreeSet;
use std::time::Duration;

/// How long a task may take to stop, in addition to its grace period.
const STOP_MARGIN: Duration = Duration::from_secs(60);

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
pub async fn has_stopped(cluster: &ClusterClient, service: &ServicePlan) -> Result<bool, CliError> {
    let mut tasks: Vec<Task> = cluster.tasks(&service.name).await?;
    tasks.retain(may_have_container);
    if tasks.is_empty() {
        return Ok(true);
    }
    if service.has_local_data {
        return Ok(false);
    }

    let nodes: Vec<Node> = cluster.get("/nodes").await?;
    let has_task_on_ready_node = nodes
        .iter()
        .filter(|node| is_ready(node))
        .any(|node| tasks.iter().any(|task| task.node_id == node.id));
    Ok(!has_task_on_ready_node)
}

/// Returns those of `services` that may still have a running container in `cluster`.
pub async fn still_stopping<'a>(
    cluster: &ClusterClient,
    services: &[&'a ServicePlan],
) -> Result<Vec<&'a ServicePlan>, CliError> {
    let mut stopping = Vec::new();
    for &service in services {
        if !has_stopped(cluster, service).await? {
            stopping.push(service);
        }
    }

    Ok(stopping)
}

/// Removes the services that may start now from `waiting`, and returns them in the same order.
pub fn take_unblocked<'a>(
    waiting: &mut Vec<&'a ServicePlan>,
    stopping: &[&ServicePlan],
) -> Vec<&'a ServicePlan> {
    waiting
        .extract_if(.., |service| !must_wait(service, stopping))
        .collect()
}

/// Returns true if `service`, or a service that shares its storage, is still `stopping`.
fn must_wait(service: &ServicePlan, stopping: &[&ServicePlan]) -> bool {
    stopping
        .iter()
        .any(|other| other.name == service.name || other.shares_storage_with(service))
}

/// Returns the volumes that no container may use when `service` starts.
///
/// This excludes the volumes of services that have `started` in the new cluster. It also excludes
/// those of services that are still `stopping`, because a reader does not wait for other readers.
pub fn volumes_to_wait_for<'a>(
    service: &'a ServicePlan,
    started: &[&ServicePlan],
    stopping: &[&ServicePlan],
) -> BTreeSet<&'a str> {
    let mut volumes = BTreeSet::new();
    for volume in &service.volumes {
        let mut others = started.iter().chain(stopping);
        if !others.any(|other| other.volumes.contains(volume)) {
            volumes.insert(volume.as_str());
        }
    }

    volumes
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

    let data_hosts: BTreeSet<&str> = service
        .journal
        .data_nodes
        .iter()
        .filter_map(|id| migration.plan.nodes.by_swarm_id(id))
        .map(|machine| machine.peer.hostname())
        .collect();

    let deadline = Deadline::after(RELEASE_TIMEOUT);
    loop {
        let list: VolumeList = migration.peer.get("/peer/volumes").await?;
        match why_volumes_are_busy(service, &volumes, &data_hosts, &list) {
            Some(reason) => deadline.sleep_or_fail(reason).await?,
            None => return Ok(()),
        }
    }
}

/// Returns why one of `volumes` may still be in use, or `None` if all are free. `data_hosts` are
/// the hostnames of the nodes that had the service's data in Swarm.
fn why_volumes_are_busy(
    service: &ServicePlan,
    volumes: &BTreeSet<&str>,
    data_hosts: &BTreeSet<&str>,
    list: &VolumeList,
) -> Option<String> {
    let listed: Vec<&Volume> = list
        .volumes
        .iter()
        .filter(|volume| volumes.contains(volume.name.as_str()))
        .collect();

    // After a `peer volume move`, the data is on the node of the binding.
    let bound_hosts: BTreeSet<&str> = listed
        .iter()
        .map(|volume| volume.hostname.as_str())
        .collect();
    let has_data = |host: &str| data_hosts.contains(host) || bound_hosts.contains(host);

    if let Some(host) = list.unreachable.iter().find(|host| has_data(host)) {
        return Some(format!(
            "cannot check that the volumes of {} are unused, because {host} does not respond",
            service.name
        ));
    }

    // A global service has data on every node.
    let is_global = service.journal.replicas.is_none();
    for volume in listed {
        for copy in &volume.copies {
            if copy.in_use && (is_global || has_data(&copy.hostname)) {
                return Some(format!(
                    "a container on {} still uses the volume {}",
                    copy.hostname, volume.name
                ));
            }
        }
    }

    None
}
