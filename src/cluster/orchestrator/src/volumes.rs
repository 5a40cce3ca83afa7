//! Keeps tasks on the nodes that have their data.
//!
//! A task *claims* its named volumes, host directories and anonymous volumes. Its first placement
//! creates a binding to the selected node for each one that it writes to. Later tasks are placed
//! only there. A stored binding is always committed. An operation such as a move puts a hold on a
//! binding, which keeps the volume's tasks stopped.
//!
//! A service can have data of its own on another node, under the name of a bound volume. The
//! binding then lists that service as [separate](crate::unbound_data), and does not apply to it.
//!
//! This module looks up claims and bindings. `placement` derives a task's node from them, `binding`
//! creates and updates the bindings, and `access` stops tasks or lets them start.
//!
//! An *exclusive writer* must be the only task of its service that writes to the volume.
//!
//! # Invariants
//!
//! - A task starts only when its bindings are committed, so every later leader knows where the data
//!   is. Until then, it has the desired state `Ready`. Only its node knows the volumes of its image,
//!   so that node waits for their bindings.
//! - An exclusive writer also waits until the service's earlier tasks on its volumes have ended.
//! - A task with a bound volume keeps its assignment while its node is lost, and resumes when the
//!   node returns.

mod access;
mod binding;
mod placement;

use super::{Change, ServiceReconciler};
use peer_model::ids::{NodeId, ServiceId};
use peer_model::nodes::{EngineState, Liveness};
use peer_model::probes;
use peer_model::problem::ConditionKind;
use peer_model::spec::{ServiceSpec, VolumeClaim};
use peer_model::tasks::Task;
use peer_model::time::WallTime;
use peer_model::trust::Role;
use peer_model::volumes::{VolumeBinding, VolumeHold};
use peer_scheduler::NodeInfo;
use std::collections::{BTreeMap, BTreeSet};

/// The decisions about volumes during one plan.
pub(super) struct VolumeTable {
    /// The new versions of bindings.
    changed: BTreeMap<String, VolumeBinding>,
}

impl VolumeTable {
    /// Creates the table, and ends the abandoned holds of `bindings`.
    pub fn new<'a>(
        bindings: impl Iterator<Item = &'a VolumeBinding>,
        nodes: &BTreeMap<NodeId, NodeInfo>,
    ) -> Self {
        let mut table = Self {
            changed: BTreeMap::new(),
        };

        for binding in bindings {
            if binding.hold.is_some_and(|hold| is_abandoned(hold, nodes)) {
                table.edit(binding).hold = None;
            }
        }

        table
    }

    /// Binds a volume to `node`, without a hold.
    fn bind(&mut self, name: &str, node: NodeId, separate: BTreeSet<ServiceId>, now: WallTime) {
        let binding = VolumeBinding {
            name: name.to_owned(),
            node,
            hold: None,
            is_unused: true,
            since: now,
            separate,
            replication: None,
        };
        self.changed.insert(name.to_owned(), binding);
    }

    /// Returns the new version of a stored binding, for a change.
    fn edit(&mut self, stored: &VolumeBinding) -> &mut VolumeBinding {
        let entry = self.changed.entry(stored.name.clone());
        entry.or_insert_with(|| stored.clone())
    }

    /// Appends the changed bindings to `changes`.
    pub fn finish(self, changes: &mut Vec<Change>) {
        changes.extend(self.changed.into_values().map(Change::PutVolume));
    }
}

/// Returns whether the agent that coordinates a hold can no longer end it.
fn is_abandoned(hold: VolumeHold, nodes: &BTreeMap<NodeId, NodeInfo>) -> bool {
    let Some(coordinator) = nodes.get(&hold.node) else {
        return true;
    };

    // A worker may write only its own records, so it cannot change a binding.
    let cannot_write = coordinator.spec.removed || coordinator.role == Some(Role::Worker);
    // Liveness is ordered from best to worst. A node that is only suspected keeps its hold.
    let has_stopped = coordinator.liveness > Liveness::Suspect;
    let has_restarted = coordinator.description.boot_id != hold.boot_id;
    if coordinator.role == Some(Role::Worker) && !has_stopped && !has_restarted {
        probes::hit("the hold of a demoted node was ended");
    }

    cannot_write || has_stopped || has_restarted
}

