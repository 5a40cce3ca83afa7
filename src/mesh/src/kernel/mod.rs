//! The kernel data plane: nftables leads a published port's connections to replicas here and on other nodes, without this
//! process in between; what it can't lead is taken by the userspace listener of the same port, which is always open
//! behind the rules. The rules stay when the agent ends, and are replaced once its next life knows a table.
//!
//! It keeps the mesh's law by the kernel's connection tracking: a table is [`MeshEvent::Applied`] once its rules are in
//! force and no connection tries a replica that they don't lead to, [`MeshEvent::Drained`] is a replica without an entry
//! that carried something lately. Entries of a replica or node that is gone are deleted, so that no client hangs on them.

mod conntrack;
mod host;
mod netlink;
mod rules;
#[cfg(test)]
mod tests;
mod view;

use super::table::Shared;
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

/// Connections that try a replica which is not in the table any more hold up its withdrawal no longer than this.
const TRYING_TIMEOUT: Duration = Duration::from_secs(2);
/// Such a try that got no answer for this long is forgotten: its client's next packet is led elsewhere.
const TRY_AGAIN_AFTER: Duration = Duration::from_millis(500);
/// How often connections are looked at while somebody waits for them: who has waited long may wait an eighth longer.
const LOOK: Duration = Duration::from_millis(50);
const LATER_LOOK: Duration = Duration::from_millis(250);
/// So often at least, however long a look takes: who waits for it stops its replica in the end.
const MAX_LOOK: Duration = Duration::from_secs(1);
/// The first look after a change: connections that the old rules have just led are tracked by then.
const FIRST_LOOK: Duration = Duration::from_millis(2);
/// A look that the kernel answers in pieces may miss an entry: so many in a row must agree that a replica is quiet.
const QUIET_LOOKS: u32 = 3;
/// How often the rules themselves are looked at.
const GUARD: Duration = Duration::from_secs(2);
/// After so many of them the engine's filter is looked at in any case.
const FILTER_TICKS: u32 = 5;
/// After so many of them, connections that the rules don't lead where they go any more are looked for in any case, and after each
/// those to where the rules have led lately: until there are none, at most for [`ASTRAY_FOR`].
const ASTRAY_TICKS: u32 = 15;
const ASTRAY_FOR: Duration = Duration::from_secs(130);
/// What the old rules have led somewhere is tracked by then.
const ASTRAY_AFTER: Duration = Duration::from_secs(1);
/// To pick out an address the kernel walks through its whole table, which takes it about as long as telling so many entries.
const ENTRIES_A_WALK: usize = 5_000;
/// The rules of an earlier life stay this long for a table that has a replica for every port and what they deliver to.
const ADOPTED_FOR: Duration = Duration::from_secs(2);
/// Events of the userspace plane that wait for us.
const MAX_EVENTS: usize = 64;

pub struct Kernel {
    user: Userspace,
    tables: mpsc::UnboundedSender<(u64, Arc<RouteTable>)>,
    drains: mpsc::UnboundedSender<(TaskId, bool)>,
    writer: Arc<Writer>,
    led: Arc<std::sync::Mutex<Led>>,
}

/// The replicas that rules have led to, by port: who looks at the kernel's rules and connections finds addresses there.
type Led = BTreeMap<Port, BTreeMap<TaskId, Backend>>;
/// Of a port's withdrawn replicas so many are remembered, while their connections last.
const MAX_WITHDRAWN: usize = 64;

/// Writes rules, one at a time, until they are given up.
struct Writer {
    style: Style,
    /// None once the rules were given up.
    lock: Mutex<Option<Lock>>,
}

/// A kernel that can carry the mesh, and is ours to use.
pub struct Found {
    style: Style,
    lock: Lock,
}

