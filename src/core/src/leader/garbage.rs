//! Garbage collection of records that nothing refers to.

use peer_model::ids::ServiceId;
use peer_model::limits;
use peer_model::record::{Hlc, Key, RevisionId, Value};
use peer_model::rollout::Rollout;
use peer_model::time::Now;
use peer_store::Store;
use std::cell::LazyCell;
use std::collections::BTreeSet;
use std::time::Duration;

/// How long the revisions of a removed service are kept. If the removal is not committed, a
/// concurrent update on another node may override it and refer to one of these revisions.
const REVISION_RETENTION: Duration = Duration::from_secs(60 * 60);

/// Appends the deletions of unreferenced records to a plan's writes: rollouts and revisions of
/// removed services, revisions beyond the history limit, and statuses of removed tasks.
pub fn collect(
    store: &Store,
    decisions: &mut Vec<(Key, Option<Value>)>,
    deletions: &mut Vec<(Key, Option<Value>)>,
    now: Now,
) {
    let stale = |r: &&Rollout| store.service(r.service).is_none();
    decisions.extend(store.rollouts().filter(stale).map(|r| (Key::Rollout(r.service), None)));
    let in_use = LazyCell::new(|| store.tasks().map(|t| t.revision).collect::<BTreeSet<RevisionId>>());
    let all: Vec<(ServiceId, RevisionId)> = store.all_revisions().collect();
    for service_revisions in all.chunk_by(|(previous, _), (next, _)| previous == next) {
        let (service, revisions) = (service_revisions[0].0, service_revisions.iter().map(|(_, revision)| *revision));
        let (referenced, history) = match store.service(service) {
            Some(s) => {
                // A revision from just before the creation can belong to a concurrent creation, which
                // the next leader may commit instead.
                let is_kept = |r: &RevisionId| !s.is_revision_of_predecessor(*r) || is_recent(r.hlc, now);
                (
                    [Some(s.current), s.previous, s.before_last_write],
                    revisions.clone().filter(is_kept).count().min(limits::MAX_REVISIONS),
                )
            }
            None if was_removed_recently(store, service, now) => continue,
            None => ([None; 3], 0),
        };
        let excess = revisions.len() - history;
        let oldest = revisions.take(excess).filter(|r| !referenced.contains(&Some(*r)) && !in_use.contains(r));
        deletions.extend(oldest.map(|r| (Key::Revision(service, r), None)));
    }
    let already_deleted: BTreeSet<Key> = deletions.iter().map(|(key, _)| key.clone()).collect();
    let orphaned = store.statuses().filter(|s| store.task(s.task).is_none()).map(|s| Key::TaskStatus(s.task));
    deletions.extend(orphaned.filter(|key| !already_deleted.contains(key)).map(|key| (key, None)));
}

fn was_removed_recently(store: &Store, service: ServiceId, now: Now) -> bool {
    store.record(&Key::Service(service)).is_some_and(|removal| is_recent(removal.stamp.hlc, now))
}

fn is_recent(time: Hlc, now: Now) -> bool {
    time.wall().0 + REVISION_RETENTION.as_millis() as u64 > now.wall.0
}
