//! Conversion between the records and a [`Backup`].
//!
//! A restored cluster has the same id, so every object keeps its id. Its nodes are new. Volumes
//! stay bound to the former nodes, so their tasks wait until an operator has provided the data.
//!
//! A *former node* is a node of the cluster that was backed up. To *seal* a value is to encrypt it
//! under the cluster key, which only full nodes have. To *open* it is to decrypt it. The *founder*
//! is the node that creates the restored cluster. A *worker* is a member that is trusted less than
//! a full node. A node's *admission* is the record that makes it a member.
//!
//! A service's *pre-start hook* is a job that must succeed before a revision's tasks start.
//!
//! # Invariants
//!
//! - A [`Backup`] holds plaintext, because the restored cluster has a new cluster key. The caller
//!   must encrypt it.
//! - A backup is untrusted input. It is restored only if every record in it is valid.

use crate::cluster::{ClusterState, StoreExt};
use crate::io::RequestError;
use peer_model::backups::BackupStatus;
use peer_model::cluster_backup::{
    Backup, BackupIngress, BackupObject, BackupRevision, BackupService, BackupTls, FormerNode,
};
use peer_model::https::KeyGenerations;
use peer_model::ids::{ClusterId, NodeId, ObjectId, ServiceId};
use peer_model::jobs::PreStartState;
use peer_model::limits;
use peer_model::nodes::NodeDescription;
use peer_model::record::{Key, RevisionId, Value};
use peer_model::secrets::{Object, ObjectKind, parse_object_meta};
use peer_model::services::{JobSlot, RestoredRun, Revision, Service};
use peer_model::spec::{self, Mode, ServiceSpec};
use peer_model::tasks::{Slot, Task, TaskPhase};
use peer_model::time::WallTime;
use peer_model::trust::sealed::Sealed;
use peer_model::volumes::VolumeBinding;
use std::cmp::Reverse;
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
        .map(|service| capture_service(service, cluster, now))
        .collect::<Result<_, _>>()?;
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

/// Returns a service and its history.
fn capture_service(
    service: &Service,
    cluster: &ClusterState,
    now: WallTime,
) -> Result<BackupService, RequestError> {
    let current = revision_to_restore(service, cluster);
    let revisions = capture_revisions(service, current, cluster)?;

    let mut service = service_to_restore(service, current, &revisions, cluster);
    service.restored_run = capture_run(&service, cluster, now);

    Ok(BackupService { service, revisions })
}

/// Returns the revisions that the restored service keeps, in plaintext. They include `current`,
/// the revision that it will run.
fn capture_revisions(
    service: &Service,
    current: RevisionId,
    cluster: &ClusterState,
) -> Result<Vec<BackupRevision>, RequestError> {
    // The revisions whose hooks have not succeeded.
    let blocked = cluster.store.blocked_revisions(service);

    let mut revisions = Vec::new();
    for revision in cluster.store.revisions(service.id) {
        // The restored cluster has no record of hooks, and would accept a rollback to this revision.
        if revision.id != current && blocked.iter().any(|entry| entry.revision == revision.id) {
            continue;
        }
        // The revision belongs to a removed service of the same name.
        if revision.id != current && service.is_revision_of_predecessor(revision.id) {
            continue;
        }
        // This always matches, because `open` keeps the kind of the value.
        if let Value::Revision(opened) = open(Value::Revision(revision.clone()), cluster)? {
            revisions.push(backup_revision(opened));
        }
    }

    // A rollout's record is not in the command log, so it can name a revision that this node lacks.
    if !revisions.iter().any(|revision| revision.id == current) {
        return Err(RequestError::RevisionNotReplicated {
            service: service.name.clone(),
        });
    }

    Ok(revisions)
}

