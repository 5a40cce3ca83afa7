//! The dashboard's state snapshot and the diff between two snapshots.
//!
//! A snapshot is built from the core's views and node usage. It never includes a spec's environment
//! or container labels.

mod entries;

use crate::address_use;
pub use entries::replicas;

use entries::{cluster, network, node, resource_usage, services_and_tasks, volume};
use peer_core::view::{RunSummary, UpdateSummary};
use peer_model::ids::{NodeId, TaskId};
use peer_model::nodes::Liveness;
use peer_operations::Snapshot;
use peer_operations::node_stats::Usage;
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};

/// JSON values by key. The keys are `cluster`, `node/ID`, `usage/ID` (a node's resource usage),
/// `network/ID`, `volume/NAME`, `service/ID`, `runs/ID` (a service's runs), `updates/ID`
/// and `task/ID`.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct DashboardSnapshot(pub BTreeMap<String, Value>);

impl DashboardSnapshot {
    /// Builds a snapshot. Usage is included only for nodes that are alive.
    pub fn build(snapshot: &Snapshot, usage: &BTreeMap<NodeId, Usage>) -> Self {
        let mut entries = BTreeMap::from([("cluster".to_owned(), cluster(snapshot))]);

        for view in &snapshot.nodes {
            entries.insert(format!("node/{}", view.id), node(view));
        }

        for (id, usage) in usage {
            let liveness = snapshot.node(*id).map(|node| node.liveness);
            if liveness == Some(Liveness::Alive) {
                entries.insert(format!("usage/{id}"), resource_usage(usage));
            }
        }

        let uses = address_use::by_network(snapshot);
        for view in &snapshot.networks {
            let addresses = uses.get(&view.object.id).copied().unwrap_or_default();
            entries.insert(
                format!("network/{}", view.object.public_id()),
                network(view, addresses),
            );
        }

        for view in &snapshot.volumes {
            entries.insert(format!("volume/{}", view.binding.name), volume(view));
        }

        entries.extend(services_and_tasks(snapshot));
        Self(entries)
    }

    /// Adds the schedule, the hook and the recent runs of each service that has any.
    pub fn add_runs(&mut self, summaries: &[RunSummary]) {
        self.0.extend(summaries.iter().map(crate::runs::entry));
    }

    /// Adds the last update and the rollback target of each service that has an entry.
    pub fn add_updates(&mut self, summaries: &[UpdateSummary]) {
        for summary in summaries {
            if self.0.contains_key(&format!("service/{}", summary.service)) {
                self.0.extend([crate::updates::entry(summary)]);
            }
        }
    }

    /// Builds the entries of the `changed` tasks and their services. A task that is not in
    /// `snapshot` was removed, and its entry is `null`.
    pub fn of_tasks(changed: &BTreeSet<TaskId>, snapshot: &Snapshot) -> Self {
        let mut entries: BTreeMap<_, _> = changed
            .iter()
            .map(|id| (format!("task/{id}"), Value::Null))
            .collect();
        entries.extend(services_and_tasks(snapshot));
        Self(entries)
    }

    /// Replaces entries, and removes those that are `null` in `update`. Returns the entries that
    /// made a difference.
    pub fn apply(&mut self, update: DashboardSnapshot) -> DashboardSnapshot {
        let mut changes = BTreeMap::new();

        for (key, value) in update.0 {
            let has_changed = if value.is_null() {
                self.0.remove(&key).is_some()
            } else {
                let previous = self.0.insert(key.clone(), value.clone());
                previous.as_ref() != Some(&value)
            };
            if has_changed {
                changes.insert(key, value);
            }
        }

        DashboardSnapshot(changes)
    }

    /// Returns the entries that are new or changed since `older`, and `null` for each removed
    /// entry.
    pub fn diff(&self, older: &DashboardSnapshot) -> DashboardSnapshot {
        let mut changes = BTreeMap::new();

        for (key, value) in &self.0 {
            if older.0.get(key) != Some(value) {
                changes.insert(key.clone(), value.clone());
            }
        }
        for key in older.0.keys() {
            if !self.0.contains_key(key) {
                changes.insert(key.clone(), Value::Null);
            }
        }

        DashboardSnapshot(changes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn snapshot(entries: &[(&str, Value)]) -> DashboardSnapshot {
        DashboardSnapshot(
            entries
                .iter()
                .map(|(key, value)| ((*key).to_owned(), value.clone()))
                .collect(),
        )
    }

    #[test]
    fn diff_contains_changed_added_and_removed_entries() {
        let older = snapshot(&[
            ("c", json!(1)),
            ("t/1", json!("same")),
            ("t/2", json!("old")),
            ("t/3", json!(3)),
        ]);
        let newer = snapshot(&[
            ("c", json!(1)),
            ("t/1", json!("same")),
            ("t/2", json!("new")),
            ("t/4", json!(4)),
        ]);
        let expected = snapshot(&[
            ("t/2", json!("new")),
            ("t/3", Value::Null),
            ("t/4", json!(4)),
        ]);
        assert_eq!(newer.diff(&older), expected);
        let mut updated = older.clone();
        let mut update = expected.clone();
        update
            .0
            .extend(snapshot(&[("t/1", json!("same")), ("t/5", Value::Null)]).0);
        assert_eq!((updated.apply(update), &updated), (expected, &newer));
        assert_eq!(newer.diff(&newer), DashboardSnapshot::default());
        assert_eq!(newer.diff(&DashboardSnapshot::default()), newer);
    }
}
