//! Places the services of a volume group on one node.
//!
//! A service that mounts the volumes of two others can run only if both are on the same node. A
//! deploy creates that service last, when the other two are already placed. It therefore gives all
//! three the same *volume group* label. The label only guides the first placement: a task whose
//! data is already on a node stays with that data.

use super::{ServiceReconciler, TaskFilter};
use peer_model::ids::NodeId;
use peer_model::spec::{ServiceSpec, VOLUME_GROUP_LABEL};

impl ServiceReconciler<'_> {
    /// Returns the nodes that have data of the group of `spec`, and then those that have its tasks.
    /// The bindings of such a task may not be committed yet.
    pub(super) fn nodes_of_volume_group(&self, spec: &ServiceSpec) -> Vec<NodeId> {
        let Some(group) = spec.labels.get(VOLUME_GROUP_LABEL) else {
            return Vec::new();
        };

        let records = self.input.records;
        let mut with_data = Vec::new();
        let mut with_tasks = Vec::new();
        for service in records.services() {
            let Some(member) = self.specs.get(&service.current) else {
                continue;
            };
            if member.labels.get(VOLUME_GROUP_LABEL) != Some(group) {
                continue;
            }

            for claim in member.plain_claims() {
                with_data.extend(self.binding(&claim.name).map(|binding| binding.node));
            }

            let tasks = records.tasks(TaskFilter::Service(service.id));
            let live = tasks.filter(|task| task.desired.is_live());
            with_tasks.extend(live.filter_map(|task| task.node));
        }

        with_data.extend(with_tasks);
        with_data
    }
}
