//! The reason why a task waits for the node that has its data.

use crate::machinery::query::Query;
use crate::state::cluster::ClusterState;
use peer_model::ids::NodeId;
use peer_model::nodes::EngineState;
use peer_model::problem::{ConditionKind, NodeProblem, Subject, printable};
use peer_model::tasks::Task;
use peer_model::volumes::{VolumeBinding, unbound_waiting_reason};
use peer_store::Store;

impl Query<'_> {
    /// Returns why a task is not replaced although its node cannot run it: the task stays with the
    /// data of its volume.
    pub(crate) fn data_wait_reason(&self, task: &Task) -> Option<String> {
        let store = &self.cluster.store;
        if !task.desired.is_live() || task.is_finished(store.status_of(task)) {
            return None;
        }

        let claims = self.cluster.specs.claims(task, store);
        let Some(binding) = claims.iter().find_map(|claim| store.volume(&claim.name)) else {
            return self.unbound_wait_reason(task);
        };
        if task.node != Some(binding.node) {
            return None;
        }

        let hostname = store.hostname(binding.node);
        let Some(problem) = self.unavailability(binding.node) else {
            // The node is available, so the task waits only if the node has lost a volume's data.
            let mut bindings = claims.iter().filter_map(|claim| store.volume(&claim.name));
            let loss = bindings.find_map(|binding| data_loss(binding, store))?;
            return Some(printable(&loss.to_condition(&hostname).to_string()));
        };

        // The data cannot be copied while the node or its engine is unavailable.
        let can_move = false;
        Some(binding.waiting_reason(&hostname, problem, can_move))
    }

    /// Like [`Self::data_wait_reason`], for data that has no binding. That includes a *separate*
    /// volume: its name has a binding, but that binding describes the data of other services.
    fn unbound_wait_reason(&self, task: &Task) -> Option<String> {
        let ClusterState { store, specs, .. } = self.cluster;
        let node = task.node?;
        let problem = self.unavailability(node)?;
        let spec = specs.current(task.service, store)?;

        let volumes = specs.slot_volumes(task, store);
        let mut bound = volumes
            .iter()
            .filter(|volume| store.volume(&volume.name).is_some());
        let separate = bound
            .find(|volume| volume.binds())
            .map(|volume| volume.name.as_str());
        let source = spec.unbound_data().or(separate)?;

        let hostname = store.hostname(node);
        Some(unbound_waiting_reason(
            &spec.name, source, &hostname, problem,
        ))
    }

    /// Returns why a node cannot run tasks, if there is a reason.
    pub(crate) fn unavailability(&self, node: NodeId) -> Option<&'static str> {
        unavailability(node, self.cluster)
    }
}

/// Returns why a node cannot run tasks, if there is a reason.
pub fn unavailability(node: NodeId, cluster: &ClusterState) -> Option<&'static str> {
    if !cluster.members.is_present(node) {
        return Some("node down");
    }

    let engine = &cluster.store.description(node)?.engine;
    matches!(engine, EngineState::Unreachable(_)).then_some("engine unreachable")
}

/// Returns the report of a volume's node that it no longer has the data.
pub fn data_loss<'a>(binding: &VolumeBinding, store: &'a Store) -> Option<&'a NodeProblem> {
    let description = store.description(binding.node)?;
    description.problems.iter().find(|problem| {
        problem.kind == ConditionKind::VolumeMissing
            && problem.subject == Some(Subject::volume(&binding.name))
    })
}
