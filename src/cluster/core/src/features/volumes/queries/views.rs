//! The list of bound volumes, each with the services and tasks that use it.

use crate::features::volumes::standby::queries::StandbyView;
use crate::machinery::query::Query;
use crate::state::cluster::ClusterState;
use peer_model::backups::BackupStatus;
use peer_model::backups::Target;
use peer_model::ids::TaskId;
use peer_model::record::Hlc;
use peer_model::record::Key;
use peer_model::tasks::{Slot, Task, TaskPhase};
use peer_model::volumes::{UNSELECTED_NODE, VolumeBinding};
use std::collections::{BTreeMap, BTreeSet};

/// A bound volume and its users.
#[derive(Debug, Clone)]
pub struct VolumeView {
    /// The binding's record.
    pub binding: VolumeBinding,
    /// The binding's `Version.Index`.
    pub index: Hlc,
    /// The hostname of the node that has the data.
    pub hostname: String,
    /// True if that node is a member that is not down, and its engine is reachable.
    pub is_available: bool,
    /// True if that node reports that it no longer has the data.
    pub is_missing: bool,
    /// The names of the services whose tasks claim the volume, or would claim it if scaled up.
    pub services: BTreeSet<String>,
    /// The assigned tasks that claim the volume and have not finished. A copy may begin once the
    /// volume's own node has received the *hold*, which stops them, and lists no such task.
    pub tasks: Vec<TaskId>,
    /// The name of a job that runs on the volume, and whose restart policy allows no further start.
    pub uninterruptible_job: Option<String>,
    /// The state of the backups, if the volume has a schedule or has had a backup.
    pub backup: Option<BackupStatus>,
    /// The standby, if the binding has a [`VolumeBinding::replication`].
    pub standby: Option<StandbyView>,
}

impl Query<'_> {
    /// Returns all bound volumes, sorted by name.
    pub fn volumes(&self) -> Vec<VolumeView> {
        let mut views: BTreeMap<&str, VolumeView> = self
            .cluster
            .store
            .volumes()
            .map(|binding| (binding.name.as_str(), self.volume_view(binding)))
            .collect();

        // Finding the users visits all tasks, which a cluster without bindings can skip.
        if !views.is_empty() {
            self.add_claims_of_tasks(&mut views);
            self.add_claims_of_services(&mut views);
        }

        for (name, standby) in self.standby_views() {
            if let Some(view) = views.get_mut(name.as_str()) {
                view.standby = Some(standby);
            }
        }
        views.into_values().collect()
    }

    /// Returns a volume's view without its users.
    fn volume_view(&self, binding: &VolumeBinding) -> VolumeView {
        VolumeView {
            binding: binding.clone(),
            index: self.index(&Key::Volume(binding.name.clone())),
            hostname: match binding.node {
                // An operator must still select the node that has the data.
                UNSELECTED_NODE => String::new(),
                node => self.cluster.store.hostname(node),
            },
            is_available: self.unavailability(binding.node).is_none(),
            is_missing: super::data_loss(binding, &self.cluster.store).is_some(),
            services: BTreeSet::new(),
            tasks: Vec::new(),
            uninterruptible_job: None,
            standby: None,
            backup: self
                .cluster
                .store
                .backup_status(&Target::Volume(binding.name.clone()))
                .cloned(),
        }
    }

    /// Adds the unfinished tasks, and their services, to the volumes that they claim.
    fn add_claims_of_tasks(&self, views: &mut BTreeMap<&str, VolumeView>) {
        let ClusterState { store, specs, .. } = self.cluster;
        for task in store.tasks() {
            if task.is_finished(store.status_of(task)) {
                continue;
            }

            for claim in specs.claims(task, store) {
                let Some(view) = views.get_mut(claim.name.as_str()) else {
                    continue;
                };

                // Only a task on the volume's own node can write to the data.
                if task.node == Some(view.binding.node) {
                    view.tasks.push(task.id);
                }

                let Some(service) = store.service(task.service) else {
                    continue;
                };

                // The internal job of a pre-start hook or a one-off command uses the volume on
                // behalf of its owner, the service for which it runs.
                let owner = service.owner.and_then(|owner| store.service(owner));
                view.services.insert(owner.unwrap_or(service).name.clone());

                if view.is_available && self.is_last_attempt_of_job(task) {
                    view.uninterruptible_job = Some(service.name.clone());
                }
            }
        }
    }

    /// Returns true for a job's task that has started, and that must not start again.
    fn is_last_attempt_of_job(&self, task: &Task) -> bool {
        let ClusterState { store, specs, .. } = self.cluster;
        let is_job = specs
            .get(task.revision)
            .is_some_and(|spec| spec.mode.is_job());
        let has_started = store
            .status_of(task)
            .is_some_and(|status| status.phase >= TaskPhase::Starting);

        is_job && has_started && self.is_irreplaceable(task)
    }

    /// Adds each service to the volumes that its first replica claims, even if it has no task.
    fn add_claims_of_services(&self, views: &mut BTreeMap<&str, VolumeView>) {
        let ClusterState { store, specs, .. } = self.cluster;
        for service in store.listed_services() {
            let Some(spec) = specs.get(service.current) else {
                continue;
            };

            for claim in spec.claims_of_slot(service.public_id(), Slot::Replica(1), store) {
                // A service can have a separate volume of the same name, with other data.
                if let Some(view) = views.get_mut(claim.name.as_str())
                    && view.binding.applies_to(service.id)
                {
                    view.services.insert(service.name.clone());
                }
            }
        }
    }
}
