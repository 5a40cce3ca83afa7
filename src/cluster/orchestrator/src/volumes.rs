//! Keeps tasks on the nodes that have their data.
//!
//! A task *claims* its named volumes, host directories and anonymous volumes. The first placement
//! binds those volumes to the selected node, and later tasks are placed only there.
//! An operation such as a move puts a *hold* on a binding, which keeps the volume's tasks stopped.
//!
//! A *binding* is the record that names a volume's node. A stored binding is always *committed*: a
//! majority of the voters has it. To *release* a volume is to delete its binding. The
//! [crate's documentation](crate#terms) defines *slot*, *live*, *prepared* and *lost*.
//!
//! A service can have data of its own on another node, under the name of a bound volume. The
//! binding then lists that service as *separate*, and does not apply to it. See
//! [`crate::unbound_data`].
//!
//! # Invariants
//!
//! - A task starts only when its bindings are committed, so every later leader knows where the data
//!   is. Until then, it has the desired state `Ready`. Only its node knows the volumes of its image,
//!   so that node waits for their bindings.
//! - An exclusive writer also waits until the service's earlier tasks on its volumes have ended.
//! - A task with a bound volume keeps its assignment while its node is lost, and resumes when the
//!   node returns.

use super::slot_index::Mark;
use super::soft_state::SoftState;
use super::{Change, ServiceReconciler};
use peer_model::ids::{NodeId, ServiceId, TaskId};
use peer_model::injected_bugs::{Bug, is_injected};
use peer_model::nodes::{Availability, EngineState, Liveness};
use peer_model::probes;
use peer_model::record::RevisionId;
use peer_model::spec::VolumeClaim;
use peer_model::tasks::{DesiredState, Slot, Task, TaskPhase};
use peer_model::time::WallTime;
use peer_model::trust::Role;
use peer_model::volumes::names::is_derived;
use peer_model::volumes::{
    DERIVED_VOLUMES_SINCE, UNSELECTED_CAUSE, UNSELECTED_NODE, VOLUME_STOP_REASON, VolumeBinding,
    VolumeHold, drain_advice, recovery_advice, selection_advice, waiting_reason,
};
use peer_scheduler::{NodeInfo, UnsuitableNode};
use std::cmp::Reverse;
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

/// A task's node as a candidate for an unbound volume. The lowest value gets the binding, and the
/// fields are compared in order.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct BindingCandidate {
    /// A prepared task ranks before a running one.
    desired: DesiredState,
    created: Reverse<WallTime>,
    volume: String,
    node: NodeId,
    task: TaskId,
}

