//! The volumes that a task takes over from the last task of its service.
//!
//! An image's `VOLUME` is in no spec, so the leader cannot refuse a change of it. The task's node
//! compares the two containers instead:
//!
//! - A volume that the new image no longer declares stays mounted.
//! - A new volume inside earlier data would hide a part of that data, so its task is rejected.
//! - So is a task that would lose a new volume inside a mount with its container.

use super::Usage;
use crate::spec::ServiceSpec;
use crate::volumes::Bindings;
use crate::volumes::names::anonymous_volume;
use std::collections::BTreeSet;
use std::path::Path;

/// The data of a service's last task. The default stands for a service that has never run.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct EarlierVolumes {
    /// The paths of its anonymous volumes that are still bound.
    pub inherited: Vec<String>,
    /// The paths at which it has stored data, in any kind of volume.
    data_paths: BTreeSet<String>,
    /// The names of the anonymous volumes that hide nothing: the task had them too, or they have
    /// data of their own.
    harmless: BTreeSet<String>,
}

impl EarlierVolumes {
    /// Describes a task of `spec` that had anonymous volumes at `paths`. `in_use` has the names of
    /// the service's anonymous volumes that a task has used or an operator has filled.
    pub fn new(spec: &ServiceSpec, paths: &[String], in_use: BTreeSet<String>) -> Self {
        let name_of = |path: &String| anonymous_volume(&spec.name, path);

        let mut inherited = paths.to_vec();
        inherited.retain(|path| in_use.is_bound(&name_of(path)));

        let mut data_paths = stored_paths(spec);
        data_paths.extend(inherited.iter().cloned());

        let mut harmless = in_use;
        harmless.extend(paths.iter().map(name_of));
        Self {
            inherited,
            data_paths,
            harmless,
        }
    }

    /// Returns why a task of `spec` must not start with anonymous volumes at `paths` that pass to the
    /// next task, if there is a reason.
    pub fn hidden_data(&self, spec: &ServiceSpec, paths: &[String]) -> Option<String> {
        let (path, outer) = self.new_volume_inside(&self.data_paths, spec, paths)?;

        Some(format!(
            "the image's new VOLUME {path} would hide a part of the data in {outer}: keep the \
             earlier image, or stop the service and copy those files with `peer volume import \
             --replace {} FILE`",
            anonymous_volume(&spec.name, path)
        ))
    }

    /// Like [`Self::hidden_data`], for volumes that are deleted with the task's container.
    pub fn lost_writes(&self, spec: &ServiceSpec, paths: &[String]) -> Option<String> {
        let data_paths = stored_paths(spec);
        let (path, outer) = self.new_volume_inside(&data_paths, spec, paths)?;

        Some(format!(
            "the image has the VOLUME {path}, so the mount at {outer} would not keep those files: \
             mount a named volume at {path} too"
        ))
    }

    /// Returns one of `paths` that only the new image declares, with the one of `data_paths` that
    /// contains it.
    fn new_volume_inside<'a>(
        &self,
        data_paths: &'a BTreeSet<String>,
        spec: &ServiceSpec,
        paths: &'a [String],
    ) -> Option<(&'a String, &'a String)> {
        for path in paths {
            // The leader has checked the mounts of the spec.
            let mut mounts = spec.task.container.mounts.iter();
            let name = anonymous_volume(&spec.name, path);
            if self.harmless.contains(&name) || mounts.any(|mount| mount.is_at(path)) {
                continue;
            }

            let contains = |outer: &&String| *outer != path && Path::new(path).starts_with(outer);
            if let Some(outer) = data_paths.iter().rfind(contains) {
                return Some((path, outer));
            }
        }
        None
    }
}

/// Returns the targets of the mounts in which `spec` stores data.
fn stored_paths(spec: &ServiceSpec) -> BTreeSet<String> {
    let written = spec.written_data().into_iter();
    let stored = written.filter(|data| data.usage == Usage::Stores);
    stored.map(|data| data.target).collect()
}
