//! Kernel data plane, based on nftables DNAT and connection tracking (conntrack).
//!
//! The kernel forwards connections on a published port to local and remote replicas without
//! involving this process. The userspace listener for the same port is always open, and handles the
//! connections that the rules do not match. The rules remain when the agent exits. After a restart,
//! the agent replaces them once it has a route table.
//!
//! Conntrack is used to uphold the mesh's invariants:
//!
//! - [`MeshEvent::Applied`] is sent when the table's rules are installed and no connection attempt
//!   is pending to a replica that the rules no longer include.
//! - [`MeshEvent::Drained`] is sent when the replica has no conntrack entry with recent traffic.
//!
//! Entries for a stopped replica or a failed node are deleted, so that clients do not hang on them.

mod conntrack;
mod host;
mod netlink;
mod rules;
#[cfg(test)]
mod tests;
mod view;

use super::routing::Shared;
use super::{DataPlane, Events, TunnelKind, Tunnels, Userspace, View};
use conntrack::{Entry, Flow, Timeouts, Which};
use futures_util::future::BoxFuture;
use host::Lock;
pub use host::examine;
use netlink::Netlink;
use peer_model::ids::{NodeId, TaskId};
use peer_model::limits::DRAIN_GRACE;
use peer_model::spec::Protocol;
use peer_routing::MeshEvent;
use peer_routing::{Backend, Port, RouteTable};
use peer_runtime::clock::beat;
pub use rules::Style;
use rules::{Rules, Target};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, SocketAddrV4};
use std::sync::{Arc, PoisonError};
use std::time::Duration;
use tokio::sync::{Mutex, mpsc};
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;

/// Maximum time for which pending connection attempts to a removed replica delay
/// [`MeshEvent::Applied`].
const TRYING_TIMEOUT: Duration = Duration::from_secs(2);
/// After this time, the entries of such attempts are deleted. The client's retransmitted SYN then
/// goes to another replica.
const TRY_AGAIN_AFTER: Duration = Duration::from_millis(500);
/// Lower bound of the conntrack poll interval. During a drain, the interval is one eighth of the
/// time waited so far, up to [`SLOW_POLL_INTERVAL`].
const LOOK: Duration = Duration::from_millis(50);
const LATER_LOOK: Duration = Duration::from_millis(250);
/// Upper bound of the poll interval, even if polls are slow. The worker stops the replica when its
/// drain timeout expires, so polls must not be too rare.
const MAX_LOOK: Duration = Duration::from_secs(1);
/// Delay before the first poll after a rule change. By then, connections that matched the old rules
/// have conntrack entries.
const FIRST_LOOK: Duration = Duration::from_millis(2);
/// Number of consecutive polls that must find a replica idle. A dump that the kernel returns in
/// several batches can miss an entry.
const QUIET_LOOKS: u32 = 3;
/// Interval between checks that the installed rules are unchanged.
const GUARD: Duration = Duration::from_secs(2);
/// The `DOCKER-USER` rule is checked at least once per this many rule checks.
const FILTER_TICKS: u32 = 5;
/// All entries are scanned for stale targets once per this many rule checks. The other checks scan
/// only recently removed targets and nodes that are down.
const ASTRAY_TICKS: u32 = 15;
/// Maximum time for which a removed target is scanned on every check. Scanning ends earlier if it
/// has no entries left.
const ASTRAY_FOR: Duration = Duration::from_secs(130);
/// Minimum time for which a removed target is scanned. By then, connections that matched the old
/// rules have entries.
const ASTRAY_AFTER: Duration = Duration::from_secs(1);
/// Cost of one filtered dump, expressed as a number of returned entries. The kernel walks its whole
/// table for each address.
const ENTRIES_A_WALK: usize = 5_000;
/// Maximum time for which the previous agent process's rules are kept while waiting for a complete
/// route table. See [`Reconciler::can_replace_adopted`].
const ADOPTED_FOR: Duration = Duration::from_secs(2);
/// Capacity of the queue of events from the userspace data plane.
const MAX_EVENTS: usize = 64;

/// The nftables data plane, with a userspace data plane as its fallback.
pub struct Kernel {
    user: Userspace,
    tables: mpsc::UnboundedSender<(u64, Arc<RouteTable>)>,
    drains: mpsc::UnboundedSender<(TaskId, bool)>,
    writer: Arc<Writer>,
    led: Arc<std::sync::Mutex<Led>>,
}

