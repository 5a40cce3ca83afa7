//! Lookups in the store that several components share.

use peer_model::ids::NodeId;
use peer_model::limits;
use peer_model::node::{NodeDescription, NodeSpec};
use peer_model::record::{Key, RevisionId, Term, Value};
use peer_model::service::Service;
use peer_model::task::Task;
use peer_model::time::WallTime;
use peer_store::Store;

/// Typed lookups in a [`Store`].
pub trait StoreExt {
    /// Returns the operator's settings for a node, or the defaults if there is no record.
    fn node_spec(&self, node: NodeId) -> NodeSpec;

    /// Returns a node's description, if its record has arrived.
    fn description(&self, node: NodeId) -> Option<&NodeDescription>;

    /// Returns a node's hostname, or its id if the hostname is unknown.
    fn hostname(&self, node: NodeId) -> String;

    /// Returns the tasks that are assigned to a node.
    fn tasks_on(&self, node: NodeId) -> impl Iterator<Item = &Task>;

    /// Returns how many finished tasks each slot keeps.
    fn task_history(&self) -> usize;

    /// Returns the revision that the service should run: the target of an automatic rollback, or
    /// else the operator's choice.
    fn effective_revision(&self, service: &Service) -> RevisionId;

    /// Returns when the lease was acquired in `term`. A new leader first rewrites the unchanged
    /// voter set, so that record's timestamp gives the time. Returns `None` if a later change of
    /// the voter set has overwritten the record.
    fn lease_acquired_at(&self, term: Term) -> Option<WallTime>;
}

impl StoreExt for Store {
    fn node_spec(&self, node: NodeId) -> NodeSpec {
        match self.get(&Key::NodeSpec(node)) {
            Some(Value::NodeSpec(node_spec)) => node_spec.clone(),
            _ => NodeSpec::new(node),
        }
    }

    fn description(&self, node: NodeId) -> Option<&NodeDescription> {
        match self.get(&Key::NodeDescription(node)) {
            Some(Value::NodeDescription(description)) => Some(description),
            _ => None,
        }
    }

    fn hostname(&self, node: NodeId) -> String {
        let known = self.description(node).filter(|description| !description.hostname.is_empty());
        known.map_or_else(|| node.to_string(), |description| description.hostname.clone())
    }

    fn tasks_on(&self, node: NodeId) -> impl Iterator<Item = &Task> {
        self.tasks().filter(move |task| task.node == Some(node))
    }

    fn task_history(&self) -> usize {
        match self.get(&Key::TaskHistoryLimit) {
            Some(Value::TaskHistoryLimit(tasks)) => *tasks as usize,
            _ => limits::DEFAULT_TASK_HISTORY,
        }
    }

    fn effective_revision(&self, service: &Service) -> RevisionId {
        let rollout = self.rollout(service.id).filter(|r| r.to == service.current);
        let target = rollout.map(|r| r.target(service.rolled_back));
        // Another node may have deleted the rollback target. See `pause_if_rollback_target_missing`
        // in `peer-orchestrator`.
        target.filter(|target| self.revision(service.id, *target).is_some()).unwrap_or(service.current)
    }

    fn lease_acquired_at(&self, term: Term) -> Option<WallTime> {
        let record = self.record(&Key::VoterSet).filter(|record| record.stamp.term == term)?;
        let is_first = matches!(&record.value, Some(Value::VoterSet(voter_set)) if voter_set.id.version == 0);
        is_first.then(|| record.stamp.hlc.wall())
    }
}
