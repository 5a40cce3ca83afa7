//! The sets of volumes that share a primary, and the state of their standbys.

use crate::state::cluster::{Changes, ClusterState};
use peer_model::ids::NodeId;
use peer_model::injected_bugs::{Bug, is_injected};
use peer_model::record::{Key, Value};
use peer_model::time::{MonoTime, WallTime};
use peer_model::volumes::VolumeBinding;
use peer_model::volumes::standby::{CopyId, EpochOrigin, Replication, StandbyReport};
use peer_store::Store;
use std::collections::BTreeMap;
use std::time::Duration;

/// The volumes that share one primary.
pub struct VolumeSet<'a> {
    /// The node of the primary.
    pub node: NodeId,
    /// The state that all of the `bindings` have.
    pub replication: Replication,
    /// The bindings, sorted by name. There is at least one.
    pub bindings: Vec<&'a VolumeBinding>,
}

/// A standby whose latest snapshot has all volumes of its set.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct UsableStandby {
    /// The standby's node.
    pub node: NodeId,
    /// The standby.
    pub copy: CopyId,
    /// The age of that snapshot.
    pub lag: Duration,
}

/// Returns all sets, by their primary.
pub fn all(store: &Store) -> BTreeMap<CopyId, VolumeSet<'_>> {
    let mut sets = BTreeMap::new();
    for binding in store.volumes() {
        let Some(replication) = binding.replication else {
            continue;
        };

        let set = sets.entry(replication.primary).or_insert(VolumeSet {
            node: binding.node,
            replication,
            bindings: Vec::new(),
        });
        set.bindings.push(binding);
    }
    sets
}

impl VolumeSet<'_> {
    /// Returns the name of the volume that stands for the set in messages.
    pub fn name(&self) -> &str {
        &self.bindings[0].name
    }

    /// Iterates over the names of the volumes.
    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.bindings.iter().map(|binding| binding.name.as_str())
    }

    /// Returns true if an operation depends on the version of one of the bindings.
    pub fn is_held(&self) -> bool {
        self.bindings.iter().any(|binding| binding.hold.is_some())
    }

    /// Returns the report of each node that has a standby of the current primary.
    pub fn reports(
        &self,
        cluster: &ClusterState,
        now: MonoTime,
    ) -> BTreeMap<NodeId, StandbyReport> {
        let primary = self.replication.primary;
        let mut reports = cluster.standby_reports.of_source(primary, now);
        reports.retain(|node, _| *node != self.node && cluster.is_member(*node));
        reports
    }

    /// Returns the standbys that could be promoted, the most recent one first. A node keeps its
    /// standby until its successor has one, so there can be several.
    pub fn usable_standbys(&self, cluster: &ClusterState, now: MonoTime) -> Vec<UsableStandby> {
        let mut standbys = self.complete_standbys(cluster, now);
        standbys.retain(|standby| cluster.standby_reports.is_confirmed(standby.node, now));
        standbys
    }

    /// Like [`Self::usable_standbys`], but includes those of nodes that have stopped reporting.
    pub fn complete_standbys(&self, cluster: &ClusterState, now: MonoTime) -> Vec<UsableStandby> {
        let mut standbys = Vec::new();
        for (node, report) in self.reports(cluster, now) {
            let copy = report.copy;
            let lag = match report.snapshot {
                Some(snapshot) if self.names().all(|name| snapshot.volumes.contains(name)) => {
                    snapshot.age
                }
                _ if is_injected(Bug::PromotesIncompleteStandby) => Duration::ZERO,
                _ => continue,
            };
            standbys.push(UsableStandby { node, copy, lag });
        }

        standbys.sort_by_key(|standby| standby.lag);
        standbys
    }

    /// Returns the changes that make `node` the standby.
    pub fn assign(&self, node: Option<NodeId>) -> Changes {
        let replication = Replication {
            standby: node,
            ..self.replication
        };
        self.change(|binding| binding.replication = Some(replication))
    }

    /// Returns the changes that promote `standby` after the loss of the primary.
    pub fn fail_over(&self, standby: UsableStandby, now: WallTime) -> Changes {
        let origin = EpochOrigin::Failover {
            from: self.node,
            age: standby.lag,
        };
        let replication = self.replication.promoted(standby.copy, origin);

        self.change(|binding| {
            binding.node = standby.node;
            binding.since = now;
            binding.is_unused = false;
            binding.replication = Some(replication);
        })
    }

    fn change(&self, edit: impl Fn(&mut VolumeBinding)) -> Changes {
        let mut changes = Changes::new();
        for &binding in &self.bindings {
            let mut binding = binding.clone();
            edit(&mut binding);
            changes.push((
                Key::Volume(binding.name.clone()),
                Some(Value::Volume(binding)),
            ));
        }
        changes
    }
}