/// Returns the record with which the restored cluster runs the revision `current`, and has the
/// history `revisions`.
fn service_to_restore(
    service: &Service,
    current: RevisionId,
    revisions: &[BackupRevision],
    cluster: &ClusterState,
) -> Service {
    // The rollout's record is not restored, so the service's own record must name the revision to
    // run. The revision that the rollout aimed for stays in the history.
    let stored_current = service.current;
    let mut service = service.clone();

    // After an automatic rollback, the rejected revision becomes Docker's `PreviousSpec`.
    if let Some(rejection) = service.rejection.take() {
        service.rolled_back = false;
        service.before_last_write = Some(rejection.revision);
        service.previous = None;
    }
    if current != service.current {
        // The record's ports are those of the revision that is being replaced here.
        service.ports = cluster.specs.ports_of(&service, current).into_owned();
        // As after a rollback, the abandoned revision becomes Docker's `PreviousSpec`.
        service.before_last_write = Some(service.current);
        // The restored service has no rollback target.
        service.previous = None;
        service.current = current;
    }

    // A backup has no hook's job. Only a service that has never run keeps waiting for its hook.
    if current != stored_current || cluster.store.pre_start_state(&service) == PreStartState::Passed
    {
        service.pre_start = None;
    }

    service.blocked_revisions.clear();
    service.before_last_write = service
        .before_last_write
        .filter(|id| revisions.iter().any(|revision| revision.id == *id));
    service
}

/// Returns the slots of a job or of a replicated service that must not run again.
fn capture_run(service: &Service, cluster: &ClusterState, now: WallTime) -> Option<RestoredRun> {
    let spec = cluster.specs.get(service.current)?;

    // A global service's task prepares its node, and the restored cluster has new nodes.
    if spec.mode == Mode::Global {
        return None;
    }

    // A scheduled job waits for the next time in its schedule.
    if spec.schedule.is_some() {
        return None;
    }

    let mut run = service.restored_progress().cloned().unwrap_or(RestoredRun {
        revision: service.current,
        completed: BTreeSet::new(),
        failed: BTreeSet::new(),
    });
    for task in cluster.store.tasks_of(service.id) {
        let slot = match task.slot {
            Slot::Replica(number) => JobSlot::Replica(number),
            Slot::Node(node) => JobSlot::Host(cluster.store.hostname(node)),
        };
        let status = cluster.store.status_of(task);

        if has_completed(task, service.current, spec, cluster) {
            run.completed.insert(slot);
            continue;
        }

        // A server must start again, whatever its restart policy is.
        let is_in_job = spec.mode.is_job() && task.revision == service.current;
        if is_in_job
            && task.desired.is_live()
            && task.is_on_last_attempt(status, &spec.task.restart, now)
        {
            run.failed.insert(slot);
        }
    }

    let is_empty = run.completed.is_empty() && run.failed.is_empty();
    (!is_empty).then_some(run)
}

/// Returns true if `task` has finished the work of its slot for `revision`, which has this `spec`.
fn has_completed(
    task: &Task,
    revision: RevisionId,
    spec: &ServiceSpec,
    cluster: &ClusterState,
) -> bool {
    let status = cluster.store.status_of(task);
    if status.is_none_or(|status| status.phase != TaskPhase::Complete) {
        return false;
    }
    if spec.mode.is_job() {
        return task.revision == revision;
    }

    // A periodic task is not finished.
    if !spec.may_complete() || !task.desired.is_live() || !task.is_finished(status) {
        return false;
    }

    let own_spec = cluster.specs.get(task.revision);
    own_spec.is_some_and(|own_spec| !spec.needs_replacement(own_spec))
}

/// Returns the revision that a service should run after a restore.
fn revision_to_restore(service: &Service, cluster: &ClusterState) -> RevisionId {
    // The current revision must not run before its hook has succeeded.
    if cluster.store.pre_start_state(service) != PreStartState::Passed
        && let Some(previous) = service.previous
    {
        return previous;
    }

    // During a canary release, that is the stable revision. The restored service would otherwise
    // run the new one without the remaining steps.
    if let Some(rollout) = cluster.store.rollout(service.id)
        && rollout.to == service.current
        && rollout.active_canary().is_some()
        && let Some(stable) = rollout.from
    {
        return stable;
    }

    service.current
}

