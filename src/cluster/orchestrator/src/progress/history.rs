//! The history of a service's verdicts (converged, failed, rolled back and so on). It keeps at most
//! one for each revision, which is that revision's *outcome*.

use crate::ServiceReconciler;
use peer_model::services::progress::{Outcome, Progress, RolloutVerdict};

impl ServiceReconciler<'_> {
    /// Returns the outcomes of the service's revisions, given the `verdict` on its requested one.
    pub(super) fn outcomes(&self, verdict: &RolloutVerdict) -> Vec<Outcome> {
        let revision = self.service.requested();
        let mut outcomes = match self.input.records.progress(self.service.id) {
            Some(stored) if stored.revision == revision => stored.outcomes.clone(),
            Some(stored) => self.outcomes_after_change(stored),
            None => Vec::new(),
        };

        let existing = outcomes
            .iter_mut()
            .find(|outcome| outcome.revision == revision);
        match existing {
            // An outcome is final, except that tasks whose failure the rollout has tolerated can
            // recover.
            Some(outcome) => {
                let had_failed = matches!(outcome.verdict, RolloutVerdict::Failed(_));
                if had_failed && *verdict == RolloutVerdict::Converged {
                    outcome.verdict = RolloutVerdict::Converged;
                }
            }
            // The revision has no outcome yet.
            None if *verdict == RolloutVerdict::InProgress => {}
            None => outcomes.push(Outcome {
                revision,
                verdict: verdict.clone(),
                was_reverted: false,
            }),
        }

        outcomes
    }

    /// Returns the outcomes to keep from `stored`, after an operator has selected another revision.
    fn outcomes_after_change(&self, stored: &Progress) -> Vec<Outcome> {
        let mut outcomes: Vec<Outcome> = stored
            .outcomes
            .iter()
            .filter(|outcome| outcome.revision != stored.revision)
            .cloned()
            .collect();

        // A revision that was in progress gets no outcome, because a later one may continue its
        // rollout. A rollback rules that out.
        let verdict = match (stored.outcome(stored.revision), &stored.rollback_cause) {
            (Some(outcome), _) => Some(outcome.verdict.clone()),
            (None, Some(cause)) => Some(RolloutVerdict::RolledBack(cause.clone())),
            (None, None) => self
                .service
                .is_manual_rollback()
                .then_some(RolloutVerdict::Superseded),
        };
        if let Some(verdict) = verdict {
            outcomes.push(Outcome {
                revision: stored.revision,
                verdict,
                was_reverted: self.service.is_manual_rollback(),
            });
        }

        // A rollback selects an earlier revision again, which then needs a new outcome. Also drop
        // the revisions whose spec is gone, and those of a removed service with the same name.
        outcomes
            .into_iter()
            .filter(|outcome| outcome.revision != self.service.requested())
            .filter(|outcome| self.specs.contains_key(&outcome.revision))
            .filter(|outcome| !self.service.is_revision_of_predecessor(outcome.revision))
            .collect()
    }
}
