//! Effect queue that enforces *persist before send*.
//!
//! An effect pushed while a disk write is in progress is held back until that write is durable. A
//! promise, acknowledgement or version vector therefore never reports state that a power failure
//! could undo, and the rest of the core need not track this.
//!
//! Lease renewals are the exception. They report only the lease's own state, so they overtake other
//! writes unless the disk has stalled. See [`Outbox::push_renewal`].
//!
//! A failed write is merged with all later writes and retried until it succeeds. Until then,
//! effects stay held back and this node promises nothing.

use crate::io::{Effect, Notice, PersistId};
use peer_model::engine::EngineOp;
use peer_model::injected_bugs::{Bug, is_injected};
use peer_model::limits::{self, MAX_GATED_EFFECTS};
use peer_model::time::MonoTime;
use peer_model::wire::message::LeaseMessage;
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

const RETRY_AFTER: Duration = Duration::from_secs(1);
/// A disk counts as stalled if it has not finished the writes of this long ago.
const STALL_TIMEOUT: Duration = Duration::from_secs(2);

/// Disk keys to set (`Some`) or delete (`None`).
pub type Writes = Vec<(Vec<u8>, Option<Vec<u8>>)>;

/// The queue through which all effects leave the core.
#[derive(Default)]
pub struct Outbox {
    ready: VecDeque<Effect>,
    /// Outputs that are held back, each with the write that it waits for.
    gated: VecDeque<(PersistId, GatedOutput)>,
    /// The writes that are not yet durable, oldest first. Merged writes have the id of the earliest.
    outstanding: VecDeque<(PersistId, Writes)>,
    /// The id of the most recent write.
    last_id: u64,
    /// When to retry the outstanding writes. No write is issued until then.
    retry_at: Option<MonoTime>,
    /// The id of the latest retry.
    retry_id: u64,
    /// The error message, from a failure until its retry has succeeded.
    disk_error: Option<String>,
    /// The most recent write of the lease's state.
    lease_persist: Option<PersistId>,
    /// The latest write at the time of an earlier renewal, and that time.
    watched_write: Option<(PersistId, MonoTime)>,
}

/// An output that waits for a disk write.
pub enum GatedOutput {
    /// An effect for the driver.
    Effect(Effect),
    /// A lease message from this node to itself. A voter's own promise counts only once it is
    /// durable.
    Loopback(LeaseMessage),
}

impl Outbox {
    /// Issues a disk write. All effects pushed afterwards wait for it.
    pub fn persist(&mut self, writes: Writes) -> PersistId {
        self.last_id += 1;
        let id = PersistId(self.last_id);
        if self.retry_at.is_some() {
            self.outstanding.push_back((id, writes));
            self.merge_outstanding();
        } else {
            self.outstanding.push_back((id, writes.clone()));
            self.ready.push_back(Effect::Persist {
                id,
                writes,
                is_retry: false,
            });
        }
        id
    }

    /// Queues an effect that waits for all writes issued so far.
    pub fn push(&mut self, effect: Effect) {
        self.enqueue(GatedOutput::Effect(effect));
    }

    /// Issues a write of the lease's state. Even renewals wait for it.
    pub fn persist_lease(&mut self, writes: Writes) {
        self.lease_persist = Some(self.persist(writes));
    }

    /// Queues a request to renew the lease, or its response.
    ///
    /// It does not wait for unrelated writes, so a busy disk does not cost the lease. It does wait
    /// if the disk has failed or stalled, so that another voter takes over (rule R9).
    pub fn push_renewal(&mut self, output: GatedOutput, now: MonoTime) {
        let unfinished = self.watched_write.filter(|(id, _)| !self.is_durable(*id));
        let (_, since) = *self
            .watched_write
            .insert(unfinished.unwrap_or((self.last_persist(), now)));
        // After a restart, the first write must be durable. It contains the new generation.
        let is_lease_durable = self.is_durable(self.lease_persist.unwrap_or(PersistId(1)));
        if self.disk_error.is_some() || now.since(since) >= STALL_TIMEOUT || !is_lease_durable {
            return self.enqueue(output);
        }
        match output {
            GatedOutput::Effect(effect) => self.ready.push_back(effect),
            loopback => self.gated.push_front((PersistId(0), loopback)),
        }
    }

