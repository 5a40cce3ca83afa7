//! The task that watches the router's connection tracking (conntrack) table.
//!
//! Before a task is stopped, every node removes it from its network table, and confirms that update
//! by its version. This task:
//!
//! - reports a version as [`NetworkEvent::Applied`] once no SYN to a removed backend is pending;
//! - reports [`NetworkEvent::Drained`] once a task has no connection with recent traffic;
//! - *reroutes* a removed backend: after a short time in which it may still answer, it deletes the
//!   entries of its connection attempts and UDP flows. Each client's next packet is then balanced
//!   again.
//!
//! A [`RemovalTracker`] decides when to send the two reports. This task reads the conntrack table
//! only while a task drains or a removed backend has connections. Reading takes long if that table
//! is large, so it happens on another thread.
//!
//! A *dump* is one listing of the conntrack table. It is *atomic* if it cannot have missed an
//! entry. A *connection attempt* is a SYN that has no answer yet.

use crate::protocol::Reporter;
use crate::{SharedTable, probe, read};
use parking_lot::Mutex;
use peer_io_util::task;
use peer_linux::conntrack::{
    self, ConnectionState, ConntrackDump, ConntrackEntry, EntryFilter, Timeouts,
};
use peer_linux::namespace::Namespace;
use peer_linux::netlink::Netlink;
use peer_linux::removal::{
    DrainingTask, EndedEntries, FIRST_POLL_DELAY, REROUTE_AFTER, RemovalTracker,
};
use peer_model::ids::TaskId;
use peer_network::NetworkEvent;
use peer_network::table::Target;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep_until};

/// The poll interval while the agent waits for a report.
const FAST_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The poll interval while removed backends only have established connections.
const SLOW_POLL_INTERVAL: Duration = Duration::from_secs(2);

/// What has happened to a backend of a virtual IP.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BackendChange {
    /// A virtual IP now sends connections to the address.
    Added,
    /// A virtual IP no longer sends connections to the address.
    Removed,
}

/// The latest change of each backend, by its address.
pub type BackendChanges = BTreeMap<Ipv4Addr, BackendChange>;

/// A request to the task.
pub enum Job {
    /// Requests the report that `version` is applied. The sender has already installed its rules.
    Confirm {
        version: u64,
        /// The backends that were added or removed since the previous `Confirm`.
        backends: BackendChanges,
        /// The earliest time for the report. Until then, a client may still have a cached DNS
        /// answer with an address that the table has removed from that name.
        not_before: Instant,
        agent: Reporter,
    },
    /// Reports when `task` is drained.
    Drain {
        task: TaskId,
        addresses: Vec<Ipv4Addr>,
        agent: Reporter,
    },
}

/// Starts the task for the router in `namespace`.
pub fn start(
    namespace: &Namespace,
    table: SharedTable,
    probes: watch::Receiver<probe::Report>,
) -> io::Result<mpsc::UnboundedSender<Job>> {
    if let Err(error) = namespace.run(conntrack::keep_half_closed_connections) {
        tracing::warn!(%error, "half-closed connections to virtual IPs end after 60 s of silence");
    }

    let (netlink, timeouts) = namespace.run(|| Ok((Netlink::open()?, Timeouts::read())))?;
    let (sender, jobs) = mpsc::unbounded_channel();
    let poller = Poller {
        netlink: Arc::new(Mutex::new(netlink)),
        timeouts,
        table,
        probes,
        // With `Ignore`, the entries of ended connections do not delay a drain, and are left to
        // expire. The other mode deletes them to avoid a race with dockerd, which never changes the
        // router's entries.
        tracker: RemovalTracker::new(EndedEntries::Ignore),
        removed: BTreeMap::new(),
        drains: BTreeMap::new(),
        next_poll: None,
    };

    task::spawn(poller.run(jobs));
    Ok(sender)
}

/// A backend that was removed from its virtual IP and may still have connections.
struct RemovedBackend {
    since: Instant,
    /// True once a poll has found the backend overdue. That poll deletes the entries of its
    /// connection attempts and UDP flows.
    is_rerouted: bool,
}

impl RemovedBackend {
    /// Returns true if the backend's time to answer connection attempts and UDP requests is over.
    fn is_overdue(&self, now: Instant) -> bool {
        now >= self.since + REROUTE_AFTER
    }
}

/// A version that is not reported yet.
struct Confirmation {
    version: u64,
    not_before: Instant,
    agent: Reporter,
}

/// A task that is not reported as drained yet.
struct Drain {
    addresses: Vec<Ipv4Addr>,
    agent: Reporter,
}

struct Poller {
    netlink: Arc<Mutex<Netlink>>,
    timeouts: Timeouts,
    table: SharedTable,
    probes: watch::Receiver<probe::Report>,
    tracker: RemovalTracker<Confirmation>,
    removed: BTreeMap<Ipv4Addr, RemovedBackend>,
    drains: BTreeMap<TaskId, Drain>,
    /// `None` while there is nothing to watch.
    next_poll: Option<Instant>,
}

