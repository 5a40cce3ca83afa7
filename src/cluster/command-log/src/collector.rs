//! Collecting the logs of the reachable nodes before a forced recovery.
//!
//! An entry can be committed although no surviving node has applied it. This node therefore adopts
//! the most up-to-date log, which is the one that an election among these nodes would have chosen.
//! It requests each node's suffix.

use crate::outbox::Outbox;
use crate::storage::Storage;
use crate::timer::Timer;
use peer_model::command_log::{Batch, LogMessage, LogPosition, Nonce};
use peer_model::ids::NodeId;
use peer_model::time::MonoTime;
use std::collections::BTreeSet;

/// The nodes whose logs may still be more up to date than this node's.
#[derive(Debug, Clone, Hash)]
pub(crate) struct Collector {
    /// Identifies the latest collection.
    nonce: Nonce,
    remaining: BTreeSet<NodeId>,
    resend: Timer,
}

impl Collector {
    pub fn new(run: u64) -> Self {
        Self {
            nonce: Nonce { run, sequence: 0 },
            remaining: BTreeSet::new(),
            resend: Timer::at(MonoTime::default()),
        }
    }

    pub fn is_active(&self) -> bool {
        !self.remaining.is_empty()
    }

    pub fn start(&mut self, nodes: BTreeSet<NodeId>, now: MonoTime, outbox: &mut Outbox) {
        self.nonce.sequence += 1;
        self.remaining = nodes;
        self.send_requests(now, outbox);
    }

    pub fn stop(&mut self) {
        self.remaining.clear();
    }

    /// Returns true if the current collection waits for this response.
    pub fn expects(&self, from: NodeId, nonce: Nonce) -> bool {
        nonce == self.nonce && self.remaining.contains(&from)
    }

    /// Takes nothing more from `node`.
    pub fn finish_node(&mut self, node: NodeId) {
        self.remaining.remove(&node);
    }

    /// Adopts a valid batch from a log that ends at `last`, if that log is more up to date. This
    /// node must have applied all entries that `from` has applied.
    pub fn adopt(
        &mut self,
        from: NodeId,
        last: LogPosition,
        batch: &Batch,
        storage: &mut Storage,
        outbox: &mut Outbox,
    ) {
        if last <= storage.last() || batch.entries.is_empty() {
            self.finish_node(from);
            return;
        }

        // A batch that ends before the applied position has nothing new, but the next one may.
        let is_applied = batch.end().index < storage.applied().index;
        if !is_applied {
            let is_stored = storage.merge(batch, outbox);
            if !is_stored {
                self.finish_node(from);
                return;
            }
        }

        if batch.end() < last {
            self.send_request(from, batch.end(), outbox);
        } else {
            self.finish_node(from);
        }
    }

    fn send_requests(&mut self, now: MonoTime, outbox: &mut Outbox) {
        // There is no backoff, because an operator waits and soon stops the collection.
        self.resend = Timer::resend(now);
        for &node in &self.remaining {
            self.send_request(node, LogPosition::START, outbox);
        }
    }

    fn send_request(&self, to: NodeId, after: LogPosition, outbox: &mut Outbox) {
        let nonce = self.nonce;
        outbox.send_now(to, LogMessage::SuffixRequest { nonce, after });
    }

    pub fn deadline(&self) -> Option<MonoTime> {
        self.is_active().then_some(self.resend.at)
    }

    pub fn handle_deadline(&mut self, now: MonoTime, outbox: &mut Outbox) {
        if self.resend.is_due(now) {
            self.send_requests(now, outbox);
        }
    }
}
