//! The backups that the labels of the services and the settings of the repositories define.
//!
//! A service's *policy* is what its `peer.backup` labels specify.

mod dumps;
pub(crate) mod labels;

pub use dumps::{DumpScope, Snapshots, dump_scope};

use crate::state::cluster::ClusterState;
use peer_model::backups::BackupStatus;
use peer_model::backups::{BackupJob, Repository, Retention, Target};
use peer_model::record::{Key, Value};
use peer_model::services::Service;
use peer_model::spec::{BackupMethod, BackupPolicy, Consistency, Mode, Schedule, ServiceSpec};
use peer_model::tasks::Slot;
use std::collections::{BTreeMap, BTreeSet};

/// The bound volumes of one slot. They are backed up together.
pub struct VolumeGroup<'a> {
    /// The slot's service.
    pub service: &'a Service,
    /// That service's policy.
    pub policy: Option<&'a BackupPolicy>,
    /// The names of the volumes. There is at least one.
    pub volumes: BTreeSet<String>,
    /// True if an operator has scaled the service down, so that the slot has no task.
    pub is_scaled_down: bool,
}

impl VolumeGroup<'_> {
    /// Returns the backup of this group into `repository`.
    pub fn job(&self, repository: &str) -> BackupJob {
        let mut job = BackupJob {
            targets: self.volumes.iter().cloned().map(Target::Volume).collect(),
            service: Some(self.service.id),
            method: BackupMethod::default(),
            keep: Retention::ALL,
        };

        if let Some(policy) = self.policy {
            job.method = policy.method.clone();
            // The retention applies only to the policy's own repository. Any other keeps all
            // snapshots.
            if policy.repository.as_deref() == Some(repository) {
                job.keep = policy.keep;
            }
        }
        job
    }
}

/// A backup that has a schedule and an existing repository.
pub struct ScheduledBackup<'a> {
    /// The repository's name.
    pub repository: &'a str,
    /// When it is due.
    pub schedule: Schedule,
    /// What it stores.
    pub job: BackupJob,
}

/// Iterates over the services that operators have created, with the specs that they should run.
pub fn services(cluster: &ClusterState) -> impl Iterator<Item = (&Service, &ServiceSpec)> {
    cluster.store.listed_services().filter_map(|service| {
        let spec = cluster.specs.get(service.current)?;
        Some((service, spec.as_ref()))
    })
}

/// Returns the slots of a service. The first one stands for a service that is scaled to zero.
pub fn slots_of(service: &Service, cluster: &ClusterState) -> BTreeSet<Slot> {
    let tasks = cluster.store.tasks_of(service.id);
    tasks
        .map(|task| task.slot)
        .chain([Slot::Replica(1)])
        .collect()
}

/// Returns the names of the volumes of each slot of a service, whether or not they are bound.
fn volumes_by_slot(
    service: &Service,
    spec: &ServiceSpec,
    cluster: &ClusterState,
) -> BTreeMap<Slot, BTreeSet<String>> {
    let store = &cluster.store;

    let mut by_slot = BTreeMap::new();
    for slot in slots_of(service, cluster) {
        let claims = spec.claims_of_slot(service.public_id(), slot, store);
        by_slot.insert(slot, claims.into_iter().map(|claim| claim.name).collect());
    }
    by_slot
}

/// Returns the groups of one service, without the volumes that its labels exclude.
pub fn groups_of<'a>(
    service: &'a Service,
    spec: &'a ServiceSpec,
    cluster: &ClusterState,
) -> Vec<VolumeGroup<'a>> {
    let store = &cluster.store;

    let mut groups = Vec::new();
    for (slot, mut volumes) in volumes_by_slot(service, spec, cluster) {
        // A binding does not apply to a service that has its own data under that name on another
        // node.
        volumes.retain(|name| {
            let binding = store.volume(name);
            binding.is_some_and(|binding| binding.applies_to(service.id))
        });
        volumes.retain(|name| !spec.excludes_from_backups(name, service.public_id(), slot));

        if !volumes.is_empty() {
            let has_task = store
                .tasks_in(service.id, slot)
                .any(|task| task.desired.is_live());
            groups.push(VolumeGroup {
                service,
                policy: spec.backup.as_ref(),
                volumes,
                is_scaled_down: is_beyond_replicas(slot, spec) && !has_task,
            });
        }
    }
    groups
}