/// Current and recent backends of the rules, per port. Used to map addresses in rules and conntrack
/// entries back to tasks.
type Led = BTreeMap<Port, BTreeMap<TaskId, Backend>>;
/// Maximum number of deregistered replicas that are remembered per port while they still have
/// connections.
const MAX_WITHDRAWN: usize = 64;

/// Serializes rule updates, and rejects them after the rules were uninstalled.
struct Writer {
    style: Style,
    /// `None` after the rules were uninstalled.
    lock: Mutex<Option<Lock>>,
}

/// Proof that this host supports the kernel data plane and that this agent holds the rules lock.
/// Returned by [`acquire`].
pub struct Found {
    style: Style,
    lock: Lock,
}

impl Kernel {
    /// Starts the kernel data plane and its userspace fallback. Both run until `stop` is cancelled.
    /// See [`UserspaceDataPlane::start`] for the other parameters.
    ///
    /// # Errors
    /// Fails if the netlink socket cannot be opened.
    pub async fn start(
        found: Found,
        bind: IpAddr,
        plain: Option<SocketAddr>,
        tunnels: Arc<dyn Tunnels>,
        events: Events,
        stop: CancellationToken,
    ) -> io::Result<Self> {
        let Found { style, lock } = found;
        let netlink = Netlink::open()?;
        let left = host::left().await;
        // The targets of the previous agent process's rules may no longer exist.
        let led_before = rules::ports_in(left.as_deref().unwrap_or_default()).into_iter();
        let led_before = led_before.flat_map(|(port, at)| at.into_iter().map(move |addr| (port.0, addr)));
        let abandoned = led_before.map(|target| (target, Instant::now())).collect();
        let (sink, user_events) = mpsc::channel(MAX_EVENTS);
        let user = Userspace::start(bind, plain, tunnels, sink, stop.clone());
        let (tables, table_queue) = mpsc::unbounded_channel();
        let (drains, drain_queue) = mpsc::unbounded_channel();
        let writer = Arc::new(Writer { style, lock: Mutex::new(Some(lock)) });
        let led: Arc<std::sync::Mutex<Led>> = Arc::default();
        let follower = Follower {
            led: led.clone(),
            user: user.shared().clone(),
            user_drains: user.drains(),
            writer: writer.clone(),
            netlink,
            timeouts: Timeouts::read(),
            events,
            version: 0,
            table: Arc::default(),
            user_version: 0,
            user_ports: BTreeSet::new(),
            in_force: Rules::default(),
            abandoned,
            may_try_abandoned: true,
            flows_linger: false,
            stale: left.is_some(),
            adopted: left
                .map(|left| Adopted { until: Instant::now() + ADOPTED_FOR, deliveries: rules::deliveries_in(&left) }),
            generation: None,
            filter_is_open: false,
            complaint: String::new(),
            settling: Vec::new(),
            draining: BTreeMap::new(),
        };
        tokio::spawn(follower.run(table_queue, drain_queue, user_events, stop));
        Ok(Self { user, tables, drains, writer, led })
    }
}

impl DataPlane for Kernel {
    fn apply(&self, version: u64, table: Arc<RouteTable>) {
        self.user.apply(version, table.clone());
        // Sending fails only after shutdown, when no caller waits for the result.
        let _ = self.tables.send((version, table));
    }

    fn await_drained(&self, task: TaskId, everywhere: bool) {
        let _ = self.drains.send((task, everywhere));
    }

    fn accept(&self, kind: TunnelKind, from: NodeId, send: quinn::SendStream, recv: quinn::RecvStream) {
        self.user.accept(kind, from, send, recv);
    }

    /// Reads the rules and the connections back from the kernel.
    fn view(&self) -> View {
        let read = || {
            let rules = tokio::runtime::Handle::current().block_on(host::left()).unwrap_or_default();
            // If conntrack cannot be read, report no open connections.
            let entries = Netlink::open().and_then(|mut netlink| conntrack::ours(&mut netlink, Which::All));
            (rules::ports_in(&rules), entries.unwrap_or_default())
        };
        let (rules, entries) = tokio::task::block_in_place(read);
        let mut led = self.led.lock().unwrap_or_else(PoisonError::into_inner);
        view::of(self.user.view(), &mut led, &rules, &entries, self.writer.style.plain)
    }

