//! Queries for pending deletions: the work of this node, and the progress that clients read.

use super::{check_not_pending, epoch, pending, remaining_nodes};
use crate::machinery::query::Query;
use crate::state::cluster::ClusterState;
use crate::state::io::RequestError;
use peer_api_types::{ConditionKind, DeletingNode, PendingDeletion, Subject};
use peer_model::deletion::Deletion;
use peer_model::ids::NodeId;
use peer_model::images::ImageRef;
use peer_model::nodes::EngineState;
use peer_model::tasks::Task;

impl Query<'_> {
    /// Returns the deletions that this node has not confirmed, oldest first.
    pub fn assigned_deletions(&self) -> Vec<Deletion> {
        let store = &self.cluster.store;
        let is_assigned = |deletion: &&Deletion| {
            deletion.epoch == epoch(store) && deletion.nodes.contains(&self.cluster.me())
        };

        store.deletions().filter(is_assigned).cloned().collect()
    }

    /// Returns true if a task of this node has not stopped, and uses the data of a deletion.
    pub fn has_tasks_using(&self, deletion: &Deletion) -> bool {
        let store = &self.cluster.store;
        let may_run = |task: &&Task| match store.status_of(task) {
            Some(status) => !task.is_finished(Some(status)),
            None => task.desired.is_live(),
        };

        let mut tasks = store.tasks_on(self.cluster.me()).filter(may_run);
        tasks.any(|task| self.uses_data(task, deletion))
    }

    fn uses_data(&self, task: &Task, deletion: &Deletion) -> bool {
        let ClusterState { store, specs, .. } = self.cluster;
        let Some(spec) = specs.get(task.revision) else {
            return false;
        };

        let service = store.public_service_id(task);
        if !spec.mounted_among(service, &deletion.volumes).is_empty() {
            return true;
        }

        // The task of a service that exists belongs to a later deploy of the same image.
        let mut digests = spec
            .images()
            .into_iter()
            .filter_map(|it| ImageRef::parse(it).digest);
        store.service(task.service).is_none()
            && digests.any(|digest| deletion.images.iter().any(|it| it.ends_with(digest)))
    }

    /// Fails if the volume is being deleted.
    pub fn check_not_being_deleted(&self, volume: &str) -> Result<(), RequestError> {
        Ok(check_not_pending(volume, &self.cluster.store)?)
    }

    /// Returns the deletions that a member has not confirmed, oldest first.
    pub fn pending_deletions(&self) -> Vec<PendingDeletion> {
        let store = &self.cluster.store;

        let mut deletions = Vec::new();
        for deletion in pending(store) {
            let nodes = remaining_nodes(deletion, store).map(|node| DeletingNode {
                hostname: store.hostname(node),
                obstacle: self.obstacle(deletion, node).unwrap_or_default(),
            });

            deletions.push(PendingDeletion {
                stack: deletion.stack.clone().unwrap_or_default(),
                volumes: deletion.volumes.iter().cloned().collect(),
                images: deletion.images.iter().cloned().collect(),
                nodes: nodes.collect(),
            });
        }
        deletions
    }

    /// Returns why `node` cannot carry out a deletion now.
    fn obstacle(&self, deletion: &Deletion, node: NodeId) -> Option<String> {
        let outage = self.outage_of(node).map(str::to_owned);
        outage.or_else(|| self.reported_failure(deletion, node))
    }

    /// Describes a node that can delete nothing.
    pub(super) fn outage_of(&self, node: NodeId) -> Option<&'static str> {
        if !self.cluster.members.is_reachable(node) {
            return Some("the node is down");
        }

        let description = self.cluster.store.description(node)?;
        (description.engine != EngineState::Ready).then_some("the node cannot reach its engine")
    }

    /// Returns the problem that `node` has reported about a volume of the deletion.
    pub(super) fn reported_failure(&self, deletion: &Deletion, node: NodeId) -> Option<String> {
        let is_deleted = |subject: &Subject| deletion.volumes.contains(&subject.name);

        let mut problems = self.cluster.store.description(node)?.problems.iter();
        let problem = problems.find(|problem| {
            problem.kind == ConditionKind::DeletionPending
                && problem.subject.as_ref().is_some_and(is_deleted)
        })?;
        Some(problem.cause.clone())
    }
}
