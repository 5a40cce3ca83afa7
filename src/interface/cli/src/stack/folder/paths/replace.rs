//! Replaces the mounts of one classified path. There is one method for each [`Kind`].
//!
//! *Content* is sent with the deploy and mounted read-only. *Data* becomes a named volume. A *host
//! path* stays a bind mount on the node. `add_line` adds to the plan that the deploy prints.

use super::{PATH_LABEL, PathMount, ProjectPath, Replacer, escape};
use crate::error::CliError;
use crate::stack::folder::classify::{Deployed, Kind, Local};
use crate::stack::folder::content::{self, Content};
use crate::stack::folder::files::{
    has_source_code, is_named_like_data, is_named_like_key, is_placeholder, list_content,
};
use crate::stack::folder::project::stable_name;
use peer_api_types::{Mount, MountType, StringMap, VolumeOptions, omit_empty};
use peer_compose::NAMESPACE_LABEL;
use peer_engine::images::ContentFiles;
use peer_model::images::pushed::content::IMAGE_PREFIX;
use std::collections::BTreeSet;
use std::path::Path;

impl Replacer<'_> {
    /// Mounts `path` as content in each service whose image lacks it, and lists the files to send.
    /// `all` has every mounted path of the project.
    pub(super) fn replace_content(
        &mut self,
        path: &ProjectPath,
        all: &[ProjectPath],
    ) -> Result<(), CliError> {
        let source = self.content_source(&path.relative);

        let mut is_mounted = false;
        for mount in &path.uses {
            if self.is_in_image(path, mount) {
                self.leave_out(&path.relative, mount);
            } else {
                self.replace(mount, Some(content::mount(&source, &mount.target)));
                is_mounted = true;
            }
        }

        if path.deployed == Deployed::VolumeMadeReadOnly {
            let volume = self.volume_name(&path.relative);
            let text = format!("the volume {volume} keeps its data, but is no longer mounted");
            self.add_line(&path.relative, &text);
        }
        if !is_mounted {
            return Ok(());
        }

        // Local data is never sent. A folder without `:ro` may hold some beside its tracked files.
        let mut ignored = Vec::new();
        if path.is_writable() && path.local == Local::Tracked {
            ignored = self.project.ignored_files(&path.real);
        }

        // The project's own folder has the secrets of all services.
        let mut secrets = Vec::new();
        if self.project.dir.starts_with(&path.real) {
            secrets = self.project.ignored_files(&path.real);
            secrets.extend(self.project.variable_files.iter().cloned());
            secrets.retain(|file| is_named_like_key(file) && file.is_file());
        }

        // A data folder inside this one has its own volume, so its files are not sent either.
        let data = all.iter().filter(|other| other.kind == Kind::Data);
        let mut skipped = BTreeSet::from_iter(data.map(|other| other.real.clone()));
        skipped.extend(ignored.iter().chain(&secrets).cloned());

        let files = list_content(&path.real, &skipped)?;
        // Without files of its own, the folder is only mounted for the data folders inside it.
        if has_no_files(&files) {
            self.check_inner_data(path, all)?;
        }

        let omission = match (ignored.is_empty(), secrets.is_empty()) {
            (false, _) => ", without the files that Git ignores",
            (true, false) => ", without environment files and keys",
            (true, true) => "",
        };
        let text = format!("content, sent with the deploy and read-only{omission}");
        self.add_line(&path.relative, &text);

        let name = stable_name(&format!("{}/{}", self.stack.name, path.relative));
        self.result.contents.push(Content {
            source,
            // Content travels to the nodes as an image.
            image: format!("{IMAGE_PREFIX}{name}:latest"),
            files,
            deployed: self.deployed_versions(&path.relative),
        });
        Ok(())
    }

    /// Returns true if the service's image has the content of `path` at the target of `mount`.
    fn is_in_image(&self, path: &ProjectPath, mount: &PathMount) -> bool {
        // Without its mount, such a folder would accept writes and lose them with the task.
        let may_get_data = || {
            path.local == Local::File
                || is_named_like_data(&path.real)
                || !has_source_code(&path.real)
        };
        if mount.is_writable && may_get_data() {
            return false;
        }

        let context = self.project.contexts.get(self.image_of(mount));
        context.is_some_and(|context| context.copies_to(&path.real, Path::new(&mount.target)))
    }

    /// Mounts a named volume in place of `path`. `all` has every mounted path of the project.
    pub(super) fn replace_data(
        &mut self,
        path: &ProjectPath,
        all: &[ProjectPath],
    ) -> Result<(), CliError> {
        let volume = self.volume_name(&path.relative);
        self.check_inner_data(path, all)?;

        // `{{` would start a template.
        let labels = StringMap::from([
            (NAMESPACE_LABEL.to_owned(), self.stack.name.clone()),
            (PATH_LABEL.to_owned(), path.relative.replace('{', "_")),
        ]);

        for mount in &path.uses {
            self.check_not_renamed(mount, &volume)?;

            let replacement = Mount {
                kind: Some(MountType::Volume),
                source: Some(volume.clone()),
                target: Some(mount.target.clone()),
                read_only: omit_empty(!mount.is_writable),
                volume_options: Some(VolumeOptions {
                    labels: Some(labels.clone()),
                    ..VolumeOptions::default()
                }),
                ..Mount::default()
            };
            self.replace(mount, Some(replacement));
        }

        let text = match path.deployed {
            Deployed::Nothing | Deployed::Content => {
                format!("data, kept in the volume {volume}, which starts without the local files")
            }
            _ => format!("data, kept in the volume {volume}"),
        };
        self.add_line(&path.relative, &text);
        Ok(())
    }

    /// Makes each mount of `path` a bind mount of `source` on the node.
    pub(super) fn keep_host_path(&mut self, path: &ProjectPath, source: &str) {
        for mount in &path.uses {
            let container = self.stack.services[mount.service].spec.container_mut();
            for other in container.mounts.iter_mut().flatten() {
                if other.target.as_ref() == Some(&mount.target) {
                    other.source = Some(source.to_owned());
                }
            }
        }

        let text = format!("stays the path {} on the node", escape(source));
        self.add_line(&path.relative, &text);
    }
}

/// Returns true for a folder with nothing but directories and placeholders.
fn has_no_files(files: &ContentFiles) -> bool {
    let ContentFiles::Folder { root, entries } = files else {
        return false;
    };

    let mut entries = entries.iter();
    entries.all(|entry| is_placeholder(entry) || root.join(entry).is_dir())
}