/// Returns whether the agent that coordinates a hold can no longer end it.
fn is_abandoned(hold: VolumeHold, nodes: &BTreeMap<NodeId, NodeInfo>) -> bool {
    let Some(coordinator) = nodes.get(&hold.node) else {
        return true;
    };

    let cannot_write = coordinator.spec.removed || coordinator.role == Some(Role::Worker);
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
    /// A hold that this plan ends lasts until that change is committed. A task that was placed
    /// earlier would be stopped by the next plan, which still reads the hold.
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

    /// Returns true if the task's volumes decide where it runs.
    pub(super) fn needs_volumes(&self, task: &Task) -> bool {
        self.claims(task)
            .iter()
            .any(|claim| claim.binds() || self.binding(&claim.name).is_some())
    }

    /// Returns true if a task with these claims must wait for [`Self::can_use_volumes`].
    pub(super) fn must_wait_for(&self, claims: &[VolumeClaim]) -> bool {
        claims
            .iter()
            .any(|claim| claim.is_exclusive() || !self.is_claim_settled(claim))
    }

    // ---- Placement

    /// Returns the binding that determines the task's node, if there is one. The error explains why
    /// the task can run on no node at the moment.
    pub(super) fn binding_of(&self, task: &Task) -> Result<Option<&VolumeBinding>, String> {
        let mut first: Option<&VolumeBinding> = None;
        for claim in self.claims(task) {
            let Some(binding) = self.binding(&claim.name) else {
                continue;
            };

            if let Some(hold) = binding.stopping_hold() {
                let operation = hold.purpose.participle();
                return Err(format!("volume {} is being {operation}", binding.name));
            }

            match first {
                None => first = Some(binding),
                Some(first) if first.node == binding.node => {}
                Some(first) => return Err(self.describe_split_volumes(first, binding)),
            }
        }

        if is_injected(Bug::IgnoresVolumeBinding) {
            return Ok(None);
        }
        Ok(first)
    }

    /// Explains that two volumes of one task are on different nodes.
    fn describe_split_volumes(&self, first: &VolumeBinding, second: &VolumeBinding) -> String {
        format!(
            "volume {} is on {}, but volume {} is on {}: run `peer volume move` for one of them",
            first.name,
            self.hostname(first.node),
            second.name,
            self.hostname(second.node),
        )
    }

    /// Returns true if the task is assigned to the node that has its data, and that node is still
    /// in the cluster. Returns false while one of its volumes is on hold.
    pub(super) fn is_with_data(&self, task: &Task) -> bool {
        let node = match self.binding_of(task) {
            Ok(Some(binding)) => Some(binding.node).filter(|node| self.is_member(*node)),
            Ok(None) => self.unbound_data_of(task).map(|data| data.node),
            Err(_) => None,
        };
        node.is_some() && node == task.node
    }

    pub(super) fn is_member(&self, node: NodeId) -> bool {
        self.nodes.get(&node).is_some_and(|node| !node.spec.removed)
    }

    /// Returns true if `node` is drained, paused or short of disk space, and a hold stopped the
    /// slot's last task there. The node then accepts the next task, so that a failed move leaves
    /// the service running.
    pub(super) fn resumes_after_hold(&self, task: &Task, node: NodeId) -> bool {
        let Some(info) = self.nodes.get(&node) else {
            return false;
        };
        let refuses_new_tasks =
            info.spec.availability != Availability::Active || info.has_disk_pressure;
        if !is_working(info) || !refuses_new_tasks {
            return false;
        }

        self.stopped_by_hold(task.slot)
            .is_some_and(|last| last.node == Some(node))
    }

    /// Returns the slot's last placed task if it was stopped for its volumes, and the slot can
    /// resume on its node.
    fn stopped_by_hold(&self, slot: Slot) -> Option<&Task> {
        let placed = || self.tasks.in_slot(slot).filter(|task| task.node.is_some());

        let last = placed().max_by_key(|task| (task.created, task.id))?;
        if last.message != VOLUME_STOP_REASON {
            return None;
        }

        // The slot has already resumed.
        if placed().any(|task| task.desired.is_live()) {
            return None;
        }

        // The node may still be running a task of the slot.
        if placed().any(|task| task.node == last.node && !self.is_terminal(task.id)) {
            return None;
        }

        Some(last)
    }

    /// Returns the revision for a slot that has no placed task.
    pub(super) fn revision_for_empty_slot(&self, slot: Slot) -> RevisionId {
        let revision = self.revision_for_new_tasks(slot);
        self.revision_after_move(slot, revision).unwrap_or(revision)
    }

    /// Returns another revision for a slot that resumes after a hold, if `new_revision` cannot run
    /// on the node that has the data.
    ///
    /// Before a move, an operator may change a constraint so that it excludes the volume's node. If
    /// the move then fails, the service runs as before, and the update keeps waiting. If the move
    /// succeeds, the slot is updated, even if the update has paused in the meantime, unless its
    /// pre-start hook has not succeeded.
    fn revision_after_move(&self, slot: Slot, new_revision: RevisionId) -> Option<RevisionId> {
        let last = self.stopped_by_hold(slot)?;
        let node = self.binding_of(last).ok().flatten()?.node;
        let other_revision = if self.is_with_data(last) {
            last.revision
        } else if self.awaits_pre_start() {
            return None;
        } else {
            self.slot_revision(slot)
        };

        let new_spec = self.specs.get(&new_revision)?;
        let other_spec = self.specs.get(&other_revision)?;
        let new_fits = self.scheduler().check_running_task(node, new_spec).is_ok();
        let other_fits = self
            .scheduler()
            .check_running_task(node, other_spec)
            .is_ok();

        (other_fits && !new_fits).then_some(other_revision)
    }

    /// Returns the node on which the slot last had a task, if the task would leave data there.
    pub(super) fn preferred_node(&self, task: &Task) -> Option<NodeId> {
        let spec = self.specs.get(&task.revision)?;
        if !spec.has_local_data() {
            return None;
        }

        // Prefer the replaced task, then any live task, then the one that changed last.
        let latest = self
            .tasks
            .in_slot(task.slot)
            .filter(|other| other.id != task.id && other.node.is_some())
            .max_by_key(|other| {
                let is_replaced = Some(other.id) == task.replaces;
                (is_replaced, other.desired.is_live(), other.updated)
            })?;
        latest.node
    }

    /// Explains why the node of `binding` cannot run a task.
    pub(super) fn describe_unsuitable(
        &self,
        binding: &VolumeBinding,
        problem: &UnsuitableNode,
    ) -> String {
        let name = &binding.name;
        if binding.node == UNSELECTED_NODE {
            let advice = selection_advice(name);
            return format!("volume {name} has no node yet ({UNSELECTED_CAUSE}): {advice}");
        }

        let hostname = self.hostname(binding.node);
        let node = self.nodes.get(&binding.node);
        let Some(node) = node.filter(|node| !node.spec.removed) else {
            let advice = recovery_advice(name);
            return format!(
                "volume {name} is on {hostname}, which is no longer in the cluster: {advice}"
            );
        };

        let can_move =
            node.liveness <= Liveness::Suspect && node.description.engine == EngineState::Ready;
        if can_move && self.is_drained(binding.node) {
            let advice = drain_advice(name, &hostname);
            return format!("volume {name} is on {hostname} ({problem}): {advice}");
        }

        waiting_reason(name, &hostname, &problem.to_string(), can_move)
    }

    /// Returns the node's hostname, or its id if the node is unknown.
    pub(super) fn hostname(&self, node: NodeId) -> String {
        match self.nodes.get(&node) {
            Some(info) => info.description.hostname.clone(),
            None => node.to_string(),
        }
    }

    // ---- Stopping, binding and starting

    /// Stops the tasks that may not use their volumes on their node.
    pub(super) fn stop_tasks_without_data(&mut self) {
        for id in self
            .tasks
            .live_ids_where(|task| self.must_stop_for_volumes(task))
        {
            self.shut_down(id, VOLUME_STOP_REASON);
        }
    }

    fn must_stop_for_volumes(&self, task: &Task) -> bool {
        let Some(node) = task.node else {
            // An unplaced task with the desired state `Running` was created before it had claims.
            // Once placed, it would start without waiting for its bindings.
            return task.desired == DesiredState::Running && self.must_wait_for(&self.claims(task));
        };
        if self.is_finished(task) {
            return false;
        }

        self.claims(task)
            .iter()
            .any(|claim| self.is_unusable(claim, task, node))
    }

    /// Returns whether `task`, which is assigned to `node`, may not use a volume there.
    fn is_unusable(&self, claim: &VolumeClaim, task: &Task, node: NodeId) -> bool {
        let Some(binding) = self.binding(&claim.name) else {
            // The volume was released. A prepared task would wait forever on a drained node,
            // because `bind_volumes` does not bind the volume to that node again.
            let waits_for_binding = claim.binds() && task.desired == DesiredState::Ready;
            return waits_for_binding && self.is_drained(node);
        };

        if binding.stopping_hold().is_some() {
            return true;
        }
        if binding.node == node || is_injected(Bug::IgnoresVolumeBinding) {
            return false;
        }

        // The operator may still select the data that the task runs on.
        let awaits_selection = binding.node == UNSELECTED_NODE && self.has_run(task);
        !awaits_selection && !self.runs_on_own_copy(task, claim, binding)
    }

    /// Binds each unbound volume to the node of the newest task that writes to it.
    pub(super) fn bind_volumes(&mut self) {
        let mut candidates = Vec::new();
        for task in self.tasks.live().filter(|task| !self.is_finished(task)) {
            let Some(node) = task.node else { continue };
            for claim in self.claims(task) {
                let is_unbound = self.binding(&claim.name).is_none();
                if claim.binds() && is_unbound && self.accepts_bindings(node) {
                    candidates.push(BindingCandidate {
                        desired: task.desired,
                        created: Reverse(task.created),
                        volume: claim.name,
                        node,
                        task: task.id,
                    });
                }
            }
        }

        // Only the first candidate for each volume finds it unbound.
        candidates.sort_unstable();
        for candidate in candidates {
            if self.binding(&candidate.volume).is_some() {
                continue;
            }

            let separate = if self.has_run(&self.tasks[candidate.task]) {
                self.services_with_other_copy(&candidate.volume, candidate.node)
            } else {
                BTreeSet::new()
            };
            self.volumes
                .bind(&candidate.volume, candidate.node, separate, self.now.wall);
        }

        self.update_bindings();
    }

    /// Records in the stored bindings what the live tasks show about them.
    fn update_bindings(&mut self) {
        let records = self.input.records;
        let service = self.service.id;

        let tasks: Vec<Task> = self
            .tasks
            .live()
            .filter(|task| !self.slot_volumes(task).is_empty())
            .cloned()
            .collect();
        for task in &tasks {
            for claim in self.slot_volumes(task) {
                // Leave a binding on hold unchanged: the hold's coordinator relies on its version.
                let binding = records.volume(&claim.name);
                let Some(binding) = binding.filter(|binding| binding.hold.is_none()) else {
                    continue;
                };

                // A task on another node may have separate data there.
                if task.node != Some(binding.node) {
                    if binding.applies_to(service) && self.is_separate(task, &claim, binding) {
                        let separate = &mut self.volumes.edit(binding).separate;
                        separate.retain(|other| records.service(*other).is_some());
                        separate.insert(service);
                    }
                    continue;
                }

                // The constraints have changed, and the task mounts the bound volume after all.
                if !binding.applies_to(service) && !self.is_spread(&claim) {
                    self.volumes.edit(binding).separate.remove(&service);
                }

                // Record that the volume has been used. From then on, its node reports the volume
                // if it is missing, even if the node has lost its own record of it.
                let is_running = self.phase(task.id) == TaskPhase::Running;
                if binding.is_unused && is_running && self.can_check_data(binding) {
                    self.volumes.edit(binding).is_unused = false;
                }
            }
        }
    }

    /// Returns whether the agent of the volume's node can find the volume. An older agent would
    /// report a host directory or an anonymous volume as missing.
    fn can_check_data(&self, binding: &VolumeBinding) -> bool {
        let node = self.nodes.get(&binding.node);
        !is_derived(&binding.name)
            || node.is_some_and(|node| node.description.protocol.max >= DERIVED_VOLUMES_SINCE)
    }

    /// Returns whether a volume may be bound to the node.
    ///
    /// An operator releases a volume to get its task off a node that is unavailable or drained, so
    /// such a node gets no new bindings.
    fn accepts_bindings(&self, node: NodeId) -> bool {
        self.nodes.get(&node).is_some_and(is_working) && !self.is_drained(node)
    }

    /// Returns whether a prepared task may start on its volumes. If it must wait for another task,
    /// arranges another visit of its slot.
    pub(super) fn can_use_volumes(&mut self, task: &Task, soft_state: &SoftState) -> bool {
        if !self.needs_volumes(task) {
            return true;
        }
        let Some(node) = task.node else { return false };
        if self.is_lost(node, soft_state) {
            return false;
        }

        // The slot becomes due again when the binding is stored.
        let claims = self.claims(task);
        if !claims.iter().all(|claim| self.is_claim_settled(claim)) {
            return false;
        }

        // The stopping task may be in another slot, so its end would not make this slot due.
        if self.is_used_by_stopping_task(&claims, node) {
            self.index.set(Mark::Blocked, task.slot, true);
            return false;
        }

        true
    }

    /// Returns whether the claimed volume has a committed binding, or needs none.
    fn is_claim_settled(&self, claim: &VolumeClaim) -> bool {
        if is_injected(Bug::StartsBeforeBindingCommitted) {
            return true;
        }

        // A task that only reads a volume does not bind it.
        if self.binding(&claim.name).is_none() {
            return !claim.binds();
        }

        !self.volumes.changed.contains_key(&claim.name)
    }

    /// Returns whether a task of the service that is still stopping on `node` has one of the
    /// exclusive `claims`.
    fn is_used_by_stopping_task(&self, claims: &[VolumeClaim], node: NodeId) -> bool {
        if is_injected(Bug::SharesVolumeWithStoppingTask) {
            return false;
        }

        self.tasks
            .on_node(node)
            .filter(|task| !task.desired.is_live() && !self.is_terminal(task.id))
            .flat_map(|task| self.claims(task))
            .any(|used| {
                claims
                    .iter()
                    .any(|claim| claim.is_exclusive() && claim.name == used.name)
            })
    }
}
