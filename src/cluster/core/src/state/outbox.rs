//! Effect queue that enforces *persist before send*.
//!
//! An effect that is pushed while a disk write is in progress is *gated*: it is held back until
//! that write is durable. A promise, acknowledgement or version vector therefore never reports
//! state that a power failure could undo, and the rest of the core need not track this.
//!
//! A *renewal* is a message that extends the leader's lease, or the response to one.
//!
//! # Invariants
//!
//! - An effect from [`Outbox::push`] leaves only after all earlier writes are durable.
//! - No write is skipped. A failed write is merged with all later writes and retried until it
//!   succeeds. Until then, effects stay gated and this node promises nothing.
//! - At most [`MAX_GATED_EFFECTS`] outputs are gated. Beyond that, the oldest are dropped.
//!
//! # Exceptions
//!
//! - [`Outbox::push_now`] never waits. It is for effects that imply nothing about the disk.
//! - [`Outbox::push_renewal`] waits only for the lease's own state, unless the disk is unhealthy.
//! - While the disk is failing, the effects in [`bypasses_failing_disk`] do not wait.

use crate::state::io::{Effect, Notice, PersistId};
use crate::state::work::{Change, WorkKind};
use peer_model::command_log::LogMessage;
use peer_model::engine::EngineOp;
use peer_model::injected_bugs::{Bug, is_injected};
use peer_model::limits::{self, MAX_GATED_EFFECTS};
use peer_model::time::MonoTime;
use peer_model::wire::message::LeaseMessage;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

/// The delay from a failed write to its retry.
const RETRY_AFTER: Duration = Duration::from_secs(1);
/// The disk counts as stalled if a write is still unfinished this long after a renewal has seen it.
const STALL_TIMEOUT: Duration = Duration::from_secs(2);
/// The first write after the agent's start. It contains the generation, the number of this run.
const FIRST_WRITE: PersistId = PersistId(1);
/// An id below that of every write. An output that waits for it is released at once.
const NO_WRITE: PersistId = PersistId(0);

/// Disk keys to set (`Some`) or delete (`None`).
pub type Writes = Vec<(Vec<u8>, Option<Vec<u8>>)>;

/// The queue through which all effects leave the core.
#[derive(Default)]
pub struct Outbox {
    /// The effects that the driver may take.
    ready: VecDeque<Effect>,
    /// The kinds that have an [`Effect::WorkChanged`] in `ready`.
    changed_work: BTreeSet<WorkKind>,
    /// The outputs that are held back, in the order in which they will be released.
    gated: VecDeque<Gated>,
    /// The writes that are not yet durable, oldest first.
    outstanding: VecDeque<OutstandingWrite>,
    /// The id of the most recent write.
    last_id: u64,

    /// When to retry the outstanding writes. No write is issued until then.
    retry_at: Option<MonoTime>,
    /// The id of the latest retry, or 0 if there was none.
    retry_id: u64,
    /// The error message, from a failure until its retry has succeeded.
    disk_error: Option<String>,

    /// The most recent write of the lease's state.
    lease_persist: Option<PersistId>,
    /// The write by which renewals detect a stalled disk.
    watched_write: Option<WatchedWrite>,
}

/// An output that is held back.
struct Gated {
    /// The write that must be durable first.
    waits_for: PersistId,
    output: GatedOutput,
}

/// A write that is not yet durable.
struct OutstandingWrite {
    /// The write's id. Merged writes have the id of the earliest one.
    id: PersistId,
    writes: Writes,
}

/// The write that was the most recent one when a renewal was queued.
#[derive(Clone, Copy)]
struct WatchedWrite {
    id: PersistId,
    /// The time of that renewal.
    since: MonoTime,
}

/// An output that waits for a disk write.
pub enum GatedOutput {
    /// An effect for the driver.
    Effect(Effect),
    /// A message from this node to itself.
    Loopback(Loopback),
}

/// A message from this node to itself. Like that of any voter, its own promise or copy of an entry
/// counts only once it is durable.
pub enum Loopback {
    /// A message of the lease.
    Lease(LeaseMessage),
    /// A message of the command log.
    Log(LogMessage),
}

