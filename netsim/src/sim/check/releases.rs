//! Checks of clusters whose nodes run different releases.
//!
//! - F1: a node accepts a new feature only if every member has run a release that supports it. A
//!   refusal names at least one node. A converged cluster of upgraded nodes accepts the feature.
//! - F2: a node keeps the bytes of a record that it cannot read, and ignores an unknown message
//!   without a warning.
//!
//! The checks use the releases that the simulator has started, not the announced versions.

use crate::sim::context::Context;
use crate::sim::node::{Node, Nodes};
use crate::sim::releases::NEXT_RELEASE;
use peer_core::inspect::PersistedState;
use peer_core::io::{Notice, RequestError};
use peer_model::ids::NodeId;
use peer_model::record::{Key, Record, Stamp, Value};
use peer_model::wire::envelope::RawValue;
use std::collections::{BTreeMap, BTreeSet};

/// The history of the nodes' releases and of the unknown records.
#[derive(Debug, Default)]
pub struct ReleaseChecker {
    /// Every node that has started, and whether it has ever run the next release.
    was_upgraded: BTreeMap<NodeId, bool>,
    /// The nodes whose removal is committed.
    removed: BTreeSet<NodeId>,
    /// The members that each node has reported as up since its last start.
    reported_up: BTreeMap<NodeId, BTreeSet<NodeId>>,
    /// The value of each write of an unknown record.
    values: BTreeMap<(Key, Stamp), RawValue>,
    /// Whether the cluster has converged with all members upgraded.
    pub must_accept_feature: bool,
}

impl ReleaseChecker {
    /// Records the release with which a node has started, and checks the records that it loaded.
    pub fn check_start(&mut self, ctx: &mut Context, node: &Node) {
        *self.was_upgraded.entry(node.id).or_default() |= node.runs_next_release();
        self.reported_up.remove(&node.id);

        if self.values.is_empty() {
            return;
        }
        let Some(core) = &node.core else {
            return;
        };

        for record in core.inspect().store().records() {
            let Some(Value::Unknown(value)) = &record.value else {
                continue;
            };
            if !node.runs_next_release() {
                ctx.coverage
                    .hit("an older node restarted with an unknown record on its disk");
            }
            self.check_unchanged(ctx, node, record, value);
        }
    }

    /// Records a change of a committed entry.
    pub fn record_committed(&mut self, record: &Record) {
        if let Some(Value::NodeSpec(spec)) = &record.value
            && spec.removed
        {
            self.removed.insert(spec.id);
        }
    }

    /// Checks a record that a node has just written, or has appended to the log as the leader.
    pub fn check_record(&mut self, ctx: &mut Context, node: &Node, record: &Record) {
        let Some(Value::Unknown(value)) = &record.value else {
            return;
        };
        if record.key.is_ordered() && !node.runs_next_release() {
            ctx.coverage
                .hit("an older leader decided an unknown record");
        }

        self.values.insert(write_of(record), value.as_ref().clone());
        if value.version == NEXT_RELEASE.max {
            ctx.coverage.hit("a new feature was accepted");
            if let Some(member) = self.outdated_member(node) {
                let n = node.index;
                ctx.report_violation("F1", || {
                    format!("n{n} accepted a new feature, but {member} was never upgraded")
                });
            }
        }
    }

    /// Checks F2: an unknown record still has the value with which it was first written.
    fn check_unchanged(&self, ctx: &mut Context, node: &Node, record: &Record, value: &RawValue) {
        let written = self.values.get(&write_of(record));
        if written.is_some_and(|written| written != value) {
            ctx.report_violation("F2", || {
                format!(
                    "n{} has {record:?}, but {written:?} was written",
                    node.index
                )
            });
        }
    }

    /// Returns a member that has never run the next release. A node that is still joining counts
    /// as soon as `node` has reported it as up or has stored its description.
    fn outdated_member(&self, node: &Node) -> Option<NodeId> {
        self.was_upgraded
            .iter()
            .filter(|(id, was_upgraded)| !**was_upgraded && !self.removed.contains(id))
            .map(|(id, _)| *id)
            .find(|id| self.has_seen_join(node, *id))
    }

    fn has_seen_join(&self, node: &Node, member: NodeId) -> bool {
        let reported = self.reported_up.get(&node.id);
        if reported.is_some_and(|up| up.contains(&member)) {
            return true;
        }

        let description = node.disk.image().record(&Key::NodeDescription(member));
        description.is_some()
    }

    /// Returns whether every node that has ever started runs the next release or was removed. The
    /// cluster must have converged.
    pub fn is_upgrade_complete(&self, nodes: &Nodes) -> bool {
        let is_upgraded =
            |node: &Node| node.core.is_some() && !node.gone && node.runs_next_release();
        let is_removed = |id: NodeId| {
            nodes
                .running_cores()
                .all(|(_, core)| core.query().is_removed(id))
        };

        self.was_upgraded.keys().all(|id| {
            nodes.index_of(*id).is_some_and(|n| is_upgraded(&nodes[n])) || is_removed(*id)
        })
    }

    /// Checks that node `n` requires an upgrade only for the new feature, and names a node to
    /// upgrade.
    pub fn check_refusal(&self, ctx: &mut Context, n: usize, error: &RequestError) {
        let RequestError::UpgradeRequired { since, nodes, .. } = error else {
            return;
        };

        let is_new = *since == NEXT_RELEASE.max;
        if is_new {
            ctx.coverage.hit("a new feature was refused");
        }

        if nodes.is_empty() || !is_new || self.must_accept_feature {
            ctx.report_violation("F1", || {
                format!("n{n} refused a request without a valid reason: {error}")
            });
        }
    }

    /// Records the members that a node reports, and checks that it drops no message with a warning.
    pub fn check_notice(&mut self, ctx: &mut Context, node: &Node, notice: &Notice) {
        match notice {
            Notice::NodeUp(member) => {
                self.reported_up.entry(node.id).or_default().insert(*member);
            }
            Notice::Warning(text) if text.starts_with("dropped a message") => {
                ctx.report_violation("F2", || format!("n{} {text}", node.index));
            }
            _ => {}
        }
    }
}

/// Identifies the write that produced a record.
fn write_of(record: &Record) -> (Key, Stamp) {
    (record.key.clone(), record.stamp)
}
