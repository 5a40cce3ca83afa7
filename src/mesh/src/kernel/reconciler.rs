//! The task that keeps the rules and the conntrack table in line with the route table, and reports
//! the kernel data plane's events.

use super::canary::{TrafficCounter, WithdrawnCanaries};
use super::direct_probe::DirectProbe;
use super::error::SyncError;
use super::listing::Listing;
use super::ranges::{self, TargetIndex};
use super::rules::{self, HostState, Rules, Target};
use super::{BackendsByPort, RuleWriter};
use crate::routing::RoutingState;
use crate::{MeshEventSender, UserspaceDataPlane};
use peer_io_util::clock::aligned_interval;
use peer_linux::conntrack::{
    self, ConnectionState, ConntrackDump, ConntrackEntry, EntryFilter, Timeouts,
};
use peer_linux::netlink::Netlink;
use peer_linux::nft_counters;
use peer_linux::removal::{DrainingTask, EndedEntries, FIRST_POLL_DELAY, RemovalTracker};
use peer_model::ids::{NodeId, TaskId};
use peer_model::limits::DRAIN_GRACE;
use peer_model::spec::Protocol;
use peer_routing::{Backend, BackendAddress, MeshEvent, Port, RouteTable};
use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddrV4};
use std::sync::{Arc, PoisonError};
use std::time::Duration;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;

/// Lower bound of the conntrack poll interval. During a drain, the interval is one eighth of the
/// time waited so far, up to [`SLOW_POLL_INTERVAL`].
const FAST_POLL_INTERVAL: Duration = Duration::from_millis(50);
const SLOW_POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Upper bound of the poll interval, even if polls are slow. The worker stops the replica when its
/// drain timeout expires, so polls must not be too rare.
const MAX_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Interval between checks that the installed rules are unchanged.
const RULE_CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// The rule in `FORWARD` is checked at least once per this many rule checks.
const DOCKER_RULE_CHECK_TICKS: u32 = 5;
/// All entries are scanned for stale targets once per this many rule checks. The other checks scan
/// only recently removed targets and nodes that are down.
const FULL_SCAN_TICKS: u32 = 15;
/// Maximum time for which a removed target is scanned on every check. Scanning ends earlier if it
/// has no entries left.
const REMOVED_TARGET_MAX_AGE: Duration = Duration::from_secs(130);
/// Minimum time for which a removed target is scanned. By then, connections that matched the old
/// rules have entries.
const REMOVED_TARGET_MIN_AGE: Duration = Duration::from_secs(1);
/// Cost of one filtered dump, expressed as a number of returned entries. The kernel walks its whole
/// table for each address.
const FILTERED_DUMP_COST: usize = 5_000;
/// Maximum time for which the previous agent process's rules are kept while waiting for a complete
/// route table. See `Reconciler::can_replace_adopted`.
pub const ADOPTION_TIMEOUT: Duration = Duration::from_secs(2);
/// Interval between reports of the traffic on ports that have a split.
const TRAFFIC_INTERVAL: Duration = Duration::from_millis(500);
/// Maximum number of deregistered replicas that are remembered per port while they still have
/// connections.
const MAX_DEREGISTERED_PER_PORT: usize = 64;

/// Rules left by the previous agent process. They stay installed until the route table is complete
/// or `until` passes.
struct AdoptedRules {
    until: Instant,
    /// The ingress addresses and ports in those rules. Other nodes send to them, but this agent may
    /// not have discovered its containers yet.
    ingress_ports: BTreeSet<Target>,
}

/// Progress of draining one task.
struct DrainState {
    since: Instant,
    /// No node routes new connections to the task.
    deregistered_everywhere: bool,
    /// The userspace data plane has reported the task as drained.
    userspace_drained: bool,
}

