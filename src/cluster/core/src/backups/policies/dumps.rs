//! Which volumes a *dump* stands for. A dump is the output of a service's dump command, such as a
//! database's export. The other volumes get a *live copy*: their files, read while the task runs.
//!
//! A service's *policy* is what its `peer.backup` labels specify. A *target* is what is backed up:
//! a volume or the cluster itself.

use super::{services, volumes_by_slot};
use crate::cluster::ClusterState;
use peer_model::backups::{BackupJob, Target};
use peer_model::ids::ServiceId;
use peer_model::services::Service;
use peer_model::spec::{
    BackupPolicy, Consistency, DUMP_VOLUME_LABEL, DumpedVolume, RESTORE_COMMAND_LABEL, ServiceSpec,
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
