//! Anonymous volumes that pass from each container of a service to the next.
//!
//! Such a volume is created under its [lasting name](peer_model::volumes::names::anonymous_volume).
//! A container can also have one under the engine's random name, from before its service kept them.
//! Docker cannot rename a volume, so it is adopted: its lasting name stands for the random one on
//! this node from then on.
//!
//! The *lasting name* is the same for the successive containers, and is the name that the cluster
//! uses.

use super::{CALL_TIMEOUT, DockerEngine, images, lock, status, to_op_error};
use bollard::models::{ContainerSummary, ContainerSummaryStateEnum, MountPoint};
use bollard::query_parameters::InspectImageOptions;
use peer_model::engine::{ContainerOwner, ContainerPlan, LABEL_TASK, OpError};
use peer_model::ids::TaskId;
use peer_model::spec::MountKind;
use peer_model::volumes::names::{clean_path, is_anonymous_volume};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// The container label with the id of a task, which Swarm and peer both set.
const SWARM_TASK_LABEL: &str = "com.docker.swarm.task.id";

/// The engine's name of each adopted volume, and of each volume in a primary, by its lasting name.
pub(crate) type AdoptedVolumes = BTreeMap<String, String>;

/// The anonymous volumes of a task's latest container that has been started.
pub(crate) struct UsedVolumes {
    /// The random name of each volume that has one, by its path in the container.
    pub by_path: BTreeMap<String, String>,
    pub is_running: bool,
}

impl UsedVolumes {
    fn of(container: &ContainerSummary) -> Self {
        Self {
            by_path: writable_volumes(container.mounts.as_deref())
                .filter(|(_, name)| is_random_name(name))
                .map(|(path, name)| (path, name.to_owned()))
                .collect(),
            is_running: super::volumes::has_process(container),
        }
    }
}

/// Returns true for the random names that the engine gives to anonymous volumes.
pub fn is_random_name(name: &str) -> bool {
    name.len() == 64 && name.bytes().all(|byte| byte.is_ascii_hexdigit())
}

/// Iterates over the writable volumes among `mounts`, each as its path and its name.
fn writable_volumes(mounts: Option<&[MountPoint]>) -> impl Iterator<Item = (String, &str)> {
    let mounts = mounts.unwrap_or_default().iter();
    mounts
        .filter(|mount| mount.rw == Some(true))
        .filter_map(|mount| {
            Some((
                clean_path(mount.destination.as_ref()?),
                mount.name.as_deref()?,
            ))
        })
}

/// Returns the sorted paths at which a container has writable anonymous volumes, under a random or
/// a lasting name.
pub(super) fn paths(mounts: Option<&[MountPoint]>) -> Vec<String> {
    let paths: BTreeSet<String> = writable_volumes(mounts)
        .filter(|(_, name)| is_random_name(name) || is_anonymous_volume(name))
        .map(|(path, _)| path)
        .collect();
    paths.into_iter().collect()
}

impl DockerEngine {
    pub(crate) fn set_adopted_volumes(&self, volumes: AdoptedVolumes) {
        *lock(&self.inner.adopted_volumes) = volumes;
    }

    /// Returns the name under which the engine has a volume.
    pub(crate) fn engine_name(&self, volume: &str) -> String {
        let adopted = lock(&self.inner.adopted_volumes);
        adopted
            .get(volume)
            .map_or(volume, String::as_str)
            .to_owned()
    }

    /// Returns the name under which the cluster knows one of the engine's volumes. Returns `None`
    /// in two cases:
    ///
    /// - The volume has a random name, and was not adopted.
    /// - The volume's name is the lasting name of another volume, which was adopted.
    pub(super) fn lasting_name(&self, engine_name: &str) -> Option<String> {
        let adopted = lock(&self.inner.adopted_volumes);
        if let Some((name, _)) = adopted.iter().find(|(_, other)| *other == engine_name) {
            return Some(name.clone());
        }

        let is_hidden = is_random_name(engine_name) || adopted.contains_key(engine_name);
        (!is_hidden).then(|| engine_name.to_owned())
    }

    /// Returns true if one of `mounts` is an adopted volume, which must outlive its container.
    pub(super) fn has_adopted_volume(&self, mounts: Option<&[MountPoint]>) -> bool {
        writable_volumes(mounts)
            .any(|(_, name)| is_random_name(name) && self.lasting_name(name).is_some())
    }

    /// Gives the volumes that the image of `plan` declares their lasting names.
    pub(super) async fn name_image_volumes(&self, plan: &mut ContainerPlan) -> Result<(), OpError> {
        if !plan.keeps_anonymous_volumes {
            return Ok(());
        }

        // Use the first of the two names that the engine has. An image that did not come from a
        // registry has only its local tag.
        let image = self.resolve_image(&plan.spec.container.image).await;
        let local_tag = images::tag_of_copy(&image);

        for reference in [Some(image), local_tag].into_iter().flatten() {
            match self
                .client(CALL_TIMEOUT)?
                .inspect_image(&reference, None::<InspectImageOptions>)
                .await
            {
                Ok(found) => {
                    let paths = found.config.and_then(|config| config.volumes);
                    plan.name_anonymous_volumes(&paths.unwrap_or_default());
                    return Ok(());
                }
                // Creating the container reports a missing image.
                Err(error) if matches!(status(&error), Some(400 | 404)) => {}
                Err(error) => return Err(to_op_error(&error)),
            }
        }
        Ok(())
    }

    /// Replaces the names of the adopted volumes in `plan` with the engine's.
    pub(super) fn use_engine_names(&self, plan: &mut ContainerPlan) {
        for mount in &mut Arc::make_mut(&mut plan.spec).container.mounts {
            if let (MountKind::Volume, Some(name)) = (mount.kind, &mut mount.source) {
                *name = self.engine_name(name);
            }
        }
    }

    /// Returns the volumes of each running task of Swarm, by the task's id.
    pub(crate) async fn swarm_volumes(&self) -> Result<BTreeMap<String, UsedVolumes>, OpError> {
        let mut by_task = BTreeMap::new();
        for container in self.list_containers(&[("label", SWARM_TASK_LABEL)]).await? {
            let label = |key: &str| container.labels.as_ref()?.get(key);
            let (Some(task), None) = (label(SWARM_TASK_LABEL), label(LABEL_TASK)) else {
                continue;
            };

            let used = UsedVolumes::of(&container);
            if used.is_running {
                by_task.insert(task.clone(), used);
            }
        }
        Ok(by_task)
    }

    /// Returns the volumes that a task has used, or `None` if it has no container that was started.
    pub(crate) async fn used_volumes(
        &self,
        owner: ContainerOwner,
        task: TaskId,
    ) -> Result<Option<UsedVolumes>, OpError> {
        let label = format!("{LABEL_TASK}={task}");
        let containers = self.list_containers(&[("label", &label)]).await?;

        let latest = containers
            .iter()
            .filter(|container| container.state != Some(ContainerSummaryStateEnum::CREATED))
            .filter_map(|container| {
                let label = |key: &str| container.labels.as_ref()?.get(key).map(String::as_str);
                let (_, attempt) = crate::owned_task(owner, label)?;
                Some((attempt, container))
            })
            .max_by_key(|(attempt, _)| *attempt);

        Ok(latest.map(|(_, container)| UsedVolumes::of(container)))
    }
}
