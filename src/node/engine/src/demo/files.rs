//! The file system of a simulated container, which tests read and write in place of its process.
//!
//! A file has a path and no content. It is stored in the innermost mount above it, or else in the
//! container itself.

use super::{DemoEngine, Image};
use parking_lot::Mutex;
use peer_model::engine::ContainerPlan;
use peer_model::spec::Mount;
use std::collections::BTreeSet;
use std::io;
use std::path::Path;
use std::sync::Arc;

/// The path that `demo/greeter:volume` declares as a volume.
const IMAGE_VOLUME: &str = "/data/state";

/// Returns the paths that one of the built-in images declares as volumes.
pub fn image_volumes(image: &str) -> BTreeSet<String> {
    match Image::find(image) {
        Ok(Image::Volume) => BTreeSet::from([IMAGE_VOLUME.to_owned()]),
        _ => BTreeSet::new(),
    }
}

/// Gives the volume that the image of `plan` declares its lasting name, if the service keeps it.
pub(super) fn name_image_volumes(plan: &mut ContainerPlan) {
    if has_image_volume(plan) {
        plan.name_anonymous_volumes(&[IMAGE_VOLUME.to_owned()]);
    }
}

/// Returns the paths of a container's anonymous volumes, including an image's that has no name.
pub(super) fn anonymous_volumes(plan: &ContainerPlan) -> Vec<String> {
    let mut paths = plan.anonymous_volumes();

    let mut mounts = plan.spec.container.mounts.iter();
    if has_image_volume(plan) && !mounts.any(|mount| mount.is_at(IMAGE_VOLUME)) {
        paths.push(IMAGE_VOLUME.to_owned());
        paths.sort();
    }
    paths
}

fn has_image_volume(plan: &ContainerPlan) -> bool {
    Image::find(&plan.spec.container.image) == Ok(Image::Volume)
}

/// The files of one container. All paths are absolute.
pub struct FileSystem {
    /// The plan that the container was created from.
    pub plan: ContainerPlan,
    pub(super) engine: DemoEngine,
    pub(super) own_files: Arc<Mutex<BTreeSet<String>>>,
}

impl FileSystem {
    /// Returns the paths of all files that the container sees.
    pub fn list(&self) -> io::Result<BTreeSet<String>> {
        let mut paths = self.own_files.lock().clone();

        for mount in &self.plan.spec.container.mounts {
            let Some(volume) = mount.volume_name() else {
                continue;
            };

            for name in self.read_volume(&volume)? {
                // Another mount can hide a part of this one.
                let path = format!("{}/{name}", mount.target);
                if self.mount_of(&path) == Some(mount) {
                    paths.insert(path);
                }
            }
        }
        Ok(paths)
    }

    /// Creates a file. Fails below a read-only mount.
    pub fn create(&self, path: &str) -> io::Result<()> {
        self.change(path, |files, name| files.insert(name.to_owned()))
    }

    /// Deletes a file, if it exists. Fails below a read-only mount.
    pub fn delete(&self, path: &str) -> io::Result<()> {
        self.change(path, |files, name| files.remove(name))
    }

    /// Calls `change` with the files that are stored together with `path`, and with its name there.
    fn change(
        &self,
        path: &str,
        change: impl FnOnce(&mut BTreeSet<String>, &str) -> bool,
    ) -> io::Result<()> {
        let mount = self.mount_of(path);
        if mount.is_some_and(|mount| mount.read_only) {
            return Err(io::ErrorKind::ReadOnlyFilesystem.into());
        }

        let Some((mount, volume)) = mount.zip(mount.and_then(Mount::volume_name)) else {
            change(&mut self.own_files.lock(), path);
            return Ok(());
        };

        let mut files = self.read_volume(&volume)?;
        let name = path[mount.target.len()..].trim_start_matches('/');
        if change(&mut files, name) {
            self.write_volume(&volume, &files)?;
        }
        Ok(())
    }

    /// Returns the mount that stores `path`, or `None` if the container itself does.
    fn mount_of(&self, path: &str) -> Option<&Mount> {
        let path = Path::new(path);
        let mounts = self.plan.spec.container.mounts.iter();
        let innermost = mounts
            .filter(|mount| path.starts_with(&mount.target))
            .max_by_key(|mount| mount.target.len())?;

        // The image's volume hides a part of an outer mount. Without a name, it has no mount of
        // its own, and is deleted with the container.
        let is_outer = !Path::new(&innermost.target).starts_with(IMAGE_VOLUME);
        if has_image_volume(&self.plan) && path.starts_with(IMAGE_VOLUME) && is_outer {
            return None;
        }
        Some(innermost)
    }

    fn read_volume(&self, volume: &str) -> io::Result<BTreeSet<String>> {
        let archive = self.engine.volume(volume).unwrap_or_default();

        let mut names = BTreeSet::new();
        for entry in tar::Archive::new(archive.as_slice()).entries()? {
            names.insert(entry?.path()?.display().to_string());
        }
        Ok(names)
    }

    fn write_volume(&self, volume: &str, names: &BTreeSet<String>) -> io::Result<()> {
        let mut archive = tar::Builder::new(Vec::new());
        for name in names {
            let mut header = tar::Header::new_gnu();
            header.set_size(0);
            header.set_mode(0o644);
            header.set_uid(0);
            header.set_gid(0);
            archive.append_data(&mut header, name, io::empty())?;
        }

        self.engine.set_volume(volume, &archive.into_inner()?);
        Ok(())
    }
}
