//! The task that watches the router's connection tracking (conntrack) table.
//!
//! - It reports [`NetworkEvent::Applied`] once no SYN to a removed backend is pending.
//! - It reports [`NetworkEvent::Drained`] once a task has no connection with recent traffic.
//! - It deletes the entries that would keep a client on a removed backend. The client's next packet
//!   is then balanced again.
//!
//! It reads the table only while a task drains or a removed backend has connections. Reading takes
//! long if the table is large, so it happens on another thread.

use crate::protocol::Reporter;
use crate::{SharedTable, probe, read};
use peer_linux::conntrack::{self, ConnectionState, ConntrackEntry, EntryFilter, Timeouts};
use peer_linux::namespace::Namespace;
use peer_linux::netlink::Netlink;
use peer_model::ids::TaskId;
use peer_network::NetworkEvent;
use peer_network::table::Target;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;
use std::net::Ipv4Addr;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep_until};

/// How long a removed backend has to respond to pending connection attempts and UDP requests.
const REROUTE_AFTER: Duration = Duration::from_millis(500);
/// Delay before the first poll after a change. By then, connections that matched the old rules have
/// entries.
const FIRST_POLL_DELAY: Duration = Duration::from_millis(2);
/// The poll interval while the agent waits for a report.
const FAST_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The poll interval while removed backends only have established connections.
const SLOW_POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Number of consecutive polls that must find a task idle, unless the kernel returns the table in
/// one batch. Between batches it can skip an entry.
const REQUIRED_IDLE_POLLS: u32 = 3;

/// The addresses that were added to virtual IPs (true) or removed from them (false).
pub type BackendChanges = BTreeMap<Ipv4Addr, bool>;

/// A request to the task.
pub enum Job {
    /// Reports `version` as applied, at `not_before` at the earliest. Its rules are installed.
    Confirm {
        version: u64,
        backends: BackendChanges,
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
    let (netlink, timeouts) = namespace.run(|| Ok((Netlink::open()?, Timeouts::read())))?;
    let (sender, jobs) = mpsc::unbounded_channel();
    let tracker = Tracker {
        netlink: Arc::new(Mutex::new(netlink)),
        timeouts,
        table,
        probes,
        removed: BTreeMap::new(),
        confirmations: VecDeque::new(),
        drains: BTreeMap::new(),
        next_poll: None,
    };
    tokio::spawn(tracker.run(jobs));
    Ok(sender)
}

/// A backend that was removed from its virtual IP and may still have connections.
struct RemovedBackend {
    since: Instant,
    /// True until a poll finds no pending connection attempt, or deletes those that it finds.
    is_awaited: bool,
    /// True once its connection attempts and UDP flows were deleted.
    is_rerouted: bool,
}

/// A version that is not reported yet.
struct Confirmation {
    version: u64,
    since: Instant,
    not_before: Instant,
    agent: Reporter,
}

struct Drain {
    addresses: Vec<Ipv4Addr>,
    idle_polls: u32,
    agent: Reporter,
}

struct Tracker {
    netlink: Arc<Mutex<Netlink>>,
    timeouts: Timeouts,
    table: SharedTable,
    probes: watch::Receiver<probe::Report>,
    removed: BTreeMap<Ipv4Addr, RemovedBackend>,
    confirmations: VecDeque<Confirmation>,
    drains: BTreeMap<TaskId, Drain>,
    next_poll: Option<Instant>,
}

impl Tracker {
    async fn run(mut self, mut jobs: mpsc::UnboundedReceiver<Job>) {
        loop {
            if self.next_poll.is_some_and(|at| at <= Instant::now()) {
                self.poll().await;
            }
            let wake_at = self.confirm().into_iter().chain(self.next_poll).min();
            tokio::select! {
                job = jobs.recv() => match job {
                    Some(job) => self.add(job),
                    None => return,
                },
                () = sleep_until(wake_at.unwrap_or_else(Instant::now)), if wake_at.is_some() => {}
            }
        }
    }

    fn add(&mut self, job: Job) {
        let since = Instant::now();
        let needs_poll = match job {
            Job::Confirm {
                version,
                backends,
                not_before,
                agent,
            } => {
                for (address, is_added) in &backends {
                    if *is_added {
                        self.removed.remove(address);
                    } else {
                        self.removed.insert(
                            *address,
                            RemovedBackend {
                                since,
                                is_awaited: true,
                                is_rerouted: false,
                            },
                        );
                    }
                }
                self.confirmations.push_back(Confirmation {
                    version,
                    since,
                    not_before,
                    agent,
                });
                backends.values().any(|is_added| !is_added)
            }
            Job::Drain {
                task,
                addresses,
                agent,
            } => {
                self.drains.insert(
                    task,
                    Drain {
                        addresses,
                        idle_polls: 0,
                        agent,
                    },
                );
                true
            }
        };
        if needs_poll {
            self.next_poll = self
                .next_poll
                .into_iter()
                .chain([since + FIRST_POLL_DELAY])
                .min();
        }
    }

    /// Reports the versions that are in effect. Returns when the next one can be, unless that
    /// depends on a poll.
    fn confirm(&mut self) -> Option<Instant> {
        let awaited_since = self
            .removed
            .values()
            .filter(|backend| backend.is_awaited)
            .map(|backend| backend.since)
            .min();
        while let Some(next) = self.confirmations.front() {
            if awaited_since.is_some_and(|since| since <= next.since) {
                break;
            }
            if next.not_before > Instant::now() {
                return Some(next.not_before);
            }
            next.agent.event(NetworkEvent::Applied {
                version: next.version,
            });
            self.confirmations.pop_front();
        }
        None
    }