/// The background task that keeps the rules and the conntrack table in line with the route table.
pub struct Reconciler {
    backends_by_port: Arc<std::sync::Mutex<BackendsByPort>>,
    /// The routing state of the userspace data plane.
    userspace: Arc<RoutingState>,
    /// Drain requests to the userspace data plane. A task must be in `draining` before its request
    /// is sent, or the response could be lost.
    userspace_drains: mpsc::UnboundedSender<TaskId>,
    writer: Arc<RuleWriter>,
    netlink: Netlink,
    timeouts: Timeouts,
    events: MeshEventSender,
    /// Version of `table`, the latest route table.
    version: u64,
    table: Arc<RouteTable>,
    /// The table version that the userspace data plane has applied.
    userspace_version: u64,
    /// The ports that the userspace data plane has bound. Only these get rules, so the mesh never
    /// takes traffic from a port that another program owns.
    userspace_ports: BTreeSet<Port>,
    installed: Rules,
    /// Maps conntrack entries to the targets in `installed` and `removed_targets`.
    target_index: watch::Sender<TargetIndex>,
    /// The ports that the userspace data plane cannot open.
    userspace_blocked: BTreeMap<u16, String>,
    /// The content of the last [`MeshEvent::PortsBlocked`].
    reported_blocked: BTreeMap<u16, String>,
    direct_probe: DirectProbe,
    /// Targets that were removed from the rules, with the time of removal. Each is kept while it
    /// has conntrack entries.
    removed_targets: BTreeMap<Target, Instant>,
    /// The node behind each remote target in `table`, `installed` and `removed_targets`.
    nodes_by_target_ip: BTreeMap<Ipv4Addr, NodeId>,
    /// UDP flows to removed targets still exist. Each must be deleted as soon as it is idle, before
    /// its replica is stopped for being idle. Otherwise, the next client with the same source port
    /// would be sent to the stopped replica.
    has_stale_udp_flows: bool,
    adopted: Option<AdoptedRules>,
    /// The nftables generation after this agent's last write. `None` if another program changed the
    /// rules at the same time.
    generation: Option<u32>,
    /// The mesh's rule is in its place in the `FORWARD` chain.
    docker_rule_present: bool,
    /// The rules in the kernel may differ from `installed`.
    needs_rewrite: bool,
    /// The last logged error, used to suppress duplicates.
    last_error: String,
    /// Holds the versions of the route tables for which [`MeshEvent::Applied`] is not sent yet.
    tracker: RemovalTracker<u64>,
    draining: BTreeMap<TaskId, DrainState>,
    traffic: TrafficCounter,
    withdrawn_canaries: WithdrawnCanaries,
}

impl Reconciler {
    /// Creates the reconciler. `existing_rules` were left by the previous agent process.
    pub(super) fn new(
        userspace: &UserspaceDataPlane,
        writer: Arc<RuleWriter>,
        netlink: Netlink,
        events: MeshEventSender,
        existing_rules: Option<Listing>,
    ) -> Self {
        // The targets of the previous agent process's rules may no longer exist.
        let previous_ports = existing_rules.iter().flat_map(|listing| &listing.ports);
        let previous_targets =
            previous_ports.flat_map(|(port, addrs)| addrs.iter().map(move |addr| (port.0, *addr)));
        let removed_targets = previous_targets
            .map(|target| (target, Instant::now()))
            .collect();

        let mut tracker = RemovalTracker::new(EndedEntries::DeleteAndWait);
        tracker.record_removal();

        Self {
            backends_by_port: Arc::default(),
            userspace: userspace.routing().clone(),
            userspace_drains: userspace.drains(),
            writer,
            netlink,
            timeouts: Timeouts::read(),
            events,
            version: 0,
            table: Arc::default(),
            userspace_version: 0,
            userspace_ports: BTreeSet::new(),
            installed: Rules::default(),
            target_index: watch::Sender::default(),
            userspace_blocked: BTreeMap::new(),
            reported_blocked: BTreeMap::new(),
            direct_probe: DirectProbe::default(),
            removed_targets,
            nodes_by_target_ip: BTreeMap::new(),
            has_stale_udp_flows: false,
            needs_rewrite: existing_rules.is_some(),
            adopted: existing_rules
                .filter(|rules| *rules != Listing::default())
                .map(|rules| AdoptedRules {
                    until: Instant::now() + ADOPTION_TIMEOUT,
                    ingress_ports: rules.ingress_ports,
                }),
            generation: None,
            docker_rule_present: false,
            last_error: String::new(),
            tracker,
            draining: BTreeMap::new(),
            traffic: TrafficCounter::default(),
            withdrawn_canaries: WithdrawnCanaries::default(),
        }
    }

