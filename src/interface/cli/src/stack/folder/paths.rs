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
//!
//! This file finds and classifies the paths. `replace` then rewrites their mounts, and `checks`
//! refuses what would lose data. The *plan* is the list of changes that the deploy prints.

mod checks;
mod host_mounts;
mod replace;

use super::classify::{Deployed, Facts, Kind, Local};
use super::content::{Content, Version};
use super::files::resolve;
use super::leaks::PrivatePaths;
use super::project::{Project, stable_name};
use crate::error::CliError;
use crate::stack::volumes::label_volume_groups;
use host_mounts::{keep_deployed_homes, keep_deployed_host_mounts};
use peer_api_types::{Mount, MountType, ServiceSpec};
use peer_compose::Stack;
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
    /// What the path is in the stack that already runs.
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
            // Content and data both need `paths`, because one mounted path can be inside another.
            Kind::Content => replacer.replace_content(path, &paths),
            Kind::Data => replacer.replace_data(path, &paths),
            Kind::HostPath(source) => {
                replacer.keep_host_path(path, source);
                Ok(())
            }
        }
        .map_err(|error| path.error(error))?;
    }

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

        // A mount of the service's whole build context, or of a folder above it, is a mount of
        // sources.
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
