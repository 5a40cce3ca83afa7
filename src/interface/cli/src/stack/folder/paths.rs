//! Replaces the bind mounts of a project's paths, which the nodes do not have.
//!
//! A mount of a built service's sources is left out, because the image has them. Every other path
//! becomes one of these:
//!
//! - *Content*: its files are sent with the deploy, and mounted read-only.
//! - *Data*: it is a named volume, which starts without the local files.
//! - A *host path*: it stays a bind mount of a path on the node.
//!
//! A path has one [`Kind`] for all services, so that a reader sees what a writer has stored.

use super::classify::{Deployed, Facts, Kind, Local};
use super::content::{self, Content, Version};
use super::files::{
    has_source_code, is_named_like_data, is_named_like_database, is_named_like_key, is_placeholder,
    list_content, resolve,
};
use super::leaks::PrivatePaths;
use super::project::{Project, stable_name};
use crate::error::CliError;
use crate::stack::volumes::label_volume_groups;
use peer_api_types::{Mount, MountType, ServiceSpec, StringMap, VolumeOptions, omit_empty};
use peer_compose::{NAMESPACE_LABEL, Stack};
use peer_engine::images::ContentFiles;
use peer_model::images::pushed::content::IMAGE_PREFIX;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

/// Volume label with the folder of the project that the volume stands for.
const PATH_LABEL: &str = "com.peer.stack.path";

/// The mounts of the deployed services, by service name.
pub type DeployedMounts = BTreeMap<String, Vec<Mount>>;

/// What the paths of a project have become.
#[derive(Default)]
pub struct Paths {
    /// The lines of the plan.
    pub lines: BTreeSet<String>,
    /// The content that is still to be sent.
    pub contents: Vec<Content>,
    pub left_out: Vec<LeftOut>,
    /// The mounted paths that no image may get.
    pub private: PrivatePaths,
}

/// A mount of sources that was left out.
pub struct LeftOut {
    /// The index of the service in the stack.
    pub service: usize,
    /// The name of the service's image.
    pub image: String,
    pub target: String,
}

/// A service's bind mount of a path of the project.
struct PathMount {
    /// The index of the service in the stack.
    service: usize,
    target: String,
    is_writable: bool,
    is_absolute: bool,
}

/// A mounted path, and what it becomes.
struct ProjectPath {
    /// The path as a Compose file could give it.
    relative: String,
    /// The absolute path, without symbolic links.
    real: PathBuf,
    local: Local,
    deployed: Deployed,
    kind: Kind,
    /// The mounts of this path. There is at least one.
    uses: Vec<PathMount>,
}

impl ProjectPath {
    fn is_writable(&self) -> bool {
        self.uses.iter().any(|mount| mount.is_writable)
    }

    /// Returns an error about this path.
    fn error(&self, error: CliError) -> CliError {
        error.about(&escape(&self.relative))
    }
}

/// Returns the mounts of a spec.
pub fn mounts_of(spec: &ServiceSpec) -> &[Mount] {
    let mounts = spec.container().and_then(|spec| spec.mounts.as_deref());
    mounts.unwrap_or_default()
}

/// Escapes the control characters in a path, which must stay on one line.
pub fn escape(path: &str) -> String {
    let mut escaped = String::new();
    for c in path.chars() {
        if c.is_control() {
            escaped.extend(c.escape_default());
        } else {
            escaped.push(c);
        }
    }
    escaped
}

/// Replaces the bind mounts of the project's paths in `stack`. It contacts no cluster.
pub fn replace_paths(
    stack: &mut Stack,
    project: &Project,
    deployed: &DeployedMounts,
) -> Result<Paths, CliError> {
    let mut replacer = Replacer {
        stack,
        project,
        deployed,
        result: Paths::default(),
    };

    let mut paths = Vec::new();
    for (path, uses) in replacer.find_uses() {
        paths.extend(replacer.classify(&path, uses)?);
    }

    for path in &paths {
        replacer
            .result
            .private
            .add(&path.real, path.local, &path.kind);

        match &path.kind {
            Kind::Content => replacer.replace_content(path, &paths),
            Kind::Data => replacer.replace_data(path, &paths),
            Kind::HostPath(source) => {
                replacer.keep_host_path(path, source);
                Ok(())
            }
        }
        .map_err(|error| path.error(error))?;
    }

    replacer.keep_deployed_homes();
    replacer.keep_deployed_host_mounts();

    // Only now is it known which paths are shared data.
    label_volume_groups(replacer.stack);
    Ok(replacer.result)
}