/// Returns whether the node is able to run containers, whatever its availability.
fn is_working(node: &NodeInfo) -> bool {
    node.liveness == Liveness::Alive
        && node.description.engine == EngineState::Ready
        && !node.spec.removed
}

impl ServiceReconciler<'_> {
    /// Returns a volume's stored binding, or else the one that this plan has created.
    ///
    /// The stored binding wins over this plan's changes to it. A hold that this plan ends therefore
    /// lasts until that change is committed. Otherwise this plan could place a task, and the next
    /// plan, which still reads the stored hold, would stop it again.
    pub(super) fn binding(&self, name: &str) -> Option<&VolumeBinding> {
        let stored = self.input.records.volume(name);
        stored.or_else(|| self.volumes.changed.get(name))
    }

    /// Returns the [`Self::binding`] of every bound volume.
    pub(super) fn all_bindings(&self) -> impl Iterator<Item = &VolumeBinding> {
        let records = self.input.records;
        let changed = self.volumes.changed.values();
        let created = changed.filter(|binding| records.volume(&binding.name).is_none());
        records.volumes().chain(created)
    }

    /// Records which volumes the loaded slots depend on.
    pub(super) fn index_volumes(&mut self) {
        for task in self.tasks.all() {
            for claim in self.slot_volumes(task) {
                self.index
                    .volumes
                    .entry(claim.name)
                    .or_default()
                    .insert(task.slot);
            }
        }
    }

    /// Returns the volumes whose binding determines the task's node.
    pub(super) fn claims(&self, task: &Task) -> Vec<VolumeClaim> {
        let mut claims = self.slot_volumes(task);
        claims.retain(|claim| {
            let binding = self.binding(&claim.name);
            binding.is_none_or(|binding| binding.applies_to(task.service))
        });
        claims
    }

    /// Returns all claims of a task of this service. Unlike [`Self::claims`], it includes those
    /// whose binding lists the service as separate.
    pub(super) fn slot_volumes(&self, task: &Task) -> Vec<VolumeClaim> {
        let Some(task_spec) = self.specs.get(&task.revision) else {
            return Vec::new();
        };
        let target_spec = self.specs.get(&self.target_revision()).unwrap_or(task_spec);
        let status = self.tasks.status(task.id);

        let mut claims = task_spec.all_claims(
            target_spec,
            self.service.public_id(),
            task.slot,
            self.input.records.bindings(),
            status.map_or(&[], |status| &status.anonymous_volumes),
        );
        self.add_nested_directories(&mut claims);
        claims
    }

    /// Describes the failed conversion that has left a volume of `task` in other storage than `spec`
    /// requests, if there is one.
    pub(super) fn failed_conversion(&self, task: &Task, spec: &ServiceSpec) -> Option<String> {
        let node = self.nodes.get(&task.node?)?;

        for problem in &node.description.problems {
            if problem.kind != ConditionKind::StandbyConversionFailed {
                continue;
            }
            let name = &problem.subject.as_ref()?.name;

            let has_standby = self.binding(name)?.replication.is_some();
            let claims = self.claims(task);
            let is_written = claims
                .iter()
                .any(|claim| claim.binds() && claim.name == *name);
            if is_written && has_standby != spec.standby().is_some() {
                return Some(format!("volume {name}: {}", problem.cause));
            }
        }
        None
    }

    /// Returns true if the task's volumes decide where it runs.
    pub(super) fn needs_volumes(&self, task: &Task) -> bool {
        self.claims(task)
            .iter()
            // A writer creates a binding. A reader only follows one that exists.
            .any(|claim| claim.binds() || self.binding(&claim.name).is_some())
    }
}