    fn close(&self) -> BoxFuture<'static, ()> {
        self.user.close()
    }

    fn retire(&self) -> BoxFuture<'static, ()> {
        let writer = self.writer.clone();
        Box::pin(async move { writer.give_up().await })
    }
}

impl Writer {
    async fn write(&self, rules: &Rules) -> Result<(), String> {
        let lock = self.lock.lock().await;
        if lock.is_none() {
            return Err("this node has left the cluster".to_owned());
        }
        if !rules.is_empty() {
            host::forward().map_err(|error| format!("net.ipv4.ip_forward: {error}"))?;
        }
        host::write(rules, &self.style).await
    }

    async fn open_engine_filter(&self) -> bool {
        let lock = self.lock.lock().await;
        lock.is_some() && host::open_engine_filter().await
    }

    async fn give_up(&self) {
        let mut lock = self.lock.lock().await;
        if lock.take().is_some() {
            remove().await;
        }
    }
}

async fn remove() {
    if let Err(error) = host::write(&Rules::default(), &Style { publish_on: None, own: None, plain: false }).await {
        tracing::warn!(error, "failed to remove the mesh's rules; run `nft delete table ip {}`", rules::TABLE);
    }
    host::close_engine_filter().await;
}

/// Removes rules left by an agent that is no longer running. Called by an agent that uses the
/// userspace data plane.
pub async fn sweep() {
    let Ok(_lock) = Lock::take() else { return };
    if host::left().await.is_some() {
        tracing::info!("removing mesh rules left by a previous agent");
        return remove().await;
    }
    // The previous agent may have left its `DOCKER-USER` rule without a table.
    host::close_engine_filter().await;
}

/// Rules left by the previous agent process. They stay installed until the route table is complete
/// or `until` passes.
struct Adopted {
    until: Instant,
    /// The node ports in those rules. Other nodes send to them, but this agent may not have
    /// discovered its containers yet.
    deliveries: BTreeSet<Port>,
}

/// A route table whose rules are installed, but for which [`MeshEvent::Applied`] has not been sent
/// yet.
struct Settling {
    version: u64,
    since: Instant,
}

/// Progress of draining one task.
struct Draining {
    since: Instant,
    /// No node routes new connections to the task.
    everywhere: bool,
    /// The userspace data plane has reported the task as drained.
    user: bool,
    /// Number of consecutive polls that found no active connection.
    quiet_looks: u32,
}

/// The result of a conntrack dump. If `is_atomic` is false, the dump came in several batches and
/// may have missed entries.
struct Tracked {
    entries: Vec<Entry>,
    at_once: bool,
}

/// The background task that keeps the rules and the conntrack table in line with the route table.
struct Follower {
    led: Arc<std::sync::Mutex<Led>>,
    /// The routing state of the userspace data plane.
    user: Arc<Shared>,
    /// Drain requests to the userspace data plane. A task must be in `draining` before its request
    /// is sent, or the response could be lost.
    user_drains: mpsc::UnboundedSender<TaskId>,
    writer: Arc<Writer>,
    netlink: Netlink,
    timeouts: Timeouts,
    events: Events,
    /// Version of `table`, the latest route table.
    version: u64,
    table: Arc<RouteTable>,
    /// The table version that the userspace data plane has applied.
    user_version: u64,
    /// The ports that the userspace data plane has bound. Only these get rules, so the mesh never
    /// takes traffic from a port that another program owns.
    user_ports: BTreeSet<Port>,
    in_force: Rules,
    /// Targets that were removed from the rules, with the time of removal. Each is kept while it
    /// has conntrack entries.
    abandoned: BTreeMap<Target, Instant>,
    /// True from the removal of a target until a poll finds no pending connection attempt to a
    /// removed target.
    may_try_abandoned: bool,
    /// UDP flows to removed targets still exist. Each must be deleted as soon as it is idle, before
    /// its replica is stopped for being idle. Otherwise, the next client with the same source port
    /// would be sent to the stopped replica.
    flows_linger: bool,
    adopted: Option<Adopted>,
    /// The nftables generation after this agent's last write. `None` if another program changed the
    /// rules at the same time.
    generation: Option<u32>,
    /// The mesh's rule is present in the `DOCKER-USER` chain.
    filter_is_open: bool,
    /// The rules in the kernel may differ from `installed`.
    stale: bool,
    /// The last logged error, used to suppress duplicates.
    complaint: String,
    settling: Vec<Settling>,
    draining: BTreeMap<TaskId, Draining>,
}

