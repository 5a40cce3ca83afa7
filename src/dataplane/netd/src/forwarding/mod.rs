//! Checks that this node forwards its containers' packets.
//!
//! The [probes of other nodes](crate::probe) end in their routers. A container's packets also cross
//! the node's own namespace, with its bridges, routes and firewall. These checks send TCP
//! connections from the router across that namespace, so they fail whatever the cause is:
//!
//! - The *loop* goes to the node's ingress address. The routing mesh translates it like a
//!   connection to a published port, and forwards it back to the router. It needs no container.
//! - A probe of a local container goes across its bridge, or through its ingress address.
//! - The [`dns_probe`] goes across a container's bridge too, but is a datagram.
//!
//! A probe that fails is repeated on other [`ports`], because a firewall may allow only some.
//! [`engine_rules`] and [`egress`] cover the containers' access to the outside, and [`routes`] the
//! foreign routes that hide containers.
//!
//! A container that rejects a probe passes. The router drops the refusals of the node's own
//! firewall, but cannot recognize a TCP reset that is forged within a bridge.
//!
//! A fault is reported after [`MAX_FAILURES`] consecutive rounds. Counting rounds instead of time
//! keeps a stalled process from causing an alarm, and lets the other repairs finish first.

mod dns_probe;
mod egress;
mod engine_rules;
mod ports;
mod probe;
mod routes;
mod settings;
mod zones;

pub use engine_rules::{RULES_FILE, uninstall};

use crate::{RouterConfig, SharedTable, read};
use engine_rules::{Bridge, EngineRules};
use futures_util::future::join_all;
use ipnet::Ipv4Net;
use peer_io_util::task;
use peer_linux::forwarding_probe::PORT;
use peer_linux::namespace::Namespace;
use peer_model::networks::bridge_name;
use peer_model::problem::{ConditionKind, NodeProblem};
use peer_network::table::Target;
use ports::Candidates;
use probe::{Destination, RouterAddresses};
use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::time::Duration;
use std::{fs, io};
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};

/// The time between rounds while all checks pass, and while one fails.
const IDLE_INTERVAL: Duration = Duration::from_secs(2);
const FAILING_INTERVAL: Duration = Duration::from_secs(1);
/// The number of consecutive rounds in which a check must fail.
const MAX_FAILURES: u32 = 5;
/// The number of containers that one round probes. The rounds take turns over the others.
const ADDRESSES_PER_ROUND: usize = 16;
/// How long the ports that a search has found are used. A container may listen on others later.
const MAX_PORT_AGE: Duration = Duration::from_secs(60);
pub const DEFAULT_BRIDGE: &str = "docker0";

/// One check. If several fail, the first in this order is reported.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Check {
    EngineRules,
    DefaultBridge,
    /// Forwarding is enabled on this interface, which has the default route.
    Uplink(String),
    /// The node routes the address of this container to its bridge.
    Route(Ipv4Addr),
    Loop,
    Container(Ipv4Addr),
    /// The node forwards DNS queries on the bridge of this container.
    Dns(Ipv4Addr),
    /// A rule masquerades each bridge's subnet. It is last, because it is only a warning.
    Egress,
}

impl Check {
    /// Describes the failure. `untranslated` has the subnets that no rule masquerades.
    fn problem(&self, untranslated: &BTreeSet<Ipv4Net>) -> NodeProblem {
        let restart = "restart Docker on the node: `systemctl restart docker`".to_owned();
        let find_rule = "on the node, look for a rule that drops forwarded packets with \
                         `iptables-save` and `nft list ruleset`; a list of allowed ports must have \
                         those on which the containers listen"
            .to_owned();

        let (cause, fix) = match self {
            Self::EngineRules => (
                "another program removed Docker's iptables rules, which forward the packets of \
                 containers",
                restart,
            ),
            Self::DefaultBridge => ("the bridge docker0 is down or has no route", restart),
            Self::Uplink(interface) => (
                "the node does not forward packets from the interface of its default route",
                format!("on the node, run `sysctl -w net/ipv4/conf/{interface}/forwarding=1`"),
            ),
            Self::Route(address) => (
                "a route of the node, as of a VPN, hides the addresses of containers",
                format!(
                    "on the node, find it with `ip route get {address}` and `ip rule`, and remove \
                     it or exclude that subnet from it"
                ),
            ),
            Self::Loop => (
                "the node does not forward connections to published ports",
                find_rule,
            ),
            Self::Container(_) => (
                "the node does not forward packets to its containers",
                find_rule,
            ),
            Self::Dns(_) => (
                "the node does not forward the DNS queries of its containers",
                "on the node, allow UDP port 53 within peer's bridges, for example with `iptables \
                 -I DOCKER-USER -i pb-+ -o pb-+ -j RETURN`"
                    .to_owned(),
            ),
            Self::Egress => return egress::problem(untranslated),
        };

        let cause = format!("{cause}, so other nodes avoid its replicas");
        NodeProblem::error(ConditionKind::ForwardingFailed, cause, fix)
    }
}

