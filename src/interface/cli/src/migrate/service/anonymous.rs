//! Keeps the data in the anonymous volumes of a Swarm service, including an image's `VOLUME`.
//!
//! Swarm deletes such a volume when it stops the task, and no spec shows it. The plan therefore reads
//! the running containers. Before the stop, the agent *adopts* each volume: peer's name for it stands
//! for the engine's random one from then on. A revert mounts the volume by the engine's name.
//!
//! peer keeps anonymous volumes only for a single replica. Any other service that has them is a
//! [problem](crate::migrate) until it declares that they do not matter.

use super::{ServicePlan, mounts};
use crate::migrate::cluster_client::{Inventory, may_have_container};
use crate::migrate::nodes::NodeMap;
use peer_api_types::{AnonymousVolumes, Mount, MountType, ServiceSpec, SwarmVolume, Task};
use peer_model::spec::{self as model, STATELESS_LABEL};
use peer_model::volumes::names::{anonymous_volume, clean_path};
use std::collections::BTreeSet;

impl ServicePlan {
    /// Returns the anonymous volumes of the service's running `tasks`. Makes their mounts anonymous
    /// in the spec for peer, where an earlier revert has named them.
    pub(super) fn find_anonymous_volumes(
        &mut self,
        tasks: &[&Task],
        peer: &Inventory,
        nodes: &NodeMap,
    ) -> Vec<SwarmVolume> {
        // Once the service is stopped, only its journal entry has the paths.
        let found = match self.phase {
            None => self.read_reports(tasks, peer, nodes),
            Some(_) => Vec::new(),
        };

        let paths = found.iter().map(|volume| &volume.path);
        for path in paths.chain(&self.journal.anonymous_paths) {
            let mut mounts = self.spec.container_mut().mounts.iter_mut().flatten();
            if let Some(mount) = mounts.find(|mount| is_at(mount, path)) {
                mount.source = None;
            }
        }
        found
    }

    fn read_reports(
        &mut self,
        tasks: &[&Task],
        peer: &Inventory,
        nodes: &NodeMap,
    ) -> Vec<SwarmVolume> {
        let mut found = Vec::new();
        let mut failures = BTreeSet::new();
        for task in tasks.iter().filter(|task| may_have_container(task)) {
            // A machine without a ready agent is a problem of the whole plan.
            let machine = nodes.by_swarm_id(&task.node_id);
            match machine.and_then(|machine| peer.anonymous_volumes.get(&machine.peer.id)) {
                Some(Ok(report)) => found.extend(self.volumes_of(task, report).cloned()),
                Some(Err(error)) => {
                    failures.insert(format!(
                        "the agent on {} cannot list its anonymous volumes ({error}): upgrade or \
                         repair that agent",
                        nodes.hostname(&task.node_id)
                    ));
                }
                None => {}
            }
        }

        self.problems.extend(failures);
        found
    }

    /// Iterates over the volumes of `task` in `report`, except those that the operator has named.
    fn volumes_of<'a>(
        &'a self,
        task: &'a Task,
        report: &'a AnonymousVolumes,
    ) -> impl Iterator<Item = &'a SwarmVolume> {
        report.of_swarm.iter().filter(move |volume| {
            let mount = mounts(&self.original).find(|mount| is_at(mount, &volume.path));
            let source = mount.and_then(|mount| mount.source.as_deref());
            let adopted = report
                .engine_names
                .get(&anonymous_volume(&self.name, &volume.path));

            let is_anonymous = source.is_none_or(str::is_empty) || adopted == Some(&volume.name);
            volume.task_id == task.id && is_anonymous
        })
    }

    /// Plans the adoption of the volumes that were `found`, or reports why their data is not kept.
    pub(super) fn keep_anonymous_volumes(
        &mut self,
        parsed: &model::ServiceSpec,
        found: Vec<SwarmVolume>,
    ) {
        let mut reported = BTreeSet::new();
        for volume in found {
            let path = volume.path.clone();
            if !reported.insert(path.clone()) {
                continue;
            }

            if parsed.is_labelled_stateless() || !parsed.has_anonymous_data_at(&path) {
                self.differences
                    .push(format!("the anonymous volume at {path} starts empty"));
            } else if parsed.keeps_anonymous_volumes() {
                self.journal.anonymous_paths.push(path);
                self.adoptions.push(volume);
            } else {
                self.problems.push(format!(
                    "Swarm would delete the anonymous volumes at {path}, which peer keeps only for \
                     a single replica: copy what you need with docker cp, and run docker service \
                     update --mount-add dst={path},volume-label={STATELESS_LABEL}=true {}",
                    self.name
                ));
            }
        }
    }

    /// Returns peer's names of the anonymous volumes that the service keeps.
    pub(super) fn anonymous_names(&self) -> Vec<String> {
        let paths = self.journal.anonymous_paths.iter();
        Vec::from_iter(paths.map(|path| anonymous_volume(&self.name, path)))
    }
}

/// Makes Swarm's `spec` mount the volume `engine_name` at `path`, in place of a new anonymous one.
pub fn mount_by_name(spec: &mut ServiceSpec, path: &str, engine_name: &str) {
    let source = Some(engine_name.to_owned());
    let mounts = spec.container_mut().mounts.get_or_insert_default();

    match mounts.iter_mut().find(|mount| is_at(mount, path)) {
        Some(mount) => mount.source = source,
        None => mounts.push(Mount {
            kind: Some(MountType::Volume),
            source,
            target: Some(path.to_owned()),
            ..Mount::default()
        }),
    }
}

fn is_at(mount: &Mount, path: &str) -> bool {
    clean_path(mount.target.as_deref().unwrap_or_default()) == path
}