impl Follower {
    async fn run(
        mut self,
        mut tables: mpsc::UnboundedReceiver<(u64, Arc<RouteTable>)>,
        mut drains: mpsc::UnboundedReceiver<(TaskId, bool)>,
        mut user_events: mpsc::Receiver<MeshEvent>,
        stop: CancellationToken,
    ) {
        let mut guard = beat(GUARD);
        let (mut look, mut tick) = (Instant::now(), 0u32);
        loop {
            let waits = !self.settling.is_empty() || !self.draining.is_empty() || self.flows_linger;
            tokio::select! {
                () = stop.cancelled() => return,
                next = tables.recv() => {
                    let Some(mut next) = next else { return };
                    while let Ok(newer) = tables.try_recv() {
                        next = newer;
                    }
                    self.follow(next.0, next.1).await;
                    look = Instant::now() + FIRST_LOOK;
                }
                task = drains.recv() => {
                    let Some((task, everywhere)) = task else { return };
                    let since = Instant::now();
                    let new = Draining { since, everywhere, user: false, quiet_looks: 0 };
                    self.draining.entry(task).or_insert(new).everywhere = everywhere;
                    let _ = self.user_drains.send(task);
                    self.timeouts = Timeouts::read();
                    look = Instant::now();
                }
                event = user_events.recv() => {
                    let Some(event) = event else { return };
                    if let MeshEvent::Drained { .. } = event {
                        look = Instant::now();
                    }
                    self.on_user(event).await;
                }
                () = sleep_until(look), if waits => {
                    let began = Instant::now();
                    self.look().await;
                    // Polling a large table is slow, so scale the interval with the time that this
                    // poll took.
                    look = Instant::now() + (began.elapsed() * 4).clamp(self.patience(), MAX_LOOK);
                }
                _ = guard.tick() => {
                    tick = tick.wrapping_add(1);
                    self.guard(tick).await;
                }
            }
        }
    }

    /// Returns the minimum delay before the next conntrack poll.
    fn patience(&self) -> Duration {
        if !self.settling.is_empty() {
            return LOOK;
        }
        let waited = self.draining.values().map(|draining| draining.since.elapsed()).min();
        waited.map_or(LATER_LOOK, |waited| (waited / 8).clamp(LOOK, LATER_LOOK))
    }

    async fn follow(&mut self, version: u64, table: Arc<RouteTable>) {
        let before = std::mem::replace(&mut self.table, table);
        self.version = version;
        self.note_user_ports();
        self.write().await;
        self.forget_the_gone(&before);
        if self.table.ports.keys().any(|(protocol, _)| *protocol == Protocol::Udp) {
            self.forget_astray(false);
        }
    }

    async fn on_user(&mut self, event: MeshEvent) {
        match event {
            MeshEvent::Applied { version } => {
                self.user_version = version;
                self.note_user_ports();
                self.write().await;
            }
            MeshEvent::Blocked(_) => {
                self.note_user_ports();
                let _ = self.events.send(event).await;
                self.write().await;
            }
            MeshEvent::Drained { task } => {
                if let Some(draining) = self.draining.get_mut(&task) {
                    draining.user = true;
                }
            }
        }
    }

    /// Refreshes `userspace_ports` if both data planes have the same table version. Called after
    /// either version changes, because they can change in any order.
    fn note_user_ports(&mut self) {
        if self.user_version == self.version {
            self.user_ports = self.user.open_ports();
        }
    }

    /// Installs the rules for the current route table, unless adopted rules must still be kept.
    async fn write(&mut self) {
        if self.adopted.as_ref().is_some_and(|adopted| Instant::now() < adopted.until && !self.knows_better(adopted)) {
            return;
        }
        self.adopted = None;
        let routes = std::fs::read_to_string("/proc/thread-self/net/route").unwrap_or_default();
        let rules = Rules::of(&self.table, &self.writer.style, &self.user_ports, &routes);
        if self.stale || rules != self.in_force {
            if !self.filter_is_open && !rules.is_empty() {
                self.filter_is_open = self.writer.open_engine_filter().await;
            }
            let before = self.netlink.generation().ok();
            if let Err(error) = self.writer.write(&rules).await {
                // The periodic rule check retries. `Applied` is not sent until a write succeeds.
                self.stale = true;
                return self.complain(error);
            }
            // If the generation rose by more than one, another program made a change, possibly to
            // the mesh's table.
            let after = self.netlink.generation().ok();
            self.generation = after.filter(|after| before.is_some_and(|before| before.wrapping_add(1) == *after));
            self.note_led(&rules);
            let led = rules.targets().collect::<BTreeSet<Target>>();
            for target in self.in_force.targets().filter(|target| !led.contains(target)) {
                self.abandoned.insert(target, Instant::now());
                self.may_try_abandoned = true;
            }
            self.in_force = rules;
            self.stale = false;
            self.complaint.clear();
        }
        if self.settling.last().is_none_or(|last| last.version < self.version) {
            self.settling.push(Settling { version: self.version, since: Instant::now() });
        }
    }