/// Converts a revision that is in plaintext form.
fn backup_revision(revision: Revision) -> BackupRevision {
    let registry_auth = revision
        .registry_auth
        .map(|auth| String::from_utf8_lossy(&auth.0).into_owned());
    BackupRevision {
        id: revision.id,
        spec_json: revision.spec_json,
        registry_auth,
        created: revision.created,
        author: revision.author,
    }
}

/// Returns the members, and the removed or former nodes that the cluster still has records of.
///
/// After a restore, a new node inherits the name, labels and availability of the former node with
/// its hostname. `is_settled` means that nothing can be inherited from a node. It is set for
/// removed nodes, and for all but one of the members that share a hostname.
fn capture_nodes(cluster: &ClusterState) -> BTreeMap<NodeId, FormerNode> {
    let store = &cluster.store;
    let mut nodes = BTreeMap::new();

    let mut claimed_hostnames: BTreeSet<&str> = BTreeSet::new();
    for description in descriptions_by_priority(cluster) {
        let id = description.id;
        let hostname = description.hostname.as_str();
        let is_settled = cluster.members.is_removed(id) || claimed_hostnames.contains(hostname);
        if !is_settled {
            claimed_hostnames.insert(hostname);
        }

        let spec = store.node_spec(id);
        let node = FormerNode {
            hostname: hostname.to_owned(),
            was_worker: cluster.is_worker(id),
            name: store.node_name(id).to_owned(),
            availability: spec.availability,
            labels: spec.labels,
            is_settled,
        };
        nodes.insert(id, node);
    }

    // The nodes from an earlier restore rank below all members.
    for (id, former) in store.former_nodes() {
        let mut former = former.clone();
        former.is_settled |= claimed_hostnames.contains(former.hostname.as_str());
        nodes.entry(id).or_insert(former);
    }
    nodes
}

/// Returns the descriptions of all nodes: full nodes first, and within each role the newest first.
/// Workers come last, because a worker can claim any hostname and any age.
fn descriptions_by_priority(cluster: &ClusterState) -> Vec<&NodeDescription> {
    let store = &cluster.store;
    let mut descriptions: Vec<_> = store
        .nodes()
        .into_iter()
        .filter_map(|node| store.description(node))
        .collect();

    descriptions.sort_by_key(|description| {
        let admission = store.admission(description.id);
        let joined = admission.map_or(description.joined, |admission| admission.admitted);
        (cluster.is_worker(description.id), Reverse(joined))
    });
    descriptions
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
    if let Some(settings) = backup.swarm_settings {
        values.push((Key::SwarmSettings, Value::SwarmSettings(settings)));
    }
    if let Some(settings) = backup.edge_settings {
        values.push((Key::EdgeSettings, Value::EdgeSettings(settings)));
    }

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
    for (id, node) in backup.nodes {
        values.push((Key::FormerNode(id), Value::FormerNode(node)));
    }

    for (name, node) in backup.volumes {
        // A backup has only the volume's node. It does not record whether the data was being copied
        // (`hold`), or whether a task has run on it (`is_unused`).
        let binding = VolumeBinding {
            name: name.clone(),
            node,
            hold: None,
            is_unused: false,
            since: backup.created,
            separate: Default::default(),
        };
        values.push((Key::Volume(name), Value::Volume(binding)));
    }

    restore_tls(backup.tls, &mut values)?;

    for repository in backup.repositories {
        let key = Key::Repository(repository.name.clone());
        values.push((key, Value::Repository(Box::new(repository))));
    }
    for (target, success) in backup.last_backups {
        // The new series keeps this cluster from removing the snapshots of the original one.
        let status = BackupStatus {
            success: Some(success),
            ..BackupStatus::new(target.clone(), backup.created)
        };
        values.push((
            Key::BackupStatus(target),
            Value::BackupStatus(Box::new(status)),
        ));
    }

    for receiver in backup.receivers {
        let key = Key::Receiver(receiver.settings.name.clone());
        values.push((key, Value::Receiver(Box::new(receiver))));
    }

    for (key, value) in &values {
        if !is_storable(key, value) {
            return Err(InvalidBackup(format!("record ({key:?})")));
        }
    }
    Ok(values)
}

