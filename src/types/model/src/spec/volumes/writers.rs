//! The checks that keep two tasks of one service from writing to the same data.
//!
//! A volume is *remote* if every node can reach its data, and *local* otherwise.
//!
//! A task's [claim](super) of a local volume is *exclusive* if no other task of the service may
//! write to it.
//!
//! With a template, a mount's source can differ for each slot (`is_per_slot`), or for each task or
//! node (`is_per_task`).

use super::storage::Storage;
use super::{SHARED_LABEL, STATELESS_LABEL, VolumeClaim};
use crate::spec::json_cursor::quoted;
use crate::spec::{Mode, Order, ServiceSpec, SpecError};
use peer_api_types::{Warning, WarningCode};
use std::collections::BTreeSet;

/// Validates the two labels that permit several writers. Warns if start-first is replaced by
/// stop-first, because the old and the new task would write to the same data.
pub(in crate::spec) fn check_storage(
    spec: &ServiceSpec,
    warnings: &mut Vec<Warning>,
) -> Result<(), SpecError> {
    for key in [SHARED_LABEL, STATELESS_LABEL] {
        check_flag(
            format!("Labels.{key}"),
            spec.labels.get(key).map(String::as_str),
        )?;
    }

    let claims = spec.sample_volume_claims();
    let has_one_writer =
        claims.iter().any(VolumeClaim::is_exclusive) || spec.is_sole_writer_of_remote_volume();
    for (field, config) in [
        ("UpdateConfig.Order", &spec.update),
        ("RollbackConfig.Order", &spec.rollback),
    ] {
        if config.order == Some(Order::StartFirst) && has_one_writer && !spec.mode.is_job() {
            let reason = format!(
                "stop-first is used instead, because two tasks would write to the same data: if \
                 that is safe, set the service label {SHARED_LABEL}=true"
            );
            warnings.push(Warning::for_field(WarningCode::NoEffect, field, &reason));
        }
    }

    Ok(())
}

/// Checks that the label at the JSON path `field` is absent, `true` or `false`.
fn check_flag(field: String, value: Option<&str>) -> Result<(), SpecError> {
    match value {
        None | Some("true" | "false") => Ok(()),
        Some(other) => Err(SpecError::new(
            field,
            format!("{}: expected true or false", quoted(other)),
        )),
    }
}

impl ServiceSpec {
    /// Refuses several replicas that write to the same volume name or host path. On one node they
    /// would corrupt a database, and on different nodes each would see different data.
    ///
    /// A source is exempt if one of the service's `earlier` specs already had at least as many
    /// replicas that wrote to it.
    pub fn check_replicas(&self, earlier: &[&ServiceSpec]) -> Result<(), SpecError> {
        let Mode::Replicated(replicas @ 2..) = self.mode else {
            return Ok(());
        };

        for source in self.single_writer_sources() {
            let had_as_many = earlier.iter().any(|old| {
                matches!(old.mode, Mode::Replicated(count) if count >= replicas)
                    && old.single_writer_sources().contains(source)
            });
            if had_as_many {
                continue;
            }

            let reason = format!(
                "{replicas} replicas would write to {source}, which corrupts a database: keep one \
                 replica, or set the service label {SHARED_LABEL}=true if they can share the files, \
                 or {STATELESS_LABEL}=true if the data does not matter"
            );
            return Err(SpecError::new("Mode.Replicated.Replicas", reason));
        }

        Ok(())
    }

    /// Returns the volume names and host paths to which all slots write, unless the operator has
    /// allowed several writers. Each needs a service with one replica.
    fn single_writer_sources(&self) -> BTreeSet<&str> {
        if self.shares_volumes() || self.is_labelled_stateless() {
            return BTreeSet::new();
        }

        let mounts = self.task.container.mounts.iter();
        mounts
            .filter(|mount| mount.writes_to(Storage::Local) || mount.writes_to(Storage::Remote))
            .filter(|mount| !mount.is_per_task() && !mount.is_per_slot())
            .filter_map(|mount| mount.source.as_deref())
            .collect()
    }

    /// Returns true if each replica is the only writer of a volume that every node can reach. No
    /// binding keeps a second task away from such a volume.
    pub fn is_sole_writer_of_remote_volume(&self) -> bool {
        let Mode::Replicated(replicas) = self.mode else {
            return false;
        };
        if self.shares_volumes() || self.is_labelled_stateless() {
            return false;
        }

        let mounts = self.task.container.mounts.iter();
        mounts
            .filter(|mount| mount.writes_to(Storage::Remote) && !mount.is_per_task())
            .any(|mount| replicas <= 1 || mount.is_per_slot())
    }
}
