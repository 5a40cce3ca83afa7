//! The backups that the labels of the services and the settings of the repositories define.
//!
//! # Terms
//!
//! - A service's *policy* is what its `peer.backup` labels specify.
//! - A *slot* is one replica's position in a service.
//! - A volume is *bound* to the node that has its data.
//! - A *target* is what is backed up: a volume or the cluster itself.
//! - A *dump* is the output of a service's dump command, such as a database's export. A *live copy*
//!   has the volume's files, read while the task runs.

use crate::cluster::ClusterState;
use peer_model::backups::{BackupJob, Repository, Retention, Target};
use peer_model::ids::ServiceId;
use peer_model::services::Service;
use peer_model::spec::{
    BackupMethod, BackupPolicy, Consistency, DUMP_VOLUME_LABEL, DumpedVolume, Mode,
    RESTORE_COMMAND_LABEL, Schedule, ServiceSpec,
};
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

/// Returns the names of the volumes of each slot of a service, whether or not they are bound.
fn volumes_by_slot(
    service: &Service,
    spec: &ServiceSpec,
    cluster: &ClusterState,
) -> BTreeMap<Slot, BTreeSet<String>> {
    let store = &cluster.store;

    // The first slot stands for a service that is scaled to zero.
    let mut slots: BTreeSet<Slot> = store.tasks_of(service.id).map(|task| task.slot).collect();
    slots.insert(Slot::Replica(1));

    let mut by_slot = BTreeMap::new();
    for slot in slots {
        let claims = spec.claims_of_slot(service.public_id(), slot, store);
        by_slot.insert(slot, claims.into_iter().map(|claim| claim.name).collect());
    }
    by_slot
}

/// Returns the groups of one service.
pub fn groups_of<'a>(
    service: &'a Service,
    spec: &'a ServiceSpec,
    cluster: &ClusterState,
) -> Vec<VolumeGroup<'a>> {
    let store = &cluster.store;

    let mut groups = Vec::new();
    for (slot, mut volumes) in volumes_by_slot(service, spec, cluster) {
        volumes.retain(|name| {
            let binding = store.volume(name);
            binding.is_some_and(|binding| binding.applies_to(service.id))
        });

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

/// How one slot of a service relates to its dump.
#[derive(Debug, Clone)]
pub struct DumpScope {
    /// The service.
    pub service: ServiceId,
    /// The service's name.
    pub service_name: String,
    /// The service's policy.
    pub policy: BackupPolicy,
    /// The volumes whose data is in the dump. `None` if the labels do not settle that.
    pub dumped: Option<Vec<DumpedVolume>>,
}

impl DumpScope {
    /// Returns true if the dump is known to lack the data of `volume`.
    pub fn excludes(&self, volume: &str) -> bool {
        let dumped = self.dumped.as_ref();
        dumped.is_some_and(|dumped| dumped.iter().all(|other| other.name != volume))
    }

    /// Returns the command that adds the labels which the restore of a dump still needs, if any.
    pub fn missing_labels_command(&self) -> Option<String> {
        let mut flags = String::new();
        if self.policy.restore_command.is_none() {
            flags.push_str(&format!(" --label-add {RESTORE_COMMAND_LABEL}=COMMAND"));
        }
        if self.dumped.is_none() {
            flags.push_str(&format!(" --label-add {DUMP_VOLUME_LABEL}=PATH"));
        }

        (!flags.is_empty()).then(|| format!("peer service update -d{flags} {}", self.service_name))
    }
}

/// Returns the scope of the dumps of the slot that has `volume`, if its service dumps or loads any.
pub fn dump_scope(volume: &str, cluster: &ClusterState) -> Option<DumpScope> {
    let mut candidates = services(cluster);
    candidates.find_map(|(service, spec)| dump_scope_in(service, spec, volume, cluster))
}

fn dump_scope_in(
    service: &Service,
    spec: &ServiceSpec,
    volume: &str,
    cluster: &ClusterState,
) -> Option<DumpScope> {
    let policy = spec.backup.as_ref()?;
    if policy.method.dump_command.is_none() && policy.restore_command.is_none() {
        return None;
    }

    let mut slots = volumes_by_slot(service, spec, cluster).into_iter();
    let (slot, volumes) = slots.find(|(_, volumes)| volumes.contains(volume))?;
    Some(DumpScope {
        service: service.id,
        service_name: service.name.clone(),
        policy: policy.clone(),
        dumped: spec.dumped_volumes(service.public_id(), slot, &volumes),
    })
}

/// What a backup stores for one target.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Snapshots {
    /// One snapshot in this mode.
    One(Consistency),
    /// The dump and a live copy, because it is unknown whether the dump has the volume's data.
    DumpAndCopy,
}

impl Snapshots {
    /// Returns what `job` stores for `target`. A volume whose data is not in the dump is copied.
    pub fn of(job: &BackupJob, target: &Target, cluster: &ClusterState) -> Self {
        let mode = job.method.consistency;
        let (Consistency::Dump, Target::Volume(name)) = (mode, target) else {
            return Self::One(mode);
        };

        let owner = services(cluster).find(|(service, _)| Some(service.id) == job.service);
        match owner.and_then(|(service, spec)| dump_scope_in(service, spec, name, cluster)) {
            Some(scope) if scope.excludes(name) => Self::One(Consistency::Live),
            Some(DumpScope { dumped: None, .. }) => Self::DumpAndCopy,
            Some(_) | None => Self::One(Consistency::Dump),
        }
    }

    /// Returns the mode of the snapshot that is recorded as the target's backup.
    pub fn recorded_mode(self) -> Consistency {
        match self {
            Self::One(mode) => mode,
            Self::DumpAndCopy => Consistency::Dump,
        }
    }
}

/// Returns the backup of the cluster itself into `repository`.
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

/// Returns all scheduled backups. No target is in two of them.
pub fn scheduled_backups(cluster: &ClusterState) -> Vec<ScheduledBackup<'_>> {
    let mut backups = Vec::new();

    for group in groups_with_policy(cluster) {
        // The schedule pauses, because no task can run the commands or change the data.
        if group.is_scaled_down
            && group
                .policy
                .is_some_and(|policy| policy.method.needs_task())
        {
            continue;
        }

        if let Some(policy) = group.policy
            && let Some(schedule) = &policy.schedule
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
