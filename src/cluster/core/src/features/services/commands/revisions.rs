//! The revisions of a service: the target of a rollback, and the ids of new revisions.
//!
//! A rollout replaces the tasks of the revision `from` with those of `to`. A service's `previous`
//! is its stored rollback target.

use super::ServiceValidator;
use peer_model::ids::ServiceId;
use peer_model::record::RevisionId;
use peer_model::services::Service;
use peer_model::services::rollout::{Rollout, RolloutState};
use peer_model::time::{Now, WallTime};
use peer_store::Store;

impl ServiceValidator<'_> {
    /// Returns the revision to which a rollback returns after an update of `service`.
    ///
    /// `is_same_spec` is true if the update repeats the current spec.
    pub(crate) fn rollback_target(&self, service: &Service, is_same_spec: bool) -> RevisionId {
        // The current revision has never run, because its pre-start hook has not succeeded.
        if self.awaits_pre_start(service) {
            return service.previous.unwrap_or(service.current);
        }

        // A paused update or a canary release never completed, so the target is the revision that
        // ran before it.
        let before_pause = self
            .current_rollout(service)
            .filter(|rollout| rollout.state == RolloutState::Paused)
            .and_then(|rollout| rollout.from);
        if let Some(last_working) = before_pause.or_else(|| self.stable_revision(service))
            && self.store.revision(service.id, last_working).is_some()
        {
            return last_working;
        }

        // A retry with the same spec keeps the target, so that a rollback skips both attempts.
        if is_same_spec && let Some(previous) = service.previous {
            return previous;
        }

        service.current
    }

    /// See [`stable_revision`].
    pub(in crate::features::services) fn stable_revision(
        &self,
        service: &Service,
    ) -> Option<RevisionId> {
        stable_revision(service, self.store)
    }

    /// Returns the rollout of the service's current revision, if it has started.
    pub(super) fn current_rollout(&self, service: &Service) -> Option<&Rollout> {
        let rollout = self.store.rollout(service.id)?;
        (rollout.to == service.current).then_some(rollout)
    }

    /// Returns the creation time of a new service. The last tasks of its predecessor may still need
    /// their revisions, so the time is later than all of those.
    pub(crate) fn creation_time(&self, id: ServiceId, now: WallTime) -> WallTime {
        let times = self
            .store
            .revisions(id)
            .map(|revision| revision.id.hlc.wall());
        match times.max() {
            Some(latest) => now.max(WallTime(latest.0 + 1)),
            None => now,
        }
    }

    /// Allocates the id of a new revision. The counter of its timestamp is the revision's number.
    pub(in crate::features::services) fn new_revision(
        &mut self,
        service: ServiceId,
        now: Now,
    ) -> RevisionId {
        self.new_revision_after(service, &[], now)
    }

    /// Like [`Self::new_revision`], for a write that already has the revisions `unwritten`.
    pub(crate) fn new_revision_after(
        &mut self,
        service: ServiceId,
        unwritten: &[RevisionId],
        now: Now,
    ) -> RevisionId {
        let mut used_numbers = self.revision_numbers(service);
        used_numbers.extend(unwritten.iter().map(|id| id.number()));

        // The numbers wrap around, and start at 1.
        let mut number = used_numbers.last().copied().unwrap_or(0).wrapping_add(1);
        while number == 0 || used_numbers.contains(&number) {
            number = number.wrapping_add(1);
        }

        RevisionId {
            hlc: self.store.next_version_with_counter(number, now),
            author: self.members.me(),
        }
    }

    /// Returns the numbers of a service's revisions, oldest first. A service does not continue the
    /// numbering of its predecessor.
    fn revision_numbers(&self, id: ServiceId) -> Vec<u16> {
        let Some(service) = self.store.service(id) else {
            return Vec::new();
        };

        self.store
            .revisions(id)
            .filter(|revision| !service.is_revision_of_predecessor(revision.id))
            .map(|revision| revision.id.number())
            .collect()
    }
}

/// Returns the stable revision of a canary release that is still going through its traffic steps.
/// It is the rollback target, even if the service was scaled or updated again since the release
/// began.
pub(in crate::features::services) fn stable_revision(
    service: &Service,
    store: &Store,
) -> Option<RevisionId> {
    let rollout = store.rollout(service.id)?;
    if rollout.active_canary().is_none() || service.rolled_back {
        return None;
    }

    rollout
        .from
        .filter(|from| !service.is_revision_of_predecessor(*from))
}
