//! Keeps tasks on the nodes that have their data.
//!
//! A task *claims* the node-local volumes that belong to its slot alone. The first placement binds
//! those volumes to the selected node, and later tasks are placed only there.
//!
//! # Invariants
//!
//! - A task with claims is created with the desired state `Ready`. It starts only when its bindings
//!   are committed, so every later leader knows where the data is.
//! - It also waits until the service's earlier tasks on those volumes have ended.
//! - It keeps its assignment while its node is lost, and resumes when the node returns.

use super::slot_index::Mark;
use super::soft_state::SoftState;
use super::{Change, ServiceReconciler};
use peer_model::ids::{NodeId, TaskId};
use peer_model::injected_bugs::{Bug, is_injected};
use peer_model::node::{Availability, EngineState, Liveness};
use peer_model::record::RevisionId;
use peer_model::spec::VolumeClaim;
use peer_model::task::{DesiredState, Slot, Task};
use peer_model::trust::Role;
use peer_model::volume::{VOLUME_STOP_REASON, VolumeBinding, VolumeHold, waiting_reason};
use peer_scheduler::{NodeInfo, UnsuitableNode};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// How often the leader repeats its request for the commitment of a binding.
const COMMIT_RETRY_INTERVAL: Duration = Duration::from_millis(400);

/// The decisions about volumes during one plan.
pub(super) struct VolumeTable {
    /// The new versions of bindings.
    changed: BTreeMap<String, VolumeBinding>,
    /// The volumes whose commitment a task is waiting for.
    awaited: BTreeSet<String>,
}

impl VolumeTable {
    /// Creates the table, and ends those holds of `bindings` whose coordinating agent is no longer
    /// running, or was demoted and cannot write.
    pub fn new<'a>(
        bindings: impl Iterator<Item = &'a VolumeBinding>,
        nodes: &BTreeMap<NodeId, NodeInfo>,
    ) -> Self {
        let mut table = Self {
            changed: BTreeMap::new(),
            awaited: BTreeSet::new(),
        };
        let is_abandoned = |hold: VolumeHold| {
            nodes.get(&hold.node).is_none_or(|node| {
                let cannot_write = node.spec.removed || node.role == Some(Role::Worker);
                cannot_write
                    || node.liveness > Liveness::Suspect
                    || node.description.boot_id != hold.boot_id
            })
        };
        for binding in bindings.filter(|binding| binding.hold.is_some_and(is_abandoned)) {
            table.bind(&binding.name, binding.node);
        }
        table
    }

    fn bind(&mut self, name: &str, node: NodeId) {
        let binding = VolumeBinding {
            name: name.to_owned(),
            node,
            hold: None,
            is_automatic: true,
        };
        self.changed.insert(name.to_owned(), binding);
    }

    /// Appends the changed bindings to `changes`, and returns the names of the awaited volumes.
    pub fn finish(self, changes: &mut Vec<Change>) -> BTreeSet<String> {
        changes.extend(self.changed.into_values().map(Change::PutVolume));
        self.awaited
    }
}

fn is_working(node: &NodeInfo) -> bool {
    node.liveness == Liveness::Alive
        && node.description.engine == EngineState::Ready
        && !node.spec.removed
}

