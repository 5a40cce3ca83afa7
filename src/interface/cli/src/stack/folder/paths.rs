//! Replaces the bind mounts of a project's paths, which the nodes do not have.
//!
//! Invariant: what a task writes below such a mount is kept, or the write fails, unless its service
//! is labelled stateless.
//!
//! A mount of a built service's *sources* shows the files of the image, read-only. Every other path
//! becomes one of these:
//!
//! - *Content*: its files are sent with the deploy, and mounted read-only.
//! - *Data*: it is a named volume, which starts without the local files.
//! - A *host path*: it stays a bind mount of a path on the node.
//!
//! A path has one [`Kind`] for all services, so that a reader sees what a writer has stored.
//!
//! This file finds and classifies the paths. `replace` then rewrites their mounts, and `checks` and
//! `doubts` refuse what would lose data.

mod checks;
mod doubts;
mod host_mounts;
mod replace;

pub use doubts::refuse_all;

use super::classify::{Deployed, Facts, Kind, Local};
use super::content::{Content, Version};
use super::files::resolve;
use super::project::{Project, stable_name};
use crate::error::CliError;
use crate::stack::volumes::label_volume_groups;
use doubts::Undecided;
use host_mounts::{keep_deployed_homes, keep_deployed_host_mounts};
use peer_api_types::{Mount, MountType, ServiceSpec};
use peer_compose::{Stack, clean};
use peer_model::spec::STATELESS_LABEL;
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
    pub sources: Vec<Sources>,
    /// The mounted folders with local data, which no image may get. They have no symbolic links.
    pub data: Vec<PathBuf>,
}

/// A mount of sources that the service's image provides.
pub struct Sources {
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
    /// True if the mount's source is an absolute path, as after the expansion of `${PWD}`.
    is_absolute: bool,
}

/// A mounted path, and what it becomes.
struct ProjectPath {
    /// The path as a Compose file could give it.
    relative: String,
    /// The absolute path, without symbolic links.
    real: PathBuf,
    /// What the path holds on this machine, such as a file or a folder that Git ignores.
    local: Local,
    kind: Kind,
    /// The mounts of this path. There is at least one.
    uses: Vec<PathMount>,
}

impl ProjectPath {
    /// Returns true if the local files stand for what the tasks write.
    fn has_local_data(&self) -> bool {
        match self.kind {
            Kind::Content => false,
            // Git's files are no local data, such as a README.
            Kind::Data => matches!(self.local, Local::Ignored | Local::Unknown),
            Kind::HostPath(_) => self.local == Local::Ignored,
        }
    }

    /// Returns an error about this path.
    fn error(&self, error: CliError) -> CliError {
        error.about(&escape(&self.relative))
    }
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
    let mut errors = Vec::new();
    for (path, uses) in replacer.find_uses()? {
        match replacer.classify(&path, uses) {
            Ok(path) => paths.extend(path),
            Err(error) => errors.push(error),
        }
    }
    refuse_all(errors)?;

    let mut errors = Vec::new();
    for path in &paths {
        let replaced = match &path.kind {
            // Content and data both need `paths`, because one mounted path can be inside another.
            Kind::Content => replacer.replace_content(path, &paths),
            Kind::Data => replacer.replace_data(path, &paths),
            Kind::HostPath(source) => {
                replacer.keep_host_path(path, source);
                Ok(())
            }
        };
        errors.extend(replaced.err().map(|error| path.error(error)));

        if path.has_local_data() {
            replacer.result.data.push(path.real.clone());
        }
    }
    refuse_all(errors)?;

    // The remaining bind mounts are paths on the nodes. `~` expands to the home directory of the
    // user who deploys, so a mount such as `~/data` keeps the path with which it was deployed.
    for home in keep_deployed_homes(replacer.stack, project, deployed) {
        let text = format!(
            "stays the path {} on the node",
            escape(&home.deployed_source)
        );
        replacer.add_line(&home.spelling, &text);
    }
    // Avoid replacing tasks only to add the option that creates a mount's directory. This compares
    // whole mounts, so it must follow the step above, which restores their sources.
    keep_deployed_host_mounts(replacer.stack, deployed);

    // Services that share a volume must run on one node, so they get a common label (a volume
    // group). This must follow `replace_data`, which turns paths into volumes.
    label_volume_groups(replacer.stack);
    Ok(replacer.result)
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

/// The state of [`replace_paths`].
struct Replacer<'a> {
    stack: &'a mut Stack,
    project: &'a Project,
    deployed: &'a DeployedMounts,
    result: Paths,
}