    /// Returns the state that maps rules and conntrack entries back to tasks.
    pub fn shared_state(
        &self,
    ) -> (
        Arc<std::sync::Mutex<BackendsByPort>>,
        watch::Receiver<TargetIndex>,
    ) {
        (self.backends_by_port.clone(), self.target_index.subscribe())
    }

    /// Handles tables, drain requests and the userspace data plane's events until `stop` is
    /// cancelled.
    pub async fn run(
        mut self,
        mut tables: watch::Receiver<(u64, Arc<RouteTable>)>,
        mut drains: mpsc::UnboundedReceiver<(TaskId, bool)>,
        mut userspace_events: mpsc::Receiver<MeshEvent>,
        stop: CancellationToken,
    ) {
        let mut rule_check = aligned_interval(RULE_CHECK_INTERVAL);
        let mut traffic_report = aligned_interval(TRAFFIC_INTERVAL);
        let (mut next_poll, mut tick) = (Instant::now(), 0u32);
        loop {
            let needs_poll = self.tracker.pending_since().is_some()
                || !self.draining.is_empty()
                || self.has_stale_udp_flows;
            let move_flows_at = self.withdrawn_canaries.deadline();
            tokio::select! {
                () = stop.cancelled() => return,
                changed = tables.changed() => {
                    let Ok(()) = changed else { return };
                    let (version, table) = tables.borrow_and_update().clone();
                    self.apply_table(version, table).await;
                    next_poll = Instant::now() + FIRST_POLL_DELAY;
                }
                task = drains.recv() => {
                    let Some((task, deregistered_everywhere)) = task else { return };
                    let since = Instant::now();
                    let state = DrainState { since, deregistered_everywhere, userspace_drained: false };
                    self.draining.entry(task).or_insert(state).deregistered_everywhere = deregistered_everywhere;
                    let _ = self.userspace_drains.send(task);
                    self.timeouts = Timeouts::read();
                    next_poll = Instant::now();
                }
                event = userspace_events.recv() => {
                    let Some(event) = event else { return };
                    if let MeshEvent::Drained { .. } = event {
                        next_poll = Instant::now();
                    }
                    self.on_userspace_event(event).await;
                }
                () = sleep_until(next_poll), if needs_poll => {
                    let started = Instant::now();
                    self.poll_conntrack().await;
                    // Polling a large table is slow, so scale the interval with the time that this
                    // poll took.
                    next_poll = Instant::now() + (started.elapsed() * 4).clamp(self.poll_interval(), MAX_POLL_INTERVAL);
                }
                () = self.direct_probe.changed() => self.avoid_blocked_peers().await,
                _ = rule_check.tick() => {
                    tick = tick.wrapping_add(1);
                    self.check_rules(tick).await;
                    self.check_unanswered_attempts();
                }
                _ = traffic_report.tick(), if self.installed.has_counters() || self.traffic.has_report() => {
                    self.read_counters();
                    if self.traffic.has_report() {
                        let _ = self.events.send(MeshEvent::Traffic(self.traffic.take_report())).await;
                    }
                }
                () = sleep_until(move_flows_at.unwrap_or(next_poll)), if move_flows_at.is_some() => {
                    self.delete_withdrawn_flows();
                }
            }
        }
    }

    /// Returns the minimum delay before the next conntrack poll.
    fn poll_interval(&self) -> Duration {
        if self.tracker.pending_since().is_some() {
            return FAST_POLL_INTERVAL;
        }
        let waited = self
            .draining
            .values()
            .map(|draining| draining.since.elapsed())
            .min();
        waited.map_or(SLOW_POLL_INTERVAL, |waited| {
            (waited / 8).clamp(FAST_POLL_INTERVAL, SLOW_POLL_INTERVAL)
        })
    }