impl ServiceReconciler<'_> {
    /// Returns a volume's binding, including the changes of this plan.
    fn binding(&self, name: &str) -> Option<&VolumeBinding> {
        self.volumes
            .changed
            .get(name)
            .or_else(|| self.input.records.volume(name))
    }

    /// Records which volumes the loaded slots depend on.
    pub(super) fn index_volumes(&mut self) {
        for task in self.tasks.all() {
            for claim in self.claims(task) {
                self.index
                    .volumes
                    .entry(claim.name)
                    .or_default()
                    .insert(task.slot);
            }
        }
    }

    pub(super) fn claims(&self, task: &Task) -> Vec<VolumeClaim> {
        let Some(spec) = self
            .specs
            .get(&task.revision)
            .filter(|spec| !spec.task.container.mounts.is_empty())
        else {
            return Vec::new();
        };
        spec.volume_claims(
            self.specs.get(&self.target_revision()).unwrap_or(spec),
            self.service.public_id(),
            task.slot,
        )
    }

    pub(super) fn needs_volumes(&self, task: &Task) -> bool {
        self.are_needed(&self.claims(task))
    }

    /// Returns true if a task with these claims writes to a volume, or reads one that is bound.
    pub(super) fn are_needed(&self, claims: &[VolumeClaim]) -> bool {
        claims
            .iter()
            .any(|claim| claim.is_writable || self.binding(&claim.name).is_some())
    }

    /// Returns the binding that determines the task's node, if there is one. The error explains why
    /// the task can run on no node at the moment.
    pub(super) fn binding_of(&self, task: &Task) -> Result<Option<&VolumeBinding>, String> {
        let mut first: Option<&VolumeBinding> = None;
        for binding in self
            .claims(task)
            .iter()
            .filter_map(|claim| self.binding(&claim.name))
        {
            let VolumeBinding {
                name, node, hold, ..
            } = binding;
            if let Some(hold) = hold {
                return Err(format!(
                    "volume {name} is being {}",
                    hold.purpose.participle()
                ));
            }
            if let Some(first) = first.filter(|first| first.node != *node) {
                let (other, here, there) =
                    (&first.name, self.hostname(*node), self.hostname(first.node));
                return Err(format!(
                    "volume {other} is on {there}, but volume {name} is on {here}: run `peer volume move` for one of them"
                ));
            }
            first.get_or_insert(binding);
        }
        Ok(first.filter(|_| !is_injected(Bug::IgnoresVolumeBinding)))
    }

    /// Returns true if the task is assigned to the node that has its data.
    pub(super) fn is_with_data(&self, task: &Task) -> bool {
        let is_member = |node: NodeId| self.nodes.get(&node).is_some_and(|node| !node.spec.removed);
        matches!(self.binding_of(task), Ok(Some(binding)) if task.node == Some(binding.node) && is_member(binding.node))
    }

    /// Returns true if `node` is drained, paused or short of disk space, and a hold stopped the slot's
    /// last task there. The node then accepts the next task, so that a failed move leaves the service
    /// running.
    pub(super) fn resumes_after_hold(&self, task: &Task, node: NodeId) -> bool {
        let is_inactive = |info: &NodeInfo| {
            is_working(info)
                && (info.spec.availability != Availability::Active || info.has_disk_pressure)
        };
        self.nodes.get(&node).is_some_and(is_inactive)
            && self
                .stopped_by_hold(task.slot)
                .is_some_and(|last| last.node == Some(node))
    }

    /// Returns the slot's last task if it was stopped for its volumes, and its node runs no other task
    /// of the slot.
    fn stopped_by_hold(&self, slot: Slot) -> Option<&Task> {
        let placed = || self.tasks.in_slot(slot).filter(|t| t.node.is_some());
        let last = placed()
            .max_by_key(|t| (t.created, t.id))
            .filter(|last| last.message == VOLUME_STOP_REASON)?;
        placed()
            .all(|t| !t.desired.is_live() && (t.node != last.node || self.is_terminal(t.id)))
            .then_some(last)
    }

    /// Returns the revision for a slot that has no placed task.
    ///
    /// Before a move, an operator may change a constraint so that it excludes the volume's node. If the
    /// move then fails, the slot returns to the revision that ran there, and the update keeps waiting.
    pub(super) fn revision_for_empty_slot(&self, slot: Slot) -> RevisionId {
        let revision = self.revision_for_new_tasks(slot);
        let resumed = || {
            let last = self
                .stopped_by_hold(slot)
                .filter(|last| self.is_with_data(last))?;
            let fits = |id| {
                Some(
                    self.scheduler()
                        .check_running_task(last.node?, self.specs.get(&id)?)
                        .is_ok(),
                )
            };
            (!fits(revision)? && fits(last.revision)?).then_some(last.revision)
        };
        resumed().unwrap_or(revision)
    }

    /// Explains why the node of `binding` cannot run a task.
    pub(super) fn describe_unsuitable(
        &self,
        binding: &VolumeBinding,
        problem: &UnsuitableNode,
    ) -> String {
        let (name, hostname) = (&binding.name, self.hostname(binding.node));
        let Some(node) = self
            .nodes
            .get(&binding.node)
            .filter(|node| !node.spec.removed)
        else {
            return format!(
                "volume {name} is on {hostname}, which is no longer in the cluster: run `peer volume move --no-copy {name} NODE` if a node has the data, `peer volume import --replace --node NODE {name} FILE` to load an archive, or `peer volume release {name}` to start with an empty volume"
            );
        };
        let can_move =
            node.liveness <= Liveness::Suspect && node.description.engine == EngineState::Ready;
        waiting_reason(name, &hostname, &problem.to_string(), can_move)
    }

    pub(super) fn hostname(&self, node: NodeId) -> String {
        self.nodes.get(&node).map_or_else(
            || node.to_string(),
            |node| node.description.hostname.clone(),
        )
    }

    /// Stops the tasks that may not use their volumes on their node.
    pub(super) fn stop_tasks_without_data(&mut self) {
        let is_displaced = |task: &&Task| {
            let Some(node) = task.node else {
                // The task was created before it had claims, so nothing would delay its start.
                return task.desired == DesiredState::Running && self.needs_volumes(task);
            };
            let is_drained = || {
                self.nodes
                    .get(&node)
                    .is_some_and(|n| n.spec.availability == Availability::Drain)
            };
            let is_unusable = |claim: &VolumeClaim| match self.binding(&claim.name) {
                Some(binding) => {
                    binding.hold.is_some()
                        || binding.node != node && !is_injected(Bug::IgnoresVolumeBinding)
                }
                // The volume was released, and `bind_volumes` does not bind it to this node again.
                None => claim.is_writable && task.desired == DesiredState::Ready && is_drained(),
            };
            !task.is_finished(self.tasks.status(task.id))
                && self.claims(task).iter().any(is_unusable)
        };
        for id in self
            .tasks
            .live()
            .filter(is_displaced)
            .map(|task| task.id)
            .collect::<Vec<TaskId>>()
        {
            self.advance_desired_state(id, DesiredState::Shutdown, VOLUME_STOP_REASON);
        }
    }

    /// Binds each unbound volume to the node of the newest task that writes to it.
    ///
    /// An operator releases a volume to get its task off a node that is unavailable or drained, so
    /// such a node gets no new bindings.
    pub(super) fn bind_volumes(&mut self) {
        let is_usable =
            |node: &NodeInfo| is_working(node) && node.spec.availability != Availability::Drain;
        let mut unbound = Vec::new();
        for task in self
            .tasks
            .live()
            .filter(|task| !task.is_finished(self.tasks.status(task.id)))
        {
            let claims = self
                .claims(task)
                .into_iter()
                .filter(|c| c.is_writable && self.binding(&c.name).is_none());
            let node = || {
                task.node
                    .filter(|node| self.nodes.get(node).is_some_and(is_usable))
            };
            let newest_first = (task.desired, Reverse(task.created));
            unbound.extend(claims.filter_map(|claim| Some((newest_first, claim.name, node()?))));
        }
        unbound.sort_unstable();
        for (_, name, node) in unbound {
            if self.binding(&name).is_none() {
                self.volumes.bind(&name, node);
            }
        }
    }

    /// Returns whether a prepared task may start on its volumes.
    pub(super) fn can_use_volumes(&mut self, task: &Task, soft_state: &SoftState) -> bool {
        if !self.needs_volumes(task) {
            return true;
        }
        let Some(node) = task.node.filter(|node| !self.is_lost(*node, soft_state)) else {
            return false;
        };
        let claims = self.claims(task);
        let mut is_ready = true;
        for claim in &claims {
            let is_committed = || {
                !self.volumes.changed.contains_key(&claim.name)
                    && (self.input.is_binding_committed)(&claim.name)
            };
            match self.binding(&claim.name) {
                Some(_) if is_committed() => {}
                None if !claim.is_writable => {}
                _ if is_injected(Bug::StartsBeforeBindingCommitted) => {}
                _ => {
                    self.volumes.awaited.insert(claim.name.clone());
                    self.wake_at(task.slot, self.now.mono + COMMIT_RETRY_INTERVAL);
                    is_ready = false;
                }
            }
        }
        let is_stopping = |t: &&Task| !t.desired.is_live() && !self.is_terminal(t.id);
        let shares_volume = |t: &Task| {
            self.claims(t)
                .iter()
                .any(|c| claims.iter().any(|claim| claim.name == c.name))
        };
        let is_shared = is_ready
            && !is_injected(Bug::SharesVolumeWithStoppingTask)
            && self
                .tasks
                .on_node(node)
                .filter(is_stopping)
                .any(shares_volume);
        if is_shared {
            self.index.set(Mark::Blocked, task.slot, true);
        }
        is_ready && !is_shared
    }

    /// Returns the node on which the slot last had a task, if the task would leave data there.
    pub(super) fn preferred_node(&self, task: &Task) -> Option<NodeId> {
        self.specs
            .get(&task.revision)
            .filter(|spec| spec.has_local_data())?;
        let earlier = self
            .tasks
            .in_slot(task.slot)
            .filter(|t| t.id != task.id && t.node.is_some());
        earlier
            .max_by_key(|t| (Some(t.id) == task.replaces, t.desired.is_live(), t.updated))?
            .node
    }
}