impl Poller {
    async fn run(mut self, mut jobs: mpsc::UnboundedReceiver<Job>) {
        loop {
            if self.next_poll.is_some_and(|at| at <= Instant::now()) {
                self.poll().await;
            }
            self.report_applied();

            // A version that is still in the tracker, but not blocked, waits only for its time.
            let next_report = self.tracker.next_applied().map(|next| next.not_before);
            let wake_at = [next_report, self.next_poll].into_iter().flatten().min();
            tokio::select! {
                job = jobs.recv() => match job {
                    Some(job) => self.add(job),
                    None => return,
                },
                () = sleep_until(wake_at.unwrap_or_else(Instant::now)), if wake_at.is_some() => {}
            }
        }
    }

    /// Starts watching for the report that `job` requests.
    fn add(&mut self, job: Job) {
        let now = Instant::now();
        match job {
            Job::Confirm {
                version,
                backends,
                not_before,
                agent,
            } => {
                self.record_backend_changes(backends, now);
                let confirmation = Confirmation {
                    version,
                    not_before,
                    agent,
                };
                self.tracker.add_version(confirmation, now);
            }
            Job::Drain {
                task,
                addresses,
                agent,
            } => {
                self.drains.insert(task, Drain { addresses, agent });
                self.tracker.restart_drain(task);
                self.poll_soon(now);
            }
        }
    }

    /// Starts watching the removed backends, and stops watching those that were added again.
    fn record_backend_changes(&mut self, backends: BackendChanges, now: Instant) {
        for (address, change) in backends {
            if change == BackendChange::Added {
                self.removed.remove(&address);
                continue;
            }

            let backend = RemovedBackend {
                since: now,
                is_rerouted: false,
            };
            self.removed.insert(address, backend);
            self.tracker.record_removal();
            self.poll_soon(now);
        }
    }

    fn poll_soon(&mut self, now: Instant) {
        let soon = now + FIRST_POLL_DELAY;
        self.next_poll = Some(self.next_poll.map_or(soon, |planned| planned.min(soon)));
    }

    /// Reports the versions that no connection attempt delays any more, and whose time has come.
    fn report_applied(&mut self) {
        let now = Instant::now();
        for applied in self.tracker.take_applied(|next| next.not_before <= now) {
            let version = applied.version;
            applied.agent.event(NetworkEvent::Applied { version });
        }
    }

    /// Reads the connections of the watched addresses, reports the drained tasks, deletes the stale
    /// entries and schedules the next poll.
    async fn poll(&mut self) {
        let started = Instant::now();
        self.drains.retain(|_, drain| !drain.agent.is_closed());

        let draining = self.drains.values().flat_map(|drain| &drain.addresses);
        let watched: BTreeSet<Ipv4Addr> = self.removed.keys().chain(draining).copied().collect();
        match self
            .with_netlink(move |netlink| list(netlink, &watched))
            .await
        {
            Ok(dump) => {
                self.report_drained(&dump);
                self.forget_returned_backends();
                let stale = self.check_removed(&dump, started);
                self.delete(stale).await;
            }
            Err(error) => {
                // Give up. The next poll then finds no removed backend and releases the pending
                // versions. The agent's timeout ends the drains.
                tracing::warn!(%error, "cannot list the router's connections");
                self.removed.clear();
                self.drains.clear();
            }
        }

        // Spend at most a fifth of the time on polls.
        let shortest_pause = started.elapsed() * 4;
        self.next_poll = self
            .poll_interval()
            .map(|interval| Instant::now() + interval.max(shortest_pause));
    }

    /// Returns the time until the next poll, or `None` if there is nothing to watch.
    fn poll_interval(&self) -> Option<Duration> {
        let is_agent_waiting = !self.drains.is_empty() || self.tracker.needs_attempt_check();
        let must_reroute = self.removed.values().any(|backend| !backend.is_rerouted);

        if is_agent_waiting || must_reroute {
            Some(FAST_POLL_INTERVAL)
        } else if self.removed.is_empty() {
            None
        } else {
            Some(SLOW_POLL_INTERVAL)
        }
    }

    fn report_drained(&mut self, dump: &ConntrackDump) {
        let tasks: Vec<DrainingTask<Ipv4Addr>> = self
            .drains
            .iter()
            .map(|(task, drain)| DrainingTask {
                id: *task,
                backends: drain.addresses.clone(),
                // The first field is for connections through a proxy, which the router lacks. The
                // second only delays the deletion of ended entries, which this task never deletes.
                // So both are always false.
                has_other_connections: false,
                may_be_routed: false,
            })
            .collect();

        // With `EndedEntries::Ignore`, the outcome has no entries to delete.
        let backend_of = |entry: &ConntrackEntry| *entry.backend_addr.ip();
        let outcome = self
            .tracker
            .check_drains(&tasks, dump, backend_of, &self.timeouts);

        for task in outcome.drained {
            if let Some(drain) = self.drains.remove(&task) {
                drain.agent.event(NetworkEvent::Drained { task });
            }
        }
    }