impl Replacer<'_> {
    /// Returns the bind mounts of each path of the project.
    fn find_uses(&self) -> Result<BTreeMap<PathBuf, Vec<PathMount>>, CliError> {
        let mut uses: BTreeMap<PathBuf, Vec<PathMount>> = BTreeMap::new();

        for (index, service) in self.stack.services.iter().enumerate() {
            for mount in mounts_of(&service.spec) {
                let Some(source) = bind_source(mount) else {
                    continue;
                };
                let target = mount.target.clone().unwrap_or_default();
                let Some(mut path) = self.local_path(source, &target, service.spec.image()) else {
                    continue;
                };

                // An environment gets its own file in place of `.env`.
                let written = clean(&self.stack.dir.join(source));
                let own = self.stack.selection.own_file(&written).map_err(|error| {
                    let key = format!("services.{}.volumes", service.short_name);
                    CliError::new(format!("{key}: {error}")).hint(error.hint())
                })?;
                if let Some(name) = own.file_name().filter(|_| own != written) {
                    path.set_file_name(name);
                }

                uses.entry(path).or_default().push(PathMount {
                    service: index,
                    target,
                    is_writable: mount.read_only != Some(true),
                    is_absolute: Path::new(source).is_absolute(),
                });
            }
        }

        Ok(uses)
    }

    /// Returns the path on this machine that a mount's `source` stands for, or `None` if it is a
    /// path on the nodes.
    ///
    /// Besides the project's own paths, this includes the build context of `image`, and a path that
    /// its Dockerfile copies to `target`. As a path on the node, such a mount would hide the
    /// image's files behind an empty directory.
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
            if self.has_whole_context(&real, &mount) {
                self.use_image(&relative, &mount);
            } else {
                uses.push(mount);
            }
        }
        if uses.is_empty() {
            return Ok(None);
        }

        let local = Local::of(&real, self.project.git.as_ref());
        let ignored = match local {
            Local::Tracked => self.ignored_parts(&real, &uses),
            _ => Vec::new(),
        };
        let facts = Facts {
            path,
            local,
            deployed: self.deployed_as(&relative, &uses),
            is_writable: uses.iter().any(|mount| mount.is_writable),
            is_absolute: uses.iter().all(|mount| mount.is_absolute),
            // The `.dockerignore` decides about the ignored files of the project's own folder.
            has_ignored_part: !ignored.is_empty() && !self.project.dir.starts_with(&real),
        };

        let kind = facts.classify().map_err(|doubt| {
            self.doubt_error(&Undecided {
                doubt,
                relative: &relative,
                real: &real,
                uses: &uses,
                ignored: &ignored,
            })
        })?;

        Ok(Some(ProjectPath {
            local,
            relative,
            real,
            kind,
            uses,
        }))
    }

    /// Returns true if the folder `real` is the build context of the mount's service, or contains it,
    /// and the image is built from those files.
    fn has_whole_context(&self, real: &Path, mount: &PathMount) -> bool {
        let context = self.project.contexts.get(self.image_of(mount));
        context.is_some_and(|it| it.dir.starts_with(real) && it.dockerfile.may_read_context())
    }

    /// Returns true if the service's image has the folder `real` at the target of `mount`.
    fn is_in_image(&self, real: &Path, mount: &PathMount) -> bool {
        let context = self.project.contexts.get(self.image_of(mount));
        real.is_dir() && context.is_some_and(|it| it.copies_to(real, Path::new(&mount.target)))
    }

    /// Returns the paths in the folder `real` that Git ignores, and that a task would look for there.
    fn ignored_parts(&self, real: &Path, uses: &[PathMount]) -> Vec<PathBuf> {
        if uses.iter().all(|mount| self.is_in_image(real, mount)) {
            return Vec::new();
        }
        let git = self.project.git.as_ref();
        let covered = self.covered_paths(real, uses);

        let mut paths = self.project.ignored_paths(real);
        paths.retain(|path| !self.project.environments.is_foreign(path, git));
        paths.retain(|path| !covered.iter().any(|outer| path.starts_with(outer)));
        paths
    }

    /// Returns the paths in the folder `real` that no task sees through its `uses`, because each of
    /// those services has another mount in their place.
    fn covered_paths(&self, real: &Path, uses: &[PathMount]) -> BTreeSet<PathBuf> {
        let mut by_mount = Vec::new();

        for mount in uses.iter().filter(|mount| !self.is_in_image(real, mount)) {
            let others = mounts_of(&self.stack.services[mount.service].spec).iter();
            let targets = others.filter_map(|other| other.target.as_deref().map(Path::new));
            let inner = targets.filter_map(|target| target.strip_prefix(&mount.target).ok());

            let below = inner.filter(|rest| *rest != Path::new(""));
            by_mount.push(BTreeSet::from_iter(below.map(|rest| real.join(rest))));
        }

        let common = by_mount.into_iter().reduce(|all, next| &all & &next);
        common.unwrap_or_default()
    }

    /// Returns what a path is in the deployed stack.
    fn deployed_as(&self, relative: &str, uses: &[PathMount]) -> Deployed {
        let volume = self.volume_name(relative);
        let is_volume = |mount: &Mount| mount.source.as_ref() == Some(&volume);

        // A deployed service writes to the path's volume, but every new mount of the path has
        // `:ro`.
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

    /// Gives a mount of sources the files of the image, and records that in the plan.
    fn use_image(&mut self, relative: &str, mount: &PathMount) {
        let service = &self.stack.services[mount.service];
        let name = service.short_name.clone();
        let labels = service.spec.labels.as_ref();
        let label = labels.and_then(|labels| labels.get(STATELESS_LABEL));
        let may_lose_writes = mount.is_writable && label.is_some_and(|value| value == "true");

        // The agent fills a read-only anonymous volume from the image of each task.
        let protection = Mount {
            kind: Some(MountType::Volume),
            target: Some(mount.target.clone()),
            read_only: Some(true),
            ..Mount::default()
        };
        self.replace(mount, (!may_lose_writes).then_some(protection));
        self.result.sources.push(Sources {
            service: mount.service,
            image: self.image_of(mount).to_owned(),
            target: mount.target.clone(),
        });

        let access = match (may_lose_writes, mount.is_writable) {
            (true, _) => "; it is stateless, so its writes are not kept",
            (false, true) => " and read-only; a folder that it writes to needs a volume or a tmpfs",
            (false, false) => " and read-only",
        };
        let text = format!("sources of {name}, from its image{access}");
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
