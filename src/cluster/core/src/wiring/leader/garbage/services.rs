//! The garbage among the records of services: old revisions, canary reports, and everything that a
//! removed service has left.
//!
//! A revision is kept while a task or its service's record refers to it. A service has the same id
//! as its [predecessor](crate::features::services::commands).

use super::Garbage;
use peer_model::ids::ServiceId;
use peer_model::limits;
use peer_model::record::{Key, RevisionId};
use peer_model::services::Service;
use peer_store::Store;
use std::collections::BTreeSet;

impl Garbage {
    /// Finds the garbage among the records that belong to a service, which may have been removed.
    pub(super) fn find_in_service(&mut self, id: ServiceId, store: &Store) {
        for report in store.canary_reports(id) {
            if !is_report_needed(id, report.canary, store) {
                self.keys.insert(Key::CanaryReport(id, report.canary));
            }
        }

        let old_revisions = match store.service(id) {
            Some(service) => revisions_beyond_history(service, store),
            None => {
                let keys = [
                    Key::Rollout(id),
                    Key::Progress(id),
                    Key::Rebalance(id),
                    Key::CanaryCommand(id),
                ];
                self.add_existing(keys, store);
                store.revisions(id).map(|revision| revision.id).collect()
            }
        };
        for revision in old_revisions {
            let is_in_use = store.tasks_of(id).any(|task| task.revision == revision);
            if !is_in_use {
                self.keys.insert(Key::Revision(id, revision));
            }
        }
    }
}

/// Returns the services that any record belongs to, including removed services.
pub(super) fn services_with_records(store: &Store) -> BTreeSet<ServiceId> {
    let mut services = BTreeSet::new();
    services.extend(store.all_revisions().map(|(service, _)| service));
    services.extend(store.rollouts().map(|rollout| rollout.service));
    services.extend(store.all_progress().map(|progress| progress.service));
    services.extend(store.rebalances().map(|rebalance| rebalance.service));
    services.extend(store.canary_commands().map(|command| command.service));
    services.extend(store.all_canary_reports().map(|report| report.service));
    services
}

/// Returns true if the report about the canary release of revision `release` must be kept.
fn is_report_needed(id: ServiceId, release: RevisionId, store: &Store) -> bool {
    let Some(service) = store.service(id) else {
        return false;
    };

    // The report of the latest release outlives its revision.
    let latest = store
        .rollout(id)
        .and_then(|rollout| rollout.canary.as_ref());
    if latest.is_some_and(|canary| canary.id == release) {
        return true;
    }

    !service.is_revision_of_predecessor(release) && store.revision(id, release).is_some()
}

/// Returns the revisions that are older than the service's history, except for those that the
/// service's record or an unfinished run refers to.
fn revisions_beyond_history(service: &Service, store: &Store) -> Vec<RevisionId> {
    let mut revisions: Vec<RevisionId> = store
        .revisions(service.id)
        .map(|revision| revision.id)
        .collect();

    // The revisions from before the service's creation belong to a removed service of the same
    // name, and are no part of the history.
    let history_len = revisions
        .iter()
        .filter(|id| !service.is_revision_of_predecessor(**id))
        .count()
        .min(limits::MAX_REVISIONS);
    revisions.truncate(revisions.len() - history_len);

    let referenced = [
        Some(service.current),
        Some(service.requested()),
        service.previous,
        service.before_last_write,
    ];
    revisions.retain(|id| !referenced.contains(&Some(*id)));

    if let Some(runs) = store.job_runs(service) {
        revisions.retain(|id| runs.unfinished().all(|run| run.revision != *id));
    }
    revisions
}
