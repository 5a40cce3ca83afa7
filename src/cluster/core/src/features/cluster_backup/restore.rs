//! Validation of a [`Backup`], and its conversion into the first records of a new cluster.
//!
//! A backup is untrusted input. It is restored only if every record in it is valid. The records are
//! in plaintext until the founder seals them under the new cluster key.

use crate::features::stacks;
use peer_model::backups::BackupStatus;
use peer_model::cluster_backup::{Backup, BackupIngress, BackupObject, BackupService, BackupTls};
use peer_model::https::KeyGenerations;
use peer_model::ids::{ClusterId, NodeId, ObjectId, ServiceId};
use peer_model::record::{Key, Value};
use peer_model::secrets::{Object, parse_object_meta};
use peer_model::services::{JobSlot, RestoredRun, Revision, Service};
use peer_model::spec::{Mode, ServiceSpec};
use peer_model::time::WallTime;
use peer_model::trust::sealed::Sealed;
use peer_model::volumes::VolumeBinding;
use peer_model::wire::version::Feature;
use peer_model::{limits, spec};

/// The room in a record for the overhead of sealing.
const SEALING_MARGIN_BYTES: usize = 1_024;

/// The error for a backup with an invalid part. It names that part.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("the backup contains an invalid {0}")]
pub struct InvalidBackup(String);

/// Returns the plaintext records for [`crate::state::io::FirstBoot::initial_values`].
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

    if let Some(port) = backup.api_port {
        values.push((Key::ApiPort, Value::ApiPort(port)));
    }
    for maintenance in backup.maintenances {
        let key = Key::Maintenance(maintenance.host.clone());
        values.push((key, Value::Maintenance(Box::new(maintenance))));
    }
    for mut image in backup.images {
        for version in image.previous.iter_mut().chain([&mut image.current]) {
            version.nodes.clear();
        }
        let key = Key::PushedImage(image.name.clone());
        values.push((key, Value::PushedImage(image)));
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
    for saved in backup.stacks {
        if !stacks::backup::is_consistent(&saved) {
            return Err(InvalidBackup(format!("stack {:?}", saved.stack.name)));
        }
        values.extend(stacks::backup::restored_values(saved));
    }
    for saved in backup.leftovers {
        let mut leftover = saved.leftover;
        leftover.project = saved.project;
        leftover.mounts = saved.mounts;
        leftover.is_external = saved.is_external;
        let key = Key::Leftover(leftover.data.clone());
        values.push((key, Value::Leftover(Box::new(leftover))));
    }
    for (id, node) in backup.nodes {
        values.push((Key::FormerNode(id), Value::FormerNode(node)));
    }

    for (name, node) in backup.volumes {
        let binding = restore_binding(name.clone(), node, backup.created);
        values.push((Key::Volume(name), Value::Volume(binding)));
    }

    restore_tls(backup.tls, &mut values)?;

    for repository in backup.repositories {
        let key = Key::Repository(repository.name.clone());
        values.push((key, Value::Repository(Box::new(repository))));
    }
    for (target, success) in backup.last_backups {
        // A new status starts a new series of snapshots, so this cluster does not expire those of
        // the original one.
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

    // An agent that cannot read one of the records must not join the new cluster.
    let versions = values.iter().map(|(_, value)| value.feature().since);
    if let Some(version) = versions.max().filter(|it| *it > Feature::BASE.since) {
        values.push((Key::MinProtocol(version), Value::MinProtocol(())));
    }
    Ok(values)
}

/// Returns the record that names `node` as the node with the data of the volume `name`.
fn restore_binding(name: String, node: NodeId, since: WallTime) -> VolumeBinding {
    // A backup has only the volume's node. It does not record whether the data was being copied
    // (`hold`), or whether a task has run on it (`is_unused`).
    VolumeBinding {
        name,
        node,
        hold: None,
        is_unused: false,
        since,
        separate: Default::default(),
        replication: None,
    }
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

    let BackupService {
        mut service,
        revisions,
    } = backup;
    for saved in revisions {
        if saved.id == service.current
            && let Ok(spec) = spec::parse(&saved.spec_json)
        {
            end_unfinished_job(&mut service, &spec);
        }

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

/// Marks all slots of a replicated job that had not completed as failed, including those that had
/// no task yet. They may have run since the backup, so only an update runs the job again.
fn end_unfinished_job(service: &mut Service, spec: &ServiceSpec) {
    let Mode::ReplicatedJob { total, .. } = spec.mode else {
        return;
    };
    if spec.schedule.is_some() {
        return;
    }

    let progress = service.restored_progress();
    let completed = progress
        .map(|run| run.completed.clone())
        .unwrap_or_default();
    let slots = (0..total).map(JobSlot::Replica);

    service.restored_run = Some(RestoredRun {
        revision: service.current,
        failed: slots.filter(|slot| !completed.contains(slot)).collect(),
        completed,
    });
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
