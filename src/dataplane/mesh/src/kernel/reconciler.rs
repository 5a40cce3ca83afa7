//! The task that keeps the rules and the conntrack table in line with the route table, and reports
//! the kernel data plane's events.
//!
//! It polls conntrack while a report is outstanding. A [`RemovalTracker`] decides from the entries
//! when to send [`MeshEvent::Applied`] and [`MeshEvent::Drained`]. `Applied` means that a table's
//! rules are installed, and that no connection attempt to a removed target is pending. `Drained`
//! means that a task's connections have had no recent traffic. A task is stopped only after both.
//!
//! The userspace data plane runs beside the kernel's. It binds each published port except for
//! ranges, and serves the connections that no rule matches. Both events therefore also wait for it.
//!
//! The *adopted* rules are those that the previous agent process has left. The *forward rule* is
//! the iptables rule that lets the mesh's traffic pass the engine's filter. The *generation* is the
//! kernel's counter of changes to all nftables rules. A *dump* is one listing of conntrack entries.
//! In a *handover*, a port passes between Swarm and the mesh during a migration.
//!
//! The [crate's documentation](crate#terms) defines *route table*, *target*, *deregistered*,
//! *drain*, *range*, *split*, *direct ports* and *blocked*. A blocked *port* cannot be opened on
//! this node. A blocked *peer* is a node whose direct ports do not accept this node's connections,
//! for example because of a firewall.

use super::canary::{TrafficCounter, WithdrawnCanaries};
use super::direct_probe::DirectProbe;
use super::error::SyncError;
use super::gate::FirewallWatch;
use super::handover::SwarmPorts;
use super::listing::Listing;
use super::netfilter::Netfilter;
use super::ranges::{self, HostPort, TargetIndex};
use super::rules::{self, HostState, Rules, Target};
use super::stale_entries::{Scan, StaleEntryCleaner};
use super::{BackendsByPort, DrainRequest, RuleWriter};
use crate::routing::RoutingState;
use crate::swarm_flows::SwarmFlows;
use crate::{MeshEventSender, UserspaceDataPlane};
use parking_lot::Mutex;
use peer_io_util::clock::aligned_interval;
use peer_linux::conntrack::{ConnectionState, ConntrackEntry, EntryFilter, Timeouts};
use peer_linux::netlink::Netlink;
use peer_linux::removal::{DrainingTask, EndedEntries, FIRST_POLL_DELAY, RemovalTracker};
use peer_model::ids::{NodeId, TaskId};
use peer_model::spec::Protocol;
use peer_routing::{Backend, MeshEvent, Port, RouteTable};
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddrV4};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;

/// Lower bound of the conntrack poll interval. During a drain, the interval is one eighth of the
/// time waited so far, up to [`SLOW_POLL_INTERVAL`].
const FAST_POLL_INTERVAL: Duration = Duration::from_millis(50);
const SLOW_POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Upper bound of the poll interval, even if polls are slow. The executor, which runs this node's
/// tasks, stops the replica when its drain timeout expires. So polls must not be too rare.
const MAX_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Interval between checks that the installed rules are unchanged.
const RULE_CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// The rule in `FORWARD` is checked at least once per this many rule checks.
const FORWARD_RULE_CHECK_TICKS: u32 = 5;
/// All entries are scanned for stale targets once per this many rule checks. The other checks scan
/// only recently removed targets and nodes that are down.
const FULL_SCAN_TICKS: u32 = 15;
/// Maximum time for which the previous agent process's rules are kept while waiting for a complete
/// route table. See `Reconciler::must_keep_adopted`.
pub const ADOPTION_TIMEOUT: Duration = Duration::from_secs(2);
/// Interval between reports of the traffic on ports that have a split.
const TRAFFIC_INTERVAL: Duration = Duration::from_millis(500);
/// Maximum number of deregistered replicas that are remembered per port, so that the mesh's status
/// can show their connections. Reading the status forgets those that have none. Above this limit,
/// those with the lowest task ids are forgotten.
const MAX_DEREGISTERED_PER_PORT: usize = 64;

