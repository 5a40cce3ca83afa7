//! Conversion between the records and a [`Backup`].
//!
//! A restored cluster has the same id, so every object keeps its id. Its nodes are new. Volumes stay
//! bound to the former nodes, so their tasks wait until an operator has provided the data.

use crate::cluster::{ClusterState, StoreExt};
use crate::io::RequestError;
use peer_model::backup::{
    Backup, BackupIngress, BackupObject, BackupRevision, BackupService, FormerNode,
};
use peer_model::ids::{ClusterId, NodeId, ObjectId, ServiceId};
use peer_model::limits;
use peer_model::object::{Object, ObjectKind, parse_object_meta};
use peer_model::record::{Key, Value};
use peer_model::sealed::Sealed;
use peer_model::service::{Revision, Service};
use peer_model::spec;
use peer_model::time::WallTime;
use peer_model::trust::Role;
use peer_model::volume::VolumeBinding;
use std::collections::{BTreeMap, BTreeSet};

/// The room in a record for the overhead of sealing.
const SEALING_MARGIN_BYTES: usize = 1_024;

/// The error for a backup with an invalid part. It names that part.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("the backup contains an invalid {0}")]
pub struct InvalidBackup(String);

/// Returns the backup of this node's records.
pub fn capture(cluster: &ClusterState, now: WallTime) -> Result<Backup, RequestError> {
    let store = &cluster.store;
    store
        .cluster_settings()
        .ok_or(RequestError::SettingsMissing)?;
    let objects = [ObjectKind::Secret, ObjectKind::Config, ObjectKind::Network]
        .map(|kind| store.objects(kind));
    Ok(Backup {
        cluster: cluster.id,
        created: now,
        network_settings: store.network_settings(),
        swarm_settings: match store.get(&Key::SwarmSettings) {
            Some(Value::SwarmSettings(settings)) => Some(settings.clone()),
            _ => None,
        },
        task_history: store.task_history() as u32,
        rebalance_policy: store.rebalance_policy(),
        ingress: match store.custom_ingress() {
            Some(network) => BackupIngress::Custom(backup_object(network.clone())),
            None if store.is_ingress_removed() => BackupIngress::Removed,
            None => BackupIngress::BuiltIn,
        },
        objects: objects
            .into_iter()
            .flatten()
            .map(|object| capture_object(object, cluster))
            .collect::<Result<_, _>>()?,
        services: store
            .services()
            .map(|service| capture_service(service, cluster))
            .collect::<Result<_, _>>()?,
        nodes: capture_nodes(cluster),
        volumes: store
            .volumes()
            .map(|binding| (binding.name.clone(), binding.node))
            .collect(),
    })
}

fn open(value: Value, cluster: &ClusterState) -> Result<Value, RequestError> {
    cluster
        .keys
        .open_value(value)
        .map_err(RequestError::KeyUnavailable)
}

fn capture_object(object: &Object, cluster: &ClusterState) -> Result<BackupObject, RequestError> {
    let Value::Object(object) = open(Value::Object(object.clone()), cluster)? else {
        return Err(RequestError::SettingsMissing);
    };
    Ok(backup_object(object))
}

fn backup_object(
    Object {
        kind,
        spec_json,
        data,
        created,
        updated,
        ..
    }: Object,
) -> BackupObject {
    BackupObject {
        kind,
        spec_json,
        data,
        created,
        updated,
    }
}

fn capture_service(
    service: &Service,
    cluster: &ClusterState,
) -> Result<BackupService, RequestError> {
    // A restored service would run the new revision of a canary release without the remaining steps.
    let in_steps = cluster
        .store
        .rollout(service.id)
        .filter(|r| r.to == service.current && r.active_canary().is_some());
    let current = in_steps
        .and_then(|r| r.from)
        .unwrap_or_else(|| cluster.store.effective_revision(service));
    let mut revisions = Vec::new();
    let is_own = |revision: &&Revision| {
        revision.id == current || !service.is_revision_of_predecessor(revision.id)
    };
    for revision in cluster.store.revisions(service.id).filter(is_own) {
        if let Value::Revision(revision) = open(Value::Revision(revision.clone()), cluster)? {
            let Revision {
                id,
                spec_json,
                registry_auth,
                created,
                author,
                ..
            } = revision;
            let registry_auth =
                registry_auth.map(|auth| String::from_utf8_lossy(&auth.0).into_owned());
            revisions.push(BackupRevision {
                id,
                spec_json,
                registry_auth,
                created,
                author,
            });
        }
    }
    // A large revision can arrive after its service.
    if !revisions.iter().any(|revision| revision.id == current) {
        return Err(RequestError::SettingsMissing);
    }
    let mut service = service.clone();
    if current != service.current {
        // The record of the rollout is not restored. Its revision stays in the history.
        let ports = cluster.specs.ports_of(&service, current).into_owned();
        service = Service {
            current,
            previous: None,
            before_last_write: Some(service.current),
            ports,
            ..service
        };
    }
    Ok(BackupService { service, revisions })
}