    /// Queues an effect without waiting. The effect must not imply that anything is durable.
    pub fn push_now(&mut self, effect: Effect) {
        self.ready.push_back(effect);
    }

    /// Queues a log entry without waiting.
    pub fn notice(&mut self, notice: Notice) {
        self.push_now(Effect::Notice(notice));
    }

    /// Queues a warning for the log without waiting.
    pub fn warn(&mut self, text: impl Into<String>) {
        self.notice(Notice::Warning(text.into()));
    }

    /// Returns true if the effect may proceed while the disk is failing. Containers must still
    /// restart and stop, and the agent must be able to exit. Among engine operations, only image
    /// pulls and the creation of a task's first container wait for the disk.
    fn bypasses_failing_disk(effect: &Effect) -> bool {
        match effect {
            Effect::Engine {
                operation: EngineOp::Create(plan),
                ..
            } => plan.attempt > 0,
            Effect::Engine {
                operation: EngineOp::Pull { .. },
                ..
            } => false,
            Effect::Engine { .. } | Effect::Stopped => true,
            _ => false,
        }
    }

    /// Queues an output that waits for all writes issued so far.
    pub fn enqueue(&mut self, output: GatedOutput) {
        let is_open = (self.outstanding.is_empty() && self.gated.is_empty())
            || is_injected(Bug::AckBeforeFsync);
        match output {
            GatedOutput::Effect(effect)
                if is_open
                    || (self.disk_error.is_some() && Self::bypasses_failing_disk(&effect)) =>
            {
                self.ready.push_back(effect)
            }
            output => self.gated.push_back((self.last_persist(), output)),
        }
        if self.gated.len() > MAX_GATED_EFFECTS {
            // Bans and roster entries are never repeated.
            let is_droppable = |(_, output): &(_, _)| {
                !matches!(
                    output,
                    GatedOutput::Effect(Effect::Ban(_) | Effect::Roster(_))
                )
            };
            let oldest = self.gated.iter().position(is_droppable);
            self.gated.remove(oldest.unwrap_or_default());
        }
    }

    /// Returns true if the write is durable. A failed write counts as durable once its retry is
    /// durable.
    pub fn is_durable(&self, id: PersistId) -> bool {
        self.outstanding
            .front()
            .is_none_or(|(oldest, _)| id < *oldest)
    }

    /// Returns the id of the most recent write.
    pub fn last_persist(&self) -> PersistId {
        PersistId(self.last_id)
    }

    /// Returns the number of outputs that are held back.
    pub fn gated_count(&self) -> usize {
        self.gated.len()
    }

    /// Returns the error message while the disk is failing.
    pub fn disk_error(&self) -> Option<&str> {
        self.disk_error.as_deref()
    }

    /// Records that a write is durable. The driver reports in order, so all earlier writes are too.
    pub fn persisted(&mut self, id: PersistId) {
        if !self.is_replaced_by_retry(id) {
            while self
                .outstanding
                .pop_front_if(|(oldest, _)| *oldest <= id)
                .is_some()
            {}
            self.disk_error = None;
        }
    }

    /// Schedules a retry of a failed write and all later writes.
    pub fn persist_failed(&mut self, id: PersistId, reason: String, now: MonoTime) {
        if self.is_replaced_by_retry(id) {
            return;
        }
        (self.disk_error, self.retry_at) = (Some(reason), Some(now + RETRY_AFTER));
        for (waits_for, output) in std::mem::take(&mut self.gated) {
            match output {
                GatedOutput::Effect(effect) if Self::bypasses_failing_disk(&effect) => {
                    self.ready.push_back(effect)
                }
                output => self.gated.push_back((waits_for, output)),
            }
        }
    }