    async fn apply_table(&mut self, version: u64, table: Arc<RouteTable>) {
        let previous = std::mem::replace(&mut self.table, table);
        self.version = version;
        self.record_remote_nodes();
        self.refresh_userspace_ports();
        self.install_rules().await;
        self.report_blocked_ports().await;
        self.delete_dead_entries(&previous);
        if self
            .table
            .ports
            .keys()
            .any(|(protocol, _)| *protocol == Protocol::Udp)
        {
            self.delete_stale_entries(false);
        }
    }

    /// Records the nodes of the route table's remote backends, and forgets unused addresses.
    fn record_remote_nodes(&mut self) {
        let targets = self
            .installed
            .targets()
            .chain(self.removed_targets.keys().copied());
        let in_use: BTreeSet<Ipv4Addr> = targets.map(|(_, addr)| *addr.ip()).collect();
        self.nodes_by_target_ip.retain(|ip, _| in_use.contains(ip));
        self.target_index.send_modify(|index| index.retain(&in_use));
        for backend in self
            .table
            .ports
            .values()
            .flat_map(|backends| backends.iter())
        {
            if let BackendAddress::Remote { ingress_ip, agent } = &backend.address {
                let direct = rules::as_ipv4(agent).map(|addr| *addr.ip());
                let direct = direct.filter(|ip| self.table.direct_peers.contains(ip));
                self.nodes_by_target_ip.extend(
                    direct
                        .into_iter()
                        .chain(*ingress_ip)
                        .map(|ip| (ip, backend.node)),
                );
            }
        }
    }

    /// Returns the addresses of the current and recent targets on `nodes`.
    fn target_ips_on(&self, nodes: &BTreeSet<NodeId>) -> BTreeSet<Ipv4Addr> {
        self.nodes_by_target_ip
            .iter()
            .filter(|(_, node)| nodes.contains(node))
            .map(|(ip, _)| *ip)
            .collect()
    }

    async fn on_userspace_event(&mut self, event: MeshEvent) {
        match event {
            MeshEvent::Applied { version } => {
                self.userspace_version = version;
                self.refresh_userspace_ports();
                self.install_rules().await;
            }
            MeshEvent::PortsBlocked(ports) => {
                self.userspace_blocked = ports;
                self.refresh_userspace_ports();
                self.report_blocked_ports().await;
                self.install_rules().await;
            }
            MeshEvent::Drained { task } => {
                if let Some(draining) = self.draining.get_mut(&task) {
                    draining.userspace_drained = true;
                }
            }
            MeshEvent::Traffic(_) => drop(self.events.send(event).await),
            MeshEvent::DirectPortsBlocked(_) => {}
        }
    }

    /// Sends [`MeshEvent::PortsBlocked`] if the blocked ports or ranges have changed.
    async fn report_blocked_ports(&mut self) {
        let mut blocked = self.userspace_blocked.clone();
        blocked.extend(
            ranges::unreachable(&self.table)
                .into_iter()
                .map(|(port, reason)| (port.1, reason)),
        );
        if blocked != self.reported_blocked {
            self.reported_blocked.clone_from(&blocked);
            let _ = self.events.send(MeshEvent::PortsBlocked(blocked)).await;
        }
    }

    /// Collects the counts of the installed rules.
    fn read_counters(&mut self) {
        if self.installed.has_counters() {
            match nft_counters::read(&mut self.netlink, rules::TABLE) {
                Ok(values) => self.traffic.add_counters(&self.installed, values),
                Err(error) => self.log_error_once(SyncError::Counters(error)),
            }
        }
    }

    /// Deletes the UDP flows to withdrawn canary replicas. Their next datagram is balanced again.
    fn delete_withdrawn_flows(&mut self) {
        let due = self.withdrawn_canaries.take_due(Instant::now());
        let dump = self.dump_entries_for(&due.iter().map(|(_, addr)| *addr.ip()).collect());
        for entry in dump.iter().flat_map(|dump| &dump.entries) {
            if self
                .installed
                .port_of(entry)
                .is_some_and(|port| due.contains(&(port, entry.backend_addr)))
            {
                self.delete_entry(entry);
            }
        }
    }

