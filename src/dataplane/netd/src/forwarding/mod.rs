//! Checks that this node forwards its containers' packets.
//!
//! The [probes between nodes](crate::probe) end in the router, but a container's packets also cross
//! the node's own namespace, with its bridges, routes and firewall. These checks send probes from
//! the router across that namespace, so they fail whatever the cause is:
//!
//! - The *loop* is a TCP connection to the node's address on the ingress network. The node
//!   translates it like a connection to a published port, and forwards it back to the router. It
//!   needs no container.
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

mod check;
mod dns_probe;
mod egress;
mod engine_rules;
mod ports;
mod probe;
mod probing;
mod routes;
mod settings;
mod zones;

pub use engine_rules::{RULES_FILE, uninstall};

use crate::{RouterConfig, SharedTable, read};
use check::Check;
use engine_rules::{Bridge, EngineRules};
use peer_io_util::task;
use peer_linux::namespace::Namespace;
use peer_model::networks::bridge_name;
use peer_model::problem::NodeProblem;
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
pub const DEFAULT_BRIDGE: &str = "docker0";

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
    /// True if the node's own namespace has an address on the ingress network.
    accepts_ingress: bool,
    engine_rules: EngineRules,
    /// True once the engine's default bridge has had a route.
    default_bridge_had_route: bool,
    /// The container address after which the next round's probes continue.
    last_probed: Ipv4Addr,
    /// The checks that failed in the last round, each with its number of consecutive failures.
    failures: BTreeMap<Check, u32>,
    /// The port on which each check has passed after it failed on another. The default is
    /// [`PORT`](peer_linux::forwarding_probe::PORT).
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

            let problem = self.confirmed_problem();
            if *problems.borrow() != problem {
                problems.send_replace(problem);
            }

            sleep_until(started + self.round_interval()).await;
        }
    }

    /// Returns the problem of the first check that has failed in [`MAX_FAILURES`] rounds.
    fn confirmed_problem(&self) -> Option<NodeProblem> {
        let mut failures = self.failures.iter();
        let (check, _) = failures.find(|(_, count)| **count >= MAX_FAILURES)?;
        Some(check.problem(self.engine_rules.untranslated_subnets()))
    }

    fn round_interval(&self) -> Duration {
        // A failure of `Egress` comes from a setting of the engine. It can last, and needs no
        // quick recovery.
        let mut failing = self.failures.keys();
        if failing.all(|check| matches!(check, Check::Egress)) {
            IDLE_INTERVAL
        } else {
            FAILING_INTERVAL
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
        // The daemon changes nothing until the agent has sent the network table, its desired state.
        // The empty table before that has no transport.
        if read(&self.table).transport.is_none() {
            return Ok(Vec::new());
        }

        // Without a bridge, the engine has not started yet. It makes the policy of `FORWARD` drop
        // packets only if it enables forwarding itself, so the node would become an open router.
        let bridges = self.bridges()?;
        if bridges.is_empty() && settings::is_off(settings::IP_FORWARD) {
            return Ok(Vec::new());
        }
        // Repair first, so that the probes report only what cannot be repaired.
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
        self.engine_rules.update(bridges, is_unconfirmed).await;
        if self.engine_rules.has_missing_rules() {
            failed.push(Check::EngineRules);
        }
        if !self.engine_rules.untranslated_subnets().is_empty() {
            failed.push(Check::Egress);
        }
        Ok(failed)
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
