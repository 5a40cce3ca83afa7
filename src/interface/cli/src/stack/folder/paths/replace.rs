//! Replaces the mounts of one classified path. There is one method for each [`Kind`].
//!
//! `add_line` adds to the plan that the deploy prints.

use super::{PATH_LABEL, ProjectPath, Replacer, escape};
use crate::error::CliError;
use crate::stack::folder::build_context::read_text;
use crate::stack::folder::classify::{Kind, Local};
use crate::stack::folder::content::{self, Content};
use crate::stack::folder::dockerignore::DockerIgnore;
use crate::stack::folder::files::{find_all, is_placeholder, list_content};
use crate::stack::folder::leaks::Leaks;
use crate::stack::folder::project::stable_name;
use peer_api_types::{Mount, MountType, StringMap, VolumeOptions, omit_empty};
use peer_compose::NAMESPACE_LABEL;
use peer_engine::images::ContentFiles;
use peer_model::images::pushed::content::IMAGE_PREFIX;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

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
            if self.is_in_image(&path.real, mount) {
                self.use_image(&path.relative, mount);
            } else {
                self.replace(mount, Some(content::mount(&source, &mount.target)));
                is_mounted = true;
            }
        }
        if !is_mounted {
            return Ok(());
        }

        // A data folder inside this one has its own volume, so its files are not sent.
        let data = all.iter().filter(|other| other.kind == Kind::Data);
        let mut skipped = BTreeSet::from_iter(data.map(|other| other.real.clone()));
        skipped.extend(self.covered_paths(&path.real, &path.uses));

        let withheld = self.withheld_paths(&path.real, &skipped)?;
        skipped.extend(withheld.iter().cloned());

        let files = list_content(&path.real, &skipped)?;
        // Without files of its own, the folder is only mounted for the data folders inside it.
        let is_empty = has_no_files(&files);
        if is_empty {
            self.check_inner_data(path, all)?;
        }

        let mut text = "content, sent with the deploy and read-only".to_owned();
        if !withheld.is_empty() {
            let names = withheld.iter().map(|it| escape(&self.project.relative(it)));
            text.push_str(&format!(", without {}", Vec::from_iter(names).join(", ")));
        }
        self.add_line(&path.relative, &text);

        let git = self.project.git.as_ref();
        let name = stable_name(&format!("{}/{}", self.stack.name, path.relative));
        self.result.contents.push(Content {
            source,
            // Content travels to the nodes as an image.
            image: format!("{IMAGE_PREFIX}{name}:latest"),
            files,
            deployed: self.deployed_versions(&path.relative),
            is_unbuilt: is_empty && git.is_some_and(|git| git.ignores_new_files(&path.real)),
        });
        Ok(())
    }

    /// Returns the paths in the content `real` that are not sent, apart from those already `skipped`.
    ///
    /// No folder brings the files of another environment. The project's own folder also has the
    /// secrets of all services, so it follows the [rules of a build](crate::stack::folder::leaks).
    fn withheld_paths(
        &self,
        real: &Path,
        skipped: &BTreeSet<PathBuf>,
    ) -> Result<BTreeSet<PathBuf>, CliError> {
        let environments = &self.project.environments;
        let git = self.project.git.as_ref();
        let is_foreign = |file: &Path| environments.is_foreign(file, git);

        let mut withheld = BTreeSet::new();
        if self.project.dir.starts_with(real) {
            let private = environments.private.iter().cloned();
            withheld.extend(private.filter(|file| file.starts_with(real) && file.is_file()));

            let ignore_file = real.join(".dockerignore");
            let ignore = DockerIgnore::parse(&read_text(&ignore_file));

            let mut undeclared = BTreeSet::new();
            for path in self.project.ignored_paths(real) {
                let is_skipped = skipped.iter().any(|outer| path.starts_with(outer));
                if is_skipped || withheld.contains(&path) || is_foreign(&path) {
                    continue;
                }

                let relative = path.strip_prefix(real).unwrap_or(&path);
                if ignore.excludes(relative) {
                    withheld.insert(path);
                } else if !ignore.includes_by_name(relative) {
                    undeclared.insert(path);
                }
            }

            if !undeclared.is_empty() {
                let leaks = Leaks::of_undeclared(real, undeclared);
                return Err(
                    leaks.error("the image that carries the project's folder", &ignore_file)
                );
            }
        }

        let is_skipped = |dir: &Path| skipped.contains(dir) || withheld.contains(dir);
        let foreign = find_all(real, &is_skipped, &is_foreign);

        withheld.extend(foreign);
        Ok(withheld)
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

        let text = match path.local {
            Local::Missing | Local::Empty => format!("data, kept in the volume {volume}"),
            _ => format!("data, kept in the volume {volume}; the local files are not sent"),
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

    let mut paths = entries.iter().map(|entry| root.join(entry));
    paths.all(|path| is_placeholder(&path) || path.is_dir())
}