    /// Counts the unanswered connection attempts on ports that have a split. Starts probes of the
    /// direct ports that have such attempts or were blocked.
    fn check_unanswered_attempts(&mut self) {
        let is_needed = !self.table.direct_peers.is_empty() || self.installed.has_counters();
        let dump = is_needed
            .then(|| self.dump_entries(EntryFilter::Unreplied))
            .flatten();
        let (table, entries) = (
            &self.table,
            dump.map(|dump| dump.entries).unwrap_or_default(),
        );
        self.traffic
            .add_unanswered(&self.installed, &entries, Instant::now());
        let is_direct = |addr: &SocketAddrV4| {
            let port = (Protocol::Tcp, addr.port());
            let mut backends = table
                .ports
                .get(&port)
                .into_iter()
                .flat_map(|backends| backends.iter());
            table.direct_peers.contains(addr.ip())
                && backends.any(|b| rules::direct_target(port, b) == Some(*addr))
        };
        let unanswered = entries
            .iter()
            .filter(|entry| entry.state == ConnectionState::SynSent);
        self.direct_probe
            .start(unanswered.map(|entry| entry.backend_addr), is_direct);
    }

    /// Routes to the peers with blocked direct ports through the ingress network, and reports them.
    async fn avoid_blocked_peers(&mut self) {
        self.install_rules().await;
        // The waiting clients' next SYN then takes the new path.
        self.delete_stale_entries(false);
        let mut blocked: BTreeMap<NodeId, BTreeSet<u16>> = BTreeMap::new();
        for addr in self.direct_probe.blocked() {
            if let Some(node) = self.nodes_by_target_ip.get(addr.ip()) {
                blocked.entry(*node).or_default().insert(addr.port());
            }
        }
        let _ = self
            .events
            .send(MeshEvent::DirectPortsBlocked(blocked))
            .await;
    }

    /// Refreshes `userspace_ports` if both data planes have the same table version. Called after
    /// either version changes, because they can change in any order.
    fn refresh_userspace_ports(&mut self) {
        if self.userspace_version == self.version {
            self.userspace_ports = self.userspace.open_ports();
        }
    }

    /// Installs the rules for the current route table, unless adopted rules must still be kept.
    async fn install_rules(&mut self) {
        if self.adopted.as_ref().is_some_and(|adopted| {
            Instant::now() < adopted.until && !self.can_replace_adopted(adopted)
        }) {
            return;
        }
        self.adopted = None;
        let host = HostState {
            open_ports: self.userspace_ports.clone(),
            host_ports: ranges::host_ports(&self.table.ranges),
            blocked_peers: self.direct_probe.blocked_peers(),
            routes: std::fs::read_to_string("/proc/thread-self/net/route").unwrap_or_default(),
        };
        let rules = Rules::from_table(&self.table, &self.writer.config, host);
        if self.needs_rewrite || rules != self.installed {
            // Docker 20.10 inserts rules ahead of the mesh's rule whenever it creates a network.
            self.docker_rule_present &= self.generation == self.netlink.generation().ok();
            if !self.docker_rule_present && rules.has_targets() {
                self.install_forward_rule().await;
            }
            self.read_counters();
            let before = self.netlink.generation().ok();
            if let Err(error) = self.writer.write(&rules).await {
                // The periodic rule check retries. `Applied` is not sent until a write succeeds.
                self.needs_rewrite = true;
                return self.log_error_once(error);
            }
            // If the generation rose by more than one, another program made a change, possibly to
            // the mesh's table.
            let after = self.netlink.generation().ok();
            self.generation =
                after.filter(|after| before.is_some_and(|before| before.wrapping_add(1) == *after));
            self.record_backends(&rules);
            let targets = rules.targets().collect::<BTreeSet<Target>>();
            for target in self
                .installed
                .targets()
                .filter(|target| !targets.contains(target))
            {
                self.removed_targets.insert(target, Instant::now());
                self.tracker.record_removal();
            }
            for (protocol, port) in rules.host_ports.difference(&self.installed.host_ports) {
                let protocol = protocol.as_str();
                tracing::info!(
                    "port {port}/{protocol} is in use on this node, so its published range skips it"
                );
            }
            self.target_index
                .send_modify(|index| index.update(targets, rules.range_targets()));
            self.traffic.restart_counters();
            self.withdrawn_canaries
                .update(&self.installed, &rules, Instant::now());
            self.installed = rules;
            self.needs_rewrite = false;
            self.last_error.clear();
        }
        if self
            .tracker
            .newest_pending()
            .is_none_or(|newest| *newest < self.version)
        {
            self.tracker.add_version(self.version, Instant::now());
        }
    }