    async fn poll(&mut self) {
        let started = Instant::now();
        self.drains.retain(|_, drain| !drain.agent.0.is_closed());
        let draining = self.drains.values().flat_map(|drain| &drain.addresses);
        let watched: BTreeSet<Ipv4Addr> = self.removed.keys().chain(draining).copied().collect();
        match self
            .with_netlink(move |netlink| list(netlink, &watched))
            .await
        {
            Ok((entries, is_complete)) => {
                self.report_drained(&entries, is_complete);
                self.forget_returned_backends();
                let stale = self.check_removed(entries, is_complete, started);
                let delete = move |netlink: &mut _| {
                    stale
                        .iter()
                        .try_for_each(|entry| conntrack::delete(netlink, entry))
                };
                if let Err(error) = self.with_netlink(delete).await {
                    tracing::warn!(%error, "cannot delete a connection to a removed task");
                }
            }
            // The agent's timeouts end the waits.
            Err(error) => {
                tracing::warn!(%error, "cannot list the router's connections");
                self.removed.clear();
                self.drains.clear();
            }
        }
        let is_urgent =
            !self.drains.is_empty() || self.removed.values().any(|backend| !backend.is_rerouted);
        let interval = if is_urgent {
            FAST_POLL_INTERVAL
        } else {
            SLOW_POLL_INTERVAL
        };
        // Spend at most a fifth of the time on polls.
        self.next_poll = (is_urgent || !self.removed.is_empty())
            .then(|| Instant::now() + interval.max(started.elapsed() * 4));
    }

    fn report_drained(&mut self, entries: &[ConntrackEntry], is_complete: bool) {
        let active = entries
            .iter()
            .filter(|entry| self.timeouts.is_active(entry));
        let busy: BTreeSet<&Ipv4Addr> = active.map(|entry| entry.backend_addr.ip()).collect();
        self.drains.retain(|task, drain| {
            let is_idle = !drain.addresses.iter().any(|address| busy.contains(address));
            drain.idle_polls = if is_idle { drain.idle_polls + 1 } else { 0 };
            let is_drained = is_idle && (is_complete || drain.idle_polls >= REQUIRED_IDLE_POLLS);
            if is_drained {
                drain.agent.event(NetworkEvent::Drained { task: *task });
            }
            !is_drained
        });
    }

    /// Stops watching the removed backends that the table lists again.
    ///
    /// Their new rules take effect before the next [`Job::Confirm`] arrives. Deleting the entry of a
    /// new connection in between would reset that connection. The table changes before the rules,
    /// so it covers every entry that was listed earlier.
    fn forget_returned_backends(&mut self) {
        if !self.removed.is_empty() {
            let table = read(&self.table);
            table
                .virtual_ips()
                .flat_map(|(_, backends)| backends)
                .for_each(|ip| _ = self.removed.remove(ip));
        }
    }

    /// Updates the state of the removed backends, and returns the entries to delete.
    fn check_removed(
        &mut self,
        entries: Vec<ConntrackEntry>,
        is_complete: bool,
        now: Instant,
    ) -> Vec<ConntrackEntry> {
        let is_overdue = |backend: &RemovedBackend| now >= backend.since + REROUTE_AFTER;
        let (mut stale, mut connecting, mut in_use) =
            (Vec::new(), BTreeSet::new(), BTreeSet::new());
        for entry in entries.into_iter().filter(|entry| !entry.has_ended()) {
            let address = *entry.backend_addr.ip();
            let Some(backend) = self.removed.get(&address) else {
                continue;
            };
            let is_connecting = entry.state == ConnectionState::SynSent;
            let is_stale = if backend.is_rerouted {
                self.timeouts.is_stuck(&entry) && self.is_lost(address)
            } else {
                is_overdue(backend) && (is_connecting || entry.state == ConnectionState::Udp)
            };
            if is_stale {
                stale.push(entry);
            } else {
                in_use.insert(address);
                connecting.extend(is_connecting.then_some(address));
            }
        }
        self.removed.retain(|address, backend| {
            backend.is_rerouted = is_overdue(backend);
            backend.is_awaited &= connecting.contains(address) && !backend.is_rerouted;
            in_use.contains(address) || !(is_complete || backend.is_rerouted)
        });
        stale
    }

    /// Returns true if the task at `address` has ended, or its node is down or unreachable.
    fn is_lost(&self, address: Ipv4Addr) -> bool {
        let table = read(&self.table);
        match table.address(address).map(|entry| &entry.target) {
            Some(Target::Node(node)) => {
                table.peers.get(node).is_none_or(|peer| peer.is_down)
                    || self.probes.borrow().unreachable.contains(node)
            }
            target => target.is_none(),
        }
    }

    async fn with_netlink<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut Netlink) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let netlink = self.netlink.clone();
        tokio::task::spawn_blocking(move || {
            work(&mut netlink.lock().unwrap_or_else(PoisonError::into_inner))
        })
        .await?
    }
}

/// Lists the connections to `addresses`. Also returns true if none can be missing.
fn list(
    netlink: &mut Netlink,
    addresses: &BTreeSet<Ipv4Addr>,
) -> io::Result<(Vec<ConntrackEntry>, bool)> {
    let only = addresses.first().filter(|_| addresses.len() == 1);
    let mut entries = conntrack::list(
        netlink,
        only.map_or(EntryFilter::All, |ip| EntryFilter::BackendIp(*ip)),
    )?;
    entries.retain(|entry| addresses.contains(entry.backend_addr.ip()));
    Ok((entries, netlink.last_dump_was_atomic()))
}