    /// Returns true if the route table is complete: every port has a replica, every adopted node
    /// port is present, and the userspace data plane has applied it.
    fn knows_better(&self, adopted: &Adopted) -> bool {
        let ports = &self.table.ports;
        let all_served = !ports.is_empty() && ports.values().all(|backends| !backends.is_empty());
        let all_delivered = adopted.deliveries.iter().all(|port| self.table.deliveries.contains_key(port));
        all_served && all_delivered && self.user_version == self.version
    }

    fn note_led(&self, rules: &Rules) {
        let mut led = self.led.lock().unwrap_or_else(PoisonError::into_inner);
        led.retain(|port, _| self.table.ports.contains_key(port));
        for port in rules.ports.keys() {
            let of = led.entry(*port).or_default();
            let backends = self.table.ports.get(port).into_iter().flat_map(|backends| backends.iter());
            let now: BTreeMap<TaskId, Backend> = backends.map(|backend| (backend.task, backend.clone())).collect();
            // Forget a removed backend whose address now belongs to another task.
            let at: Vec<_> = now.values().map(|backend| (&backend.reach, backend.target)).collect();
            of.retain(|task, backend| now.contains_key(task) || !at.contains(&(&backend.reach, backend.target)));
            while of.keys().filter(|task| !now.contains_key(task)).count() > MAX_WITHDRAWN {
                of.pop_first();
            }
            of.extend(now);
        }
    }

    fn complain(&mut self, error: String) {
        if self.complaint != error {
            tracing::warn!(error, "failed to synchronize the mesh with the kernel; retrying");
            self.complaint = error;
        }
    }

    /// Restores the rules and the `DOCKER-USER` rule if another program changed or flushed them.
    /// Also deletes stale conntrack entries.
    async fn guard(&mut self, tick: u32) {
        let due = self.adopted.as_ref().is_some_and(|adopted| adopted.until <= Instant::now());
        let rules_changed = match self.netlink.generation() {
            Ok(generation) => self.generation != Some(generation),
            Err(_) => true,
        };
        let held = self.adopted.is_some() && !due;
        // The engine recreates its chains when it starts. With iptables-legacy, that does not
        // change the nftables generation, so also check periodically.
        self.filter_is_open &= !rules_changed && !tick.is_multiple_of(FILTER_TICKS);
        if !self.filter_is_open && !self.in_force.is_empty() && (rules_changed || tick.is_multiple_of(FILTER_TICKS)) {
            self.filter_is_open = self.writer.open_engine_filter().await;
        }
        if !held && (due || self.stale || rules_changed && !self.in_force.is_empty()) {
            self.stale = true;
            self.write().await;
        }
        if !self.in_force.is_empty() {
            self.forget_astray(tick.is_multiple_of(ASTRAY_TICKS));
        }
    }