    fn is_replaced_by_retry(&self, id: PersistId) -> bool {
        self.retry_at.is_some() || id.0 < self.retry_id
    }

    /// Merges the outstanding writes into one. It keeps only the last write of each key, so it does
    /// not keep growing while the disk is full.
    fn merge_outstanding(&mut self) {
        let Some(&(oldest, _)) = self.outstanding.front() else {
            return;
        };
        let merged: BTreeMap<_, _> = self
            .outstanding
            .drain(..)
            .flat_map(|(_, writes)| writes)
            .collect();
        self.outstanding
            .push_back((oldest, merged.into_iter().collect()));
    }

    /// Returns the time of the scheduled retry.
    pub fn deadline(&self) -> Option<MonoTime> {
        self.retry_at
    }

    /// Issues the retry if it is due.
    pub fn handle_deadline(&mut self, now: MonoTime) {
        if self.retry_at.take_if(|at| *at <= now).is_some() {
            self.merge_outstanding();
            self.last_id += 1;
            self.retry_id = self.last_id;
            let writes = self
                .outstanding
                .front()
                .map(|(_, writes)| writes.clone())
                .unwrap_or_default();
            self.ready.push_back(Effect::Persist {
                id: self.last_persist(),
                writes,
                is_retry: true,
            });
        }
    }

    /// Releases the outputs whose writes are durable. Returns the released lease messages that are
    /// addressed to this node.
    pub fn release(&mut self) -> Vec<LeaseMessage> {
        let mut to_self = Vec::new();
        let lowest = self.outstanding.front().map(|(id, _)| *id);
        while let Some((_, output)) = self
            .gated
            .pop_front_if(|(waits_for, _)| lowest.is_none_or(|lowest| *waits_for < lowest))
        {
            match output {
                GatedOutput::Effect(effect) => self.ready.push_back(effect),
                GatedOutput::Loopback(message) => to_self.push(message),
            }
        }
        to_self
    }