/// Validates the TLS records, and appends them to `values`.
fn restore_tls(tls: BackupTls, values: &mut Vec<(Key, Value)>) -> Result<(), InvalidBackup> {
    if let Some(settings) = tls.settings {
        if settings.validate().is_err() {
            return Err(InvalidBackup("ACME setting".to_owned()));
        }
        values.push((Key::AcmeSettings, Value::AcmeSettings(Box::new(settings))));
    }
    if tls.key_generations != KeyGenerations::default() {
        let value = Value::KeyGenerations(tls.key_generations);
        values.push((Key::KeyGenerations, value));
    }

    for account in tls.accounts {
        if account.validate().is_err() {
            return Err(InvalidBackup("ACME account".to_owned()));
        }
        let key = Key::AcmeAccount(account.directory.clone());
        values.push((key, Value::AcmeAccount(Box::new(account))));
    }

    for certificate in tls.certificates {
        if !certificate.is_well_formed() {
            let name = certificate.id.name();
            return Err(InvalidBackup(format!("certificate {name:?}")));
        }
        let key = Key::Certificate(certificate.id.clone());
        values.push((key, Value::Certificate(Box::new(certificate))));
    }
    Ok(())
}

/// Returns true if the value belongs to the key, and still fits into a record once it is sealed.
fn is_storable(key: &Key, value: &Value) -> bool {
    key.matches_value(value)
        && value.to_raw().bytes.len() + SEALING_MARGIN_BYTES <= limits::MAX_RECORD_BYTES
}

/// Validates an object, and derives its id, name and labels from its spec.
fn restore_object(object: BackupObject, cluster: ClusterId) -> Result<Object, InvalidBackup> {
    let kind = object.kind;
    let invalid = || InvalidBackup(kind.as_str().to_owned());

    let meta = parse_object_meta(&object.spec_json).map_err(|_| invalid())?;
    if object.data.len() > kind.max_bytes() {
        return Err(invalid());
    }

    Ok(Object {
        id: ObjectId::from_name(cluster, kind, &meta.name),
        kind,
        name: meta.name,
        labels: meta.labels,
        spec_json: object.spec_json,
        data: object.data,
        created: object.created,
        updated: object.updated,
    })
}

/// Validates a service, and appends its revisions and its record to `values`.
fn restore_service(
    backup: BackupService,
    cluster: ClusterId,
    values: &mut Vec<(Key, Value)>,
) -> Result<(), InvalidBackup> {
    if !is_consistent(&backup, cluster) {
        return Err(InvalidBackup(format!("service {:?}", backup.service.name)));
    }

    let BackupService { service, revisions } = backup;
    for saved in revisions {
        // The revision is in plaintext form until the founder seals it. The environment is still
        // part of `spec_json`, and `registry_auth` is not encrypted, despite its type.
        // The public id is the one that clients see. Unlike `service.id`, it differs between
        // successive services of the same name.
        let revision = Revision {
            service: service.id,
            service_public_id: service.public_id(),
            id: saved.id,
            spec_json: saved.spec_json,
            env: None,
            registry_auth: saved.registry_auth.map(|auth| Sealed(auth.into_bytes())),
            created: saved.created,
            author: saved.author,
        };
        let key = Key::Revision(service.id, revision.id);
        values.push((key, Value::Revision(revision)));
    }

    values.push((Key::Service(service.id), Value::Service(service)));
    Ok(())
}

/// Returns true if the service's current revision exists and is valid, and if the spec's name, the
/// service's name and its id agree.
fn is_consistent(backup: &BackupService, cluster: ClusterId) -> bool {
    let BackupService { service, revisions } = backup;
    let Some(current) = revisions
        .iter()
        .find(|revision| revision.id == service.current)
    else {
        return false;
    };
    let Ok(spec) = spec::parse(&current.spec_json) else {
        return false;
    };

    spec.name == service.name && service.id == ServiceId::from_name(cluster, &service.name)
}
