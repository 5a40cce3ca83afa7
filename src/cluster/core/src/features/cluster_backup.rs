//! Creation of a [`Backup`] from the records. [`restore`] converts it back.
//!
//! A restored cluster has the same id, so every object keeps its id. Its nodes are new. Volumes
//! stay bound to the nodes of the old cluster, so their tasks wait until an operator has provided
//! the data.
//!
//! A [`Backup`] holds plaintext, because the restored cluster has a new cluster key. The caller
//! must encrypt the backup.

mod nodes;
mod restore;
mod services;

pub use restore::{InvalidBackup, restored_values};

use crate::features::images::commands::images_in_use;
use crate::machinery::query::Query;
use crate::state::cluster::ClusterState;
use crate::state::io::RequestError;
use nodes::capture_nodes;
use peer_model::cluster_backup::{Backup, BackupIngress, BackupLeftover, BackupObject, BackupTls};
use peer_model::deletion::Data;
use peer_model::record::{Key, Value};
use peer_model::secrets::{Object, ObjectKind};
use peer_model::time::WallTime;
use services::capture_service;

/// Returns the backup of this node's records.
pub fn capture(cluster: &ClusterState, now: WallTime) -> Result<Backup, RequestError> {
    let store = &cluster.store;
    if store.cluster_settings().is_none() {
        return Err(RequestError::SettingsMissing);
    }

    let swarm_settings = match store.get(&Key::SwarmSettings) {
        Some(Value::SwarmSettings(settings)) => Some(settings.clone()),
        _ => None,
    };
    let edge_settings = store.get(&Key::EdgeSettings).map(|_| store.edge_settings());
    let ingress = match store.custom_ingress() {
        Some(network) => BackupIngress::Custom(backup_object(network.clone())),
        None if store.is_ingress_removed() => BackupIngress::Removed,
        None => BackupIngress::BuiltIn,
    };

    let objects = [ObjectKind::Secret, ObjectKind::Config, ObjectKind::Network]
        .into_iter()
        .flat_map(|kind| store.objects(kind))
        .map(|object| capture_object(object, cluster))
        .collect::<Result<_, _>>()?;
    let services = store
        .listed_services()
        .map(|service| capture_service(service, cluster))
        .collect::<Result<Vec<_>, _>>()?;
    let stacks = crate::features::stacks::backup::capture(&services, cluster, now)?;
    let volumes = store
        .volumes()
        .map(|binding| (binding.name.clone(), binding.node))
        .collect();

    let mut repositories = Vec::new();
    for repository in store.repositories() {
        let value = Value::Repository(Box::new(repository.clone()));
        if let Value::Repository(opened) = open(value, cluster)? {
            repositories.push(*opened);
        }
    }

    let mut receivers = Vec::new();
    for receiver in store.receivers() {
        let value = Value::Receiver(Box::new(receiver.clone()));
        if let Value::Receiver(opened) = open(value, cluster)? {
            receivers.push(*opened);
        }
    }

    let last_backups = store
        .backup_statuses()
        .filter_map(|status| Some((status.target.clone(), status.success.clone()?)))
        .collect();

    // A restored cluster has only the pushed images that are in use.
    let leftovers = store
        .leftovers()
        .filter(|leftover| matches!(leftover.data, Data::Volume(_)))
        .map(|leftover| BackupLeftover {
            project: leftover.project.clone(),
            mounts: leftover.mounts.clone(),
            is_external: leftover.is_external,
            leftover: leftover.clone(),
        })
        .collect();

    let in_use = images_in_use(cluster);
    let images = store
        .pushed_images()
        .filter(|it| in_use.contains_key(it.name.as_str()));

    Ok(Backup {
        cluster: cluster.id,
        created: now,
        network_settings: store.network_settings(),
        swarm_settings,
        edge_settings,
        task_history: store.task_history() as u32,
        rebalance_policy: store.rebalance_policy(),
        ingress,
        objects,
        services,
        nodes: capture_nodes(cluster),
        volumes,
        tls: capture_tls(cluster)?,
        repositories,
        receivers,
        last_backups,
        stacks,
        leftovers,
        api_port: store.api_port(),
        maintenances: store.maintenances().cloned().collect(),
        had_autolock: matches!(store.get(&Key::UnlockKey), Some(Value::UnlockKey(Some(_)))),
        images: images.cloned().collect(),
    })
}

/// Returns the TLS records in plaintext form.
fn capture_tls(cluster: &ClusterState) -> Result<BackupTls, RequestError> {
    let mut tls = BackupTls::default();

    let records = cluster.store.ordered_records();
    for record in records.filter(|record| record.key.is_tls()) {
        let Some(value) = record.value.clone() else {
            continue;
        };

        match open(value, cluster)? {
            Value::AcmeSettings(settings) => tls.settings = Some(*settings),
            Value::KeyGenerations(generations) => tls.key_generations = generations,
            Value::AcmeAccount(account) if account.registration.is_some() => {
                tls.accounts.push(*account);
            }
            Value::Certificate(certificate) => tls.certificates.push(*certificate),
            // Unfinished accounts, orders and backoffs are outdated by the time of a restore.
            _ => {}
        }
    }
    Ok(tls)
}

/// Returns the plaintext form of a value. The kind of the value stays the same.
fn open(value: Value, cluster: &ClusterState) -> Result<Value, RequestError> {
    cluster
        .keys
        .open_value(value)
        .map_err(RequestError::KeyUnavailable)
}

fn capture_object(object: &Object, cluster: &ClusterState) -> Result<BackupObject, RequestError> {
    // `open` keeps the kind of the value, so this error cannot occur.
    let Value::Object(object) = open(Value::Object(object.clone()), cluster)? else {
        return Err(RequestError::SettingsMissing);
    };
    Ok(backup_object(object))
}

fn backup_object(object: Object) -> BackupObject {
    BackupObject {
        kind: object.kind,
        spec_json: object.spec_json,
        data: object.data,
        created: object.created,
        updated: object.updated,
    }
}

impl Query<'_> {
    /// Returns everything that operators have defined, in plaintext.
    ///
    /// # Errors
    ///
    /// Fails if this node lacks a cluster key, the cluster's settings or a service's revision.
    pub fn backup(&self) -> Result<Backup, RequestError> {
        capture(self.cluster, self.now.wall)
    }
}
