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

use super::soft_state::SoftState;
use super::{Change, ServiceReconciler};
use peer_model::ids::{NodeId, TaskId};
use peer_model::injected_bugs::{Bug, is_injected};
use peer_model::node::{Availability, EngineState, Liveness};
use peer_model::record::RevisionId;
use peer_model::spec::VolumeClaim;
use peer_model::task::{DesiredState, Slot, Task};
use peer_model::volume::{VOLUME_STOP_REASON, VolumeBinding, VolumeHold, waiting_reason};
use peer_scheduler::{NodeInfo, Scheduler, UnsuitableNode};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

/// A binding as the leader sees it.
#[derive(Debug, Clone)]
pub struct VolumeState {
    /// The current version.
    pub binding: VolumeBinding,
    /// True if this leader has seen the version committed.
    pub is_committed: bool,
}

/// The bindings during one plan, including the changes made so far.
pub(super) struct VolumeTable {
    states: BTreeMap<String, VolumeState>,
    changed: BTreeSet<String>,
    /// The volumes whose commitment a task is waiting for.
    awaited: BTreeSet<String>,
}

impl VolumeTable {
    /// Creates the table, and ends the holds whose coordinating agent is no longer running.
    pub fn new(states: &[VolumeState], nodes: &BTreeMap<NodeId, NodeInfo>) -> Self {
        let by_name = states.iter().map(|state| (state.binding.name.clone(), state.clone())).collect();
        let mut table = Self { states: by_name, changed: BTreeSet::new(), awaited: BTreeSet::new() };
        let is_abandoned = |hold: VolumeHold| {
            nodes.get(&hold.node).is_none_or(|node| {
                node.spec.removed || node.liveness > Liveness::Suspect || node.description.boot_id != hold.boot_id
            })
        };
        for VolumeState { binding, .. } in states.iter().filter(|state| state.binding.hold.is_some_and(is_abandoned)) {
            table.bind(&binding.name, binding.node);
        }
        table
    }

    fn get(&self, claim: &VolumeClaim) -> Option<&VolumeState> {
        self.states.get(&claim.name)
    }

    fn bind(&mut self, name: &str, node: NodeId) {
        let binding = VolumeBinding { name: name.to_owned(), node, hold: None, is_automatic: true };
        self.states.insert(name.to_owned(), VolumeState { binding, is_committed: false });
        self.changed.insert(name.to_owned());
    }

    /// Appends the changed bindings to `changes`, and returns the names of the awaited volumes.
    pub fn finish(mut self, changes: &mut Vec<Change>) -> BTreeSet<String> {
        let changed = self.changed.iter().filter_map(|name| self.states.remove(name));
        changes.extend(changed.map(|state| Change::PutVolume(state.binding)));
        self.awaited
    }
}

fn is_working(node: &NodeInfo) -> bool {
    node.liveness == Liveness::Alive && node.description.engine == EngineState::Ready && !node.spec.removed
}

