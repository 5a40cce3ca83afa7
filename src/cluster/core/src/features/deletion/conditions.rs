//! The condition of a deletion that takes long. A node reports the errors of its engine by itself.

use super::{pending, remaining_nodes};
use crate::machinery::query::Query;
use crate::machinery::query::describe::{age, list};
use peer_api_types::{Condition, ConditionKind, Subject};
use peer_model::deletion::Deletion;
use peer_model::ids::NodeId;
use std::collections::BTreeMap;
use std::time::Duration;

/// A deletion that takes longer than this on a working node is reported.
const DELETION_GRACE: Duration = Duration::from_secs(60);

/// Adds one condition for each node that delays a deletion.
pub fn collect(query: &Query<'_>, conditions: &mut Vec<Condition>) {
    let store = &query.cluster.store;

    let mut delayed: BTreeMap<NodeId, Vec<String>> = BTreeMap::new();
    for deletion in pending(store) {
        let is_late = age(query, deletion.id.wall()) >= DELETION_GRACE;

        for node in remaining_nodes(deletion, store) {
            let is_slow = is_late && query.reported_failure(deletion, node).is_none();
            if is_slow || query.outage_of(node).is_some() {
                delayed.entry(node).or_default().push(describe(deletion));
            }
        }
    }

    for (node, data) in delayed {
        let hostname = query.hostname(node);
        let mut cause = format!("it has not deleted {} yet", list(data));
        let mut fix =
            "wait for its tasks to stop, and for its engine to delete the files".to_owned();

        if let Some(outage) = query.outage_of(node) {
            cause = format!("{cause}, because {outage}");
            fix = format!("start it; if it is permanently lost, run `peer node rm {hostname}`");
        }

        let subject = Subject::node(&hostname);
        conditions.push(Condition::warning(
            ConditionKind::DeletionPending,
            subject,
            cause,
            fix,
        ));
    }
}

fn describe(deletion: &Deletion) -> String {
    match &deletion.stack {
        Some(stack) => format!("the data of stack {stack}"),
        None => format!("volume {}", list(deletion.volumes.iter().cloned())),
    }
}
