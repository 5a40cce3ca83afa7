//! The checks that refuse a deploy in which a replaced mount would hide or lose data.
//!
//! A deploy replaces the bind mounts of a project's folders. A [data](super) folder becomes a named
//! volume, whose `PATH_LABEL` names that folder. A path's `uses` are its mounts.

use super::{PATH_LABEL, PathMount, ProjectPath, Replacer, escape};
use crate::error::CliError;
use crate::stack::folder::classify::{Kind, Local};
use std::path::Path;

impl Replacer<'_> {
    /// Fails if `mount` would replace the volume of another folder, as after a renaming.
    pub(super) fn check_not_renamed(
        &self,
        mount: &PathMount,
        volume: &str,
    ) -> Result<(), CliError> {
        let Some(old) = self.deployed_mount(mount) else {
            return Ok(());
        };
        let options = old.volume_options.as_ref();
        let old_path = options.and_then(|options| options.labels.as_ref()?.get(PATH_LABEL));

        let (Some(old_path), Some(old_volume)) = (old_path, old.source.as_deref()) else {
            return Ok(());
        };
        if old_volume == volume {
            return Ok(());
        }

        let target = &mount.target;
        let prefix = format!("{}_", self.stack.name);
        let name = old_volume.strip_prefix(&prefix).unwrap_or(old_volume);
        Err(CliError::new(format!(
            "its empty volume would hide the data of {} at {target}",
            escape(old_path)
        ))
        .hint(format!(
            "to keep that data, mount {name}:{target} instead, and add {name} to the top-level \
             volumes; to start empty, use a new name in the same way"
        )))
    }

    /// Fails if a service would look in `outer` for the data of a folder inside it. That data is in a
    /// volume of its own.
    pub(super) fn check_inner_data(
        &self,
        outer: &ProjectPath,
        all: &[ProjectPath],
    ) -> Result<(), CliError> {
        for inner in all {
            let Ok(rest) = inner.real.strip_prefix(&outer.real) else {
                continue;
            };

            // A service that only reads an untracked part of a data folder expects the writer's files.
            let is_read_part =
                outer.kind == Kind::Data && matches!(inner.local, Local::Empty | Local::Ignored);
            if inner.relative == outer.relative || (inner.kind != Kind::Data && !is_read_part) {
                continue;
            }

            // A service that mounts `outer` is safe if no other service mounts `inner`, or if it
            // mounts `inner` too, at the matching place below its target.
            for mount in &outer.uses {
                let target = Path::new(&mount.target).join(rest);
                let is_own = |other: &PathMount| other.service == mount.service;
                let is_nested =
                    |other: &PathMount| is_own(other) && target == Path::new(&other.target);
                let is_unshared = inner.uses.iter().all(is_own);
                let mounts_inner_too = inner.uses.iter().any(is_nested);
                if is_unshared || mounts_inner_too {
                    continue;
                }

                let service = &self.stack.services[mount.service].short_name;
                let inner = escape(&inner.relative);
                return Err(CliError::new(format!(
                    "{service} would not share the files of {inner}, which another service mounts \
                     separately"
                ))
                .hint(format!(
                    "add {inner}:{} to the volumes of {service}",
                    target.display()
                )));
            }
        }

        Ok(())
    }
}