/// Rules left by the previous agent process. They stay installed until the route table is complete
/// or `until` passes.
struct AdoptedRules {
    until: Instant,
    /// The published ports that those rules forward.
    ports: BTreeSet<Port>,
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
    writer: Arc<RuleWriter>,
    netfilter: Netfilter,
    events: MeshEventSender,
    backends_by_port: Arc<Mutex<BackendsByPort>>,

    /// Version of `table`, the latest route table.
    version: u64,
    table: Arc<RouteTable>,

    /// The routing state of the userspace data plane.
    userspace: Arc<RoutingState>,
    /// Drain requests to the userspace data plane. A task must be in `draining` before its request
    /// is sent, or the response could be lost.
    userspace_drains: mpsc::UnboundedSender<TaskId>,
    /// The table version that the userspace data plane has applied.
    userspace_version: u64,
    /// The ports that the userspace data plane has bound. Only these get rules, so the mesh never
    /// takes traffic from a port that another program owns. `swarm_ports` has the exceptions.
    userspace_ports: BTreeSet<Port>,
    swarm_ports: SwarmPorts,
    swarm_flows: SwarmFlows,
    /// The UDP ports whose flows to Swarm could not be deleted, each with the reason.
    ports_with_swarm_flows: BTreeMap<Port, String>,
    /// The ports that the userspace data plane cannot open.
    userspace_blocked: BTreeMap<u16, String>,
    /// The content of the last [`MeshEvent::PortsBlocked`].
    reported_blocked: BTreeMap<u16, String>,

    firewall: FirewallWatch,

    /// The rules that this process wrote last.
    installed: Rules,
    adopted: Option<AdoptedRules>,
    /// The nftables generation after this agent's last write. `None` if another program changed the
    /// rules at the same time.
    generation: Option<u32>,
    /// The mesh's rule is in its place in the `FORWARD` chain.
    has_forward_rule: bool,
    /// The rules in the kernel may differ from `installed`.
    needs_rewrite: bool,

    /// Holds the versions of the route tables for which [`MeshEvent::Applied`] is not sent yet.
    tracker: RemovalTracker<u64>,
    draining: BTreeMap<TaskId, DrainState>,
    /// Deletes the conntrack entries of removed targets and of nodes that are down. For the latter,
    /// it remembers the node behind each remote target's address.
    cleaner: StaleEntryCleaner,
    direct_probe: DirectProbe,
    traffic: TrafficCounter,
    /// Canary replicas that no longer get traffic. Their UDP flows are moved after a short delay,
    /// in which they can still respond.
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
        // The targets of the previous agent process's rules may no longer exist. The tracker
        // records only that some target was removed, and then requires a dump before `Applied`. The
        // cleaner records which ones.
        //
        // With `DeleteAndWait`, a drain deletes the entries of ended connections, and waits until a
        // later dump no longer contains them.
        let mut tracker = RemovalTracker::new(EndedEntries::DeleteAndWait);
        tracker.record_removal();
        let mut cleaner = StaleEntryCleaner::default();
        for ((protocol, _), addrs) in existing_rules.iter().flat_map(|listing| &listing.ports) {
            for addr in addrs {
                cleaner.record_removal((*protocol, *addr));
            }
        }

        // An existing table must be replaced in any case, but is kept only if it forwards a port.
        let needs_rewrite = existing_rules.is_some();
        let adopted = existing_rules
            .filter(|rules| *rules != Listing::default())
            .map(|rules| AdoptedRules {
                until: Instant::now() + ADOPTION_TIMEOUT,
                ports: rules.ports.into_keys().collect(),
                ingress_ports: rules.ingress_ports,
            });