    /// Returns true if the route table is complete: every port has a replica, every adopted
    /// ingress port is present, and the userspace data plane has applied it.
    fn can_replace_adopted(&self, adopted: &AdoptedRules) -> bool {
        let ports = &self.table.ports;
        let all_ports_have_backends =
            !ports.is_empty() && ports.values().all(|backends| !backends.is_empty());
        let has_ingress_ports = adopted
            .ingress_ports
            .iter()
            .all(|port| self.table.ingress_targets.contains_key(port));
        all_ports_have_backends && has_ingress_ports && self.userspace_version == self.version
    }

    fn record_backends(&self, rules: &Rules) {
        let mut backends_by_port = self
            .backends_by_port
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        backends_by_port.retain(|port, _| self.table.ports.contains_key(port));
        for port in rules.ports.keys() {
            let recorded = backends_by_port.entry(*port).or_default();
            let backends = self
                .table
                .ports
                .get(port)
                .into_iter()
                .flat_map(|backends| backends.iter());
            let current: BTreeMap<TaskId, Backend> = backends
                .map(|backend| (backend.task, backend.clone()))
                .collect();
            // Forget a removed backend whose address now belongs to another task.
            let current_addrs: BTreeSet<_> = current
                .values()
                .map(|backend| (&backend.address, backend.target))
                .collect();
            recorded.retain(|task, backend| {
                !current.contains_key(task)
                    && !current_addrs.contains(&(&backend.address, backend.target))
            });
            while recorded.len() > MAX_DEREGISTERED_PER_PORT {
                recorded.pop_first();
            }
            recorded.extend(current);
        }
    }

    async fn install_forward_rule(&mut self) {
        match self.writer.install_forward_rule().await {
            Ok(is_present) => self.docker_rule_present = is_present,
            Err(error) => self.log_error_once(error),
        }
    }

    fn log_error_once(&mut self, error: SyncError) {
        if matches!(error, SyncError::Uninstalled) {
            return;
        }
        let error = error.to_string();
        if self.last_error != error {
            tracing::warn!(
                error,
                "failed to synchronize the mesh with the kernel; retrying"
            );
            self.last_error = error;
        }
    }

    /// Restores the rules and the rule in `FORWARD` if another program changed or flushed them.
    /// Also deletes stale conntrack entries.
    async fn check_rules(&mut self, tick: u32) {
        let adoption_expired = self
            .adopted
            .as_ref()
            .is_some_and(|adopted| adopted.until <= Instant::now());
        let rules_changed = match self.netlink.generation() {
            Ok(generation) => self.generation != Some(generation),
            Err(_) => true,
        };
        let keep_adopted = self.adopted.is_some() && !adoption_expired;
        // The engine recreates its chains when it starts. With iptables-legacy, that does not
        // change the nftables generation, so also check periodically.
        self.docker_rule_present &= !rules_changed && !tick.is_multiple_of(DOCKER_RULE_CHECK_TICKS);
        if !self.docker_rule_present
            && self.installed.has_targets()
            && (rules_changed || tick.is_multiple_of(DOCKER_RULE_CHECK_TICKS))
        {
            self.install_forward_rule().await;
        }
        if !keep_adopted
            && (adoption_expired
                || self.needs_rewrite
                || rules_changed && !self.installed.is_empty())
        {
            self.needs_rewrite = true;
            self.install_rules().await;
        } else if ranges::host_ports(&self.installed.ranges) != self.installed.host_ports {
            self.install_rules().await;
        }
        if self.installed.has_targets() {
            self.delete_stale_entries(tick.is_multiple_of(FULL_SCAN_TICKS));
        }
    }