    /// Returns the next effect that is ready.
    pub fn poll(&mut self) -> Option<Effect> {
        limits::shrink_if_empty(&mut self.ready);
        limits::shrink_if_empty(&mut self.gated);
        limits::shrink_if_empty(&mut self.outstanding);
        self.ready.pop_front()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use peer_model::engine::OpId;

    fn effect(n: u32) -> Effect {
        Effect::Notice(Notice::Warning(n.to_string()))
    }

    fn drain(outbox: &mut Outbox) -> Vec<String> {
        outbox.release();
        std::iter::from_fn(|| outbox.poll())
            .map(|effect| match effect {
                Effect::Persist {
                    id,
                    writes,
                    is_retry,
                } => {
                    format!(
                        "persist {} ({}){}",
                        id.0,
                        writes.len(),
                        if is_retry { " again" } else { "" }
                    )
                }
                Effect::Notice(Notice::Warning(text)) => text,
                other => format!("{other:?}"),
            })
            .collect()
    }

    fn write() -> Writes {
        vec![(vec![1], None)]
    }

    #[test]
    fn effects_wait_for_earlier_writes() {
        let mut outbox = Outbox::default();
        outbox.push(effect(1));
        let first = outbox.persist(write());
        outbox.push(effect(2));
        outbox.push_now(effect(3));
        let second = outbox.persist(write());
        outbox.push(effect(4));
        assert_eq!(
            drain(&mut outbox),
            ["1", "persist 1 (1)", "3", "persist 2 (1)"]
        );
        outbox.persisted(first);
        assert_eq!(drain(&mut outbox), ["2"]);
        assert!(outbox.is_durable(first) && !outbox.is_durable(second));
        outbox.persisted(second);
        assert_eq!(drain(&mut outbox), ["4"]);
    }

    #[test]
    fn renewal_overtakes_other_writes_until_disk_stalls() {
        let mut outbox = Outbox::default();
        let renew = |outbox: &mut Outbox, n: u32| {
            outbox.push_renewal(
                GatedOutput::Effect(effect(n)),
                MonoTime(u64::from(n) * 1_250_000),
            );
            drain(outbox)
        };
        outbox.persist_lease(write());
        assert_eq!(renew(&mut outbox, 0), ["persist 1 (1)"]);
        outbox.persisted(outbox.last_persist());
        assert_eq!(drain(&mut outbox), ["0"]);
        let slow = outbox.persist(write());
        assert_eq!(renew(&mut outbox, 1), ["persist 2 (1)", "1"]);
        assert_eq!(renew(&mut outbox, 2), ["2"]);
        assert!(renew(&mut outbox, 3).is_empty());
        outbox.persisted(slow);
        assert_eq!(drain(&mut outbox), ["3"]);
    }

    /// Regression: on a full disk, containers were not restarted and the agent did not exit.
    #[test]
    fn container_start_and_shutdown_bypass_failing_disk() {
        let start = || Effect::Engine {
            op: OpId(1),
            operation: EngineOp::Start {
                name: "web.1".into(),
            },
        };
        let is_start = |effect: &Effect| matches!(effect, Effect::Engine { .. });
        let mut outbox = Outbox::default();
        let first = outbox.persist(write());
        outbox.push(start());
        outbox.push(effect(1));
        assert_eq!(
            drain(&mut outbox),
            ["persist 1 (1)"],
            "with a healthy disk, the start waits for the write"
        );
        outbox.persist_failed(first, "disk full".into(), MonoTime(0));
        assert!(outbox.poll().is_some_and(|effect| is_start(&effect)));
        outbox.push(start());
        outbox.push(Effect::Stopped);
        assert!(outbox.poll().is_some_and(|effect| is_start(&effect)));
        assert_eq!(drain(&mut outbox), ["Stopped"]);
    }

    #[test]
    fn disk_error_clears_while_newer_write_is_in_progress() {
        let mut outbox = Outbox::default();
        let first = outbox.persist(write());
        outbox.persist_failed(first, "disk full".into(), MonoTime(0));
        outbox.handle_deadline(MonoTime(2_000_000));
        let newer = outbox.persist(write());
        outbox.persisted(PersistId(2));
        assert_eq!(outbox.disk_error(), None);
        assert!(!outbox.is_durable(newer));
    }

    #[test]
    fn failed_write_is_retried_with_later_writes_before_effects_are_released() {
        let mut outbox = Outbox::default();
        let first = outbox.persist(write());
        outbox.push(effect(1));
        let second = outbox.persist(vec![(vec![2], None)]);
        outbox.push(effect(2));
        drain(&mut outbox);
        outbox.persist_failed(first, "disk full".into(), MonoTime(0));
        outbox.persisted(second);
        outbox.persist(write());
        outbox.push(effect(3));
        assert_eq!(outbox.disk_error(), Some("disk full"));
        assert!(
            !outbox.is_durable(first) && !outbox.is_durable(second),
            "both are merged into the retry"
        );
        assert_eq!(drain(&mut outbox), Vec::<String>::new());
        outbox.handle_deadline(MonoTime(2_000_000));
        assert_eq!(
            drain(&mut outbox),
            ["persist 4 (2) again"],
            "only the last write of each key is retried"
        );
        outbox.persist_failed(second, "late report".into(), MonoTime(2_000_000));
        assert_eq!(
            (outbox.deadline(), outbox.disk_error()),
            (None, Some("disk full"))
        );
        outbox.persisted(PersistId(4));
        assert_eq!(drain(&mut outbox), ["1", "2", "3"]);
        assert!(outbox.is_durable(second));
        assert_eq!(outbox.disk_error(), None);
    }
}
