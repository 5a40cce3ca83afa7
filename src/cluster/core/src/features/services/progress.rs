//! Queries for the leader's verdicts on a service and on its earlier revisions.
//!
//! A node can have a change of a service before it has the leader's reaction. The service is then
//! in progress, whatever the stored verdict is.
//!
//! The *requested* revision is the one that an operator selected last, even if it was then rolled
//! back automatically.

use crate::features::ports::conditions::{PendingRestriction, is_applying_restriction};
use crate::machinery::query::Query;
use peer_api_types::{ServiceProgress, VerdictState};
use peer_model::record::RevisionId;
use peer_model::services::Service;
use peer_model::services::progress::{Progress, RolloutVerdict};

impl Query<'_> {
    /// Returns the two verdicts on the service's latest change: one on its rollout, and one on its
    /// tasks.
    pub(crate) fn service_progress(&self, service: &Service) -> ServiceProgress {
        let revision = service.requested().number();
        let Some(progress) = self.latest_progress(service) else {
            return ServiceProgress {
                revision,
                rollout: RolloutVerdict::InProgress.to_api(),
                tasks: RolloutVerdict::InProgress.to_api(),
                ..ServiceProgress::default()
            };
        };

        let mut verdicts = ServiceProgress {
            revision,
            is_observed: true,
            rollout: progress.rollout.to_api(),
            tasks: progress.tasks.to_api(),
            desired_tasks: progress.slots.into(),
            has_started: self.cluster.has_started_task(service),
            is_complete: progress.is_complete,
            warning: progress.warning.clone(),
        };
        self.add_pending_restriction(service, &mut verdicts);
        verdicts
    }

    /// Makes the verdicts wait for the reachable nodes that have yet to apply a restriction, and
    /// warns about all such nodes. The leader's record covers only the tasks.
    fn add_pending_restriction(&self, service: &Service, verdicts: &mut ServiceProgress) {
        let Some(pending) = PendingRestriction::find(self, service) else {
            return;
        };

        let has_converged = verdicts.rollout.state == VerdictState::Converged;
        let restrictions = &self.routes.restrictions;
        if has_converged && is_applying_restriction(service, restrictions, self.cluster, self.now) {
            verdicts.rollout = RolloutVerdict::InProgress.to_api();
        }

        if !verdicts.warning.is_empty() {
            verdicts.warning += "; ";
        }
        verdicts.warning += &pending.cause(self);
    }

    /// Returns the leader's record, if it is about the service's latest change.
    fn latest_progress(&self, service: &Service) -> Option<&Progress> {
        let progress = self.cluster.store.progress(service.id)?;
        progress.is_about(service).then_some(progress)
    }

    /// Returns the verdict on the rollout of one of the service's revisions.
    pub(crate) fn revision_verdict(&self, service: &Service, id: RevisionId) -> RolloutVerdict {
        let latest = match self.latest_progress(service) {
            Some(progress) => progress.rollout.clone(),
            None => RolloutVerdict::InProgress,
        };
        if id == service.requested() {
            return latest;
        }

        let progress = self.cluster.store.progress(service.id);
        match progress.and_then(|progress| progress.outcome(id)) {
            Some(outcome) => outcome.verdict.clone(),
            None if self.is_continued_by_latest(service, id) => latest,
            None => RolloutVerdict::Superseded,
        }
    }

    /// Returns true if an operator's rollback has moved away from the revision.
    pub(crate) fn was_reverted(&self, service: &Service, id: RevisionId) -> bool {
        let progress = self.cluster.store.progress(service.id);
        let outcome = progress.and_then(|progress| progress.outcome(id));
        outcome.is_some_and(|outcome| outcome.was_reverted)
    }

    /// Returns true if the latest update still delivers what the revision `id` requested, as it
    /// does after scaling during an update.
    fn is_continued_by_latest(&self, service: &Service, id: RevisionId) -> bool {
        let specs = &self.cluster.specs;
        let (Some(earlier), Some(current)) = (specs.get(id), specs.get(service.requested())) else {
            return false;
        };

        // Each revision of a job is a separate run.
        if service.is_manual_rollback() || current.mode.is_job() {
            return false;
        }
        if current.task != earlier.task || current.ports != earlier.ports {
            return false;
        }
        if current.routes != earlier.routes {
            return false;
        }
        // The mode includes the number of replicas.
        if current.mode == earlier.mode {
            return true;
        }

        // The two revisions have different numbers of replicas. That matters only if the revision
        // `id` itself changed that number.
        let preceding = self.preceding_revision(service, id);
        let preceding_spec = preceding.and_then(|revision| specs.get(revision));
        preceding_spec.is_none_or(|spec| spec.mode == earlier.mode)
    }

    /// Returns the revision that comes just before `id` in the service's history. Ignores the
    /// revisions of a removed service with the same name.
    fn preceding_revision(&self, service: &Service, id: RevisionId) -> Option<RevisionId> {
        let oldest_first = self.cluster.store.revisions(service.id);
        oldest_first
            .take_while(|revision| revision.id != id)
            .filter(|revision| !service.is_revision_of_predecessor(revision.id))
            .last()
            .map(|revision| revision.id)
    }
}
