//! Which volumes a [dump](crate::features::backups) stands for. The other volumes get a *live
//! copy*: their files, read while the task runs.

use super::{services, volumes_by_slot};
use crate::state::cluster::ClusterState;
use peer_model::backups::{BackupJob, Target};
use peer_model::ids::ServiceId;
use peer_model::jobs::PreStartState;
use peer_model::services::Service;
use peer_model::spec::{
    BackupPolicy, Consistency, ContainerSpec, DUMP_VOLUME_LABEL, DumpedVolume,
    RESTORE_COMMAND_LABEL, ServiceSpec,
};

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
    /// The container that loads a dump: that of the current revision. `None` while the service's
    /// next task would run another one, which might be unable to read the loaded files.
    pub loader: Option<ContainerSpec>,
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
        loader: (!is_update_held_back(service, spec, cluster)).then(|| spec.task.container.clone()),
    })
}

/// Returns true if new tasks run another container than that of the current `spec`, because its
/// update is paused or waits for its pre-start hook.
fn is_update_held_back(service: &Service, spec: &ServiceSpec, cluster: &ClusterState) -> bool {
    let store = &cluster.store;

    let earlier = if store.pre_start_state(service) == PreStartState::Passed {
        store
            .rollout(service.id)
            .filter(|rollout| rollout.to == service.current && rollout.state.is_paused())
            .and_then(|rollout| rollout.from)
    } else {
        service.previous
    };

    let earlier = earlier.and_then(|revision| cluster.specs.get(revision));
    earlier.is_some_and(|earlier| earlier.task.container != spec.task.container)
}

/// What a backup stores for one target.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Snapshots {
    /// One snapshot in this mode.
    One(Consistency),
    /// The dump and a live copy, because the labels name no volume whose data is in the dump.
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
            Some(scope) if scope.dumped.as_ref().is_none_or(Vec::is_empty) => Self::DumpAndCopy,
            Some(scope) if scope.excludes(name) => Self::One(Consistency::Live),
            Some(_) => Self::One(Consistency::Dump),
            // The labels were removed after the backup was queued.
            None => Self::DumpAndCopy,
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
