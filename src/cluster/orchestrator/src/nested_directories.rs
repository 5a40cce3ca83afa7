//! Keeps services together if one mounts a host directory inside that of another.
//!
//! `/srv/media` and `/srv/media/films` have one binding each, but they are one set of files. A task
//! therefore also follows the bindings of the directories above and below its own.
//!
//! A task *follows* a binding by running on the node that it names.

use super::{ServiceReconciler, TaskFilter};
use peer_model::ids::NodeId;
use peer_model::spec::{VolumeAccess, VolumeClaim};
use peer_model::tasks::Task;
use peer_model::volumes::VolumeBinding;
use peer_model::volumes::names::{are_nested, directory_of, is_inside};

impl ServiceReconciler<'_> {
    /// Adds the bound directories above and below the host directories among `claims`.
    pub(super) fn add_nested_directories(&self, claims: &mut Vec<VolumeClaim>) {
        let mut nested = Vec::new();
        for claim in directories(claims) {
            nested.extend(self.nested_bindings(claim));
        }

        for binding in nested {
            if claims.iter().all(|claim| claim.name != binding.name) {
                claims.push(VolumeClaim {
                    name: binding.name.clone(),
                    access: VolumeAccess::Follower,
                    has_device: false,
                });
            }
        }
    }

    /// Returns the bindings of the directories above and below `claim` that a task must follow.
    fn nested_bindings(&self, claim: &VolumeClaim) -> Vec<&VolumeBinding> {
        let (mut above, below): (Vec<_>, Vec<_>) = self
            .all_bindings()
            .filter(|binding| are_nested(&binding.name, &claim.name))
            .partition(|binding| is_inside(&claim.name, &binding.name));

        // A writer (`binds`) keeps the directories below its own on one node. A reader does not, so
        // it can follow them only if they already are on one node.
        let are_on_one_node = below.iter().all(|binding| binding.node == below[0].node);
        if claim.binds() || are_on_one_node {
            above.extend(below);
        }
        above
    }

    /// Returns the node of a task that writes above or below a host directory of `task`. Its
    /// binding may not be committed yet.
    pub(super) fn node_of_nested_writer(&self, task: &Task) -> Option<NodeId> {
        let claims = self.claims(task);
        let unbound = directories(&claims).filter(|claim| self.binding(&claim.name).is_none());
        let names = Vec::from_iter(unbound.map(|claim| &claim.name));
        if names.is_empty() {
            return None;
        }

        let is_nested = |claim: &VolumeClaim| {
            claim.binds() && names.iter().any(|name| are_nested(name, &claim.name))
        };
        let mut users = self.placed_tasks_with_mounts();
        let (writer, _) = users.find(|(_, claims)| claims.iter().any(is_nested))?;
        writer.node
    }

    /// Returns the tasks that should run and have a node, of all services with mounts. Each comes
    /// with the claims of its service's current spec, even if the task runs an older one.
    pub(super) fn placed_tasks_with_mounts(
        &self,
    ) -> impl Iterator<Item = (&Task, Vec<VolumeClaim>)> {
        let records = self.input.records;
        let services = records.services().filter_map(|service| {
            let spec = self.specs.get(&service.current)?;
            (!spec.task.container.mounts.is_empty()).then_some((service, spec))
        });

        services.flat_map(move |(service, spec)| {
            let tasks = records.tasks(TaskFilter::Service(service.id));
            tasks
                .filter(|task| task.desired.is_live() && task.node.is_some())
                .map(move |task| {
                    (
                        task,
                        spec.volume_claims(spec, service.public_id(), task.slot),
                    )
                })
        })
    }
}

/// Returns those `claims` that are for host directories.
fn directories(claims: &[VolumeClaim]) -> impl Iterator<Item = &VolumeClaim> {
    claims
        .iter()
        .filter(|claim| directory_of(&claim.name).is_some())
}