/// The state of [`replace_paths`].
struct Replacer<'a> {
    stack: &'a mut Stack,
    project: &'a Project,
    deployed: &'a DeployedMounts,
    result: Paths,
}

impl Replacer<'_> {
    /// Returns the bind mounts of each path of the project.
    fn find_uses(&self) -> BTreeMap<PathBuf, Vec<PathMount>> {
        let mut uses: BTreeMap<PathBuf, Vec<PathMount>> = BTreeMap::new();

        for (index, service) in self.stack.services.iter().enumerate() {
            for mount in mounts_of(&service.spec) {
                let Some(source) = bind_source(mount) else {
                    continue;
                };
                let target = mount.target.clone().unwrap_or_default();
                let Some(path) = self.local_path(source, &target, service.spec.image()) else {
                    continue;
                };

                uses.entry(path).or_default().push(PathMount {
                    service: index,
                    target,
                    is_writable: mount.read_only != Some(true),
                    is_absolute: Path::new(source).is_absolute(),
                });
            }
        }

        uses
    }

    /// Like [`Project::local_path`], but the sources of `image` are local however they are spelled.
    /// An empty directory on the node would hide them.
    fn local_path(&self, source: &str, target: &str, image: &str) -> Option<PathBuf> {
        if let Some(path) = self.project.local_path(source) {
            return Some(path);
        }

        let context = self.project.contexts.get(image)?;
        let real = resolve(Path::new(source));
        let is_sources = real == context.dir || context.copies_to(&real, Path::new(target));
        is_sources.then_some(real)
    }

    /// Decides what a path becomes. Returns `None` if it is only mounted as a whole build context.
    fn classify(
        &mut self,
        path: &Path,
        all: Vec<PathMount>,
    ) -> Result<Option<ProjectPath>, CliError> {
        let relative = self.project.relative(path);
        let real = resolve(path);

        let mut uses = Vec::new();
        for mount in all {
            let context = self.project.contexts.get(self.image_of(&mount));
            if context.is_some_and(|context| context.dir.starts_with(&real)) {
                self.check_no_database(&real, &mount)
                    .map_err(|error| error.about(&escape(&relative)))?;
                self.leave_out(&relative, &mount);
            } else {
                uses.push(mount);
            }
        }
        let Some(first) = uses.first() else {
            return Ok(None);
        };

        let facts = Facts {
            path,
            local: Local::of(&real, self.project.git.as_ref()),
            deployed: self.deployed_as(&relative, &uses),
            is_writable: uses.iter().any(|mount| mount.is_writable),
            is_absolute: uses.iter().all(|mount| mount.is_absolute),
            volume: &stable_name(&relative),
            target: &first.target,
        };
        let kind = facts
            .classify()
            .map_err(|error| error.about(&escape(&relative)))?;

        Ok(Some(ProjectPath {
            local: facts.local,
            deployed: facts.deployed,
            relative,
            real,
            kind,
            uses,
        }))
    }

    /// Fails if the `sources` that `mount` would leave out have a database that the service can write
    /// to. Each task would lose its writes.
    fn check_no_database(&self, sources: &Path, mount: &PathMount) -> Result<(), CliError> {
        if !mount.is_writable {
            return Ok(());
        }

        // Deeper down, a database that Git does not ignore is usually for tests.
        let mut files = self.project.ignored_files(sources);
        let entries = std::fs::read_dir(sources).into_iter().flatten().flatten();
        files.extend(entries.map(|entry| entry.path()));

        // A database below one of the service's other mounts does not depend on this one.
        let others = mounts_of(&self.stack.services[mount.service].spec).iter();
        let targets = others.filter_map(|other| other.target.as_ref());
        let inner_targets = Vec::from_iter(targets.filter(|target| {
            Path::new(target).starts_with(&mount.target) && **target != mount.target
        }));

        for file in files {
            let Ok(rest) = file.strip_prefix(sources) else {
                continue;
            };
            let place = Path::new(&mount.target).join(rest);
            let is_mounted = inner_targets.iter().any(|target| place.starts_with(target));

            if is_named_like_database(&file) && file.is_file() && !is_mounted {
                let file = escape(&self.project.relative(&file));
                return Err(CliError::new(format!(
                    "a deploy leaves these sources out, so each update would reset the database {file}"
                ))
                .hint(
                    "move it into a folder that Git ignores and mount that, or delete the file or \
                     this mount if production does not use it",
                ));
            }
        }

        Ok(())
    }

    /// Returns what a path is in the deployed stack.
    fn deployed_as(&self, relative: &str, uses: &[PathMount]) -> Deployed {
        let volume = self.volume_name(relative);
        let is_volume = |mount: &Mount| mount.source.as_ref() == Some(&volume);

        let mut replaced = uses.iter().filter_map(|mount| self.deployed_mount(mount));
        if replaced.any(|old| is_volume(old) && old.read_only != Some(true))
            && uses.iter().all(|mount| !mount.is_writable)
        {
            return Deployed::VolumeMadeReadOnly;
        }
        if self.deployed.values().flatten().any(is_volume) {
            return Deployed::Volume;
        }

        // `${PWD}` has another value on each machine, so only the end of the path is compared.
        let tail = relative.trim_start_matches("../").trim_start_matches("./");
        for old in uses.iter().filter_map(|mount| self.deployed_mount(mount)) {
            if let Some(source) = bind_source(old)
                && (tail == "." || Path::new(source).ends_with(tail))
            {
                return Deployed::HostPath(source.to_owned());
            }
        }

        if self.deployed_versions(relative).is_empty() {
            Deployed::Nothing
        } else {
            Deployed::Content
        }
    }

    /// Mounts `path` as content in each service whose image lacks it, and lists the files to send.
    /// `all` has every mounted path of the project.
    fn replace_content(&mut self, path: &ProjectPath, all: &[ProjectPath]) -> Result<(), CliError> {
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
            secrets.push(self.project.dir.join(".env"));
            secrets.retain(|file| is_named_like_key(file) && file.is_file());
        }

        let data = all.iter().filter(|other| other.kind == Kind::Data);
        let mut skipped = BTreeSet::from_iter(data.map(|other| other.real.clone()));
        skipped.extend(ignored.iter().chain(&secrets).cloned());

        let files = list_content(&path.real, &skipped)?;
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
    fn replace_data(&mut self, path: &ProjectPath, all: &[ProjectPath]) -> Result<(), CliError> {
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

    /// Fails if `mount` would replace the volume of another folder, as after a renaming.
    fn check_not_renamed(&self, mount: &PathMount, volume: &str) -> Result<(), CliError> {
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
    fn check_inner_data(&self, outer: &ProjectPath, all: &[ProjectPath]) -> Result<(), CliError> {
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

    /// Makes each mount of `path` a bind mount of `source` on the node.
    fn keep_host_path(&mut self, path: &ProjectPath, source: &str) {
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

    /// Keeps the deployed path of each mount such as `~/data`. `~` differs between the users and the
    /// pipeline that deploy.
    fn keep_deployed_homes(&mut self) {
        // Maps each source on this machine to its spelling with `~` and to its deployed source.
        let mut kept = BTreeMap::new();
        for service in &self.stack.services {
            let deployed = self.deployed.get(&service.name).into_iter().flatten();

            for (old, old_source) in deployed.filter_map(|old| Some((old, bind_source(old)?))) {
                let mut mounts = mounts_of(&service.spec).iter();
                let mount = mounts.find(|mount| mount.target == old.target);

                if let Some(source) = mount.and_then(bind_source)
                    && let Some(rest) = self.project.path_in_home(source)
                    && old_source != source
                    && old_source.ends_with(rest)
                {
                    kept.insert(
                        source.to_owned(),
                        (format!("~{rest}"), old_source.to_owned()),
                    );
                }
            }
        }

        for service in &mut self.stack.services {
            for mount in service.spec.container_mut().mounts.iter_mut().flatten() {
                if let Some((_, old)) = bind_source(mount).and_then(|source| kept.get(source)) {
                    mount.source = Some(old.clone());
                }
            }
        }
        for (spelling, old) in kept.values() {
            self.add_line(
                spelling,
                &format!("stays the path {} on the node", escape(old)),
            );
        }
    }

    /// Keeps each deployed bind mount that differs only in that it does not create its directory.
    /// That directory exists, so the option is no reason to replace the tasks.
    fn keep_deployed_host_mounts(&mut self) {
        for service in &mut self.stack.services {
            let Some(deployed) = self.deployed.get(&service.name) else {
                continue;
            };

            for mount in service.spec.container_mut().mounts.iter_mut().flatten() {
                let plain = without_creation(mount);
                let mut old = deployed.iter().filter(|old| !creates_directory(old));

                if creates_directory(mount)
                    && let Some(old) = old.find(|old| without_creation(old) == plain)
                {
                    mount.clone_from(old);
                }
            }
        }
    }

    /// Removes a mount of sources, and records that in the plan.
    fn leave_out(&mut self, relative: &str, mount: &PathMount) {
        self.replace(mount, None);
        self.result.left_out.push(LeftOut {
            service: mount.service,
            image: self.image_of(mount).to_owned(),
            target: mount.target.clone(),
        });

        let service = &self.stack.services[mount.service].short_name;
        let mut text = format!("sources of {service}, left out because its tasks use the image");
        if mount.is_writable {
            text.push_str("; what they write there is not kept");
        }
        self.add_line(relative, &text);
    }

    /// Replaces or removes a mount in the stack.
    fn replace(&mut self, mount: &PathMount, replacement: Option<Mount>) {
        let container = self.stack.services[mount.service].spec.container_mut();
        let mounts = container.mounts.get_or_insert_default();

        let is_same = |other: &Mount| {
            other.target.as_deref().unwrap_or_default() == mount.target
                && bind_source(other).is_some()
        };
        if let Some(index) = mounts.iter().position(is_same) {
            mounts.splice(index..=index, replacement);
        }
    }

    fn add_line(&mut self, relative: &str, text: &str) {
        let line = format!("{}: {text}", escape(relative));
        self.result.lines.insert(line);
    }

    fn image_of(&self, mount: &PathMount) -> &str {
        self.stack.services[mount.service].spec.image()
    }

    /// Returns what the deployed service has at the target of `mount`.
    fn deployed_mount(&self, mount: &PathMount) -> Option<&Mount> {
        let mounts = self
            .deployed
            .get(&self.stack.services[mount.service].name)?;
        let target = Some(Path::new(&mount.target));

        mounts
            .iter()
            .find(|old| old.target.as_deref().map(Path::new) == target)
    }

    /// Returns the versions of a path's content that the deployed services mount.
    fn deployed_versions(&self, relative: &str) -> BTreeSet<Version> {
        let source = self.content_source(relative);

        let mounts = self.deployed.values().flatten();
        mounts
            .filter(|mount| mount.source.as_ref() == Some(&source))
            .filter_map(Version::of)
            .collect()
    }

    fn volume_name(&self, relative: &str) -> String {
        format!("{}_{}", self.stack.name, stable_name(relative))
    }

    /// Returns the `source` that identifies the mounts of a path's content.
    fn content_source(&self, relative: &str) -> String {
        format!("{}.content", self.volume_name(relative))
    }
}

/// Returns the source of a bind mount, unless it is a path of Windows or starts with a template.
fn bind_source(mount: &Mount) -> Option<&str> {
    let source = mount.source.as_deref()?;
    let is_bind = mount.kind.clone().unwrap_or_default() == MountType::Bind;

    (is_bind && source.starts_with(['.', '/'])).then_some(source)
}

fn creates_directory(mount: &Mount) -> bool {
    let options = mount.bind_options.as_ref();
    options.is_some_and(|options| options.create_mountpoint == Some(true))
}

/// Returns `mount` without the option that creates its directory.
fn without_creation(mount: &Mount) -> Mount {
    let mut mount = mount.clone();
    let mut options = mount.bind_options.take().unwrap_or_default();

    options.create_mountpoint = None;
    mount.bind_options = omit_empty(options);
    mount
}

/// Returns true for a folder with nothing but directories and placeholders.
fn has_no_files(files: &ContentFiles) -> bool {
    let ContentFiles::Folder { root, entries } = files else {
        return false;
    };

    let mut entries = entries.iter();
    entries.all(|entry| is_placeholder(entry) || root.join(entry).is_dir())
}