/// Returns true if the slot's number is higher than the service's number of replicas.
fn is_beyond_replicas(slot: Slot, spec: &ServiceSpec) -> bool {
    match (spec.mode, slot) {
        (Mode::Replicated(replicas), Slot::Replica(number)) => number > replicas,
        _ => false,
    }
}

/// Returns the groups that have a policy. A volume that several services share is in one group
/// only: preferably one with a schedule, and among those that of the oldest service.
pub fn groups_with_policy(cluster: &ClusterState) -> Vec<VolumeGroup<'_>> {
    let mut candidates = Vec::new();
    for (service, spec) in services(cluster).filter(|(_, spec)| spec.backup.is_some()) {
        candidates.extend(groups_of(service, spec, cluster));
    }
    candidates.sort_by_key(|group| {
        let lacks_schedule = group.policy.is_none_or(|policy| policy.schedule.is_none());
        (lacks_schedule, group.service.created)
    });

    let mut covered = BTreeSet::new();
    let mut groups = Vec::new();
    for mut group in candidates {
        group.volumes = &group.volumes - &covered;
        covered.extend(group.volumes.iter().cloned());
        if !group.volumes.is_empty() {
            groups.push(group);
        }
    }
    groups
}

/// Returns the group with which `volume` is backed up, or `None` if no service uses it.
pub fn group_of<'a>(volume: &str, cluster: &'a ClusterState) -> Option<VolumeGroup<'a>> {
    let others = services(cluster).flat_map(|(service, spec)| groups_of(service, spec, cluster));

    groups_with_policy(cluster)
        .into_iter()
        .chain(others)
        .find(|group| group.volumes.contains(volume))
}

/// Returns the backup of the cluster itself into `repository`. Its mode is `Dump`, because it
/// stores an export of the records instead of a volume's files.
pub fn cluster_job(repository: &Repository) -> BackupJob {
    let policy = repository.cluster_policy.as_ref();

    BackupJob {
        targets: vec![Target::Cluster(repository.name.clone())],
        service: None,
        method: BackupMethod {
            consistency: Consistency::Dump,
            ..BackupMethod::default()
        },
        keep: policy.map_or(Retention::ALL, |policy| policy.keep),
    }
}

/// Returns all scheduled backups. No volume is in two of them.
pub fn scheduled_backups(cluster: &ClusterState) -> Vec<ScheduledBackup<'_>> {
    let mut backups = Vec::new();

    for group in groups_with_policy(cluster) {
        let Some(policy) = group.policy else {
            continue;
        };

        // The schedule pauses, because no task can run the commands or change the data.
        if group.is_scaled_down && policy.method.needs_task() {
            continue;
        }

        if let Some(schedule) = &policy.schedule
            && let Some(repository) = &policy.repository
            && cluster.store.repository(repository).is_some()
        {
            backups.push(ScheduledBackup {
                repository,
                schedule: schedule.clone(),
                job: group.job(repository),
            });
        }
    }

    for repository in cluster.store.repositories() {
        if let Some(policy) = &repository.cluster_policy
            && let Ok(schedule) = Schedule::in_utc("Schedule", &policy.schedule)
        {
            backups.push(ScheduledBackup {
                repository: &repository.name,
                schedule,
                job: cluster_job(repository),
            });
        }
    }

    backups
}

/// Returns the change that stores `status`.
pub fn status_change(status: BackupStatus) -> (Key, Option<Value>) {
    let key = Key::BackupStatus(status.target.clone());
    (key, Some(Value::BackupStatus(Box::new(status))))
}
