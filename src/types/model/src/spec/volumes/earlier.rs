//! The volumes that a task takes over from the last task of its service.
//!
//! An image's `VOLUME` is in no spec, so the leader cannot refuse a change of it. The task's node
//! compares the two containers instead:
//!
//! - A volume that the new image no longer declares stays mounted.
//! - A new volume inside earlier data would hide a part of that data, so its task is rejected.
//! - So is a task that would lose a volume inside a mount with its container, unless the last task
//!   had the same fault.

use super::Usage;
use crate::spec::ServiceSpec;
use crate::volumes::Bindings;
use crate::volumes::names::{anonymous_volume, clean_path};
use std::collections::BTreeSet;
use std::path::Path;

/// The data of a service's last task. The default stands for a service that has never run.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct EarlierVolumes {
    /// The paths of its anonymous volumes that are still bound.
    pub inherited: Vec<String>,
    /// The names of the bound anonymous volumes whose path is not known. The image must still
    /// declare them.
    pub unplaced: BTreeSet<String>,
    /// The paths at which it had data, in any kind of volume.
    data_paths: BTreeSet<String>,
    /// The names of the anonymous volumes that hide nothing: the task had them too, or they have
    /// data of their own.
    harmless: BTreeSet<String>,
    /// The paths inside its mounts whose files it has lost with its container.
    known_losses: BTreeSet<String>,
}

impl EarlierVolumes {
    /// Describes a task of `spec` that had anonymous volumes at `paths`. `in_use` has the names of
    /// the service's anonymous volumes that a task has used or an operator has filled.
    pub fn new(spec: &ServiceSpec, paths: &[String], in_use: BTreeSet<String>) -> Self {
        let name_of = |path: &String| anonymous_volume(&spec.name, path);

        let mut inherited = paths.to_vec();
        inherited.retain(|path| in_use.is_bound(&name_of(path)));

        let mut data_paths = data_paths(spec);
        data_paths.extend(inherited.iter().cloned());

        let mut known_losses = BTreeSet::new();
        if !spec.keeps_anonymous_volumes() {
            let mounts = spec.lossless_paths();
            let inside = paths.iter().filter(|it| containing(&mounts, it).is_some());
            known_losses.extend(inside.cloned());
        }

        let mut harmless = in_use;
        harmless.extend(paths.iter().map(name_of));
        Self {
            inherited,
            unplaced: BTreeSet::new(),
            data_paths,
            harmless,
            known_losses,
        }
    }

    /// Returns why a task of `spec` must not start with anonymous volumes at `paths` that pass to the
    /// next task, if there is a reason.
    pub fn hidden_data(&self, spec: &ServiceSpec, paths: &[String]) -> Option<String> {
        let name_of = |path: &String| anonymous_volume(&spec.name, path);

        let mounted = BTreeSet::from_iter(paths.iter().map(name_of));
        if let Some(name) = self.unplaced.difference(&mounted).next() {
            return Some(format!(
                "the image no longer declares the volume {name}, which has data: list its path \
                 among the service's volumes, or give it up with `peer volume release --force \
                 {name}`"
            ));
        }

        let (path, outer) = of_image(spec, paths)
            .filter(|path| !self.harmless.contains(&name_of(path)))
            .find_map(|path| Some((path, containing(&self.data_paths, path)?)))?;
        Some(format!(
            "the image's new VOLUME {path} would hide a part of the data in {outer}: keep the \
             earlier image, or stop the service and copy those files with `peer volume import \
             --replace {} FILE`",
            name_of(path)
        ))
    }

    /// Like [`Self::hidden_data`], for volumes that are deleted with the task's container.
    pub fn lost_writes(&self, spec: &ServiceSpec, paths: &[String]) -> Option<String> {
        let mounts = spec.lossless_paths();
        let (path, outer) = of_image(spec, paths)
            .filter(|path| !self.known_losses.contains(*path))
            .find_map(|path| Some((path, containing(&mounts, path)?)))?;

        Some(format!(
            "the image has the VOLUME {path}, so the mount at {outer} would not keep those files: \
             mount a named volume at {path} too, or a tmpfs if they do not matter"
        ))
    }
}

impl ServiceSpec {
    /// Returns the targets of the mounts below which a write must be kept, or must fail.
    pub fn lossless_paths(&self) -> BTreeSet<String> {
        if self.is_labelled_stateless() {
            return BTreeSet::new();
        }

        let mounts = self.task.container.mounts.iter();
        let read_only = mounts.filter(|mount| mount.read_only);

        let mut paths = data_paths(self);
        paths.extend(read_only.map(|mount| clean_path(&mount.target)));
        paths
    }
}

/// Iterates over those of `paths` that only the image declares. The leader has checked the others.
fn of_image<'a>(spec: &'a ServiceSpec, paths: &'a [String]) -> impl Iterator<Item = &'a String> {
    let mounts = &spec.task.container.mounts;
    let is_mounted = |path: &String| mounts.iter().any(|mount| mount.is_at(path));
    paths.iter().filter(move |path| !is_mounted(path))
}

/// Returns the innermost of `directories` that has `path` below it.
fn containing<'a>(directories: &'a BTreeSet<String>, path: &str) -> Option<&'a String> {
    let contains = |outer: &&String| *outer != path && Path::new(path).starts_with(outer);
    directories.iter().rfind(contains)
}

/// Returns the targets of the mounts in which `spec` stores or reads data.
fn data_paths(spec: &ServiceSpec) -> BTreeSet<String> {
    if spec.is_labelled_stateless() {
        return BTreeSet::new();
    }

    let kept = spec.mounted_data().filter(|it| it.usage != Usage::Discards);
    kept.map(|data| data.target).collect()
}
