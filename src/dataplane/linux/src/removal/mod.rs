//! Decides when the removal of a backend has taken effect, from the kernel's conntrack entries.
//!
//! A *backend* is an address to which nftables rules forward connections. New rules affect only new
//! connections. A task can therefore be stopped without failing a request only after two signals:
//!
//! - A version of the routes is *applied* when its rules are installed, and no connection attempt
//!   (an unanswered SYN) to a removed backend is pending.
//! - A task is *drained* when none of its connections has had recent traffic.
//!
//! [`RemovalTracker`] makes both decisions for the routing mesh and for the router. It reads no
//! clock and performs no I/O. Each of the two has its own poller, which lists the conntrack
//! entries, deletes those that the tracker returns, and sends the reports. One such listing is a
//! *dump*. It is *atomic* if it cannot have missed an entry.
//!
//! The routing mesh forwards published ports in the node's own network namespace. The router
//! forwards the virtual IPs of services in a separate one.

#[cfg(test)]
mod tests;

use crate::conntrack::{ConnectionState, ConntrackDump, ConntrackEntry, Timeouts};
use peer_model::ids::TaskId;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::Ipv4Addr;
use std::time::Duration;
use tokio::time::Instant;

/// Delay from a change of the rules to the first poll. By then, the connections that matched the
/// old rules have entries.
pub const FIRST_POLL_DELAY: Duration = Duration::from_millis(2);
/// How long a removed backend has to answer a connection attempt. The attempt's entry is then
/// deleted, so that the client's retransmitted SYN goes to another backend.
pub const REROUTE_AFTER: Duration = Duration::from_millis(500);
/// The longest time for which pending attempts or failed dumps delay a version.
const MAX_APPLY_DELAY: Duration = Duration::from_secs(2);
/// Number of consecutive dumps that must find a task idle, if each of them can have missed an
/// entry. One atomic dump is enough.
const REQUIRED_IDLE_POLLS: u32 = 3;

/// How a drain treats the entries that remain after their connections have ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EndedEntries {
    /// They do not delay the drain, and are left to expire. This is right for the router, because
    /// dockerd does not change the entries in the router's namespace.
    Ignore,
    /// They are deleted, and they delay the drain until a later dump no longer contains them.
    ///
    /// The node's own namespace needs this because of a race in dockerd. When a container stops,
    /// dockerd lists its entries and then deletes them by the client's address and port. If a
    /// client reuses its port in between, dockerd deletes the entry of a different connection,
    /// which then breaks or hangs. So dockerd must find no entries.
    DeleteAndWait,
}

/// A task that waits for its connections to end. `B` identifies a backend.
#[derive(Debug)]
pub struct DrainingTask<B> {
    /// The task.
    pub id: TaskId,
    /// The backends that lead to the task.
    pub backends: Vec<B>,
    /// True if the task may have connections that the dump does not show, such as those of a proxy.
    pub has_other_connections: bool,
    /// True if another node may still route new connections to the task. It matters only with
    /// [`EndedEntries::DeleteAndWait`].
    pub may_be_routed: bool,
}

/// The result of [`RemovalTracker::check_drains`].
#[derive(Debug)]
pub struct DrainOutcome<'a> {
    /// The tasks that are drained.
    pub drained: Vec<TaskId>,
    /// The entries that the caller must delete before it reports those tasks.
    pub to_delete: Vec<&'a ConntrackEntry>,
}

/// A version whose rules are installed, but which has not been reported as applied.
struct PendingVersion<V> {
    version: V,
    installed_at: Instant,
    /// True while an attempt to a backend that this version lacks may be pending.
    is_blocked: bool,
}

impl<V> PendingVersion<V> {
    fn has_timed_out(&self, now: Instant) -> bool {
        now >= self.installed_at + MAX_APPLY_DELAY
    }
}

