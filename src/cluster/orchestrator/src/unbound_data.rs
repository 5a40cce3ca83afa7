//! Data that exists under one name on several nodes.
//!
//! A binding names only one node, so it cannot describe such data. There are two cases. Services
//! whose constraints keep them apart can mount the same host path. An existing service can have
//! replicas that write to one name on several nodes, although the leader refuses a change that
//! introduces this. In both, each slot stays on the node where it last ran.
//!
//! - A *copy* is the data under such a name on one node. The copies are independent of each other.
//! - A binding lists a service as *separate* if the service uses another copy than the bound one.
//! - A [claim](crate::volumes) *binds* the volume only if the task writes to it. It is *spread* if
//!   the replicas that share it already run on several nodes.
//!
//! Invariant: a new binding stops no task that has already written to its own copy.

use super::{ServiceReconciler, TaskFilter};
use peer_model::ids::{NodeId, ServiceId};
use peer_model::spec::{Mode, ServiceSpec, VolumeClaim};
use peer_model::tasks::{Slot, Task};
use peer_model::volumes::VolumeBinding;
use peer_model::volumes::names::are_nested;
use peer_scheduler::are_kept_apart;
use std::collections::BTreeSet;

/// The place of a slot's data that has no binding.
pub(super) struct UnboundData {
    /// A volume's name or a host path.
    pub source: String,
    /// The member on which the slot last ran.
    pub node: NodeId,
}

impl ServiceReconciler<'_> {
    /// Returns whether a container of the task may have written data.
    pub(super) fn has_run(&self, task: &Task) -> bool {
        let status = self.input.records.status(task);
        status.is_some_and(|status| status.has_run())
    }

    /// Returns the unbound data that the task needs, if an earlier task of its slot has left some.
    pub(super) fn unbound_data_of(&self, task: &Task) -> Option<UnboundData> {
        let spec = self.specs.get(&self.target_revision())?;
        if !matches!(spec.mode, Mode::Replicated(_)) || !spec.has_local_data() {
            return None;
        }

        // Either the spec shows that the data can have no binding, or a binding exists but lists
        // this service as separate.
        let source = match spec.unbound_data() {
            Some(source) => source.to_owned(),
            None => self.separate_volume(task)?,
        };

        let history = self.tasks.in_slot(task.slot);
        let last = history
            .filter(|other| self.has_run(other))
            .max_by_key(|other| (other.desired.is_live(), other.created))?;
        let node = last.node.filter(|node| self.is_member(*node))?;
        Some(UnboundData { source, node })
    }

    /// Returns a volume that the task writes to, and whose binding does not apply to its service.
    fn separate_volume(&self, task: &Task) -> Option<String> {
        // `claims` omits exactly the volumes whose binding lists the service as separate.
        let applicable = self.claims(task);
        let mut all = self.slot_volumes(task).into_iter();
        let separate = all.find(|claim| claim.binds() && !applicable.contains(claim))?;
        Some(separate.name)
    }

    /// Returns whether the task's service must become separate. `task` is not on the node of
    /// `binding`.
    pub(super) fn is_separate(
        &self,
        task: &Task,
        claim: &VolumeClaim,
        binding: &VolumeBinding,
    ) -> bool {
        // A reader has written nothing, so its next task follows the binding.
        // It is separate only if constraints keep it away from the bound copy (`is_kept_from`).
        let has_written = claim.binds() && self.runs_on_own_copy(task, claim, binding);
        has_written || self.is_kept_from(task, binding)
    }

    /// Returns whether a task that is not on the node of `binding` may keep running there.
    pub(super) fn runs_on_own_copy(
        &self,
        task: &Task,
        claim: &VolumeClaim,
        binding: &VolumeBinding,
    ) -> bool {
        if !self.has_run(task) || task.node.is_none_or(|node| self.is_down(node)) {
            return false;
        }

        // Replicas that run on several nodes were not placed by a binding, so they have their own
        // copies. The exception is a volume that is still unused: they are then readers that
        // started before its first writer.
        let has_own_copy = !binding.is_unused && self.is_spread(claim);
        has_own_copy || self.is_kept_from(task, binding)
    }

    /// Returns whether the replicas that have this claim in common run on several nodes.
    pub(super) fn is_spread(&self, claim: &VolumeClaim) -> bool {
        let spec = self.specs.get(&self.target_revision());
        let has_replicas = spec.is_some_and(|spec| matches!(spec.mode, Mode::Replicated(2..)));
        // An exclusive claim has one writer, so replicas do not share it.
        if claim.is_exclusive() || !has_replicas {
            return false;
        }

        let mut nodes = self
            .input
            .records
            .tasks(TaskFilter::Service(self.service.id))
            .filter(|task| task.desired.is_live() && self.has_run(task))
            .filter_map(|task| task.node)
            .filter(|node| !self.is_down(*node));

        // There are several nodes if any differs from the first.
        let first = nodes.next();
        nodes.any(|node| Some(node) != first)
    }

    /// Returns the services that have a live task which has run on `volume` on another node than
    /// `node`. This visits all services, so it is only for a volume that was used before its
    /// binding.
    pub(super) fn services_with_other_copy(
        &self,
        volume: &str,
        node: NodeId,
    ) -> BTreeSet<ServiceId> {
        let mut services = BTreeSet::new();
        for (task, claims) in self.placed_tasks_with_mounts() {
            let is_elsewhere = task.node.is_some_and(|other| {
                other != node && !self.is_down(other) && !self.is_drained(other)
            });
            let uses_volume = claims
                .iter()
                .any(|claim| claim.name == volume || are_nested(&claim.name, volume));

            if is_elsewhere && uses_volume && self.has_run(task) {
                services.insert(task.service);
            }
        }

        services
    }

    /// Returns whether placement constraints keep `task` away from the bound copy. That is the case
    /// if a service writes to that copy, and no node satisfies the constraints of both that service
    /// and `task`.
    fn is_kept_from(&self, task: &Task, binding: &VolumeBinding) -> bool {
        // This slot has had a task on the bound node, so the bound copy is its own data. It must
        // wait until an operator moves the volume, and must not start with another copy.
        let mut history = self.tasks.in_slot(task.slot);
        if history.any(|other| other.node == Some(binding.node)) {
            return false;
        }

        // Constraints that no node satisfies may be a mistake, so they are no reason for a separate
        // copy.
        let Some(spec) = self.specs.get(&task.revision) else {
            return false;
        };
        if !self.nodes.values().any(|node| node.satisfies_all(spec)) {
            return false;
        }

        self.writers_of(binding, task.slot)
            .into_iter()
            .any(|writer| are_kept_apart(spec, writer, self.nodes))
    }

    /// Returns the services that may run on a volume's node, and write to the volume in `slot`.
    fn writers_of(&self, binding: &VolumeBinding, slot: Slot) -> Vec<&ServiceSpec> {
        let mut writers = Vec::new();
        let Some(node) = self.nodes.get(&binding.node) else {
            return writers;
        };

        for service in self.input.records.services() {
            // Only the internal job of a pre-start hook or a one-off command has an `owner`. It has
            // the constraints that this service had when the job ran, which may be outdated.
            if service.owner.is_some() {
                continue;
            }

            let Some(spec) = self.specs.get(&service.current) else {
                continue;
            };
            if spec.task.container.mounts.is_empty() || !node.satisfies_all(spec) {
                continue;
            }

            let claims = spec.volume_claims(spec, service.public_id(), slot);
            if claims
                .iter()
                .any(|claim| claim.binds() && claim.name == binding.name)
            {
                writers.push(spec.as_ref());
            }
        }

        writers
    }
}
