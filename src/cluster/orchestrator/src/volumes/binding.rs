//! Creation and update of bindings. They follow from the nodes on which the tasks are placed.
//!
//! [`crate::volumes`] describes claims, and [`crate::unbound_data`] separate services.

use super::is_working;
use crate::ServiceReconciler;
use peer_model::ids::{NodeId, TaskId};
use peer_model::spec::VolumeClaim;
use peer_model::tasks::{DesiredState, Task, TaskPhase};
use peer_model::time::WallTime;
use peer_model::volumes::names::{anonymous_volume, is_anonymous_volume, is_derived};
use peer_model::volumes::{DERIVED_VOLUMES_SINCE, VolumeBinding};
use std::cmp::Reverse;
use std::collections::BTreeSet;

/// A task's node as a candidate for an unbound volume. The lowest value gets the binding, and the
/// fields are compared in order.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct BindingCandidate {
    /// A task that waits to start (`Ready`) ranks before a running one.
    desired: DesiredState,
    created: Reverse<WallTime>,
    volume: String,
    node: NodeId,
    task: TaskId,
}

impl ServiceReconciler<'_> {
    /// Binds each unbound volume to the node of the newest task that writes to it.
    pub(crate) fn bind_volumes(&mut self) {
        let mut candidates = Vec::new();
        for task in self.tasks.live().filter(|task| !self.is_finished(task)) {
            let Some(node) = task.node else { continue };
            for claim in self.claims(task) {
                let is_unbound = self.binding(&claim.name).is_none();
                // `binds` is false for a task that only reads the volume, or whose writes do not
                // matter.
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

            // If the volume was in use before its binding, other services may have their own data
            // under this name on other nodes.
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

    /// Returns whether a volume may be bound to the node.
    ///
    /// An operator unbinds a volume to get its task off a node that is unavailable or drained, so
    /// such a node gets no new bindings.
    fn accepts_bindings(&self, node: NodeId) -> bool {
        self.nodes.get(&node).is_some_and(is_working) && !self.is_drained(node)
    }

    /// Records in the stored bindings what the live tasks show about them.
    fn update_bindings(&mut self) {
        let records = self.input.records;

        // Unlike `claims`, `slot_volumes` includes the volumes for which the service is separate.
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

                if task.node == Some(binding.node) {
                    self.record_task_on_bound_node(task, &claim, binding);
                } else {
                    self.record_task_on_other_node(task, &claim, binding);
                }
            }
        }
    }

    /// Lists the service as separate in `binding` if the task has data of its own on its node.
    fn record_task_on_other_node(
        &mut self,
        task: &Task,
        claim: &VolumeClaim,
        binding: &VolumeBinding,
    ) {
        let records = self.input.records;
        let service = self.service.id;

        // `applies_to` is true while the service is not yet listed as separate.
        if binding.applies_to(service) && self.is_separate(task, claim, binding) {
            let separate = &mut self.volumes.edit(binding).separate;
            separate.retain(|other| records.service(*other).is_some());
            separate.insert(service);
        }
    }

    /// Updates `binding` for a task that is on the node of the volume.
    fn record_task_on_bound_node(
        &mut self,
        task: &Task,
        claim: &VolumeClaim,
        binding: &VolumeBinding,
    ) {
        let service = self.service.id;

        // The service is listed as separate, but its constraints have changed, and the task mounts
        // the bound volume after all. It stays separate while its replicas run on several nodes.
        if !binding.applies_to(service) && !self.is_spread(claim) {
            self.volumes.edit(binding).separate.remove(&service);
        }

        // Record that the volume has been used. From then on, its node reports the volume if it is
        // missing, even if the node has lost its own record of it.
        if binding.is_unused && self.runs_on(task, &binding.name) && self.can_check_data(binding) {
            self.volumes.edit(binding).is_unused = false;
        }
    }

    /// Returns whether `task` runs with a `volume` that it claims. It also claims the anonymous volume
    /// of an image whose task was rejected, but does not mount that.
    fn runs_on(&self, task: &Task, volume: &str) -> bool {
        if self.phase(task.id) != TaskPhase::Running {
            return false;
        }
        if !is_anonymous_volume(volume) {
            return true;
        }

        let status = self.tasks.status(task.id);
        let Some((status, spec)) = status.zip(self.specs.get(&task.revision)) else {
            return false;
        };
        let mut paths = status.anonymous_volumes.iter();
        paths.any(|path| anonymous_volume(&spec.name, path) == volume)
    }

    /// Returns whether the agent of the volume's node can find the volume. An older agent would
    /// report a host directory or an anonymous volume as missing.
    fn can_check_data(&self, binding: &VolumeBinding) -> bool {
        let node = self.nodes.get(&binding.node);
        // A derived name stands for a host directory or an anonymous volume.
        !is_derived(&binding.name)
            || node.is_some_and(|node| node.description.protocol.max >= DERIVED_VOLUMES_SINCE)
    }
}