impl ServiceReconciler<'_> {
    pub(super) fn claims(&self, task: &Task) -> Vec<VolumeClaim> {
        let Some(spec) = self.specs.get(&task.revision).filter(|spec| !spec.task.container.mounts.is_empty()) else {
            return Vec::new();
        };
        spec.volume_claims(self.specs.get(&self.target_revision()).unwrap_or(spec), self.service.public_id(), task.slot)
    }

    pub(super) fn needs_volumes(&self, task: &Task) -> bool {
        self.are_needed(&self.claims(task))
    }

    /// Returns true if a task with these claims writes to a volume, or reads one that is bound.
    pub(super) fn are_needed(&self, claims: &[VolumeClaim]) -> bool {
        claims.iter().any(|claim| claim.is_writable || self.volumes.get(claim).is_some())
    }

    /// Returns the binding that determines the task's node, if there is one. The error explains why
    /// the task can run on no node at the moment.
    pub(super) fn binding_of(&self, task: &Task) -> Result<Option<&VolumeBinding>, String> {
        let mut first: Option<&VolumeBinding> = None;
        for state in self.claims(task).iter().filter_map(|claim| self.volumes.get(claim)) {
            let VolumeBinding { name, node, hold, .. } = &state.binding;
            if let Some(hold) = hold {
                return Err(format!("volume {name} is being {}", hold.purpose.participle()));
            }
            if let Some(first) = first.filter(|first| first.node != *node) {
                let (other, here, there) = (&first.name, self.hostname(*node), self.hostname(first.node));
                return Err(format!(
                    "volume {other} is on {there}, but volume {name} is on {here}: run `peer volume move` for one of them"
                ));
            }
            first.get_or_insert(&state.binding);
        }
        Ok(first.filter(|_| !is_injected(Bug::IgnoresVolumeBinding)))
    }

    /// Returns true if the task is assigned to the node that has its data.
    pub(super) fn is_with_data(&self, task: &Task) -> bool {
        let is_member = |node: NodeId| self.nodes.get(&node).is_some_and(|node| !node.spec.removed);
        matches!(self.binding_of(task), Ok(Some(binding)) if task.node == Some(binding.node) && is_member(binding.node))
    }

    /// Returns true if `node` is drained or paused, and a hold stopped the slot's last task there. The
    /// node then accepts the next task, so that a failed move leaves the service running.
    pub(super) fn resumes_after_hold(&self, task: &Task, node: NodeId) -> bool {
        let is_inactive = |info: &NodeInfo| is_working(info) && info.spec.availability != Availability::Active;
        self.nodes.get(&node).is_some_and(is_inactive)
            && self.stopped_by_hold(task.slot).is_some_and(|last| last.node == Some(node))
    }

    /// Returns the slot's last task if it was stopped for its volumes, and its node runs no other task
    /// of the slot.
    fn stopped_by_hold(&self, slot: Slot) -> Option<&Task> {
        let placed = || self.tasks.all().filter(|t| t.slot == slot && t.node.is_some());
        let last = placed().max_by_key(|t| (t.created, t.id)).filter(|last| last.message == VOLUME_STOP_REASON)?;
        placed().all(|t| !t.desired.is_live() && (t.node != last.node || self.is_terminal(t.id))).then_some(last)
    }

    /// Returns the revision for a slot that has no placed task.
    ///
    /// Before a move, an operator may change a constraint so that it excludes the volume's node. If the
    /// move then fails, the slot returns to the revision that ran there, and the update keeps waiting.
    pub(super) fn revision_for_empty_slot(&self, slot: Slot, scheduler: &Scheduler) -> RevisionId {
        let revision = self.revision_for_new_tasks();
        let resumed = || {
            self.specs.values().find(|spec| !spec.task.container.mounts.is_empty())?;
            let last = self.stopped_by_hold(slot).filter(|last| self.is_with_data(last))?;
            let fits = |id| Some(scheduler.check_running_task(last.node?, self.specs.get(&id)?).is_ok());
            (!fits(revision)? && fits(last.revision)?).then_some(last.revision)
        };
        resumed().unwrap_or(revision)
    }

    /// Explains why the node of `binding` cannot run a task.
    pub(super) fn describe_unsuitable(&self, binding: &VolumeBinding, problem: &UnsuitableNode) -> String {
        let (name, hostname) = (&binding.name, self.hostname(binding.node));
        let Some(node) = self.nodes.get(&binding.node).filter(|node| !node.spec.removed) else {
            return format!(
                "volume {name} is on {hostname}, which is no longer in the cluster: run `peer volume release {name}` to start with an empty volume"
            );
        };
        let can_move = node.liveness <= Liveness::Suspect && node.description.engine == EngineState::Ready;
        waiting_reason(name, &hostname, &problem.to_string(), can_move)
    }

    fn hostname(&self, node: NodeId) -> String {
        self.nodes.get(&node).map_or_else(|| node.to_string(), |node| node.description.hostname.clone())
    }

    /// Stops the tasks that may not use their volumes on their node.
    pub(super) fn stop_tasks_without_data(&mut self) {
        let is_displaced = |task: &&Task| {
            let Some(node) = task.node else {
                // The task was created before it had claims, so nothing would delay its start.
                return task.desired == DesiredState::Running && self.needs_volumes(task);
            };
            let is_drained = || self.nodes.get(&node).is_some_and(|n| n.spec.availability == Availability::Drain);
            let is_unusable = |claim: &VolumeClaim| match self.volumes.get(claim) {
                Some(VolumeState { binding, .. }) => {
                    binding.hold.is_some() || binding.node != node && !is_injected(Bug::IgnoresVolumeBinding)
                }
                // The volume was released, and `bind_volumes` does not bind it to this node again.
                None => claim.is_writable && task.desired == DesiredState::Ready && is_drained(),
            };
            !task.is_finished(self.tasks.status(task.id)) && self.claims(task).iter().any(is_unusable)
        };
        for id in self.tasks.live().filter(is_displaced).map(|task| task.id).collect::<Vec<TaskId>>() {
            self.advance_desired_state(id, DesiredState::Shutdown, VOLUME_STOP_REASON);
        }
    }

    /// Binds each unbound volume to the node of the newest task that writes to it.
    ///
    /// An operator releases a volume to get its task off a node that is unavailable or drained, so
    /// such a node gets no new bindings.
    pub(super) fn bind_volumes(&mut self) {
        let is_usable = |node: &NodeInfo| is_working(node) && node.spec.availability != Availability::Drain;
        let mut unbound = Vec::new();
        for task in self.tasks.live().filter(|task| !task.is_finished(self.tasks.status(task.id))) {
            let claims = self.claims(task).into_iter().filter(|c| c.is_writable && self.volumes.get(c).is_none());
            let node = || task.node.filter(|node| self.nodes.get(node).is_some_and(is_usable));
            let newest_first = (task.desired, Reverse(task.created));
            unbound.extend(claims.filter_map(|claim| Some((newest_first, claim.name, node()?))));
        }
        unbound.sort_unstable();
        for (_, name, node) in unbound {
            if !self.volumes.states.contains_key(&name) {
                self.volumes.bind(&name, node);
            }
        }
    }

    /// Returns whether a prepared task may start on its volumes.
    pub(super) fn can_use_volumes(&mut self, task: &Task, soft_state: &SoftState) -> bool {
        if !self.needs_volumes(task) {
            return true;
        }
        let Some(node) = task.node.filter(|node| !self.is_lost(*node, soft_state)) else { return false };
        let claims = self.claims(task);
        let mut is_ready = true;
        for claim in &claims {
            match self.volumes.get(claim) {
                Some(state) if state.is_committed => {}
                None if !claim.is_writable => {}
                _ if is_injected(Bug::StartsBeforeBindingCommitted) => {}
                _ => {
                    self.volumes.awaited.insert(claim.name.clone());
                    is_ready = false;
                }
            }
        }
        let is_stopping = |t: &&Task| !t.desired.is_live() && t.node == Some(node) && !self.is_terminal(t.id);
        let shares_volume = |t: &Task| self.claims(t).iter().any(|c| claims.iter().any(|claim| claim.name == c.name));
        is_ready
            && (is_injected(Bug::SharesVolumeWithStoppingTask)
                || !self.tasks.all().filter(is_stopping).any(shares_volume))
    }

    /// Returns the node on which the slot last had a task, if the task would leave data there.
    pub(super) fn preferred_node(&self, task: &Task) -> Option<NodeId> {
        self.specs.get(&task.revision).filter(|spec| spec.has_local_data())?;
        let earlier = self.tasks.all().filter(|t| t.slot == task.slot && t.id != task.id && t.node.is_some());
        earlier.max_by_key(|t| (Some(t.id) == task.replaces, t.desired.is_live(), t.updated))?.node
    }
}
