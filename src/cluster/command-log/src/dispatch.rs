//! The handling of each [`LogMessage`].
//!
//! Most messages go to the one module that owns the affected state. The handlers here combine
//! several modules.

use crate::copies::Copies;
use crate::{Command, Log, batch, follower};
use peer_model::command_log::{Append, Batch, LogMessage, LogPosition, SnapshotPage};
use peer_model::ids::NodeId;
use peer_model::time::MonoTime;

impl Log {
    /// Handles one message. The caller must then call [`Log::advance`].
    pub(crate) fn dispatch(&mut self, from: NodeId, message: LogMessage, now: MonoTime) {
        match message {
            LogMessage::Append(append) => {
                if from != self.me && follower::is_valid(from, &append) {
                    self.handle_append(append, now);
                }
            }
            LogMessage::Appended { term, position } => {
                if let Some(leader) = &mut self.leader {
                    leader.handle_appended(from, term, position, &self.storage, &mut self.outbox);
                }
            }
            LogMessage::Submit { id, since, command } => {
                if let Some(leader) = &mut self.leader {
                    let command = Command {
                        id,
                        origin: from,
                        bytes: command,
                    };
                    leader.handle_submit(command, since, now);
                }
            }
            LogMessage::BarrierRequest(nonce) => {
                if let Some(leader) = &mut self.leader {
                    leader.handle_barrier_request(from, nonce);
                }
            }
            LogMessage::BarrierResponse { nonce, committed } => {
                // A forced recovery starts a new epoch. The leader of an earlier one lacks its
                // entries.
                if committed.term.epoch >= self.fence().lowest_term.epoch {
                    self.client.handle_barrier_response(nonce, committed);
                    self.learn_committed(from, committed, now);
                }
            }
            LogMessage::Confirm { term, round } => {
                if term.leader() == from && self.fence().admits(term) {
                    let response = LogMessage::Confirmed { term, round };
                    self.outbox.send_now(from, response);
                }
            }
            LogMessage::Confirmed { term, round } => {
                if let Some(leader) = &mut self.leader {
                    leader.handle_confirmed(from, term, round);
                }
            }
            LogMessage::Fetch { after, is_durable } => {
                self.handle_fetch(from, after, is_durable, now);
            }
            LogMessage::Committed {
                batch,
                has_more,
                wants_ack,
            } => self.handle_committed(from, batch, has_more, wants_ack, now),
            LogMessage::Snapshot(page) => self.handle_snapshot_page(from, page, now),
            LogMessage::SnapshotRequest { checksum, number } => {
                self.supplier
                    .handle_page_request(from, checksum, number, now, &mut self.outbox);
            }
            LogMessage::SuffixRequest { nonce, after } => {
                let response = LogMessage::SuffixResponse {
                    nonce,
                    committed: self.applied(),
                    last: self.last(),
                    batch: self.storage.suffix_after(after),
                };
                self.outbox.send_now(from, response);
            }
            LogMessage::SuffixResponse {
                nonce,
                committed,
                last,
                batch,
            } => {
                if self.collector.expects(from, nonce) && batch::is_valid(&batch) {
                    self.handle_suffix(from, committed, last, &batch, now);
                }
            }
        }
    }

    pub(crate) fn handle_append(&mut self, append: Append, now: MonoTime) {
        let leader = append.term.leader();
        let fence = self.fence();

        let missing =
            self.follower
                .handle_append(append, fence, &mut self.storage, &mut self.outbox);
        if let Some(committed) = missing {
            self.catch_up.add_target(leader, committed, now);
        }
    }

    /// Applies the log up to `committed`, and fetches what is missing from `source`, which has
    /// applied that position.
    fn learn_committed(&mut self, source: NodeId, committed: LogPosition, now: MonoTime) {
        self.storage.commit_through(committed, &mut self.outbox);

        if committed > self.applied() && !self.must_keep_log(committed) {
            self.catch_up.add_target(source, committed, now);
        }
    }