impl Outbox {
    /// Issues a disk write. All effects pushed afterwards wait for it.
    pub fn persist(&mut self, writes: Writes) -> PersistId {
        self.last_id += 1;
        let id = PersistId(self.last_id);

        if self.retry_at.is_some() {
            // The disk has failed, so this write becomes part of the retry.
            self.outstanding.push_back(OutstandingWrite { id, writes });
            self.merge_outstanding();
        } else {
            self.outstanding.push_back(OutstandingWrite {
                id,
                writes: writes.clone(),
            });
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
    /// if the disk has failed or stalled, so that another voter takes over.
    pub fn push_renewal(&mut self, output: GatedOutput, now: MonoTime) {
        let watched = self.watch_write(now);
        let is_stalled = now.since(watched.since) >= STALL_TIMEOUT;
        if self.disk_error.is_some() || is_stalled {
            self.enqueue(output);
            return;
        }

        // A renewal reports the lease's state, so that state must be durable. If the lease has not
        // written since the restart, at least the new generation number must be.
        let lease_write = self.lease_persist.unwrap_or(FIRST_WRITE);
        if !self.is_durable(lease_write) {
            self.enqueue(output);
            return;
        }

        match output {
            GatedOutput::Effect(effect) => self.ready.push_back(effect),
            // A message to this node can leave only through `release`, so it goes to the front.
            GatedOutput::Loopback(_) => self.gated.push_front(Gated {
                waits_for: NO_WRITE,
                output,
            }),
        }
    }

    /// Returns the watched write. If the previous one is durable, starts to watch the latest write.
    fn watch_write(&mut self, now: MonoTime) -> WatchedWrite {
        if let Some(watched) = self.watched_write
            && !self.is_durable(watched.id)
        {
            return watched;
        }

        let watched = WatchedWrite {
            id: self.last_persist(),
            since: now,
        };
        self.watched_write = Some(watched);
        watched
    }

    /// Queues an effect without waiting. The effect must not imply that anything is durable.
    pub fn push_now(&mut self, effect: Effect) {
        self.ready.push_back(effect);
    }

    /// Queues an [`Effect::WorkChanged`] without waiting, unless the driver has yet to take one.
    pub fn announce_work(&mut self, kind: WorkKind) {
        let is_new = self.changed_work.insert(kind);
        if is_new {
            self.push_now(Effect::WorkChanged(kind));
        }
    }

    /// Calls [`Outbox::announce_work`] for each kind that depends on `change`.
    pub(crate) fn announce_change(&mut self, change: Change<'_>) {
        for kind in WorkKind::ALL {
            if kind.depends_on(change) {
                self.announce_work(kind);
            }
        }
    }

    /// Queues a log entry without waiting.
    pub fn notice(&mut self, notice: Notice) {
        self.push_now(Effect::Notice(notice));
    }

    /// Queues a warning for the log without waiting.
    pub fn warn(&mut self, text: impl Into<String>) {
        self.notice(Notice::Warning(text.into()));
    }

    /// Queues a log line that needs no action.
    pub fn inform(&mut self, text: impl Into<String>) {
        self.notice(Notice::Info(text.into()));
    }

    /// Queues an output that waits for all writes issued so far.
    pub fn enqueue(&mut self, output: GatedOutput) {
        match output {
            GatedOutput::Effect(effect) if !self.must_wait(&effect) => self.ready.push_back(effect),
            output => self.gated.push_back(Gated {
                waits_for: self.last_persist(),
                output,
            }),
        }

        if self.gated.len() > MAX_GATED_EFFECTS {
            self.drop_oldest_gated();
        }
    }

    /// Returns true if a new effect must be held back.
    fn must_wait(&self, effect: &Effect) -> bool {
        // Even if all writes are durable, an effect must not overtake one that is still gated.
        let is_idle = self.outstanding.is_empty() && self.gated.is_empty();
        if is_idle || is_injected(Bug::AckBeforeFsync) {
            return false;
        }

        let may_bypass = self.disk_error.is_some() && bypasses_failing_disk(effect);
        !may_bypass
    }

    /// Drops the oldest gated output whose loss is tolerable, or else the oldest of all.
    fn drop_oldest_gated(&mut self) {
        let oldest = self
            .gated
            .iter()
            .position(|gated| is_droppable(&gated.output));
        self.gated.remove(oldest.unwrap_or(0));
    }

    /// Returns true if the write is durable. A failed write counts as durable once its retry is
    /// durable.
    pub fn is_durable(&self, id: PersistId) -> bool {
        self.outstanding.front().is_none_or(|oldest| id < oldest.id)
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
        if self.is_replaced_by_retry(id) {
            return;
        }

        while let Some(oldest) = self.outstanding.front()
            && oldest.id <= id
        {
            self.outstanding.pop_front();
        }
        self.disk_error = None;
    }

    /// Schedules a retry of a failed write and all later writes.
    pub fn persist_failed(&mut self, id: PersistId, reason: String, now: MonoTime) {
        if self.is_replaced_by_retry(id) {
            return;
        }

        self.disk_error = Some(reason);
        self.retry_at = Some(now + RETRY_AFTER);

        // Release the gated effects that must not wait for a failing disk.
        for Gated { waits_for, output } in std::mem::take(&mut self.gated) {
            match output {
                GatedOutput::Effect(effect) if bypasses_failing_disk(&effect) => {
                    self.ready.push_back(effect)
                }
                output => self.gated.push_back(Gated { waits_for, output }),
            }
        }
    }

    /// Returns true if a scheduled or issued retry contains this write. The driver's report about
    /// such a write is ignored, because only the result of the retry counts.
    fn is_replaced_by_retry(&self, id: PersistId) -> bool {
        self.retry_at.is_some() || id.0 < self.retry_id
    }

    /// Merges the outstanding writes into one. It keeps only the last write of each key, so it does
    /// not keep growing while the disk is full.
    fn merge_outstanding(&mut self) {
        let Some(id) = self.outstanding.front().map(|oldest| oldest.id) else {
            return;
        };

        let latest_by_key: BTreeMap<_, _> = self
            .outstanding
            .drain(..)
            .flat_map(|write| write.writes)
            .collect();
        let writes = latest_by_key.into_iter().collect();
        self.outstanding.push_back(OutstandingWrite { id, writes });
    }

    /// Returns the time of the scheduled retry.
    pub fn deadline(&self) -> Option<MonoTime> {
        self.retry_at
    }

    /// Issues the retry if it is due.
    pub fn handle_deadline(&mut self, now: MonoTime) {
        if self.retry_at.is_none_or(|at| now < at) {
            return;
        }
        self.retry_at = None;

        self.merge_outstanding();
        let merged = self.outstanding.front();
        let writes = merged.map(|write| write.writes.clone()).unwrap_or_default();

        // The retry has a new id, which distinguishes its report from those of the failed writes.
        self.last_id += 1;
        self.retry_id = self.last_id;
        self.ready.push_back(Effect::Persist {
            id: self.last_persist(),
            writes,
            is_retry: true,
        });
    }

    /// Releases the outputs whose writes are durable. Returns the released messages that are
    /// addressed to this node.
    pub fn release(&mut self) -> Vec<Loopback> {
        let oldest_outstanding = self.outstanding.front().map(|write| write.id);
        let is_durable = |id: PersistId| oldest_outstanding.is_none_or(|oldest| id < oldest);

        let mut to_self = Vec::new();
        while let Some(gated) = self.gated.pop_front_if(|gated| is_durable(gated.waits_for)) {
            match gated.output {
                GatedOutput::Effect(effect) => self.ready.push_back(effect),
                GatedOutput::Loopback(message) => to_self.push(message),
            }
        }
        to_self
    }

    /// Returns the next effect that is ready.
    pub fn poll(&mut self) -> Option<Effect> {
        // Return the memory that a burst has left in the queues.
        limits::shrink_if_empty(&mut self.ready);
        limits::shrink_if_empty(&mut self.gated);
        limits::shrink_if_empty(&mut self.outstanding);

        let effect = self.ready.pop_front()?;
        if let Effect::WorkChanged(kind) = &effect {
            self.changed_work.remove(kind);
        }
        Some(effect)
    }
}

/// Returns true if the effect may proceed while the disk is failing. Containers must still restart
/// and stop, and the agent must be able to exit. Among engine operations, only image pulls and the
/// creation of a task's first container wait for the disk.
fn bypasses_failing_disk(effect: &Effect) -> bool {
    match effect {
        Effect::Engine { operation, .. } => match operation {
            EngineOp::Pull { .. } => false,
            // Every attempt after the first is a restart.
            EngineOp::Create(plan) => plan.attempt > 0,
            _ => true,
        },
        Effect::Stopped => true,
        _ => false,
    }
}

/// Returns true if the output may be dropped from a full queue. The effects that ban or admit a
/// node must stay, because they are never repeated.
fn is_droppable(output: &GatedOutput) -> bool {
    !matches!(
        output,
        GatedOutput::Effect(Effect::Ban(_) | Effect::Roster(_))
    )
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