    /// Stops watching the removed backends that the table lists again.
    ///
    /// Their new rules take effect before the next [`Job::Confirm`] arrives. Deleting the entry of
    /// a new connection in between would reset that connection. The table changes before the rules,
    /// so it covers every entry that was listed earlier.
    fn forget_returned_backends(&mut self) {
        if self.removed.is_empty() {
            return;
        }

        let table = read(&self.table);
        for (_, backends) in table.virtual_ips() {
            for address in backends {
                self.removed.remove(address);
            }
        }
    }

    /// Updates the state of the removed backends, and returns the entries to delete.
    ///
    /// A removed backend passes through these stages:
    ///
    /// - For `REROUTE_AFTER`, it may still answer, and none of its entries is deleted.
    /// - The first poll after that deletes its connection attempts and UDP flows, and marks it as
    ///   rerouted.
    /// - Later polls delete a connection only if it is stuck and the backend is lost.
    ///
    /// The backend is forgotten as soon as it has no open connection left.
    fn check_removed(&mut self, dump: &ConntrackDump, now: Instant) -> Vec<ConntrackEntry> {
        // The tracker delays the versions while attempts are pending, and returns the overdue
        // attempts. It skips an entry for which this closure returns `None`. That includes the
        // entries of a rerouted backend, because a later attempt cannot have come through the
        // virtual IP.
        let removed_at = |entry: &ConntrackEntry| {
            let backend = self.removed.get(entry.backend_addr.ip())?;
            (!backend.is_rerouted).then_some(backend.since)
        };
        let overdue_attempts = self.tracker.check_attempts(&dump.entries, removed_at, now);
        let mut to_delete: Vec<ConntrackEntry> = overdue_attempts.into_iter().cloned().collect();

        // `in_use` collects the backends with an open connection that `is_stale` lets stay.
        let mut in_use = BTreeSet::new();
        for entry in dump.entries.iter().filter(|entry| !entry.has_ended()) {
            if self.is_stale(entry, now) {
                to_delete.push(entry.clone());
            } else {
                in_use.insert(*entry.backend_addr.ip());
            }
        }

        for backend in self.removed.values_mut() {
            backend.is_rerouted = backend.is_overdue(now);
        }

        // If the dump can have missed an entry, keep watching until the backend is rerouted.
        self.removed.retain(|address, backend| {
            let may_have_missed_entry = !dump.is_atomic && !backend.is_rerouted;
            in_use.contains(address) || may_have_missed_entry
        });

        to_delete
    }

    /// Returns true if `entry` keeps a client on a removed backend and must be deleted. Before the
    /// rerouting, this covers only UDP flows, because `check_removed` passes the connection
    /// attempts to the tracker.
    fn is_stale(&self, entry: &ConntrackEntry, now: Instant) -> bool {
        let address = *entry.backend_addr.ip();
        let Some(backend) = self.removed.get(&address) else {
            return false;
        };

        // After the rerouting, a connection is cut only if it makes no progress and its backend
        // cannot answer any more.
        if backend.is_rerouted {
            self.timeouts.is_stuck(entry) && self.is_lost(address)
        } else {
            // A UDP flow never closes, so it would stay on the backend.
            entry.state == ConnectionState::Udp && backend.is_overdue(now)
        }
    }

    /// Returns true if the task at `address` has ended, or its node is down or unreachable.
    fn is_lost(&self, address: Ipv4Addr) -> bool {
        let table = read(&self.table);
        match table.address(address).map(|entry| &entry.target) {
            Some(Target::Node(node)) => {
                let is_down = table.peers.get(node).is_none_or(|peer| peer.is_down);
                is_down || self.probes.borrow().unreachable.contains(node)
            }
            Some(_) => false,
            None => true,
        }
    }

    /// Deletes `entries`, and stops at the first error. A missing entry is not an error, so an
    /// error concerns the socket. Each further request could block until its timeout.
    async fn delete(&self, entries: Vec<ConntrackEntry>) {
        let deleted = self.with_netlink(move |netlink| {
            for entry in &entries {
                conntrack::delete(netlink, entry)?;
            }
            Ok(())
        });

        if let Err(error) = deleted.await {
            tracing::warn!(%error, "cannot delete a connection to a removed task");
        }
    }

    /// Calls `work` on a thread that may block.
    async fn with_netlink<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut Netlink) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let netlink = self.netlink.clone();
        tokio::task::spawn_blocking(move || work(&mut netlink.lock())).await?
    }
}

/// Lists the connections to `addresses`.
fn list(netlink: &mut Netlink, addresses: &BTreeSet<Ipv4Addr>) -> io::Result<ConntrackDump> {
    // The kernel can filter by only one address.
    let filter = match addresses.first() {
        None => return Ok(ConntrackDump::empty()),
        Some(only) if addresses.len() == 1 => EntryFilter::BackendIp(*only),
        Some(_) => EntryFilter::All,
    };

    let mut entries = conntrack::list(netlink, filter)?;
    entries.retain(|entry| addresses.contains(entry.backend_addr.ip()));
    Ok(ConntrackDump {
        entries,
        is_atomic: netlink.last_dump_was_atomic(),
    })
}
