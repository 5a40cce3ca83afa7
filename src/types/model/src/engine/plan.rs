//! The description of a container that an engine must create.
//!
//! An *anonymous volume* has no name in the spec. If its service keeps it, it gets a lasting name
//! from [`crate::volumes::names`], so that the next task mounts the same data.

use crate::ids::{ServiceId, TaskId};
use crate::secrets::{ResolvedFile, ResolvedNetwork};
use crate::spec::template::TemplateContext;
use crate::spec::{Mount, MountKind, PublishedPort, TaskSpec};
use crate::volumes::names::{anonymous_volume, clean_path, is_anonymous_volume, is_temporary_path};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// Everything an engine needs to create a task's container.
#[derive(Debug, Clone, PartialEq)]
pub struct ContainerPlan {
    /// Container name: `service.slot.task`, followed by `.attempt` for a restart. The name is
    /// deterministic, which makes creation idempotent.
    pub name: String,
    /// The task's service.
    pub service: ServiceId,
    /// The task that the container belongs to.
    pub task: TaskId,
    /// Attempt number of the task, starting at 0.
    pub attempt: u32,
    /// Container labels from the spec, plus Swarm's `com.docker.swarm.*` labels and the `peer.*`
    /// labels.
    pub labels: BTreeMap<String, String>,
    /// The task's spec.
    pub spec: Arc<TaskSpec>,
    /// Hostname with templates expanded. With `None`, the engine chooses it.
    pub hostname: Option<String>,
    /// Environment as `KEY=value` entries, with templates expanded.
    pub env: Vec<String>,
    /// Whether standard input closes when the first attached client ends its input.
    pub stdin_once: bool,
    /// Whether [`ContainerPlan::name_anonymous_volumes`] has an effect.
    pub keeps_anonymous_volumes: bool,
    /// Host-mode ports to bind on this node.
    pub host_ports: Vec<PublishedPort>,
    /// Secret and config files, with their content.
    pub files: Vec<ResolvedFile>,
    /// Networks to attach. If empty, the container uses the engine's default network.
    pub networks: Vec<ResolvedNetwork>,
    /// Hostnames on the container's overlays that the engine's resolver must leave to the router.
    /// The engine would answer with any local container, whatever its stack.
    pub hidden_hostnames: BTreeSet<String>,
    /// Values for expanding the templates in `files`.
    pub context: TemplateContext,
}

impl ContainerPlan {
    /// Returns the volume names of the volumes and host directories that the container may write
    /// to, sorted.
    pub fn written_volumes(&self) -> Vec<String> {
        let mounts = self.spec.container.mounts.iter();
        let names: BTreeSet<String> = mounts
            .filter(|mount| !mount.read_only)
            .filter_map(Mount::volume_name)
            .collect();
        names.into_iter().collect()
    }

    /// Gives the anonymous volumes their lasting names, if the service keeps them. `image_volumes`
    /// are the paths that the image declares as volumes.
    pub fn name_anonymous_volumes(&mut self, image_volumes: &[String]) {
        if !self.keeps_anonymous_volumes {
            return;
        }
        let mounts = &mut Arc::make_mut(&mut self.spec).container.mounts;

        for path in image_volumes {
            let is_covered = mounts.iter().any(|mount| mount.is_at(path));
            if !is_covered && !is_temporary_path(path) {
                mounts.push(Mount {
                    kind: MountKind::Volume,
                    source: None,
                    target: clean_path(path),
                    read_only: false,
                    options: BTreeMap::new(),
                });
            }
        }

        for mount in mounts {
            if mount.is_anonymous_data() {
                mount.source = Some(anonymous_volume(&self.context.service_name, &mount.target));
            }
        }
    }

    /// Returns [`super::ObservedContainer::anonymous_volumes`] for an engine that has only the
    /// plan.
    pub fn anonymous_volumes(&self) -> Vec<String> {
        let mounts = self.spec.container.mounts.iter();
        let paths: BTreeSet<String> = mounts
            .filter(|mount| mount.kind == MountKind::Volume && !mount.read_only)
            .filter(|mount| mount.source.as_deref().is_none_or(is_anonymous_volume))
            .map(|mount| clean_path(&mount.target))
            .collect();
        paths.into_iter().collect()
    }
}
