//! The leader's list of the nodes that cannot write to their disk.
//!
//! Such a node sends no records, so it reports the failure in a message, which it repeats with each
//! failed retry. The failure has ended when the messages stop.

use peer_model::ids::NodeId;
use peer_model::problem::{ConditionKind, NodeProblem};
use peer_model::time::MonoTime;
use peer_scheduler::NodeInfo;
use std::collections::BTreeMap;
use std::time::Duration;

/// How long a report is valid. It covers several retries of a write.
const REPORT_LIFETIME: Duration = Duration::from_secs(5);

/// The nodes with a failing disk.
#[derive(Default)]
pub struct FailingDisks {
    /// When the latest report of each node expires.
    expiries: BTreeMap<NodeId, MonoTime>,
}

impl FailingDisks {
    /// Records a report of `node`. Returns true if the node was not listed.
    pub fn record(&mut self, node: NodeId, now: MonoTime) -> bool {
        self.expiries.insert(node, now + REPORT_LIFETIME).is_none()
    }

    /// Returns when [`FailingDisks::expire`] must next be called.
    pub fn deadline(&self) -> Option<MonoTime> {
        self.expiries.values().copied().min()
    }

    /// Removes the nodes whose reports have stopped. Returns true if there were any.
    pub fn expire(&mut self, now: MonoTime) -> bool {
        let count = self.expiries.len();
        self.expiries.retain(|_, expiry| *expiry > now);
        self.expiries.len() != count
    }

    /// Adds the failures to the scheduler's view of the nodes, which comes from their records.
    pub fn apply_to(&self, nodes: &mut BTreeMap<NodeId, NodeInfo>) {
        for id in self.expiries.keys() {
            if let Some(node) = nodes.get_mut(id) {
                let problem = NodeProblem::error(ConditionKind::DiskFailing, "", "");
                node.description.problems.push(problem);
                node.has_disk_pressure = true;
            }
        }
    }
}