/// Starts the checks for the router in `namespace`. Returns the current problem.
pub fn start(
    namespace: &Namespace,
    table: SharedTable,
    config: &RouterConfig,
) -> io::Result<watch::Receiver<Option<NodeProblem>>> {
    probe::start_listener(namespace)?;

    let monitor = Monitor {
        router: namespace.clone(),
        table,
        accepts_ingress: config.accepts_ingress,
        engine_rules: EngineRules::open(&config.data_dir)?,
        default_bridge_had_route: false,
        last_probed: Ipv4Addr::UNSPECIFIED,
        failures: BTreeMap::new(),
        ports: BTreeMap::new(),
        ports_cleared_at: Instant::now(),
    };
    let (sender, problems) = watch::channel(None);
    task::spawn(monitor.run(sender));
    Ok(problems)
}

/// The task that runs all checks in rounds.
struct Monitor {
    router: Namespace,
    table: SharedTable,
    accepts_ingress: bool,
    engine_rules: EngineRules,
    /// True once the engine's default bridge has had a route.
    default_bridge_had_route: bool,
    /// The address after which the next round continues.
    last_probed: Ipv4Addr,
    /// The checks that failed in the last round, each with its number of consecutive failures.
    failures: BTreeMap<Check, u32>,
    /// The port on which each check has passed after it failed on another. The default is [`PORT`].
    ports: BTreeMap<Check, u16>,
    ports_cleared_at: Instant,
}

impl Monitor {
    async fn run(mut self, problems: watch::Sender<Option<NodeProblem>>) {
        loop {
            let started = Instant::now();
            match self.round().await {
                Ok(failed) => self.record(failed),
                // The round proves nothing, so the last result stays.
                Err(error) => tracing::debug!(%error, "cannot check the forwarding of packets"),
            }

            let confirmed = self
                .failures
                .iter()
                .find(|(_, count)| **count >= MAX_FAILURES);
            let untranslated = self.engine_rules.untranslated_subnets();
            let problem = confirmed.map(|(check, _)| check.problem(untranslated));
            if *problems.borrow() != problem {
                problems.send_replace(problem);
            }

            // A failure of `Egress` comes from a setting of the engine. It can last, and needs no
            // quick recovery.
            let mut failing = self.failures.keys();
            let interval = if failing.all(|check| matches!(check, Check::Egress)) {
                IDLE_INTERVAL
            } else {
                FAILING_INTERVAL
            };
            sleep_until(started + interval).await;
        }
    }

    fn record(&mut self, failed: Vec<Check>) {
        let previous = std::mem::take(&mut self.failures);
        for check in failed {
            let count = previous.get(&check).copied().unwrap_or_default();
            self.failures.insert(check, count.saturating_add(1));
        }
    }