    /// Deletes ended connections to targets that are no longer in the rules, and stuck connections
    /// to nodes that are down. With `full_scan`, scans all entries instead of only those of such
    /// targets.
    ///
    /// A client that reuses its source port matches the old entry and goes to the old target, even
    /// if that replica is gone. The kernel drops the entry of a refused attempt only if the entry
    /// never saw a reply. Deleting the entry lets the client's next attempt reach another replica.
    fn delete_stale_entries(&mut self, full_scan: bool) {
        if self.adopted.is_some() {
            return; // The adopted rules are still active, and their targets are not in `installed`.
        }
        self.has_stale_udp_flows = false;
        let down = self.target_ips_on(&self.table.down_nodes);
        let is_down = |addr: &SocketAddrV4| down.contains(addr.ip());
        self.removed_targets
            .retain(|(_, addr), since| since.elapsed() < REMOVED_TARGET_MAX_AGE || is_down(addr));
        let targets: BTreeSet<Target> = self.installed.targets().collect();
        let to_scan = targets
            .iter()
            .filter(|(_, addr)| is_down(addr))
            .chain(self.removed_targets.keys());
        let to_scan: BTreeSet<Ipv4Addr> = to_scan.map(|(_, addr)| *addr.ip()).collect();
        let Some(dump) = (if full_scan {
            self.dump_entries(EntryFilter::All)
        } else {
            self.dump_entries_for(&to_scan)
        }) else {
            return;
        };
        let mut to_delete = Vec::new();
        let can_delete = |e: &ConntrackEntry| match e.state {
            ConnectionState::SynSent | ConnectionState::Reset => true,
            ConnectionState::Finished => !self.timeouts.recently_finished(e),
            // Delete an idle flow, because a new client may reuse its source port. Delete a busy
            // flow after the drain grace period, because it would otherwise keep sending to the
            // stopped replica forever.
            ConnectionState::Udp => {
                let grace_expired = self
                    .removed_targets
                    .get(&e.target())
                    .is_none_or(|since| since.elapsed() >= DRAIN_GRACE);
                grace_expired || self.timeouts.is_idle(e)
            }
            _ => false,
        };
        let mut targets_with_entries = BTreeSet::new();
        for entry in &dump.entries {
            let is_stale = !targets.contains(&entry.target());
            if is_stale && can_delete(entry)
                || is_down(&entry.backend_addr) && self.timeouts.is_stuck(entry)
            {
                to_delete.push(entry);
            } else if is_stale && entry.state == ConnectionState::Udp {
                self.has_stale_udp_flows = true;
            }
            targets_with_entries.insert(entry.target());
        }
        for entry in to_delete {
            self.delete_entry(entry);
        }
        self.removed_targets.retain(|target, since| {
            targets_with_entries.contains(target) || since.elapsed() < REMOVED_TARGET_MIN_AGE
        });
    }

    async fn poll_conntrack(&mut self) {
        if let Some(pending_since) = self.tracker.pending_since() {
            if self.tracker.needs_attempt_check() {
                self.check_attempts(pending_since);
            }
            self.report_applied().await;
        }
        if !self.draining.is_empty() {
            self.report_drained().await;
        }
        if self.has_stale_udp_flows {
            self.delete_stale_entries(false);
        }
    }

    /// Dumps the matching conntrack entries, with the first port of a range in place of its other
    /// ports. Logs the error and returns `None` on failure.
    fn dump_entries(&mut self, selector: EntryFilter) -> Option<ConntrackDump> {
        match tokio::task::block_in_place(|| conntrack::list(&mut self.netlink, selector)) {
            Ok(mut entries) => {
                self.target_index.borrow().normalize(&mut entries);
                Some(ConntrackDump {
                    entries,
                    is_atomic: self.netlink.last_dump_was_atomic(),
                })
            }
            Err(error) => {
                self.log_error_once(SyncError::Conntrack(error));
                None
            }
        }
    }

