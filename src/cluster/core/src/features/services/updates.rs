//! The last update of each service and the target of its rollback, for the dashboard.

use crate::machinery::query::Query;
use crate::state::cluster::ClusterState;
use peer_model::ids::PublicId;
use peer_model::record::RevisionId;
use peer_model::services::Service;
use peer_model::services::progress::RolloutVerdict;
use peer_model::spec::ServiceSpec;
use peer_model::time::WallTime;
use std::sync::Arc;

/// The revisions of one service that an operator may want to see or to restore.
#[derive(Debug, Clone)]
pub struct UpdateSummary {
    /// The service's id.
    pub service: PublicId,
    /// The latest revision that has replaced tasks. Scaling ends the record of its rollout.
    pub last_update: Option<RevisionSummary>,
    /// The revision to which a rollback returns.
    pub rollback_target: Option<RevisionSummary>,
}

/// A revision with its result.
#[derive(Debug, Clone)]
pub struct RevisionSummary {
    /// The revision's id.
    pub id: RevisionId,
    /// When it was created.
    pub created: WallTime,
    /// Its spec.
    pub spec: Arc<ServiceSpec>,
    /// The verdict on its rollout.
    pub verdict: RolloutVerdict,
    /// Whether an operator's rollback has moved away from it.
    pub was_reverted: bool,
}

impl RevisionSummary {
    /// Returns true if the update to this revision has failed.
    pub fn has_failed(&self) -> bool {
        match self.verdict {
            RolloutVerdict::InProgress | RolloutVerdict::Converged | RolloutVerdict::Superseded => {
                false
            }
            RolloutVerdict::Failed(_)
            | RolloutVerdict::Paused(_)
            | RolloutVerdict::RolledBack(_)
            | RolloutVerdict::RollbackPaused(_) => true,
        }
    }
}

impl Query<'_> {
    /// Returns a summary for each service.
    pub fn update_summaries(&self) -> Vec<UpdateSummary> {
        let mut summaries = Vec::new();
        for service in self.cluster.store.services() {
            let summarize = |id| self.summarize_revision(service, id);
            summaries.push(UpdateSummary {
                service: service.public_id(),
                last_update: self.last_update(service).and_then(summarize),
                rollback_target: self.rollback_target(service).and_then(summarize),
            });
        }
        summaries
    }

    fn last_update(&self, service: &Service) -> Option<RevisionId> {
        let ClusterState { store, specs, .. } = self.cluster;

        let mut last_update = None;
        let mut earlier_spec = None;
        for revision in store.revisions(service.id) {
            if service.is_revision_of_predecessor(revision.id) {
                continue;
            }

            let spec = specs.get(revision.id);
            if let (Some(spec), Some(earlier)) = (spec, earlier_spec)
                && spec.needs_replacement(Arc::as_ref(earlier))
            {
                last_update = Some(revision.id);
            }
            earlier_spec = spec;
        }
        last_update
    }

    fn rollback_target(&self, service: &Service) -> Option<RevisionId> {
        super::rollback::default_target(service, &self.cluster.store)
    }

    fn summarize_revision(&self, service: &Service, id: RevisionId) -> Option<RevisionSummary> {
        Some(RevisionSummary {
            id,
            created: self.cluster.store.revision(service.id, id)?.created,
            spec: self.cluster.specs.get(id)?.clone(),
            verdict: self.revision_verdict(service, id),
            was_reverted: self.was_reverted(service, id),
        })
    }
}