    /// Runs the checks once, and returns those that failed.
    async fn round(&mut self) -> io::Result<Vec<Check>> {
        // The daemon changes nothing until it has a table.
        if read(&self.table).transport.is_none() {
            return Ok(Vec::new());
        }

        // Without a bridge, the engine has not started yet. It makes the policy of `FORWARD` drop
        // packets only if it enables forwarding itself, so the node would become an open router.
        let bridges = self.bridges()?;
        if bridges.is_empty() && settings::is_off(settings::IP_FORWARD) {
            return Ok(Vec::new());
        }
        settings::repair(&bridges);
        zones::repair(&self.failures, &bridges);

        let mut failed = self.probe(&bridges).await?;
        let routes = fs::read_to_string("/proc/thread-self/net/route")?;
        let has_route = default_bridge_has_route(&routes);
        self.default_bridge_had_route |= has_route;
        if !has_route && self.expects_default_bridge_route(&bridges) {
            failed.push(Check::DefaultBridge);
        }

        let hidden = routes::hidden_addresses(&read(&self.table), &bridges);
        failed.extend(hidden.into_iter().map(Check::Route));

        // No probe enters through this interface. It is not repaired, because it is the operator's.
        if let Some(interface) = uplink(&routes)
            && settings::is_off(&settings::forwarding_of(interface))
        {
            failed.push(Check::Uplink(interface.to_owned()));
        }

        // While a failure is not confirmed yet, list the engine's rules in every round.
        let is_unconfirmed = self.failures.values().any(|count| *count < MAX_FAILURES);
        if self.engine_rules.are_missing(bridges, is_unconfirmed).await {
            failed.push(Check::EngineRules);
        }
        if !self.engine_rules.untranslated_subnets().is_empty() {
            failed.push(Check::Egress);
        }
        Ok(failed)
    }

    /// Probes the loop and some containers, and returns the probes that failed.
    async fn probe(&mut self, bridges: &[Bridge]) -> io::Result<Vec<Check>> {
        if self.ports_cleared_at.elapsed() >= MAX_PORT_AGE {
            self.ports.clear();
            self.ports_cleared_at = Instant::now();
        }

        let mut destinations = BTreeMap::new();
        let ingress = read(&self.table).ingress.filter(|_| self.accepts_ingress);
        if let Some(ingress) = ingress {
            destinations.insert(Check::Loop, Destination::Loop(ingress.host));
        }

        // Every selected container gets a TCP probe. Those on an existing bridge also get a DNS
        // probe.
        let mut routers = BTreeMap::new();
        let mut on_bridges = Vec::new();
        for address in self.next_addresses() {
            destinations.insert(Check::Container(address), Destination::Container(address));

            let Some(on_bridge) = self.router_beside(address, bridges) else {
                continue;
            };
            on_bridges.push(address);

            if let Some(ingress) = ingress {
                let router = RouterAddresses {
                    on_bridge,
                    on_ingress: ingress.router,
                };
                routers.insert(Check::Container(address), router);
            }
        }

        let sockets = probe::open_sockets(&self.router, destinations.len())?;
        let mut probes = Vec::new();
        for (socket, (check, destination)) in sockets.into_iter().zip(&destinations) {
            let port = self.ports.get(check).copied().unwrap_or(PORT);
            let router = routers.get(check).copied();
            probes.push(probe::fails(socket, *destination, port, router));
        }
        let dns_probes = dns_probe::failing(&self.router, &on_bridges);
        let (results, without_dns) = tokio::join!(join_all(probes), dns_probes);

        let mut failed = BTreeMap::new();
        for ((check, destination), has_failed) in destinations.into_iter().zip(results) {
            if has_failed {
                failed.insert(check, destination);
            }
        }

        self.try_other_ports(&mut failed).await;

        let dns_checks = without_dns?.into_iter().map(Check::Dns);
        Ok(failed.into_keys().chain(dns_checks).collect())
    }

    /// Returns the router's address on the bridge of `container`, if that is one of `bridges`.
    fn router_beside(&self, container: Ipv4Addr, bridges: &[Bridge]) -> Option<Ipv4Addr> {
        let table = read(&self.table);
        let subnet = table.networks.get(&table.address(container)?.network)?;

        let name = bridge_name(subnet.network);
        let exists = bridges.iter().any(|bridge| bridge.name == name);
        exists.then_some(subnet.router)
    }

    /// Removes the `failed` checks that pass on another port, and keeps that port for later rounds.
    async fn try_other_ports(&mut self, failed: &mut BTreeMap<Check, Destination>) {
        // A search is expensive. It follows the second failure, and then every fifth.
        let mut due = Vec::new();
        for (check, destination) in failed.iter() {
            let count = self.failures.get(check).copied().unwrap_or_default();
            if count % MAX_FAILURES == 1 {
                due.push((check.clone(), *destination));
            }
        }
        if due.is_empty() {
            return;
        }

        let candidates = Candidates::read().await;
        let mut searches = Vec::new();
        for (_, destination) in &due {
            let search = probe::find_forwarded_port(&self.router, *destination, &candidates);
            searches.push(search);
        }
        let results = join_all(searches).await;

        for ((check, _), port) in due.into_iter().zip(results) {
            if let Some(port) = port {
                failed.remove(&check);
                self.ports.insert(check, port);
            }
        }
    }

