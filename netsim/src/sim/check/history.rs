//! Check of the operators' history.
//!
//! - S7: no update is lost. Two writes that are based on one version are never both acknowledged.
//!   The final version of a key is based on every acknowledged write, on every pending write for
//!   which no conflict was reported, and on no write whose client received an error. A release
//!   ends the history of a key, so it counts as a final version too.

use crate::sim::context::Context;
use crate::sim::node::Nodes;
use peer_model::lineage::WriteId;
use peer_model::record::{Key, Record};
use std::collections::{BTreeMap, BTreeSet};

/// An operator's request that a node has turned into a proposal.
#[derive(Debug, Clone)]
pub struct OperatorWrite {
    /// The key that the request writes.
    pub key: Key,
    /// The version that the node had when it received the request.
    pub base: Option<WriteId>,
    /// The version that the node had afterwards.
    pub id: WriteId,
}

/// What the client of a write received.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Response {
    /// A success without a "pending" warning.
    Acknowledged,
    /// A success with that warning.
    Pending,
    /// An error, because another write won.
    Rejected,
}

/// All operators' writes and their responses.
#[derive(Debug, Default)]
pub struct HistoryChecker {
    /// The write that each write is based on.
    bases: BTreeMap<WriteId, WriteId>,
    responses: Vec<(OperatorWrite, Response)>,
    conflicts: BTreeSet<WriteId>,
    /// The writes that a release is based on.
    released: BTreeSet<WriteId>,
}

impl HistoryChecker {
    /// Records a new record of a node.
    pub fn record_write(&mut self, record: &Record) {
        // The node may have written several versions in one event, of which only the last is
        // stored.
        for pair in record.lineage.writes().windows(2) {
            self.bases.entry(pair[0]).or_insert(pair[1]);
        }

        if record.is_release() {
            let writes: Vec<WriteId> = self.ancestry(record).collect();
            self.released.extend(writes);
        }
    }

    /// Records that a node reported its pending write as lost.
    pub fn record_conflict(&mut self, write: WriteId) {
        self.conflicts.insert(write);
    }

    /// Records a response, and checks that no other write of the same version was acknowledged.
    pub fn check_response(&mut self, ctx: &mut Context, write: OperatorWrite, response: Response) {
        if response == Response::Acknowledged
            && let Some(rival) = self.acknowledged_rival(&write)
        {
            ctx.report_violation("S7", || {
                format!("both {rival:?} and {:?} were acknowledged", write.id)
            });
        }

        self.responses.push((write, response));
    }

    /// Returns an acknowledged write that is based on the same version as `write`.
    fn acknowledged_rival(&self, write: &OperatorWrite) -> Option<&OperatorWrite> {
        // After a release, a key is created again. That does not compete with its first creation.
        let is_earlier_history =
            |other: &OperatorWrite| other.base.is_none() && self.released.contains(&other.id);

        self.responses
            .iter()
            .filter(|(_, response)| *response == Response::Acknowledged)
            .map(|(other, _)| other)
            .filter(|other| other.key == write.key && other.base == write.base)
            .find(|other| !is_earlier_history(other))
    }

    /// Checks S3 for a write that node `n` accepted as pending. The write must be on that node's
    /// disk, from where it replicates later, unless the node has reported a conflict.
    pub fn check_pending_write(
        &self,
        ctx: &mut Context,
        n: usize,
        write: &OperatorWrite,
        on_disk: Option<&Record>,
    ) {
        let is_stored = on_disk.is_some_and(|record| {
            record.lineage.includes(write.id) || self.is_based_on(record, write.id)
        });
        if !is_stored && !self.conflicts.contains(&write.id) {
            ctx.report_violation("S3", || {
                format!("n{n} accepted {write:?} as pending, but it is not on its disk")
            });
        }
    }

    /// Iterates over the write that produced a record, the write that it is based on, and so on.
    fn ancestry(&self, record: &Record) -> impl Iterator<Item = WriteId> {
        std::iter::successors(Some(record.write_id()), |id| self.bases.get(id).copied())
    }

    fn is_based_on(&self, record: &Record, write: WriteId) -> bool {
        self.ancestry(record).any(|id| id == write)
    }

    /// Describes a response that contradicts the final state of a running node.
    pub fn find_lost_update(&self, nodes: &Nodes) -> Option<String> {
        for (n, core) in nodes.running_cores() {
            for (write, response) in &self.responses {
                // The removal of a node ends the history of its key.
                if let Key::NodeSpec(node) | Key::NodeName(node) | Key::Admission(node) = write.key
                    && core.query().is_removed(node)
                {
                    continue;
                }

                let record = core.inspect().store().record(&write.key);
                let took_effect = self.released.contains(&write.id)
                    || record.is_some_and(|record| self.is_based_on(record, write.id));
                let is_consistent = match response {
                    Response::Acknowledged => took_effect,
                    Response::Pending => {
                        let is_reported_lost = self.conflicts.contains(&write.id);
                        took_effect || is_reported_lost || !nodes.is_intact(write.id.author)
                    }
                    Response::Rejected => !took_effect,
                };

                if !is_consistent {
                    let lineage = record.map(|record| &record.lineage);
                    return Some(format!(
                        "the response to {write:?} was {response:?}, but n{n} has {lineage:?}"
                    ));
                }
            }
        }

        None
    }
}
