//! The three-way merge of one service's spec.
//!
//! A deploy loads a spec from the Compose files and then edits it: it pins the image to a digest,
//! and replaces the mounts of local paths. When the stack's variables change, this merge keeps
//! those edits, because they cannot be repeated without the project's folder.

use crate::stack::folder::mounts_of;
use peer_api_types::{Mount, MountType, ServiceSpec};
use peer_model::spec::merge_specs;

/// A change that only a deploy from the project's folder can make.
#[derive(Debug, Clone, Copy, thiserror::Error)]
pub enum Conflict {
    #[error("an image that is built")]
    BuiltImage,
    #[error("the inputs of the build")]
    Build,
    #[error("a mounted path")]
    Path,
    #[error("a secret or config that comes from a file")]
    File,
    #[error("a value that the deploy has replaced")]
    ReplacedValue,
}

/// The three specs of a service. `base` and `stored` are empty if the service is new.
pub struct SpecVersions<'a> {
    /// The spec from the files, with the variables of the stored release.
    pub base: &'a ServiceSpec,
    /// The spec from the same files, with the changed variables.
    pub new: &'a ServiceSpec,
    /// The spec that the last deploy has stored: `base` with that deploy's edits.
    pub stored: &'a ServiceSpec,
    /// True if the files build the image of `new`.
    pub is_built: bool,
    /// True if a bind mount may stand for a path of the project.
    pub has_local_paths: bool,
}

impl SpecVersions<'_> {
    pub fn changes_image(&self) -> bool {
        self.base.image() != self.new.image()
    }

    pub fn changes_mounts(&self) -> bool {
        mounts_of(self.base) != mounts_of(self.new)
    }

    /// Returns `stored` with the changes from `base` to `new`. A changed image is not pinned.
    pub fn merge(&self) -> Result<ServiceSpec, Conflict> {
        if self.base == self.new {
            return Ok(self.stored.clone());
        }

        let mut base = self.base.clone();
        let mut stored = self.stored.clone();
        if self.changes_image() {
            if self.is_built {
                return Err(Conflict::BuiltImage);
            }
            remove_pin(&mut stored, self.base);
        }

        // Mounts must be matched by target, because the deploy has replaced or removed some. Put
        // the result of `merge_mounts` into `stored`, and copy the mounts of `new` into `base`. The
        // JSON merge below then finds no change in the mounts, and keeps those of `stored`.
        if self.changes_mounts() {
            base.container_mut().mounts = self.new.container().and_then(|it| it.mounts.clone());
            stored.container_mut().mounts = Some(self.merge_mounts()?);
        }

        merge_specs(&base, self.new, &stored).map_err(|_| Conflict::ReplacedValue)
    }

    fn merge_mounts(&self) -> Result<Vec<Mount>, Conflict> {
        let mut merged = Vec::new();

        for mount in mounts_of(self.new) {
            let has_same_target = |other: &&Mount| other.target == mount.target;
            let base = mounts_of(self.base).iter().find(has_same_target);
            let stored = mounts_of(self.stored).iter().find(has_same_target);

            if base == Some(mount) {
                // The mount is unchanged. `stored` is `None` if the deploy has removed it.
                merged.extend(stored.cloned());
                continue;
            }

            let is_bind = mount.kind.clone().unwrap_or_default() == MountType::Bind;
            if is_bind && self.has_local_paths {
                return Err(Conflict::Path);
            }
            // The deploy has replaced or removed this mount, which cannot be repeated here.
            if base != stored {
                return Err(Conflict::Path);
            }
            merged.push(mount.clone());
        }
        Ok(merged)
    }
}

/// Gives `stored` the image of `base`, without a digest and without the platforms of that digest.
fn remove_pin(stored: &mut ServiceSpec, base: &ServiceSpec) {
    if let Some(container) = base.container() {
        stored.container_mut().image.clone_from(&container.image);
    }
    if let Some(placement) = &mut stored.task_mut().placement {
        placement.platforms = None;
    }
}
