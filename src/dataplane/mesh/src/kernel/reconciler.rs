//! The task that keeps the nftables rules and the conntrack table in line with the route table.
//!
//! A replica is stopped only after two events from this task:
//!
//! - [`MeshEvent::Applied`]: a table's rules are installed, and no connection attempt is pending to
//!   a removed target.
//! - [`MeshEvent::Drained`]: the replica's connections have had no recent traffic.
//!
//! While an event is outstanding, the task polls conntrack, and a [`RemovalTracker`] decides from
//! each [dump](super::netfilter) of its entries. Both events also wait for the userspace data
//! plane, which binds each single port and serves the connections that no rule matches.
//!
//! The task also repairs rules that another program has changed, deletes obsolete conntrack
//! entries, and reports the blocked ports. After a restart, it briefly keeps the previous process's
//! rules, the *adopted* ones.
//!
//! This module has the state and the event loop. `install` writes and repairs the rules, and
//! `polling` sends the two events. `canary_traffic` and `unanswered` measure the connections.

mod canary_traffic;
mod install;
mod polling;
mod unanswered;

use super::canary::{TrafficCounter, WithdrawnCanaries};
use super::direct_probe::DirectProbe;
use super::gate::FirewallWatch;
use super::handover::SwarmPorts;
use super::listing::Listing;
use super::netfilter::Netfilter;
use super::ranges::{self, TargetIndex};
use super::rules::{Rules, Target};
use super::stale_entries::{Scan, StaleEntryCleaner};
use super::{BackendsByPort, DrainRequest, RuleWriter};
use crate::routing::RoutingState;
use crate::swarm_flows::SwarmFlows;
use crate::{MeshEventSender, UserspaceDataPlane};
use parking_lot::Mutex;
use peer_io_util::clock::aligned_interval;
use peer_linux::netlink::Netlink;
use peer_linux::removal::{EndedEntries, FIRST_POLL_DELAY, RemovalTracker};
use peer_model::ids::TaskId;
use peer_model::spec::Protocol;
use peer_routing::{MeshEvent, Port, RouteTable};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;

/// Interval between checks that the installed rules are unchanged.
const RULE_CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// Maximum time for which the previous agent process's rules are kept while waiting for a complete
/// route table. See `Reconciler::must_keep_adopted`.
pub const ADOPTION_TIMEOUT: Duration = Duration::from_secs(2);
/// Interval between reports of the traffic on ports that have a canary release.
const TRAFFIC_INTERVAL: Duration = Duration::from_millis(500);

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
    /// The ports that Swarm still forwards during a migration from or to it.
    swarm_ports: SwarmPorts,
    /// Deletes the conntrack entries that keep UDP clients on Swarm after a migration.
    swarm_flows: SwarmFlows,
    /// The UDP ports whose flows to Swarm could not be deleted, each with the reason.
    ports_with_swarm_flows: BTreeMap<Port, String>,
    /// The ports that the userspace data plane cannot open.
    userspace_blocked: BTreeMap<u16, String>,
    /// The content of the last [`MeshEvent::PortsBlocked`].
    reported_blocked: BTreeMap<u16, String>,

    /// Tracks the rules of ufw or firewalld, which published ports obey.
    firewall: FirewallWatch,

    /// The rules that this process wrote last.
    installed: Rules,
    adopted: Option<AdoptedRules>,
    /// The kernel's counter of changes to all nftables rules, after this agent's last write. `None`
    /// if another program changed the rules at the same time.
    generation: Option<u32>,
    /// True if the `FORWARD` chain has the rule that lets the mesh's traffic pass Docker's filter.
    has_forward_rule: bool,
    /// The rules in the kernel may differ from `installed`.
    needs_rewrite: bool,

    /// Holds the versions of the route tables for which [`MeshEvent::Applied`] is not sent yet.
    tracker: RemovalTracker<u64>,
    draining: BTreeMap<TaskId, DrainState>,
    /// Deletes the conntrack entries of removed targets and of nodes that are down. For the latter,
    /// it remembers the node behind each remote target's address.
    cleaner: StaleEntryCleaner,
    /// Finds the nodes that do not accept direct connections to their published ports.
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
        // The targets of the previous process's rules may no longer exist, so treat them as
        // removed. The tracker then requires a dump before `Applied`, and the cleaner examines
        // their entries.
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
                // `next_poll` is only a placeholder: without a deadline, the branch is disabled.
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
            // The userspace data plane never sends this.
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

    fn delete_stale_entries(&mut self, scan: Scan) {
        // The adopted rules are still active, and their targets are not in `installed`.
        if self.adopted.is_some() {
            return;
        }

        let down_nodes = &self.table.down_nodes;
        self.cleaner
            .delete_stale(&mut self.netfilter, &self.installed, down_nodes, scan);
    }
}