    /// Deletes ended connections to targets that are no longer in the rules, and stuck connections
    /// to nodes that are down. With `full_scan`, scans all entries instead of only those of such
    /// targets.
    ///
    /// A client that reuses its source port matches the old entry and goes to the old target, even
    /// if that replica is gone. The kernel drops the entry of a refused attempt only if the entry
    /// never saw a reply. Deleting the entry lets the client's next attempt reach another replica.
    fn forget_astray(&mut self, all: bool) {
        if self.adopted.is_some() {
            return; // The adopted rules are still active, and their targets are not in `installed`.
        }
        self.flows_linger = false;
        let table = self.table.clone();
        let is_down = |at: &SocketAddrV4| is_down(&table, *at);
        self.abandoned.retain(|(_, at), since| since.elapsed() < ASTRAY_FOR || is_down(at));
        let led: BTreeSet<Target> = self.in_force.targets().collect();
        let in_doubt = led.iter().filter(|(_, at)| is_down(at)).chain(self.abandoned.keys());
        let in_doubt: BTreeSet<Ipv4Addr> = in_doubt.map(|(_, at)| *at.ip()).collect();
        let Some(tracked) = (if all { self.tracked(Which::All) } else { self.tracked_at(&in_doubt) }) else { return };
        let is_over = |e: &Entry| match e.flow {
            Flow::SynSent | Flow::Closed => true,
            Flow::Over => !self.timeouts.has_just_ended(e),
            // Delete an idle flow, because a new client may reuse its source port. Delete a busy
            // flow after the drain grace period, because it would otherwise keep sending to the
            // stopped replica forever.
            Flow::Udp => {
                let gone = self.abandoned.get(&e.target()).is_none_or(|since| since.elapsed() >= DRAIN_GRACE);
                gone || self.timeouts.rests(e)
            }
            _ => false,
        };
        let mut found = BTreeSet::new();
        for entry in &tracked.entries {
            let astray = !led.contains(&entry.target());
            if astray && is_over(entry) || is_down(&entry.at) && self.timeouts.is_stuck(entry) {
                let _ = conntrack::delete(&mut self.netlink, entry);
            } else if astray && entry.flow == Flow::Udp {
                self.flows_linger = true;
            }
            found.insert(entry.target());
        }
        self.abandoned.retain(|target, since| found.contains(target) || since.elapsed() < ASTRAY_AFTER);
    }

    async fn look(&mut self) {
        if !self.settling.is_empty() {
            let tries = if self.may_try_abandoned {
                self.tracked(Which::Unanswered).map(|tracked| tracked.entries)
            } else {
                Some(Vec::new())
            };
            self.settle(tries.as_deref()).await;
        }
        if !self.draining.is_empty() {
            self.drain().await;
        }
        if self.flows_linger {
            self.forget_astray(false);
        }
    }

    /// Dumps the matching conntrack entries. Logs the error and returns `None` on failure.
    fn tracked(&mut self, which: Which) -> Option<Tracked> {
        match tokio::task::block_in_place(|| conntrack::ours(&mut self.netlink, which)) {
            Ok(entries) => Some(Tracked { entries, at_once: self.netlink.came_at_once() }),
            Err(error) => {
                self.complain(format!("connection tracking: {error}"));
                None
            }
        }
    }

    /// Dumps the entries that are forwarded to any of `ips`. Uses one full dump if that is cheaper
    /// than one filtered dump per address.
    fn tracked_at(&mut self, at: &BTreeSet<Ipv4Addr>) -> Option<Tracked> {
        let mut found = Tracked { entries: Vec::new(), at_once: true };
        if at.len() > 1 + conntrack::count() / ENTRIES_A_WALK {
            found = self.tracked(Which::All)?;
            found.entries.retain(|entry| at.contains(entry.at.ip()));
            return Some(found);
        }
        for ip in at {
            let there = self.tracked(Which::At(*ip))?;
            found.entries.extend(there.entries);
            found.at_once &= there.at_once;
        }
        Some(found)
    }

    /// Sends [`MeshEvent::Applied`] for the newest table that is fully active. `entries` contains
    /// the unreplied conntrack entries, or is `None` if the dump failed.
    async fn settle(&mut self, entries: Option<&[Entry]>) {
        let known = entries.is_some();
        let astray = |entry: &&Entry| entry.flow == Flow::SynSent && !self.in_force.leads_to(entry.target());
        let astray: Vec<&Entry> = entries.unwrap_or_default().iter().filter(astray).collect();
        self.may_try_abandoned &= !known || !astray.is_empty();
        if let Some(oldest) = self.settling.first()
            && oldest.since.elapsed() >= TRY_AGAIN_AFTER
        {
            for entry in &astray {
                let _ = conntrack::delete(&mut self.netlink, entry);
            }
        }
        let is_settled = |s: &Settling| known && astray.is_empty() || s.since.elapsed() >= TRYING_TIMEOUT;
        let user_version = self.user_version;
        let done = self.settling.iter().take_while(|s| is_settled(s) && s.version <= user_version).count();
        if let Some(newest) = self.settling.drain(..done).next_back() {
            let _ = self.events.send(MeshEvent::Applied { version: newest.version }).await;
        }
    }

