//! Conditions of the `peer.backup` labels of services, which specify a backup policy.
//!
//! Backups cover only bound volumes.

use crate::features::backup_policies as policies;
use crate::machinery::query::Query;
use peer_api_types::{Condition, ConditionKind, Subject};
use peer_model::services::Service;
use peer_model::spec::{Consistency, DUMP_VOLUME_LABEL, ServiceSpec};
use peer_model::tasks::{Slot, TaskPhase};
use peer_store::Store;
use std::collections::BTreeMap;

/// Reports a policy that is misplaced, names no existing repository or leaves out data, or whose
/// dump stands for no known volume.
pub(crate) fn misconfiguration(
    query: &Query<'_>,
    service: &Service,
    spec: &ServiceSpec,
) -> Option<Condition> {
    let store = &query.cluster.store;
    let kind = ConditionKind::BackupMisconfigured;
    let subject = Subject::service(&spec.name);

    if spec.has_misplaced_backup_policy() {
        return Some(Condition::error(
            kind,
            subject,
            "nothing is backed up, because the peer.backup labels are not those of the service",
            "move them to `deploy.labels` in the Compose file",
        ));
    }

    let policy = spec.backup.as_ref()?;
    if let Some(condition) = ineffective_backup_labels(spec, store) {
        return Some(condition);
    }

    // A *group* is the bound volumes of one replica. The volumes that the image declares are known
    // only once a task runs, so until then an empty list may be temporary.
    let groups = policies::groups_of(service, spec, query.cluster);
    let has_running_task = store
        .tasks_of(service.id)
        .filter_map(|task| store.status_of(task))
        .any(|status| status.phase == TaskPhase::Running);
    if groups.is_empty() && (has_running_task || !spec.can_bind_volumes()) {
        return Some(Condition::error(
            kind,
            subject,
            "nothing is backed up, because backups cover only bound volumes, and the service has \
             none that is not excluded",
            "use a volume with one replica, or with `{{.Task.Slot}}` in its name, or remove the \
             peer.backup labels",
        ));
    }

    let paths = Vec::from_iter(spec.paths_without_backup());
    if !paths.is_empty() {
        return Some(Condition::error(
            kind,
            subject,
            format!(
                "its data at {} is not backed up, because it has no bound volume of its own",
                paths.join(" and ")
            ),
            format!(
                "give it a local volume, or back it up in another way and set the label {}",
                spec.exclusion_label()
            ),
        ));
    }

    // A *plain claim* is a volume whose name has no template. It `binds` if the service writes data
    // that matters to it. The *binding* is the record that names the node of a volume. It does not
    // apply to a service that has separate data under that name, so no backup covers that data.
    for claim in spec.plain_claims().iter().filter(|claim| claim.binds()) {
        let binding = store.volume(&claim.name);
        let is_excluded =
            spec.excludes_from_backups(&claim.name, service.public_id(), Slot::Replica(1));
        if binding.is_some_and(|binding| !binding.applies_to(service.id)) && !is_excluded {
            return Some(Condition::error(
                kind,
                subject,
                format!(
                    "its data in {} is not backed up, because that name is bound for other data",
                    claim.name
                ),
                "move the data to a path or a volume that only this service uses",
            ));
        }
    }

    if policy.method.consistency != Consistency::Dump {
        return None;
    }
    let volume = groups.first()?.volumes.first()?;
    unknown_dumped_volume(query, spec, volume)
}

/// Reports a policy that names no existing repository.
pub fn ineffective_backup_labels(spec: &ServiceSpec, store: &Store) -> Option<Condition> {
    let name = spec.backup.as_ref()?.repository.as_ref()?;
    if store.repository(name).is_some() {
        return None;
    }

    Some(Condition::error(
        ConditionKind::BackupMisconfigured,
        Subject::service(&spec.name),
        format!("nothing is backed up, because the repository {name} does not exist"),
        format!("add it with `peer volume repo add {name}`, or correct the label peer.backup.repo"),
    ))
}

/// Reports a dump if the labels do not show which volume it stands for. `volume` is any bound
/// volume of the service.
fn unknown_dumped_volume(query: &Query<'_>, spec: &ServiceSpec, volume: &str) -> Option<Condition> {
    let scope = policies::dump_scope(volume, query.cluster)?;
    if scope.dumped.is_some() {
        return None;
    }

    Some(Condition::warning(
        ConditionKind::BackupMisconfigured,
        Subject::service(&spec.name),
        "the labels do not show which volume's data is in the dump, so each backup also copies all \
         volumes",
        format!(
            "name that volume's path in the container: `peer service update --label-add \
             {DUMP_VOLUME_LABEL}=PATH {}`",
            spec.name
        ),
    ))
}

/// Reports the services whose volume follows the different policy of another service.
pub(crate) fn competing_policies(query: &Query<'_>, conditions: &mut Vec<Condition>) {
    let cluster = query.cluster;
    let effective = policies::groups_with_policy(cluster);

    let mut by_volume = BTreeMap::new();
    for group in &effective {
        by_volume.extend(group.volumes.iter().map(|volume| (volume, group)));
    }

    for (service, spec) in policies::services(cluster).filter(|(_, spec)| spec.backup.is_some()) {
        let groups = policies::groups_of(service, spec, cluster);
        for volume in groups.iter().flat_map(|group| &group.volumes) {
            let Some(other) = by_volume
                .get(volume)
                .filter(|other| other.policy != spec.backup.as_ref())
            else {
                continue;
            };

            conditions.push(Condition::warning(
                ConditionKind::BackupMisconfigured,
                Subject::service(&service.name),
                format!("volume {volume} follows the backup labels of {} instead", other.service.name),
                "remove the peer.backup labels of one service with `peer service update --label-rm`",
            ));

            // One condition for each service is enough.
            break;
        }
    }
}