/// Decides when versions of the routes are applied and when tasks are drained. `V` is what the
/// caller needs to report a version.
pub struct RemovalTracker<V> {
    ended_entries: EndedEntries,
    /// In the order of installation.
    pending: VecDeque<PendingVersion<V>>,
    /// True from a removal until a dump contains no attempt to a removed backend. No version is
    /// blocked while this is false.
    may_have_attempts: bool,
    /// The number of consecutive dumps that found each draining task idle.
    idle_polls: BTreeMap<TaskId, u32>,
}

impl<V> RemovalTracker<V> {
    /// Creates a tracker with no version and no draining task.
    pub fn new(ended_entries: EndedEntries) -> Self {
        Self {
            ended_entries,
            pending: VecDeque::new(),
            may_have_attempts: false,
            idle_polls: BTreeMap::new(),
        }
    }

    /// Records that a backend was removed from the rules. No version is applied until the result of
    /// the next dump is known.
    pub fn record_removal(&mut self) {
        self.may_have_attempts = true;
        for pending in &mut self.pending {
            pending.is_blocked = true;
        }
    }

    /// Records that the rules of `version` are installed.
    pub fn add_version(&mut self, version: V, now: Instant) {
        self.pending.push_back(PendingVersion {
            version,
            installed_at: now,
            is_blocked: self.may_have_attempts,
        });
    }

    /// Returns the last version that was added and not yet taken.
    pub fn newest_pending(&self) -> Option<&V> {
        self.pending.back().map(|pending| &pending.version)
    }

    /// Returns when the first version that is not yet taken was added.
    pub fn pending_since(&self) -> Option<Instant> {
        self.pending.front().map(|pending| pending.installed_at)
    }

    /// Returns true if versions are blocked until the caller passes a dump to
    /// [`Self::check_attempts`].
    pub fn needs_attempt_check(&self) -> bool {
        self.may_have_attempts
    }

    /// Unblocks the versions that have no pending attempt to a removed backend. Returns the
    /// attempts that the caller must delete. They block until a later dump no longer contains them.
    ///
    /// `removed_at` returns when an entry's backend was removed. It must return `None` for a
    /// backend that the rules include again, because deleting the entry of a new connection can
    /// reset that connection.
    pub fn check_attempts<'a>(
        &mut self,
        entries: &'a [ConntrackEntry],
        removed_at: impl Fn(&ConntrackEntry) -> Option<Instant>,
        now: Instant,
    ) -> Vec<&'a ConntrackEntry> {
        let mut to_delete = Vec::new();
        let mut earliest_removal: Option<Instant> = None;
        for entry in entries {
            if entry.state != ConnectionState::SynSent {
                continue;
            }
            let Some(removal) = removed_at(entry) else {
                continue;
            };

            if earliest_removal.is_none_or(|earliest| removal < earliest) {
                earliest_removal = Some(removal);
            }
            if now >= removal + REROUTE_AFTER {
                to_delete.push(entry);
            }
        }

        self.may_have_attempts = earliest_removal.is_some();
        for pending in &mut self.pending {
            // A version does not wait for the backends that later versions removed.
            let has_attempt = earliest_removal.is_some_and(|at| at <= pending.installed_at);
            pending.is_blocked = has_attempt && !pending.has_timed_out(now);
        }

        to_delete
    }

    /// Replaces [`Self::check_attempts`] if the dump failed. It unblocks only the versions that
    /// have waited too long.
    pub fn record_failed_dump(&mut self, now: Instant) {
        for pending in &mut self.pending {
            if pending.has_timed_out(now) {
                pending.is_blocked = false;
            }
        }
    }

    /// Returns the oldest version, unless it is blocked.
    pub fn next_applied(&self) -> Option<&V> {
        let oldest = self.pending.front()?;
        (!oldest.is_blocked).then_some(&oldest.version)
    }

    /// Removes and returns the applied versions, oldest first. It stops at the first version that
    /// is blocked or fails the caller's own condition, `is_ready`.
    pub fn take_applied(&mut self, is_ready: impl Fn(&V) -> bool) -> Vec<V> {
        let count = self
            .pending
            .iter()
            .take_while(|pending| !pending.is_blocked && is_ready(&pending.version))
            .count();

        let applied = self.pending.drain(..count);
        applied.map(|pending| pending.version).collect()
    }

    /// Forgets that earlier dumps found `task` idle.
    pub fn restart_drain(&mut self, task: TaskId) {
        self.idle_polls.remove(&task);
    }

    /// Decides which of `tasks` are drained. Tasks that are no longer in the list are forgotten.
    ///
    /// `dump` must cover the IP addresses of all their backends. `backend_of` returns the backend
    /// of an entry.
    pub fn check_drains<'a, B: Ord>(
        &mut self,
        tasks: &[DrainingTask<B>],
        dump: &'a ConntrackDump,
        backend_of: impl Fn(&ConntrackEntry) -> B,
        timeouts: &Timeouts,
    ) -> DrainOutcome<'a> {
        let busy_backends: BTreeSet<B> = dump
            .entries
            .iter()
            .filter(|entry| self.delays_drain(entry, timeouts))
            .map(&backend_of)
            .collect();

        let previous_idle_polls = std::mem::take(&mut self.idle_polls);
        let mut drained = Vec::new();
        for task in tasks {
            let is_busy = task.backends.iter().any(|b| busy_backends.contains(b));
            if is_busy || task.has_other_connections {
                // The task's count of idle polls starts again.
                continue;
            }

            let idle_polls = previous_idle_polls.get(&task.id).unwrap_or(&0) + 1;
            if dump.is_atomic || idle_polls >= REQUIRED_IDLE_POLLS {
                drained.push(task.id);
            } else {
                self.idle_polls.insert(task.id, idle_polls);
            }
        }

        let to_delete = match self.ended_entries {
            EndedEntries::Ignore => Vec::new(),
            EndedEntries::DeleteAndWait => deletable_entries(tasks, dump, backend_of, timeouts),
        };
        DrainOutcome { drained, to_delete }
    }

    fn delays_drain(&self, entry: &ConntrackEntry, timeouts: &Timeouts) -> bool {
        if entry.has_ended() {
            self.ended_entries == EndedEntries::DeleteAndWait
        } else {
            timeouts.is_active(entry)
        }
    }
}