        Self {
            writer,
            netfilter: Netfilter::new(netlink),
            events,
            backends_by_port: Arc::default(),
            version: 0,
            table: Arc::default(),
            userspace: userspace.routing().clone(),
            userspace_drains: userspace.drains(),
            userspace_version: 0,
            userspace_ports: BTreeSet::new(),
            swarm_ports: SwarmPorts::default(),
            swarm_flows: SwarmFlows::default(),
            ports_with_swarm_flows: BTreeMap::new(),
            userspace_blocked: BTreeMap::new(),
            reported_blocked: BTreeMap::new(),
            firewall: FirewallWatch::default(),
            installed: Rules::default(),
            adopted,
            generation: None,
            has_forward_rule: false,
            needs_rewrite,
            tracker,
            draining: BTreeMap::new(),
            cleaner,
            direct_probe: DirectProbe::default(),
            traffic: TrafficCounter::default(),
            withdrawn_canaries: WithdrawnCanaries::default(),
        }
    }

    /// Returns the state that maps rules and conntrack entries back to tasks.
    pub fn shared_state(&self) -> (Arc<Mutex<BackendsByPort>>, watch::Receiver<TargetIndex>) {
        let target_index = self.netfilter.target_index.subscribe();
        (self.backends_by_port.clone(), target_index)
    }

    /// Handles tables, drain requests and the userspace data plane's events until `stop` is
    /// cancelled.
    pub(super) async fn run(
        mut self,
        mut tables: watch::Receiver<(u64, Arc<RouteTable>)>,
        mut drains: mpsc::UnboundedReceiver<DrainRequest>,
        mut userspace_events: mpsc::Receiver<MeshEvent>,
        stop: CancellationToken,
    ) {
        let mut rule_check = aligned_interval(RULE_CHECK_INTERVAL);
        let mut rule_check_tick = 0u32;
        let mut traffic_report = aligned_interval(TRAFFIC_INTERVAL);
        let mut next_poll = Instant::now();

        loop {
            let needs_poll = self.needs_poll();
            let is_counting = self.installed.has_counters() || self.traffic.has_report();
            let move_flows_at = self.withdrawn_canaries.deadline();
            let has_flows_to_move = move_flows_at.is_some();

            tokio::select! {
                () = stop.cancelled() => return,
                changed = tables.changed() => {
                    let Ok(()) = changed else { return };
                    let (version, table) = tables.borrow_and_update().clone();
                    self.apply_table(version, table).await;
                    next_poll = Instant::now() + FIRST_POLL_DELAY;
                }
                request = drains.recv() => {
                    let Some(request) = request else { return };
                    self.start_drain(request);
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
                    next_poll = Instant::now() + self.pause_after_poll(started.elapsed());
                }
                () = self.direct_probe.changed() => self.avoid_blocked_peers().await,
                _ = rule_check.tick() => {
                    rule_check_tick = rule_check_tick.wrapping_add(1);
                    self.check_rules(rule_check_tick).await;
                    self.check_unanswered_attempts();
                }
                _ = traffic_report.tick(), if is_counting => self.report_traffic().await,
                () = sleep_until(move_flows_at.unwrap_or(next_poll)), if has_flows_to_move => {
                    self.delete_withdrawn_flows();
                }
            }
        }
    }

    /// Installs the rules for a new route table, and deletes the entries that it makes obsolete.
    async fn apply_table(&mut self, version: u64, table: Arc<RouteTable>) {
        let previous = std::mem::replace(&mut self.table, table);
        self.version = version;

        // Forget the addresses that belong to no installed or recently removed target.
        let in_use = self.cleaner.ips_in_use(&self.installed);
        self.cleaner.record_remote_nodes(&self.table, &in_use);
        self.netfilter
            .target_index
            .send_modify(|index| index.retain(&in_use));

        self.refresh_userspace_ports();
        self.install_rules().await;
        self.report_blocked_ports().await;

        // Delete the *dead* entries: those to containers that have just stopped, or to nodes that
        // have just gone down. `delete_stale_entries` finds the remaining ones by repeated scans.
        self.cleaner
            .delete_dead(&mut self.netfilter, &previous, &self.table);

        // UDP flows to removed targets cannot wait for the next rule check. See
        // `StaleEntryCleaner::has_stale_udp_flows`.
        let has_udp_port = self
            .table
            .ports
            .keys()
            .any(|(protocol, _)| *protocol == Protocol::Udp);
        if has_udp_port {
            self.delete_stale_entries(Scan::Recent);
        }
    }

    fn start_drain(&mut self, request: DrainRequest) {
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
                if let Some(drain) = self.draining.get_mut(&task) {
                    drain.userspace_drained = true;
                }
            }
            MeshEvent::Traffic(_)
            | MeshEvent::PortsUnmatched(_)
            | MeshEvent::EdgePortsBlocked(_) => {
                let _ = self.events.send(event).await;
            }
            MeshEvent::DirectPortsBlocked(_) => {}
        }
    }

    /// Refreshes `userspace_ports` if both data planes have the same table version. Called after
    /// either version changes, because they can change in any order.
    fn refresh_userspace_ports(&mut self) {
        if self.userspace_version == self.version {
            self.userspace_ports = self.userspace.open_ports();
        }
    }

    /// Sends [`MeshEvent::PortsBlocked`] if the blocked ports or ranges have changed.
    async fn report_blocked_ports(&mut self) {
        let mut blocked = self.userspace_blocked.clone();
        self.swarm_ports.correct_blocked(
            &self.table,
            &self.userspace_ports,
            &self.installed,
            &mut blocked,
        );
        for ((_, number), reason) in &self.ports_with_swarm_flows {
            blocked.insert(*number, reason.clone());
        }
        for ((_, first_port), reason) in ranges::unreachable(&self.table) {
            blocked.insert(first_port, reason);
        }

        if blocked != self.reported_blocked {
            self.reported_blocked.clone_from(&blocked);
            let _ = self.events.send(MeshEvent::PortsBlocked(blocked)).await;
        }
    }

    /// Installs the rules for the current route table, unless adopted rules must still be kept.
    async fn install_rules(&mut self) {
        if self.must_keep_adopted() {
            return;
        }
        self.adopted = None;

        let bound = &self.userspace_ports;
        if let Err(error) = self.swarm_ports.refresh(&self.table, bound).await {
            self.netfilter.log_error_once(SyncError::Iptables(error));
        }

        let host = HostState {
            open_ports: self.swarm_ports.usable_ports(&self.table, bound),
            host_ports: self.host_ports(),
            blocked_peers: self.direct_probe.blocked_peers(),
            // The routes give the subnets of the local replicas, which need hairpin NAT.
            routes: std::fs::read_to_string("/proc/thread-self/net/route").unwrap_or_default(),
        };
        let mut rules = Rules::from_table(&self.table, &self.writer.config, host);

        if !self.firewall.has_reading() {
            self.refresh_firewall(true).await;
        }
        rules.gate = self.firewall.gate(rules.forwarded_ports(&self.table));

        if self.needs_rewrite || rules != self.installed {
            if let Err(error) = self.write_rules(&rules).await {
                // The periodic rule check retries. `Applied` is not sent until a write succeeds.
                self.needs_rewrite = true;
                self.netfilter.log_error_once(error);
                return;
            }
            self.record_installed(rules);
        }
        self.delete_private_entries();
        self.delete_swarm_flows().await;

        let newest_pending = self.tracker.newest_pending();
        if newest_pending.is_none_or(|newest| *newest < self.version) {
            self.tracker.add_version(self.version, Instant::now());
        }

        // The rules decide whether a port in a handover is blocked.
        self.report_blocked_ports().await;
    }

    /// Calls [`FirewallWatch::refresh`] if any port is published. With `checks_legacy`, it also
    /// looks for changes by iptables-legacy, which do not show in the generation.
    async fn refresh_firewall(&mut self, checks_legacy: bool) {
        if self.table.ports.is_empty() && self.table.host_mode_ports.is_empty() {
            self.firewall.reset();
            return;
        }

        let generation = self.netfilter.generation();
        if let Err(error) = self.firewall.refresh(generation, checks_legacy).await {
            self.netfilter.log_error_once(SyncError::Firewall(error));
        }
    }

    /// Ends the connections that earlier rules have forwarded from ports that are now private.
    fn delete_private_entries(&mut self) {
        // A rule that is still installed would create new entries.
        if self.adopted.is_some() || self.needs_rewrite {
            return;
        }

        self.cleaner
            .delete_private(&mut self.netfilter, &self.installed, &self.table);
    }

    /// Deletes Swarm's flows to the UDP ports that were taken from it.
    async fn delete_swarm_flows(&mut self) {
        let has_rule = |port: &Port| self.installed.ports.contains_key(port);
        let pending = self.swarm_flows.pending(&self.table, has_rule);
        self.ports_with_swarm_flows = self.swarm_flows.delete(pending).await;
    }

    /// Returns the addresses and published ports on which other programs listen.
    fn host_ports(&self) -> BTreeSet<HostPort> {
        let mut ports = ranges::host_ports(&self.table.ranges);
        for (port, ip) in self.userspace.taken_addresses() {
            if let IpAddr::V4(ip) = ip {
                ports.insert((port, ip));
            }
        }
        ports
    }

    /// Returns true if the previous agent process's rules must stay, because the route table may
    /// still be incomplete after the restart.
    fn must_keep_adopted(&self) -> bool {
        let Some(adopted) = &self.adopted else {
            return false;
        };
        if Instant::now() >= adopted.until {
            return false;
        }

        // Closing a port that has become private is more urgent.
        if self
            .table
            .access
            .keys()
            .any(|port| adopted.ports.contains(port))
        {
            return false;
        }

        // The table may still lack services, or their replicas.
        let ports = &self.table.ports;
        if ports.is_empty() || ports.values().any(|backends| backends.is_empty()) {
            return true;
        }

        // It may still lack a local container to which other nodes send.
        let mut ingress_ports = adopted.ingress_ports.iter();
        if ingress_ports.any(|port| !self.table.ingress_targets.contains_key(port)) {
            return true;
        }

        // A port gets no rule until the userspace data plane has bound it.
        self.userspace_version != self.version
    }

    /// Replaces the table in the kernel with `rules`.
    async fn write_rules(&mut self, rules: &Rules) -> Result<(), SyncError> {
        // Docker 20.10 inserts rules ahead of the mesh's rule whenever it creates a network.
        if self.generation != self.netfilter.generation() {
            self.has_forward_rule = false;
        }
        if !self.has_forward_rule && !rules.is_empty() {
            self.install_forward_rule().await;
        }

        // Replacing the table restarts its counters.
        self.read_counters();

        let before = self.netfilter.generation();
        self.writer.write(rules).await?;
        let after = self.netfilter.generation();

        // If the generation rose by more than one, another program made a change, possibly to the
        // mesh's table.
        let expected = before.map(|before| before.wrapping_add(1));
        self.generation = if after == expected { after } else { None };
        Ok(())
    }

    /// Records that `rules` have replaced `self.installed` in the kernel.
    fn record_installed(&mut self, rules: Rules) {
        self.record_backends(&rules);

        let targets: BTreeSet<Target> = rules.targets().collect();
        for target in self.installed.targets() {
            if !targets.contains(&target) {
                self.cleaner.record_removal(target);
                self.tracker.record_removal();
            }
        }

        for ((protocol, port), ip) in rules.host_ports.difference(&self.installed.host_ports) {
            let protocol = protocol.as_str();
            tracing::info!(
                "port {port}/{protocol} is in use on {ip}, so the mesh leaves it to that program"
            );
        }

        self.netfilter
            .target_index
            .send_modify(|index| index.update(targets, rules.range_targets()));
        self.traffic.restart_counters();
        self.withdrawn_canaries
            .update(&self.installed, &rules, Instant::now());

        self.installed = rules;
        self.needs_rewrite = false;
        self.netfilter.forget_last_error();
    }

    /// Adds the current backends of the ports in `rules` to `backends_by_port`.
    fn record_backends(&self, rules: &Rules) {
        let mut backends_by_port = self.backends_by_port.lock();
        backends_by_port.retain(|port, _| self.table.ports.contains_key(port));

        for port in rules.ports.keys() {
            let backends = self.table.ports.get(port).into_iter();
            let current: BTreeMap<TaskId, Backend> = backends
                .flat_map(|backends| backends.iter())
                .map(|backend| (backend.task, backend.clone()))
                .collect();
            let current_addrs: BTreeSet<_> = current
                .values()
                .map(|backend| (&backend.address, backend.target))
                .collect();

            // Of the recorded backends, keep the deregistered ones, unless their address now
            // belongs to another task.
            let recorded = backends_by_port.entry(*port).or_default();
            recorded.retain(|task, backend| {
                let is_address_reused = current_addrs.contains(&(&backend.address, backend.target));
                !current.contains_key(task) && !is_address_reused
            });
            while recorded.len() > MAX_DEREGISTERED_PER_PORT {
                recorded.pop_first();
            }

            recorded.extend(current);
        }
    }

    async fn install_forward_rule(&mut self) {
        match self.writer.install_forward_rule().await {
            Ok(is_present) => self.has_forward_rule = is_present,
            Err(error) => self.netfilter.log_error_once(error),
        }
    }

    /// Restores the rules and the rule in `FORWARD` if another program changed or flushed them.
    /// Also deletes stale conntrack entries.
    async fn check_rules(&mut self, tick: u32) {
        let generation = self.netfilter.generation();
        let ruleset_changed = generation.is_none() || generation != self.generation;
        let must_rewrite = match &self.adopted {
            Some(adopted) => adopted.until <= Instant::now(),
            None => self.needs_rewrite || (ruleset_changed && !self.installed.is_empty()),
        };

        // The engine recreates its chains when it starts. With iptables-legacy, that does not
        // change the nftables generation, so also check periodically.
        let checks_legacy = tick.is_multiple_of(FORWARD_RULE_CHECK_TICKS);
        if ruleset_changed || checks_legacy {
            self.has_forward_rule = false;
            if !self.installed.is_empty() {
                self.install_forward_rule().await;
            }
        }

        self.refresh_firewall(checks_legacy).await;
        let forwarded_ports = self.installed.forwarded_ports(&self.table);
        let gate_changed = self.firewall.gate(forwarded_ports) != self.installed.gate;

        self.swarm_ports.mark_outdated();
        if must_rewrite {
            self.needs_rewrite = true;
            self.install_rules().await;
        } else if self.swarm_ports.is_watching() || !self.ports_with_swarm_flows.is_empty() {
            // Swarm may have started or stopped forwarding a port, or its flows remain.
            self.install_rules().await;
        } else if gate_changed || self.host_ports() != self.installed.host_ports {
            // The firewall has changed, or another program has opened or closed a port in a range.
            self.install_rules().await;
        }

        self.delete_private_entries();
        if self.installed.has_targets() {
            let scan = if tick.is_multiple_of(FULL_SCAN_TICKS) {
                Scan::Full
            } else {
                Scan::Recent
            };
            self.delete_stale_entries(scan);
        }
    }

    fn delete_stale_entries(&mut self, scan: Scan) {
        // The adopted rules are still active, and their targets are not in `installed`.
        if self.adopted.is_some() {
            return;
        }

        let down_nodes = &self.table.down_nodes;
        self.cleaner
            .delete_stale(&mut self.netfilter, &self.installed, down_nodes, scan);
    }

    fn needs_poll(&self) -> bool {
        let has_pending_table = self.tracker.pending_since().is_some();
        has_pending_table || !self.draining.is_empty() || self.cleaner.has_stale_udp_flows()
    }

    /// Returns the delay from the end of a conntrack poll to the next one.
    fn pause_after_poll(&self, poll_duration: Duration) -> Duration {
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

        if self.cleaner.has_stale_udp_flows() {
            self.delete_stale_entries(Scan::Recent);
        }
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

    /// Collects the counts of the installed rules.
    fn read_counters(&mut self) {
        if !self.installed.has_counters() {
            return;
        }

        if let Some(values) = self.netfilter.read_counters() {
            self.traffic.add_counters(&self.installed, values);
        }
    }

    async fn report_traffic(&mut self) {
        self.read_counters();
        if self.traffic.has_report() {
            let report = self.traffic.take_report();
            let _ = self.events.send(MeshEvent::Traffic(report)).await;
        }
    }

    /// Deletes the UDP flows to withdrawn canary replicas. Their next datagram is balanced again.
    fn delete_withdrawn_flows(&mut self) {
        let due = self.withdrawn_canaries.take_due(Instant::now());
        let ips = due.iter().map(|(_, addr)| *addr.ip()).collect();
        let Some(dump) = self.netfilter.dump_for(&ips) else {
            return;
        };

        for entry in &dump.entries {
            if let Some(port) = self.installed.port_of(entry)
                && due.contains(&(port, entry.backend_addr))
            {
                self.netfilter.delete(entry);
            }
        }
    }

    /// Counts the unanswered connection attempts on ports that have a split. Starts probes of the
    /// direct ports that have such attempts or were blocked.
    fn check_unanswered_attempts(&mut self) {
        // The steps below must run even without a dump. The empty list makes them forget the
        // attempts and ports of earlier calls.
        let mut entries = Vec::new();
        let needs_dump = !self.table.direct_peers.is_empty() || self.installed.has_counters();
        if needs_dump && let Some(dump) = self.netfilter.dump(EntryFilter::Unreplied) {
            entries = dump.entries;
        }

        self.traffic
            .add_unanswered(&self.installed, &entries, Instant::now());

        let unanswered = entries
            .iter()
            .filter(|entry| entry.state == ConnectionState::SynSent)
            .map(|entry| entry.backend_addr);
        self.direct_probe
            .start(unanswered, |addr| is_direct_port(&self.table, addr));
    }

    /// Routes to the peers with blocked direct ports through the ingress network, and reports them.
    async fn avoid_blocked_peers(&mut self) {
        self.install_rules().await;

        // The waiting clients' next SYN then takes the new path.
        self.delete_stale_entries(Scan::Unreachable);

        let mut blocked: BTreeMap<NodeId, BTreeSet<u16>> = BTreeMap::new();
        for addr in self.direct_probe.blocked() {
            if let Some(node) = self.cleaner.node_of(addr.ip()) {
                blocked.entry(node).or_default().insert(addr.port());
            }
        }
        let _ = self
            .events
            .send(MeshEvent::DirectPortsBlocked(blocked))
            .await;
    }
}

/// Returns true if `addr` is a published TCP port on a direct peer that has a replica for it.
fn is_direct_port(table: &RouteTable, addr: &SocketAddrV4) -> bool {
    if !table.direct_peers.contains(addr.ip()) {
        return false;
    }

    let port = (Protocol::Tcp, addr.port());
    let Some(backends) = table.ports.get(&port) else {
        return false;
    };
    backends
        .iter()
        .any(|backend| rules::direct_target(port, backend) == Some(*addr))
}