impl Kernel {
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
        // Whatever an earlier life led to may be gone by now.
        let led_before = rules::ports_in(left.as_deref().unwrap_or_default()).into_iter();
        let led_before = led_before.flat_map(|(port, at)| at.into_iter().map(move |at| (port.0, at)));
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
        // Refused only after the stop, when nobody waits for an answer.
        let _ = self.tables.send((version, table));
    }

    fn await_drained(&self, task: TaskId, everywhere: bool) {
        let _ = self.drains.send((task, everywhere));
    }

    fn accept(&self, kind: TunnelKind, from: NodeId, send: quinn::SendStream, recv: quinn::RecvStream) {
        self.user.accept(kind, from, send, recv);
    }

    /// Rules and connections are read back from the kernel.
    fn view(&self) -> View {
        let read = || {
            let rules = tokio::runtime::Handle::current().block_on(host::left()).unwrap_or_default();
            // What the kernel won't say now is shown as nothing open.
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
            return Err("this node has left".to_owned());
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
        tracing::warn!(error, "can't remove the rules of the mesh (nft delete table ip {})", rules::TABLE);
    }
    host::close_engine_filter().await;
}

/// Takes away what an agent that is not here any more has left, for one that does without the kernel.
pub async fn sweep() {
    let Ok(_lock) = Lock::take() else { return };
    if host::left().await.is_some() {
        tracing::info!("removing the rules that an earlier agent left for the mesh");
        return remove().await;
    }
    // It may have had a rule for the engine and none of its own.
    host::close_engine_filter().await;
}

/// Rules of an earlier life, in force until we know better.
struct Adopted {
    until: Instant,
    /// What other nodes send to; our containers may not have been seen yet.
    deliveries: BTreeSet<Port>,
}

/// A table that is in force but not yet said to be.
struct Settling {
    version: u64,
    since: Instant,
}

/// A task whose connections are to end.
struct Draining {
    since: Instant,
    /// No node leads new ones to it.
    everywhere: bool,
    /// The userspace plane has said so for its part.
    user: bool,
    /// So many looks in a row have found nothing.
    quiet_looks: u32,
}

/// What the kernel tracks, as it was at one instant if it told it `at_once`.
struct Tracked {
    entries: Vec<Entry>,
    at_once: bool,
}