    /// Deletes a conntrack entry. Logs the error on failure.
    fn delete_entry(&mut self, entry: &ConntrackEntry) {
        if let Err(error) = conntrack::delete(&mut self.netlink, entry) {
            self.log_error_once(SyncError::DeleteEntry(error));
        }
    }

    /// Dumps the entries that are forwarded to any of `ips`. Uses one full dump if that is cheaper
    /// than one filtered dump per address.
    fn dump_entries_for(&mut self, ips: &BTreeSet<Ipv4Addr>) -> Option<ConntrackDump> {
        let mut dump = ConntrackDump::empty();
        if ips.len() > 1 + conntrack::count() / FILTERED_DUMP_COST {
            dump = self.dump_entries(EntryFilter::All)?;
            dump.entries
                .retain(|entry| ips.contains(entry.backend_addr.ip()));
            return Some(dump);
        }
        for ip in ips {
            let partial = self.dump_entries(EntryFilter::BackendIp(*ip))?;
            dump.entries.extend(partial.entries);
            dump.is_atomic &= partial.is_atomic;
        }
        Some(dump)
    }

    /// Passes the pending connection attempts to the tracker, and deletes the overdue ones.
    /// `pending_since` is when the oldest unreported table was installed.
    fn check_attempts(&mut self, pending_since: Instant) {
        let Some(dump) = self.dump_entries(EntryFilter::Unreplied) else {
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
            self.delete_entry(entry);
        }
    }

    /// Sends [`MeshEvent::Applied`] for the newest table that both data planes have applied.
    async fn report_applied(&mut self) {
        let applied = self
            .tracker
            .take_applied(|version| *version <= self.userspace_version);
        if let Some(&version) = applied.last() {
            let _ = self.events.send(MeshEvent::Applied { version }).await;
        }
    }

    /// Sends [`MeshEvent::Drained`] for each draining task that has no active connections. Also
    /// deletes the entries of its ended connections: see [`EndedEntries::DeleteAndWait`].
    async fn report_drained(&mut self) {
        let tasks = self.draining_tasks();
        let backends = tasks.iter().flat_map(|task| &task.backends);
        let ips = backends.map(|addr| *addr.ip()).collect();

        // If the dump fails, do not report any task as drained. The executor's drain timeout ends
        // the wait.
        let Some(dump) = self.dump_entries_for(&ips) else {
            return;
        };

        let backend_of = |entry: &ConntrackEntry| entry.backend_addr;
        let outcome = self
            .tracker
            .check_drains(&tasks, &dump, backend_of, &self.timeouts);
        for entry in outcome.to_delete {
            self.delete_entry(entry);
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

    /// Deletes the entries for containers that have stopped and for nodes that have gone down since
    /// `previous`. The client's next packet is then rerouted or rejected.
    ///
    /// For a node that is down, only stuck entries are deleted, because its containers may still
    /// run while only its agent is down. Active and idle connections are kept, and
    /// [`Self::delete_stale_entries`] checks them again later.
    fn delete_dead_entries(&mut self, previous: &RouteTable) {
        let local = |table: &RouteTable| -> BTreeSet<SocketAddrV4> {
            table
                .local_targets
                .values()
                .chain(table.draining_targets.values())
                .filter_map(rules::as_ipv4)
                .collect()
        };
        let stopped = &local(previous) - &local(&self.table);
        let down = self.target_ips_on(&(&*self.table.down_nodes - &*previous.down_nodes));
        let timeouts = self.timeouts.clone();
        let is_dead = |entry: &ConntrackEntry| {
            stopped.contains(&entry.backend_addr)
                || down.contains(entry.backend_addr.ip()) && timeouts.is_stuck(entry)
        };
        let ips = stopped
            .iter()
            .map(|addr| *addr.ip())
            .chain(down.iter().copied())
            .collect();
        for entry in self
            .dump_entries_for(&ips)
            .iter()
            .flat_map(|dump| &dump.entries)
            .filter(|entry| is_dead(entry))
        {
            self.delete_entry(entry);
        }
    }
}