/// Returns the members, and the removed or former nodes that the cluster still has records of.
fn capture_nodes(cluster: &ClusterState) -> BTreeMap<NodeId, FormerNode> {
    let store = &cluster.store;
    let mut nodes: BTreeMap<_, _> = store
        .former_nodes()
        .map(|(id, node)| (id, node.clone()))
        .collect();
    let mut members: Vec<_> = store
        .nodes()
        .into_iter()
        .filter_map(|node| store.description(node))
        .collect();
    // If several nodes have a hostname, the newest one passes on its settings. A worker can claim any
    // hostname and any age, so full nodes come first.
    members.sort_by_key(|description| {
        let joined = store
            .admission(description.id)
            .map_or(description.joined, |admission| admission.admitted);
        (cluster.is_worker(description.id), std::cmp::Reverse(joined))
    });
    let mut hostnames: BTreeSet<&str> = BTreeSet::new();
    let mut current = Vec::new();
    for description in members {
        let (id, spec) = (description.id, store.node_spec(description.id));
        let node = FormerNode {
            hostname: description.hostname.clone(),
            was_worker: cluster.role(id) == Role::Worker,
            name: store.node_name(id).to_owned(),
            availability: spec.availability,
            labels: spec.labels,
            is_settled: cluster.members.is_removed(id) || !hostnames.insert(&description.hostname),
        };
        current.push((id, node));
    }
    nodes
        .values_mut()
        .for_each(|former| former.is_settled |= hostnames.contains(former.hostname.as_str()));
    nodes.extend(current);
    nodes
}

/// Returns the plaintext records for [`crate::io::FirstBoot::initial_values`].
///
/// # Errors
///
/// Fails if the backup contains something that no cluster could have stored.
pub fn restored_values(backup: Backup) -> Result<Vec<(Key, Value)>, InvalidBackup> {
    let cluster = backup.cluster;
    let task_history = backup.task_history.min(limits::MAX_TASK_HISTORY as u32);
    let mut values = vec![
        (
            Key::NetworkSettings,
            Value::NetworkSettings(backup.network_settings),
        ),
        (Key::TaskHistoryLimit, Value::TaskHistoryLimit(task_history)),
        (
            Key::RebalancePolicy,
            Value::RebalancePolicy(backup.rebalance_policy),
        ),
    ];
    values.extend(
        backup
            .swarm_settings
            .map(|settings| (Key::SwarmSettings, Value::SwarmSettings(settings))),
    );
    match backup.ingress {
        BackupIngress::BuiltIn => {}
        BackupIngress::Removed => values.push((Key::IngressNetwork, Value::IngressNetwork(None))),
        BackupIngress::Custom(network) => {
            let network = Object {
                id: ObjectId::ingress(cluster),
                ..restore_object(network, cluster)?
            };
            values.push((Key::IngressNetwork, Value::IngressNetwork(Some(network))));
        }
    }
    for object in backup.objects {
        let object = restore_object(object, cluster)?;
        values.push((Key::Object(object.kind, object.id), Value::Object(object)));
    }
    for service in backup.services {
        restore_service(service, cluster, &mut values)?;
    }
    values.extend(
        backup
            .nodes
            .into_iter()
            .map(|(id, node)| (Key::FormerNode(id), Value::FormerNode(node))),
    );
    for (name, node) in backup.volumes {
        let binding = VolumeBinding {
            name: name.clone(),
            node,
            hold: None,
            is_automatic: false,
        };
        values.push((Key::Volume(name), Value::Volume(binding)));
    }
    let is_invalid = |(key, value): &&(Key, Value)| {
        !key.matches_value(value)
            || value.to_raw().bytes.len() + SEALING_MARGIN_BYTES > limits::MAX_RECORD_BYTES
    };
    match values.iter().find(is_invalid) {
        Some((key, _)) => Err(InvalidBackup(format!("record ({key:?})"))),
        None => Ok(values),
    }
}

fn restore_object(object: BackupObject, cluster: ClusterId) -> Result<Object, InvalidBackup> {
    let BackupObject {
        kind,
        spec_json,
        data,
        created,
        updated,
    } = object;
    let meta = parse_object_meta(&spec_json)
        .ok()
        .filter(|_| data.len() <= kind.max_bytes());
    let meta = meta.ok_or_else(|| InvalidBackup(kind.as_str().to_owned()))?;
    let id = ObjectId::from_name(cluster, kind, &meta.name);
    Ok(Object {
        id,
        kind,
        name: meta.name,
        labels: meta.labels,
        spec_json,
        data,
        created,
        updated,
    })
}

fn restore_service(
    BackupService { service, revisions }: BackupService,
    cluster: ClusterId,
    values: &mut Vec<(Key, Value)>,
) -> Result<(), InvalidBackup> {
    let current = revisions
        .iter()
        .find(|revision| revision.id == service.current);
    let name = current
        .and_then(|revision| spec::parse(&revision.spec_json).ok())
        .map(|spec| spec.name);
    if name.as_ref() != Some(&service.name)
        || service.id != ServiceId::from_name(cluster, &service.name)
    {
        return Err(InvalidBackup(format!("service {:?}", service.name)));
    }
    for BackupRevision {
        id,
        spec_json,
        registry_auth,
        created,
        author,
    } in revisions
    {
        let revision = Revision {
            service: service.id,
            service_public_id: service.public_id(),
            id,
            spec_json,
            env: None,
            registry_auth: registry_auth.map(|auth| Sealed(auth.into_bytes())),
            created,
            author,
        };
        values.push((Key::Revision(service.id, id), Value::Revision(revision)));
    }
    values.push((Key::Service(service.id), Value::Service(service)));
    Ok(())
}