/// Returns the entries of the ended connections to `tasks` that can be deleted safely.
fn deletable_entries<'a, B: Ord>(
    tasks: &[DrainingTask<B>],
    dump: &'a ConntrackDump,
    backend_of: impl Fn(&ConntrackEntry) -> B,
    timeouts: &Timeouts,
) -> Vec<&'a ConntrackEntry> {
    let draining: BTreeSet<&B> = tasks.iter().flat_map(|task| &task.backends).collect();
    let still_routed: BTreeSet<&B> = tasks
        .iter()
        .filter(|task| task.may_be_routed)
        .flat_map(|task| &task.backends)
        .collect();
    let recently_used: BTreeSet<&Ipv4Addr> = dump
        .entries
        .iter()
        .filter(|entry| timeouts.recently_finished(entry))
        .map(|entry| entry.backend_addr.ip())
        .collect();

    let mut deletable = Vec::new();
    for entry in &dump.entries {
        let backend = backend_of(entry);
        if !draining.contains(&backend) || !is_over(entry, timeouts) {
            continue;
        }

        // Keep the entry while new connections may still arrive: another node may route to the
        // task, and a connection to its address has just finished. A new connection may have
        // replaced this entry since the dump, and the deletion would then break it.
        if still_routed.contains(&backend) && recently_used.contains(entry.backend_addr.ip()) {
            continue;
        }

        deletable.push(entry);
    }

    deletable
}

/// Returns true if the connection has ended. A UDP flow never closes, so an idle one counts as
/// ended. Once its entry is deleted, the client's next datagram goes to another backend.
fn is_over(entry: &ConntrackEntry, timeouts: &Timeouts) -> bool {
    if entry.state == ConnectionState::Udp {
        !timeouts.is_active(entry)
    } else {
        entry.has_ended()
    }
}
