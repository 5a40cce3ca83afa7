//! Resynchronization of a node whose disk is older than the tombstones.
//!
//! A tombstone is collected after a day, once every member has it. A disk that was restored from an
//! earlier snapshot still has the deleted record, and nothing would delete it again. A node cannot
//! distinguish such a disk from a long downtime. It therefore saves the time every hour, and is
//! *outdated* if that time is more than a day old at its start.
//!
//! An outdated node exchanges no records by anti-entropy. It fetches all records of the leader, and
//! replaces its own with them. The command log needs no repair, because it has no tombstones.
//!
//! If the whole cluster was down, every node is outdated. A node therefore keeps its records if it
//! is elected, or if a new leader needs them to catch up.
//!
//! In the code below, a log is that of one generation, and not the command log.
//!
//! Invariant: the records that this generation has written are never reverted.

use super::DeltaPurpose;
use crate::state::cluster::ClusterState;
use crate::state::disk;
use crate::state::io::{DiscardReason, Notice};
use crate::state::outbox::Outbox;
use peer_model::ids::NodeId;
use peer_model::limits::TOMBSTONE_RETENTION;
use peer_model::record::{Key, LogId, Term};
use peer_model::time::{MonoTime, Now, WallTime};
use peer_model::wire::message::Message;
use peer_store::{Snapshot, Store};
use rand::RngExt;
use rand::rngs::ChaCha8Rng;
use std::ops::ControlFlow;
use std::time::Duration;

/// How often a running node saves the time.
const SAVE_INTERVAL: Duration = Duration::from_secs(60 * 60);
/// The pause between two requests for the leader's records.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// Decides whether this node's records may be replicated, and repairs them if not.
pub struct DiskAge {
    is_outdated: bool,
    /// The time on the disk.
    saved: Option<WallTime>,
    /// The earliest time of the next request for the leader's records.
    request_at: MonoTime,
}

impl DiskAge {
    /// Creates the state of a generation whose disk has the time `saved`.
    pub fn new(saved: Option<WallTime>, now: Now) -> Self {
        Self {
            is_outdated: saved.is_some_and(|saved| now.wall.since(saved) > TOMBSTONE_RETENTION),
            saved,
            request_at: now.mono,
        }
    }

    /// Returns true until the records of an outdated disk may be replicated.
    pub fn is_outdated(&self) -> bool {
        self.is_outdated
    }

    /// Saves the time if that is due. An outdated node must still be outdated after a restart.
    pub fn save_time(&mut self, outbox: &mut Outbox, now: WallTime) {
        // The time never moves back. Otherwise a clock that was behind for a moment would make the
        // disk look outdated at the next start.
        let is_recent = self
            .saved
            .is_some_and(|saved| now.since(saved) < SAVE_INTERVAL);
        if self.is_outdated || is_recent {
            return;
        }

        self.saved = Some(now);
        outbox.persist(vec![disk::put(disk::ACTIVE_AT, &now)]);
    }

    /// Requests the leader's records if this node is outdated.
    pub fn step(
        &mut self,
        cluster: &mut ClusterState,
        rng: &mut ChaCha8Rng,
        outbox: &mut Outbox,
        now: MonoTime,
    ) {
        if !self.is_outdated {
            return;
        }
        let Some((leader, _)) = cluster.leader(now) else {
            return;
        };

        if leader == cluster.me() {
            self.keep_records(outbox);
        } else if self.request_at <= now && !cluster.store.is_receiving_delta(now) {
            self.request_at = now + RETRY_INTERVAL;
            // The nonce identifies the response. 0 is reserved for anti-entropy.
            let nonce = rng.random_range(1..u64::MAX);
            cluster.store.request_snapshot(leader, nonce);
        }
    }

    /// Handles a message on behalf of an outdated node. Returns `Break` if the caller must drop it.
    ///
    /// The store receives the sender's versions, and the catch-up request of a new leader ends the
    /// outdated state. On any other node, this does nothing.
    pub fn screen(
        &mut self,
        from: NodeId,
        message: &Message,
        cluster: &mut ClusterState,
        outbox: &mut Outbox,
    ) -> ControlFlow<()> {
        if !self.is_outdated {
            return ControlFlow::Continue(());
        }

        // If another node has more of this node's writes than this disk does, the disk was
        // restored, and this node may have forgotten its votes. `handle_push_ack` detects that.
        match message {
            Message::DeltaRequest {
                nonce,
                versions,
                is_reverse,
                ..
            } => {
                cluster.store.handle_push_ack(from, versions);

                let purpose = DeltaPurpose::of(*nonce, *is_reverse);
                if purpose != DeltaPurpose::CatchUp || cluster.is_worker(from) {
                    return ControlFlow::Break(());
                }
                self.keep_records(outbox);
            }
            Message::Delta { nonce, up_to, .. } => {
                cluster.store.handle_push_ack(from, up_to);

                if !cluster.store.is_snapshot(from, *nonce) {
                    return ControlFlow::Break(());
                }
            }
            Message::HashMatch { .. } | Message::NextPageRequest { .. } | Message::Push { .. } => {
                return ControlFlow::Break(());
            }
            _ => {}
        }
        ControlFlow::Continue(())
    }

    /// Ends the outdated state without a repair, and warns about the risk.
    fn keep_records(&mut self, outbox: &mut Outbox) {
        self.is_outdated = false;
        outbox.warn(
            "this node last ran more than a day ago, and the new leader needs its records; if its \
             disk was restored from a snapshot, deleted tasks can return",
        );
    }

    /// Replaces this node's records with those in the leader's `snapshot`.
    pub fn resynchronize(
        &mut self,
        snapshot: &Snapshot,
        me: NodeId,
        store: &mut Store,
        outbox: &mut Outbox,
        now: Now,
    ) {
        self.is_outdated = false;
        let (own_log, _) = LogId::from_seq(me, store.own_seq());

        // Find the records to revert: those of other runs that differ from the snapshot.
        let mut keys = Vec::new();
        let mut own_statuses = Vec::new();
        for record in store.records() {
            let (log, _) = record.position();
            let is_current = log == own_log || snapshot.records.get(&record.key) == Some(record);
            // An ordered record comes from the command log, which needs no repair.
            if is_current || record.key.is_ordered() {
                continue;
            }

            keys.push(record.key.clone());
            if let Key::TaskStatus(task) = record.key
                && log.author == me
            {
                own_statuses.push((task, record.value.clone()));
            }
        }

        // The versions of these logs are set back to the leader's.
        let logs_ahead = store
            .version_vector()
            .iter()
            .filter(|(log, number)| **log != own_log && !snapshot.covers((**log, **number)))
            .map(|(log, _)| *log)
            .collect();
        let count = keys.len();
        store.revert(keys, logs_ahead, snapshot);

        // The last statuses before the downtime may not have left this node.
        let statuses = own_statuses
            .into_iter()
            .filter(|(task, _)| store.task(*task).is_some())
            .map(|(task, status)| (Key::TaskStatus(task), status))
            .collect();
        // They are written again, under `Term::ZERO` like every write that needs no leader.
        store.write(statuses, Term::ZERO, now);

        outbox.notice(Notice::RecordsDiscarded {
            count,
            reason: DiscardReason::OutdatedDisk,
        });
    }
}
