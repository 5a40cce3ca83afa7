//! The polls of the conntrack table, which decide when to report a route table as applied and a
//! task as drained.
//!
//! A task is stopped only after both reports. The [parent module](super) has their conditions.

use super::{DrainState, Reconciler};
use crate::kernel::DrainRequest;
use crate::kernel::rules::{self, Target};
use crate::kernel::stale_entries::Scan;
use peer_linux::conntrack::{ConntrackEntry, EntryFilter, Timeouts};
use peer_linux::removal::DrainingTask;
use peer_model::ids::TaskId;
use peer_routing::MeshEvent;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddrV4;
use std::time::Duration;
use tokio::time::Instant;

/// Lower bound of the conntrack poll interval. During a drain, the interval is one eighth of the
/// time waited so far, up to [`SLOW_POLL_INTERVAL`].
const FAST_POLL_INTERVAL: Duration = Duration::from_millis(50);
const SLOW_POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Upper bound of the poll interval, even if polls are slow. The executor, which runs this node's
/// tasks, stops the replica when its drain timeout expires. So polls must not be too rare.
const MAX_POLL_INTERVAL: Duration = Duration::from_secs(1);

impl Reconciler {
    pub(super) async fn poll_conntrack(&mut self) {
        if let Some(pending_since) = self.tracker.pending_since() {
            if self.tracker.needs_attempt_check() {
                self.check_attempts(pending_since);
            }
            self.report_applied().await;
        }

        if !self.draining.is_empty() {
            self.report_drained().await;
        }

        if self.cleaner.has_stale_udp_flows() {
            self.delete_stale_entries(Scan::Recent);
        }
    }

    pub(super) fn needs_poll(&self) -> bool {
        let has_pending_table = self.tracker.pending_since().is_some();
        has_pending_table || !self.draining.is_empty() || self.cleaner.has_stale_udp_flows()
    }

    /// Returns the delay from the end of a conntrack poll to the next one.
    pub(super) fn pause_after_poll(&self, poll_duration: Duration) -> Duration {
        let newest_drain_age = self
            .draining
            .values()
            .map(|drain| drain.since.elapsed())
            .min();
        let shortest_pause = if self.tracker.pending_since().is_some() {
            FAST_POLL_INTERVAL
        } else if let Some(age) = newest_drain_age {
            (age / 8).clamp(FAST_POLL_INTERVAL, SLOW_POLL_INTERVAL)
        } else {
            SLOW_POLL_INTERVAL
        };

        // Polling a large table is slow. Spend about a fifth of the time on it at most.
        (poll_duration * 4).clamp(shortest_pause, MAX_POLL_INTERVAL)
    }

    /// Passes the pending connection attempts to the tracker, and deletes the overdue ones.
    /// `pending_since` is when the oldest unreported table was installed.
    ///
    /// An unanswered SYN to a removed target delays [`MeshEvent::Applied`]. Once its entry is
    /// deleted, the client's retransmitted SYN goes to another target.
    fn check_attempts(&mut self, pending_since: Instant) {
        let Some(dump) = self.netfilter.dump(EntryFilter::Unreplied) else {
            self.tracker.record_failed_dump(Instant::now());
            return;
        };

        // Every target that is not in the rules counts as removed, including those of a previous
        // agent process. Their time of removal is unknown, so all use the same time.
        let targets: BTreeSet<Target> = self.installed.targets().collect();
        let removed_at =
            |entry: &ConntrackEntry| (!targets.contains(&entry.target())).then_some(pending_since);

        for entry in self
            .tracker
            .check_attempts(&dump.entries, removed_at, Instant::now())
        {
            self.netfilter.delete(entry);
        }
    }

    /// Sends [`MeshEvent::Applied`] for the newest table that both data planes have applied.
    async fn report_applied(&mut self) {
        // The second data plane is the userspace proxy, which reports its own version.
        let applied = self
            .tracker
            .take_applied(|version| *version <= self.userspace_version);
        if let Some(&version) = applied.last() {
            let _ = self.events.send(MeshEvent::Applied { version }).await;
        }
    }

    pub(super) fn start_drain(&mut self, request: DrainRequest) {
        let drain = self.draining.entry(request.task).or_insert(DrainState {
            since: Instant::now(),
            deregistered_everywhere: false,
            userspace_drained: false,
        });
        drain.deregistered_everywhere = request.deregistered_everywhere;
        let _ = self.userspace_drains.send(request.task);

        // Idle times are derived from the timeouts, which may have been changed since the start.
        self.netfilter.timeouts = Timeouts::read();
    }

    /// Sends [`MeshEvent::Drained`] for each draining task that has no active connections. Also
    /// deletes the entries of its ended connections: see
    /// [`EndedEntries::DeleteAndWait`](peer_linux::removal::EndedEntries::DeleteAndWait).
    async fn report_drained(&mut self) {
        let tasks = self.draining_tasks();
        let backends = tasks.iter().flat_map(|task| &task.backends);
        let ips = backends.map(|addr| *addr.ip()).collect();

        // If the dump fails, do not report any task as drained. The executor's drain timeout ends
        // the wait.
        let Some(dump) = self.netfilter.dump_for(&ips) else {
            return;
        };

        let backend_of = |entry: &ConntrackEntry| entry.backend_addr;
        let outcome =
            self.tracker
                .check_drains(&tasks, &dump, backend_of, &self.netfilter.timeouts);
        for entry in outcome.to_delete {
            self.netfilter.delete(entry);
        }
        for task in outcome.drained {
            self.draining.remove(&task);
            let _ = self.events.send(MeshEvent::Drained { task }).await;
        }
    }

    /// Returns the draining tasks, each with the addresses of its container in the route table.
    fn draining_tasks(&self) -> Vec<DrainingTask<SocketAddrV4>> {
        let mut addrs_by_task: BTreeMap<TaskId, Vec<SocketAddrV4>> = BTreeMap::new();
        let local_targets = self.table.local_targets.iter();
        for ((task, _), addr) in local_targets.chain(&self.table.draining_targets) {
            if self.draining.contains_key(task)
                && let Some(addr) = rules::as_ipv4(addr)
            {
                addrs_by_task.entry(*task).or_default().push(addr);
            }
        }

        let mut tasks = Vec::new();
        for (task, drain) in &self.draining {
            tasks.push(DrainingTask {
                id: *task,
                backends: addrs_by_task.remove(task).unwrap_or_default(),
                has_other_connections: !drain.userspace_drained,
                may_be_routed: !drain.deregistered_everywhere,
            });
        }
        tasks
    }
}
