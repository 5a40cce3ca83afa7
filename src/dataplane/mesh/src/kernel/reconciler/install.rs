//! Installation of the nftables rules for the current route table, and their periodic repair.
//!
//! After a restart, the [adopted](super) rules stay until the route table looks complete. A change
//! by another program shows in the [nftables generation](crate::kernel::netfilter). The mesh also
//! needs the [forward rule](crate::kernel::forward_rule) in iptables, which lets its traffic pass
//! Docker's filter.
//!
//! An installation ends by deleting the conntrack entries that would bypass the new rules.
//!
//! A private port is listed in the table's `access`.
//!
//! The userspace data plane binds each single port first. The `tracker` decides when a version of
//! the route table is reported as `Applied`: once no connection attempt to a removed replica is
//! pending. During a migration, *Swarm's flows* are the conntrack entries that keep UDP clients on
//! Swarm's replicas.

use super::Reconciler;
use crate::kernel::error::SyncError;
use crate::kernel::ranges::{self, HostPort};
use crate::kernel::rules::{HostState, Rules, Target};
use crate::kernel::stale_entries::Scan;
use peer_model::ids::TaskId;
use peer_routing::{Backend, Port};
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use tokio::time::Instant;

/// The rule in `FORWARD` is checked at least once per this many rule checks.
const FORWARD_RULE_CHECK_TICKS: u32 = 5;
/// All entries are scanned for stale targets once per this many rule checks. The other checks scan
/// only recently removed targets and nodes that are down.
const FULL_SCAN_TICKS: u32 = 15;
/// Maximum number of deregistered (no longer routed) replicas that are remembered per port, so that
/// the mesh's status can show their connections. Reading the status forgets those that have none.
/// Above this limit, those with the lowest task ids are forgotten.
const MAX_DEREGISTERED_PER_PORT: usize = 64;

impl Reconciler {
    /// Installs the rules for the current route table, unless adopted rules must still be kept.
    pub(super) async fn install_rules(&mut self) {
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

        // Queue this table version for `Applied`, which a later poll of conntrack sends.
        let newest_pending = self.tracker.newest_pending();
        if newest_pending.is_none_or(|newest| *newest < self.version) {
            self.tracker.add_version(self.version, Instant::now());
        }

        // The rules decide whether a port that is migrating from or to Swarm counts as blocked.
        self.report_blocked_ports().await;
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

    /// Calls [`FirewallWatch::refresh`](crate::kernel::gate::FirewallWatch::refresh) if any port is
    /// published. With `checks_legacy`, it also looks for changes by iptables-legacy, which do not
    /// show in the generation.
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

        // This write raises the generation by one. If it rose by more, another program made a
        // change, possibly to the mesh's table. `None` then makes the next `check_rules` rewrite
        // the rules.
        let expected = before.map(|before| before.wrapping_add(1));
        self.generation = if after == expected { after } else { None };
        Ok(())
    }

    async fn install_forward_rule(&mut self) {
        match self.writer.install_forward_rule().await {
            Ok(is_present) => self.has_forward_rule = is_present,
            Err(error) => self.netfilter.log_error_once(error),
        }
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

    /// Ends the connections that earlier rules have forwarded from ports that now have a `listen`
    /// or `allow` option.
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

    /// Restores the rules and the rule in `FORWARD` if another program changed or flushed them.
    /// Also deletes stale conntrack entries.
    pub(super) async fn check_rules(&mut self, tick: u32) {
        let generation = self.netfilter.generation();
        let ruleset_changed = generation.is_none() || generation != self.generation;
        // Adopted rules are replaced when their time is over. This agent's own are rewritten after
        // a failed write, or after any change to nftables by another program.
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
        }
        if must_rewrite || self.depends_on_swarm() || gate_changed || self.have_host_ports_changed()
        {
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

    /// Returns true if Swarm may start or stop forwarding a port, or if its flows remain.
    fn depends_on_swarm(&self) -> bool {
        self.swarm_ports.is_watching() || !self.ports_with_swarm_flows.is_empty()
    }

    /// Returns true if another program has opened or closed a port since the rules were written.
    fn have_host_ports_changed(&self) -> bool {
        self.host_ports() != self.installed.host_ports
    }
}