struct Follower {
    led: Arc<std::sync::Mutex<Led>>,
    /// The userspace plane's.
    user: Arc<Shared>,
    /// Asked only when its answer is waited for: one that came before would be lost.
    user_drains: mpsc::UnboundedSender<TaskId>,
    writer: Arc<Writer>,
    netlink: Netlink,
    timeouts: Timeouts,
    events: Events,
    /// The newest table.
    version: u64,
    table: Arc<RouteTable>,
    /// What of it the userspace plane follows, and has open: a port that somebody else holds is not led away from them.
    user_version: u64,
    user_ports: BTreeSet<Port>,
    in_force: Rules,
    /// Where rules led to and don't any more, and since when, as long as connections are tracked there.
    abandoned: BTreeMap<Target, Instant>,
    /// No look since then has found that nobody tries one of them.
    may_try_abandoned: bool,
    /// Flows still go there. Each must be forgotten once it rests, before the replica that waits for just that is stopped: the
    /// next client with that port would ask nobody.
    flows_linger: bool,
    adopted: Option<Adopted>,
    /// The kernel's count of changes when our last one was made, if nobody's came in between.
    generation: Option<u32>,
    /// Our rule stands in the engine's filter.
    filter_is_open: bool,
    /// What is in force may not be `in_force`.
    stale: bool,
    /// The last thing that went wrong, so that it is said once.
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
                    // A big table takes long to look through.
                    look = Instant::now() + (began.elapsed() * 4).clamp(self.patience(), MAX_LOOK);
                }
                _ = guard.tick() => {
                    tick = tick.wrapping_add(1);
                    self.guard(tick).await;
                }
            }
        }
    }

    /// Of who waits for a look.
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

    /// Its word on the newest table may come before that table does.
    fn note_user_ports(&mut self) {
        if self.user_version == self.version {
            self.user_ports = self.user.open_ports();
        }
    }

    /// Puts what is known in force.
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
                // The guard tries again; meanwhile nobody is told that it is in force.
                self.stale = true;
                return self.complain(error);
            }
            // Anybody else's change in between may have been one of our table.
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
            // An address that was given to another tells nothing of who had it before.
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
            tracing::warn!(error, "the mesh's rules are not as they should be; trying again");
            self.complaint = error;
        }
    }

    /// Rules that somebody has changed or flushed are written again, and the engine's filter is opened again.
    async fn guard(&mut self, tick: u32) {
        let due = self.adopted.as_ref().is_some_and(|adopted| adopted.until <= Instant::now());
        let rules_changed = match self.netlink.generation() {
            Ok(generation) => self.generation != Some(generation),
            Err(_) => true,
        };
        let held = self.adopted.is_some() && !due;
        // An engine that starts makes its filter anew; one of the old kind changes rules that aren't counted.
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

    /// A client that uses its ports again is led where its earlier connection went, be that replica there or not: the kernel
    /// forgets a refused try only where no earlier one was answered. What the rules don't lead there any more is forgotten here
    /// once it is over, so that its next try goes elsewhere. So is what a node that is down doesn't answer.
    fn forget_astray(&mut self, all: bool) {
        if self.adopted.is_some() {
            return; // An earlier life's rules lead, to targets that aren't known here yet.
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
            // A new client may have the port of one that has gone. One that never rests keeps a withdrawn replica for as long as that
            // may wait for it, and would go on asking it for ever after.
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

    /// None if it can't be had.
    fn tracked(&mut self, which: Which) -> Option<Tracked> {
        match tokio::task::block_in_place(|| conntrack::ours(&mut self.netlink, which)) {
            Ok(entries) => Some(Tracked { entries, at_once: self.netlink.came_at_once() }),
            Err(error) => {
                self.complain(format!("connection tracking: {error}"));
                None
            }
        }
    }

    /// What these addresses answer.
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

    /// Also forgets what is over of the connections to a replica that drains, before its container ends. dockerd clears an
    /// ended container's connections by who asked whom, out of a list it made earlier: where a client has used its port
    /// again by then that is another connection, which would be cut or hang. So it must find none.
    async fn drain(&mut self) {
        let local = self.table.local.iter().chain(&self.table.leaving);
        let local = local.filter(|((task, _), _)| self.draining.contains_key(task));
        let leads_to: BTreeMap<SocketAddrV4, TaskId> =
            local.filter_map(|((task, _), at)| Some((rules::v4(at)?, *task))).collect();
        // What isn't known isn't so: the worker's bound ends the waiting.
        let Some(tracked) = self.tracked_at(&leads_to.keys().map(|at| *at.ip()).collect()) else { return };
        let just_ended = tracked.entries.iter().filter(|entry| self.timeouts.has_just_ended(entry));
        let just_ended: BTreeSet<Ipv4Addr> = just_ended.map(|entry| *entry.at.ip()).collect();
        let mut held_up = BTreeSet::new();
        for entry in &tracked.entries {
            let Some(task) = leads_to.get(&entry.at) else { continue };
            // While a node that is late still leads some here, what was over may have begun anew.
            let everywhere = self.draining.get(task).is_some_and(|draining| draining.everywhere);
            // A flow that rests has no end. Its client's next datagram is better led to a replica that stays.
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

    /// A container that has ended answers nobody any more: what the kernel still leads there is led elsewhere, or told that it
    /// is over. So is what a node that is down doesn't answer. It may be its agent alone that is down: what goes on, or rests,
    /// is left alone, and looked at again by [`Self::forget_astray`].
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
        let at = ended.iter().map(|at| *at.ip()).chain(down.iter().copied()).collect();
        for entry in self.tracked_at(&at).iter().flat_map(|tracked| &tracked.entries).filter(|entry| is_gone(entry)) {
            let _ = conntrack::delete(&mut self.netlink, entry);
        }
    }
}

/// No agent at that address is thought to be up.
fn is_down(table: &RouteTable, at: SocketAddrV4) -> bool {
    table.members.get(&IpAddr::V4(*at.ip())) == Some(&false)
}
