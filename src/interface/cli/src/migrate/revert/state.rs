//! Reads the current state of the services that return from peer to Swarm.

use crate::error::CliError;
use crate::migrate::Migration;
use crate::migrate::cluster_client::ClusterClient;
use crate::migrate::journal::{self, Journal};
use crate::migrate::service::{SOURCE_LABEL, ServicePlan};
use peer_api_types::VolumeList;
use peer_model::volumes::names::anonymous_volume;
use std::collections::{BTreeMap, BTreeSet};

/// A service that has a journal entry in Swarm, so that its spec must be restored.
pub(super) struct JournaledService<'a> {
    pub(super) plan: &'a ServicePlan,
    pub(super) entry: Journal,
    /// The Swarm node that has each replica's data now. Empty if the replicas can run anywhere.
    pub(super) data_nodes: Vec<String>,
    /// The engine's name of each anonymous volume that peer has adopted, by its path.
    pub(super) anonymous_volumes: BTreeMap<String, String>,
}

/// The current state in Swarm of the services that are reverted.
#[derive(Default)]
pub(super) struct SwarmState<'a> {
    pub(super) journaled: Vec<JournaledService<'a>>,
    /// The volumes of the services that Swarm still runs. A revert must not wait for these.
    pub(super) busy_volumes: BTreeSet<&'a str>,
}

impl<'a> SwarmState<'a> {
    /// Returns the journaled services that are early.
    pub(super) fn early(&self) -> Vec<&JournaledService<'a>> {
        let all = self.journaled.iter();
        all.filter(|service| service.plan.is_early()).collect()
    }

    /// Returns the journaled services that are late.
    pub(super) fn late(&self) -> Vec<&JournaledService<'a>> {
        let all = self.journaled.iter();
        all.filter(|service| service.plan.is_late()).collect()
    }

    /// Returns the service with this name, if it has a journal entry.
    pub(super) fn find_journaled(&self, name: &str) -> Option<&JournaledService<'a>> {
        let mut all = self.journaled.iter();
        all.find(|service| service.plan.name == name)
    }
}

/// Reads the journal entries of `services`, and which of them Swarm still runs.
pub(super) async fn read_swarm_state<'a>(
    migration: &Migration,
    services: &[&'a ServicePlan],
) -> Result<SwarmState<'a>, CliError> {
    let mut state = SwarmState::default();
    for &service in services {
        let current = migration.swarm.service(&service.name).await?;
        let spec = current.map(|current| current.spec).unwrap_or_default();
        let entry = Journal::read(&spec)?;

        // Swarm has not stopped this service, or an earlier revert has started it again.
        if entry.is_none() || !journal::is_stopped(&spec) {
            state
                .busy_volumes
                .extend(service.volumes.iter().map(String::as_str));
        }

        if let Some(entry) = entry {
            let data_nodes = data_nodes(migration, service, &entry).await?;
            let anonymous_volumes = engine_names(migration, service, &entry, &data_nodes).await?;
            state.journaled.push(JournaledService {
                anonymous_volumes,
                plan: service,
                entry,
                data_nodes,
            });
        }
    }

    Ok(state)
}

/// Returns the Swarm node that has each replica's data now. A volume may have moved on peer.
async fn data_nodes(
    migration: &Migration,
    service: &ServicePlan,
    entry: &Journal,
) -> Result<Vec<String>, CliError> {
    // Only a *bound* volume, whose node peer records, can have moved since the entry was written.
    let mut nodes = entry.data_nodes.clone();
    if !service.has_bound_volumes() {
        return Ok(nodes);
    }

    let list: VolumeList = migration.peer.get("/peer/volumes").await?;
    // Both lists have one element per replica.
    for (node, names) in nodes.iter_mut().zip(&service.bound_volumes) {
        let Some(volume) = list
            .volumes
            .iter()
            .find(|volume| names.contains(&volume.name) && !volume.node_id.is_empty())
        else {
            continue;
        };

        let name = &volume.name;
        let host = &volume.hostname;
        let Some(machine) = migration.plan.nodes.by_peer_id(&volume.node_id) else {
            return Err(CliError::new(format!(
                "the volume {name} is on {host}, which is not a node of both clusters: move it to \
                 one with peer volume move"
            )));
        };
        if let Some(obstacle) = machine.obstacle() {
            return Err(CliError::new(format!(
                "the volume {name} is on {host}, but {obstacle}"
            )));
        }

        node.clone_from(&machine.swarm.id);
    }

    Ok(nodes)
}

/// Returns the name under which the data node's engine has each anonymous volume, by its path.
async fn engine_names(
    migration: &Migration,
    service: &ServicePlan,
    entry: &Journal,
    data_nodes: &[String],
) -> Result<BTreeMap<String, String>, CliError> {
    if entry.anonymous_paths.is_empty() {
        return Ok(BTreeMap::new());
    }

    let node = data_nodes.first();
    let Some(machine) = node.and_then(|node| migration.plan.nodes.by_swarm_id(node)) else {
        return Err(CliError::new(format!(
            "the data of {} is not on a node of both clusters: move it to one with peer volume move",
            service.name
        )));
    };
    let mut report = migration.peer.anonymous_volumes(&machine.peer.id).await?;

    // A volume that has moved on peer has the same name in the cluster and in the engine.
    let mut names = BTreeMap::new();
    for path in &entry.anonymous_paths {
        let name = anonymous_volume(&service.name, path);
        let engine_name = report.engine_names.remove(&name).unwrap_or(name);
        names.insert(path.clone(), engine_name);
    }
    Ok(names)
}

/// Returns those of `services` that the migration has created on peer.
///
/// A service of the same name counts if Swarm's service has a journal entry, or if its
/// [`SOURCE_LABEL`] names Swarm's service. The label cannot be the only test, because a deploy
/// removes it.
pub(super) async fn find_copies<'a>(
    peer: &ClusterClient,
    services: &[&'a ServicePlan],
    state: &SwarmState<'_>,
) -> Result<Vec<&'a ServicePlan>, CliError> {
    let mut copies = Vec::new();
    for &service in services {
        let Some(on_peer) = peer.service(&service.name).await? else {
            continue;
        };

        let has_entry = state.find_journaled(&service.name).is_some();
        let has_same_source = on_peer.spec.label(SOURCE_LABEL) == service.spec.label(SOURCE_LABEL);
        if has_entry || has_same_source {
            copies.push(service);
        }
    }

    Ok(copies)
}