    /// Sends [`MeshEvent::Drained`] for each draining task that has no active connections.
    ///
    /// Also deletes the entries of ended connections to a draining replica, before its container
    /// stops. When a container stops, dockerd lists its entries and then deletes them by their
    /// original tuple. If a client reuses its source port in between, dockerd deletes the entry of
    /// a different connection, which then breaks or hangs. So dockerd must find no entries.
    async fn drain(&mut self) {
        let local = self.table.local.iter().chain(&self.table.leaving);
        let local = local.filter(|((task, _), _)| self.draining.contains_key(task));
        let leads_to: BTreeMap<SocketAddrV4, TaskId> =
            local.filter_map(|((task, _), at)| Some((rules::v4(at)?, *task))).collect();
        // If the dump fails, do not report any task as drained. The worker's drain timeout ends the
        // wait.
        let Some(tracked) = self.tracked_at(&leads_to.keys().map(|at| *at.ip()).collect()) else { return };
        let just_ended = tracked.entries.iter().filter(|entry| self.timeouts.has_just_ended(entry));
        let just_ended: BTreeSet<Ipv4Addr> = just_ended.map(|entry| *entry.at.ip()).collect();
        let mut held_up = BTreeSet::new();
        for entry in &tracked.entries {
            let Some(task) = leads_to.get(&entry.at) else { continue };
            // While another node still routes to this replica, a new connection may already have
            // replaced an ended entry.
            let everywhere = self.draining.get(task).is_some_and(|draining| draining.everywhere);
            // A UDP flow never closes, so treat an idle one as ended. The client's next datagram
            // then goes to a routable replica.
            let is_over = entry.is_over() || entry.flow == Flow::Udp && !self.timeouts.is_busy(entry);
            if is_over && (everywhere || !just_ended.contains(entry.at.ip())) {
                let _ = conntrack::delete(&mut self.netlink, entry);
            }
            if entry.is_over() || self.timeouts.is_busy(entry) {
                held_up.insert(*task);
            }
        }
        for (task, draining) in &mut self.draining {
            let is_quiet = draining.user && !held_up.contains(task);
            let looks = if tracked.at_once { QUIET_LOOKS } else { 1 };
            draining.quiet_looks = if is_quiet { draining.quiet_looks + looks } else { 0 };
        }
        let is_done = |draining: &Draining| draining.quiet_looks >= QUIET_LOOKS;
        let quiet: Vec<TaskId> = self.draining.iter().filter(|(_, d)| is_done(d)).map(|(task, _)| *task).collect();
        for task in quiet {
            self.draining.remove(&task);
            let _ = self.events.send(MeshEvent::Drained { task }).await;
        }
    }

    /// Deletes the entries for containers that have stopped and for nodes that have gone down since
    /// `previous`. The client's next packet is then rerouted or rejected.
    ///
    /// For a node that is down, only stuck entries are deleted, because its containers may still
    /// run while only its agent is down. Active and idle connections are kept, and
    /// [`Self::delete_stale_entries`] checks them again later.
    fn forget_the_gone(&mut self, before: &RouteTable) {
        let local = |table: &RouteTable| -> BTreeSet<SocketAddrV4> {
            table.local.values().chain(table.leaving.values()).filter_map(rules::v4).collect()
        };
        let ended = &local(before) - &local(&self.table);
        let up = |table: &RouteTable, ip: &IpAddr| table.members.get(ip).copied().unwrap_or(false);
        let down: BTreeSet<Ipv4Addr> = before
            .members
            .keys()
            .filter(|ip| up(before, ip) && !up(&self.table, ip))
            .filter_map(|ip| if let IpAddr::V4(ip) = ip { Some(*ip) } else { None })
            .collect();
        let timeouts = self.timeouts.clone();
        let is_gone =
            |entry: &Entry| ended.contains(&entry.at) || down.contains(entry.at.ip()) && timeouts.is_stuck(entry);
        let ips = ended.iter().map(|at| *at.ip()).chain(down.iter().copied()).collect();
        for entry in self.tracked_at(&ips).iter().flat_map(|tracked| &tracked.entries).filter(|entry| is_gone(entry)) {
            let _ = conntrack::delete(&mut self.netlink, entry);
        }
    }
}

/// Returns true if every member at the IP address of `addr` is considered down.
fn is_down(table: &RouteTable, at: SocketAddrV4) -> bool {
    table.members.get(&IpAddr::V4(*at.ip())) == Some(&false)
}
