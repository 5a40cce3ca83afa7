//! The condition of bound data that has no scheduled backup.
//!
//! A backup is a choice. Once the cluster has a repository, the labels of each service must make
//! that choice: they schedule a backup, or decline it.

use crate::features::backup_policies as policies;
use crate::machinery::query::list_names;
use crate::state::cluster::ClusterState;
use peer_api_types::{Condition, ConditionKind, Subject};
use peer_model::services::Service;
use peer_model::spec::ServiceSpec;
use std::collections::BTreeSet;

/// Reports each service with a bound volume for which no label has made the choice.
pub(super) fn missing_backups(cluster: &ClusterState, conditions: &mut Vec<Condition>) {
    let Some(repository) = cluster.store.repositories().next() else {
        return;
    };

    let mut scheduled = BTreeSet::new();
    for group in policies::groups_with_policy(cluster) {
        if group.policy.is_some_and(|policy| policy.schedule.is_some()) {
            scheduled.extend(group.volumes);
        }
    }

    let mut written = BTreeSet::new();
    for (service, spec) in policies::services(cluster) {
        written.extend(written_volumes(service, spec, cluster));
    }

    for (service, spec) in policies::services(cluster) {
        if spec.declines_backups() || has_disposable_data(spec, cluster) {
            continue;
        }

        let own = written_volumes(service, spec, cluster);
        let mut missing = BTreeSet::new();
        let groups = policies::groups_of(service, spec, cluster).into_iter();
        for volume in groups.flat_map(|group| group.volumes) {
            // A service that only reads a volume leaves the choice to its writers, if there are any.
            let is_left_to_writers = written.contains(&volume) && !own.contains(&volume);

            if !scheduled.contains(&volume) && !is_left_to_writers {
                missing.insert(volume);
            }
        }
        if missing.is_empty() {
            continue;
        }

        conditions.push(Condition::warning(
            ConditionKind::BackupMissing,
            Subject::service(&service.name),
            format!(
                "its data in {} has no scheduled backup",
                list_names(missing)
            ),
            format!(
                "set its labels peer.backup.repo={} and peer.backup.schedule=@daily, or \
                 peer.backup.schedule=off if it needs none",
                repository.name
            ),
        ));
    }
}

/// Returns true if the service is labelled stateless, or is part of a preview, whose data is
/// deleted when its lifetime ends.
fn has_disposable_data(spec: &ServiceSpec, cluster: &ClusterState) -> bool {
    let stack = spec.stack().and_then(|name| cluster.store.stack(name));
    spec.is_labelled_stateless() || stack.is_some_and(|stack| stack.expires.is_some())
}

/// Returns the names of the volumes in which the tasks of a service keep their data.
fn written_volumes(
    service: &Service,
    spec: &ServiceSpec,
    cluster: &ClusterState,
) -> BTreeSet<String> {
    let mut written = BTreeSet::new();
    for slot in policies::slots_of(service, cluster) {
        let claims = spec.claims_of_slot(service.public_id(), slot, &cluster.store);
        let writing = claims.into_iter().filter(|claim| claim.binds());
        written.extend(writing.map(|claim| claim.name));
    }
    written
}
