//! Tests of the effects that announce changes of an agent's work.

use super::*;

/// Checks that a node's work changes only after an [`Effect::WorkChanged`]. Every [`Cluster`] runs
/// it, so the tests of all features check [`WorkKind::depends_on`].
#[derive(Default)]
pub struct WorkChecker {
    /// The work that a subscriber has read, by node. An effect removes the entry of its kind.
    known: BTreeMap<(usize, WorkKind), String>,
}

impl WorkChecker {
    /// Lets the work of `kind` on node `i` change until the next check.
    pub fn allow_change(&mut self, i: usize, kind: WorkKind) {
        self.known.remove(&(i, kind));
    }

    /// Panics if the work of node `i` has changed without an effect.
    pub fn check(&mut self, i: usize, core: &Core) {
        // The agent of a removed node stops.
        if core.query().is_removed(core.cluster.me()) {
            return;
        }

        for kind in WorkKind::ALL {
            let current = describe(kind, core.query());
            let known = self.known.entry((i, kind)).or_insert(current.clone());
            assert_eq!(*known, current, "node {i} has not announced {kind:?}");
        }
    }
}

fn describe(kind: WorkKind, query: Query<'_>) -> String {
    match kind {
        WorkKind::Certificates => format!("{:?}", query.acme_jobs()),
        WorkKind::Backups => {
            let assigned = query.assigned_operations().into_iter();
            let operations = Vec::from_iter(assigned.map(|assigned| assigned.operation));
            format!("{operations:?} {}", query.needs_restic())
        }
        WorkKind::Alerts => format!("{:?}", query.receivers()),
        WorkKind::Deletions => format!("{:?}", query.assigned_deletions()),
        WorkKind::ApiPort => format!("{:?}", query.api_port()),
        WorkKind::Crashes => format!("{:?}", query.local_crashes()),
        WorkKind::Standbys => format!("{:?}", query.standby_work()),
        WorkKind::SpareImages => {
            format!("{:?} {}", query.spare_images(), query.has_disk_pressure())
        }
    }
}

#[test]
fn idle_node_announces_no_work() {
    let mut node = SingleNode::new_leader();
    node.request(create_service("web")).unwrap();
    for _ in 0..100 {
        node.advance(Duration::from_secs(1));
    }

    node.changed_work.clear();
    for _ in 0..100 {
        node.advance(Duration::from_secs(1));
    }

    assert_eq!(node.changed_work, []);
}

#[test]
fn many_changes_announce_only_their_kind_once() {
    let mut node = SingleNode::new_leader();
    node.changed_work.clear();

    for service in 1..10 {
        let key = Key::Service(ServiceId::from_u128(service));
        node.core.on_record_changed(key, node.now());
    }
    node.drain();

    assert_eq!(
        node.changed_work,
        [WorkKind::SpareImages, WorkKind::Standbys, WorkKind::Crashes]
    );
}