    /// Returns true if this node must not replace its log with one that is committed up to
    /// `committed`. A leader that has appended an entry yields only to a later term, because it
    /// would otherwise create two different entries at one position (dissertation, figure 3.2).
    fn must_keep_log(&self, committed: LogPosition) -> bool {
        let Some(leader) = &self.leader else {
            return false;
        };

        self.last().term == leader.term() && committed.term <= leader.term()
    }

    /// Sends the applied position to `to`, once it is on disk.
    pub(crate) fn report_applied(&mut self, to: NodeId) {
        let message = LogMessage::Fetch {
            after: self.applied(),
            is_durable: true,
        };
        self.outbox.send_when_durable(to, message);
    }

    /// Handles the report that `from` has applied `after`. Either node may be ahead. With
    /// `is_durable`, that position is on the sender's disk, so it counts as a copy.
    fn handle_fetch(&mut self, from: NodeId, after: LogPosition, is_durable: bool, now: MonoTime) {
        self.learn_committed(from, after, now);
        if is_durable && self.storage.tail().reaches(after) {
            self.copies.record(from, after.index);
        }

        self.supply(from, after, now);
    }

    /// Sends the next entries, or a snapshot, to a node that has applied `after`.
    pub(crate) fn supply(&mut self, to: NodeId, after: LogPosition, now: MonoTime) {
        if after >= self.applied() {
            return;
        }

        let tail = self.storage.tail();
        if !tail.reaches(after) {
            self.supplier
                .send_snapshot(to, after, &self.storage, now, &mut self.outbox);
            return;
        }

        let batch = tail.batch_after(after);
        // A sole voter commits with only its own disk, so it requests an acknowledgement to learn
        // when a second disk has the entries.
        let message = LogMessage::Committed {
            has_more: batch.end() != tail.end(),
            wants_ack: self.is_sole_voter(),
            batch,
        };
        self.outbox.send_now(to, message);
    }

    /// Applies a batch of committed entries. Then fetches the next batch if the sender `has_more`,
    /// or else acknowledges this one if the sender `wants_ack`.
    fn handle_committed(
        &mut self,
        from: NodeId,
        batch: Batch,
        has_more: bool,
        wants_ack: bool,
        now: MonoTime,
    ) {
        if !batch::is_valid(&batch) {
            return;
        }

        let end = batch.end();
        self.storage
            .commit_through(batch.previous, &mut self.outbox);
        if !self.must_keep_log(end) {
            self.storage.apply_batch(batch, &mut self.outbox);
        }
        self.learn_committed(from, end, now);

        // A gap before the batch, or this node's own leadership, has kept it from being applied.
        if end > self.applied() {
            return;
        }

        if has_more {
            // The sender's next entry has at least this position.
            let next = LogPosition {
                term: end.term,
                index: end.index.saturating_add(1),
            };
            if next > self.applied() {
                self.catch_up.add_target(from, next, now);
            }
        } else if wants_ack {
            self.report_applied(from);
        }
    }

    fn handle_snapshot_page(&mut self, from: NodeId, page: SnapshotPage, now: MonoTime) {
        if page.position <= self.applied() || self.must_keep_log(page.position) {
            return;
        }
        let Some(snapshot) = self.catch_up.handle_page(from, page, now, &mut self.outbox) else {
            return;
        };

        self.storage.install(snapshot, &mut self.outbox);
        // The snapshot may belong to another history, in which the indexes mean other entries.
        self.copies = Copies::default();
        // The source may have applied more entries during the transfer.
        self.report_applied(from);
    }

    /// Handles the uncommitted entries that a node has sent for a forced recovery.
    fn handle_suffix(
        &mut self,
        from: NodeId,
        committed: LogPosition,
        last: LogPosition,
        batch: &Batch,
        now: MonoTime,
    ) {
        // An elected node has a quorum, so its log needs no recovery.
        if self.leader.is_some() {
            self.collector.finish_node(from);
            return;
        }

        // If committed entries are missing, the collector requests the suffix again later.
        self.learn_committed(from, committed, now);
        if committed <= self.applied() {
            self.collector
                .adopt(from, last, batch, &mut self.storage, &mut self.outbox);
        }
    }
}
