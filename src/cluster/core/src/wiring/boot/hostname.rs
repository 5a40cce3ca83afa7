//! The warning for a node that starts with another hostname than in its previous run.

use crate::Core;
use crate::state::cluster::ClusterState;
use peer_model::spec::{Constraint, NodeAttribute};

impl Core {
    /// Logs that this node has a new name, and which services have a constraint on the `old` one.
    pub(super) fn warn_about_new_hostname(&mut self, old: &str) {
        let ClusterState { store, specs, .. } = &self.cluster;
        let names_old = |constraint: &Constraint| {
            constraint.attribute == NodeAttribute::Hostname
                && constraint.value.eq_ignore_ascii_case(old)
        };

        let mut services = Vec::new();
        for service in store.services() {
            if service.owner.is_none()
                && let Some(spec) = specs.get(service.current)
                && spec.task.placement.constraints.iter().any(names_old)
            {
                services.push(service.name.as_str());
            }
        }

        let new = &self.description.get().hostname;
        let mut warning = format!("this node's name has changed from {old} to {new}");
        if !services.is_empty() {
            warning += &format!(
                ", but the constraints of these services still have the old name: {}",
                services.join(", ")
            );
        }
        self.outbox.warn(format!(
            "{warning}; to keep the old name, start with --hostname {old}"
        ));
    }
}
