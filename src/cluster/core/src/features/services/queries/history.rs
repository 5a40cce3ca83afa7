//! The query for a service's history: its revisions, and the part that each one plays now.

use crate::machinery::query::Query;
use crate::machinery::query::view::RevisionView;
use crate::state::cluster::ClusterState;
use peer_model::ids::ServiceId;
use peer_model::record::RevisionId;
use peer_model::services::{Revision, Service};

impl Query<'_> {
    /// Returns a service's history, oldest first. Empty if the service does not exist.
    pub fn revisions(&self, id: ServiceId) -> Vec<RevisionView> {
        let store = &self.cluster.store;
        let Some(service) = store.service(id) else {
            return Vec::new();
        };
        let current = service.current;
        let rolled_back_from = self.rolled_back_from(service).filter(|id| *id != current);
        let fallback = self.fallback(service).filter(|id| *id != current);

        // Only an update replaces a revision. A manual or automatic rollback does not.
        let replaced = service.previous.filter(|_| !service.rolled_back);

        store
            .revisions(id)
            .filter(|revision| !service.is_revision_of_predecessor(revision.id))
            .map(|revision| RevisionView {
                revision: Revision {
                    spec_json: self.spec_json(revision),
                    ..revision.clone()
                },
                current: revision.id == current,
                rolled_back_from: rolled_back_from == Some(revision.id)
                    || self.was_reverted(service, revision.id),
                verdict: self.revision_verdict(service, revision.id),
                fallback: fallback == Some(revision.id),
                replaced: replaced == Some(revision.id),
                canary: self.canary_status(service, revision.id),
            })
            .collect()
    }

    /// Returns the revision that a manual or automatic rollback moved away from, until the next
    /// update.
    fn rolled_back_from(&self, service: &Service) -> Option<RevisionId> {
        // Only an automatic rollback leaves a rejection, which names the failed revision.
        if let Some(rejection) = &service.rejection {
            return Some(rejection.revision);
        }
        if !service.rolled_back {
            return None;
        }

        // A manual rollback leaves the revision that it moved away from in `previous`. If the hook
        // of that revision had not succeeded, it is the last of `blocked_revisions` instead.
        if service.previous == Some(service.current) {
            return Some(service.blocked_revisions.last()?.revision);
        }
        service.previous
    }

    /// Returns the revision that an unfinished rollout started from, if its tasks still run. Uses
    /// the rollout's `from`, because the preceding revision may never have run.
    fn fallback(&self, service: &Service) -> Option<RevisionId> {
        let ClusterState { store, specs, .. } = self.cluster;
        let rollout = self.current_rollout(service)?;
        if !rollout.state.is_active() && !rollout.state.is_paused() {
            return None;
        }

        let from = rollout.from?;
        let from_spec = specs.get(from)?;
        for task in store.tasks_of(service.id) {
            if !task.desired.is_live() || !self.is_task_running(task) {
                continue;
            }

            // An update that needed no replacement has left the task with an older revision.
            let task_spec = specs.get(task.revision);
            let is_equivalent = task_spec.is_some_and(|spec| !from_spec.needs_replacement(spec));
            if task.revision == from || is_equivalent {
                return Some(from);
            }
        }
        None
    }
}