    /// Returns the containers' addresses for this round: those that failed, and the next others.
    fn next_addresses(&mut self) -> BTreeSet<Ipv4Addr> {
        let mut local = Vec::new();
        for (prefix, address) in &read(&self.table).addresses {
            let is_local = match address.target {
                Target::Container(_) => true,
                Target::Host => self.accepts_ingress,
                Target::Node(_) | Target::Virtual(_) => false,
            };
            if is_local {
                local.push(prefix.addr());
            }
        }

        let mut selected: BTreeSet<Ipv4Addr> = local
            .iter()
            .copied()
            .filter(|address| self.has_failed(*address))
            .collect();

        // Fill the round with the addresses after `last_probed`, and wrap around at the end.
        let next = local.partition_point(|address| *address <= self.last_probed);
        local.rotate_left(next);
        for address in local {
            if selected.len() >= ADDRESSES_PER_ROUND {
                break;
            }
            selected.insert(address);
            self.last_probed = address;
        }
        selected
    }

    /// Returns true if a probe of `container` failed in the last round.
    fn has_failed(&self, container: Ipv4Addr) -> bool {
        let checks = [Check::Container(container), Check::Dns(container)];
        checks.iter().any(|check| self.failures.contains_key(check))
    }

    /// Returns the engine's default bridge and the bridges of the table's networks, if they exist.
    fn bridges(&self) -> io::Result<Vec<Bridge>> {
        let devices = fs::read_to_string("/proc/thread-self/net/dev")?;
        let existing: BTreeSet<&str> = devices
            .lines()
            .filter_map(|line| Some(line.split_once(':')?.0.trim()))
            .collect();

        let mut bridges = vec![Bridge {
            name: DEFAULT_BRIDGE.to_owned(),
            is_internal: false,
        }];
        for subnet in read(&self.table).networks.values() {
            bridges.push(Bridge {
                name: bridge_name(subnet.network),
                is_internal: subnet.internal,
            });
        }

        bridges.retain(|bridge| existing.contains(bridge.name.as_str()));
        Ok(bridges)
    }

    /// Returns true if the engine's default bridge exists, and has had a route before.
    fn expects_default_bridge_route(&self, bridges: &[Bridge]) -> bool {
        let exists = bridges.iter().any(|bridge| bridge.name == DEFAULT_BRIDGE);
        exists && self.default_bridge_had_route
    }
}

/// Returns true if the text of `/proc/net/route` has a route to the engine's default bridge.
/// Without one, the node itself cannot reach those containers, so their probes prove nothing.
fn default_bridge_has_route(routes: &str) -> bool {
    routes
        .lines()
        .any(|line| line.split_whitespace().next() == Some(DEFAULT_BRIDGE))
}

/// Returns the interface of the preferred default route in the text of `/proc/net/route`. The
/// kernel lists the routes to one destination by their metric.
pub fn uplink(routes: &str) -> Option<&str> {
    routes.lines().find_map(|line| {
        let fields: Vec<&str> = line.split_whitespace().collect();
        match fields[..] {
            // The second field is the destination, and the eighth is its mask.
            [interface, "00000000", _, _, _, _, _, "00000000", ..] => Some(interface),
            _ => None,
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn uplink_is_the_interface_of_the_first_default_route() {
        let routes = "Iface Destination Gateway Flags RefCnt Use Metric Mask MTU Window IRTT\n\
                      tun0 00000000 0100080A 0003 0 0 0 00000080 0 0 0\n\
                      eth0 00000000 FE004D0A 0003 0 0 100 00000000 0 0 0\n\
                      eth1 00000000 FE004E0A 0003 0 0 200 00000000 0 0 0\n";

        assert_eq!(uplink(routes), Some("eth0"));
        assert_eq!(uplink("eth0 00004D0A 00000000 0001 0 0 0 00FFFFFF"), None);
    }
}
