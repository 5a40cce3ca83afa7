//! Zero-downtime scenarios: routine operations under load (`lab scenarios`).
//!
//! Clients send requests to a layer 4 port and an HTTP-aware port of one service, on every node. No
//! request may fail, except in the cases listed in `LoadScenario::allows_failures`.

use super::{Load, LoadConfig, LoadReport, Mode, header, target, targets};
use crate::http::{self, request_json};
use crate::{Lab, image, wait_until};
use anyhow::{Context, Result, ensure};
use std::time::{Duration, Instant};

pub(super) const SERVICE: &str = "web";
/// The published ports and their protocols: layer 4 and HTTP-aware.
pub const PORTS: [(u16, &str); 2] = [(9_000, "tcp"), (9_001, "http")];
const TIMEOUT: Duration = Duration::from_secs(120);
/// Timeout for one request, including the 1.5 s that a slow request takes.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the load runs before and after the operation.
const MARGIN: Duration = Duration::from_secs(1);

/// A routine operation to run under load.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, clap::ValueEnum)]
pub enum LoadScenario {
    /// Scale from 2 replicas to 10, then to 3
    Scale,
    /// Rolling update of 5 replicas in stop-first order
    StopFirst,
    /// Rolling update of 5 replicas in start-first order
    StartFirst,
    /// Drain and reactivate each node in turn
    Drain,
    /// Gracefully stop and restart each agent in turn
    Restart,
    /// Gracefully stop the leader's agent, and restart it once another node is the leader
    Lease,
}

impl LoadScenario {
    /// All scenarios, in the default order.
    pub const ALL: [Self; 6] = [
        Self::Scale,
        Self::StopFirst,
        Self::StartFirst,
        Self::Drain,
        Self::Restart,
        Self::Lease,
    ];

    /// Returns true if failures are unavoidable for this port, mode and image.
    fn allows_failures(self, protocol: &str, mode: Mode, image_tag: &str) -> bool {
        if protocol == "http" || mode != Mode::KeepAlive {
            return false;
        }

        // A layer 4 proxy cannot see request boundaries. A busy keep-alive connection therefore
        // breaks if the server exits without closing it between requests, or if the agent stops.
        let exits_immediately = image_tag == "exit";
        let stops_agent = matches!(self, Self::Restart | Self::Lease);
        exits_immediately || stops_agent
    }
}

/// Settings of the load during a scenario.
#[derive(Debug, Clone)]
pub struct ScenarioConfig {
    /// Image tag: `1` finishes requests on SIGTERM, and `exit` exits immediately.
    pub tag: String,
    /// The service's stop grace period, or `None` for the default of 10 s. The keep-alive clients
    /// of the layer 4 port are never idle, so a replica drains for all of this period.
    pub stop_grace: Option<Duration>,
    /// Clients per mode, port and node.
    pub clients: usize,
    /// Pause of each client after each response.
    pub think_time: Duration,
    /// The load stops after this many requests, once the operation is complete.
    pub requests: u64,
    /// The load stops after this time even if `requests` is not reached.
    pub max_duration: Duration,
}

/// Result of one scenario for one port and mode.
pub struct ScenarioResult {
    /// The scenario that was run.
    pub scenario: LoadScenario,
    /// The port's protocol: `tcp` or `http`.
    pub port: &'static str,
    /// How the clients used connections.
    pub mode: Mode,
    /// Request counts and latencies.
    pub report: LoadReport,
    /// True if failures are unavoidable in this combination.
    pub failures_allowed: bool,
}

impl ScenarioResult {
    /// Returns true if requests failed although no failure was allowed.
    pub fn has_unexpected_failures(&self) -> bool {
        self.report.failures() > 0 && !self.failures_allowed
    }

    /// Prints the result's row of the table, and the first failures below it.
    fn print(&self) {
        let scenario = format!("{:?}", self.scenario);
        let mode = format!("{:?}", self.mode);
        let note = if self.failures_allowed && self.report.failures() > 0 {
            "  (cannot be prevented on this port)"
        } else {
            ""
        };
        println!(
            "{scenario:<12}{:<6}{mode:<11}{}{note}",
            self.port, self.report
        );

        for line in self.report.failure_messages.iter().take(5) {
            println!("    {line}");
        }
    }
}

/// Runs the scenarios in order and prints a results table. The lab must have agents.
pub fn run(
    lab: &Lab,
    scenarios: &[LoadScenario],
    config: &ScenarioConfig,
) -> Result<Vec<ScenarioResult>> {
    create_service(lab, config)?;
    println!("{:<12}{:<6}{:<11}{}", "scenario", "port", "mode", header());

    let mut results = Vec::new();
    for scenario in scenarios {
        let batch = run_scenario(lab, *scenario, config)
            .with_context(|| format!("scenario {scenario:?}"))?;
        for result in &batch {
            result.print();
        }
        results.extend(batch);
    }

    lab.peer_ok(1, &["service", "rm", SERVICE])?;
    Ok(results)
}

/// Creates the service, and waits until it responds on both ports of every node.
pub(super) fn create_service(lab: &Lab, config: &ScenarioConfig) -> Result<()> {
    let [tcp_port, http_port] =
        PORTS.map(|(port, protocol)| format!("published={port},target=5000,protocol={protocol}"));
    let image = image(&config.tag);
    let stop_grace = config
        .stop_grace
        .map(|grace| format!("{}ms", grace.as_millis()));

    let mut args = vec![
        "service",
        "create",
        "-q",
        "--name",
        SERVICE,
        "--replicas",
        "5",
        "--publish",
        &tcp_port,
        "--publish",
        &http_port,
        "--restart-delay",
        "500ms",
        "--update-monitor",
        "500ms",
    ];
    if let Some(stop_grace) = &stop_grace {
        args.extend(["--stop-grace-period", stop_grace.as_str()]);
    }
    args.push(&image);

    lab.peer_ok(1, &args)?;
    wait_replicas(lab, 1, 5)?;

    for node in 1..=lab.config.nodes {
        for (port, _) in PORTS {
            let target = target(node, port)?;
            wait_until(
                &format!("node {node} responds on port {port}"),
                TIMEOUT,
                || {
                    let body = http::get(target, REQUEST_TIMEOUT);
                    body.is_ok_and(|body| body.starts_with("Hello from greeter "))
                },
            )?;
        }
    }
    Ok(())
}

/// One running load for each port and mode.
pub(super) struct Loads {
    loads: Vec<PortLoad>,
}

/// The running load of one port and mode.
struct PortLoad {
    /// The port's protocol: `tcp` or `http`.
    port: &'static str,
    mode: Mode,
    load: Load,
}

/// The results of one port and mode.
pub(super) struct PortReport {
    /// The port's protocol: `tcp` or `http`.
    pub port: &'static str,
    pub mode: Mode,
    pub report: LoadReport,
}

impl Loads {
    /// Starts the loads. `nodes` returns the target nodes for a port's protocol.
    pub(super) fn start<'n>(
        nodes: impl Fn(&str) -> &'n [usize],
        config: &ScenarioConfig,
    ) -> Result<Self> {
        let mut loads = Vec::new();
        for (port, protocol) in PORTS {
            for mode in [Mode::New, Mode::KeepAlive, Mode::Slow] {
                let load = Load::start(LoadConfig {
                    targets: targets(nodes(protocol), port)?,
                    mode,
                    clients: config.clients,
                    think_time: config.think_time,
                    timeout: REQUEST_TIMEOUT,
                    expected_prefix: "Hello from greeter ".to_owned(),
                })?;
                loads.push(PortLoad {
                    port: protocol,
                    mode,
                    load,
                });
            }
        }
        Ok(Self { loads })
    }

    fn completed(&self) -> u64 {
        self.loads.iter().map(|entry| entry.load.completed()).sum()
    }

    pub(super) fn stop(self) -> Vec<PortReport> {
        let mut reports = Vec::new();
        for PortLoad { port, mode, load } in self.loads {
            let report = load.stop();
            reports.push(PortReport { port, mode, report });
        }
        reports
    }
}

fn run_scenario(
    lab: &Lab,
    scenario: LoadScenario,
    config: &ScenarioConfig,
) -> Result<Vec<ScenarioResult>> {
    prepare(lab, scenario)?;
    let reports = match scenario {
        LoadScenario::Restart | LoadScenario::Lease => restart_under_load(lab, scenario, config)?,
        _ => operate_under_load(lab, scenario, config)?,
    };

    let mut results = Vec::new();
    for PortReport { port, mode, report } in reports {
        let failures_allowed = scenario.allows_failures(port, mode, &config.tag);
        results.push(ScenarioResult {
            scenario,
            port,
            mode,
            report,
            failures_allowed,
        });
    }
    Ok(results)
}

/// Runs a scenario that stops no agent, with one set of loads on all nodes.
fn operate_under_load(
    lab: &Lab,
    scenario: LoadScenario,
    config: &ScenarioConfig,
) -> Result<Vec<PortReport>> {
    let nodes: Vec<usize> = (1..=lab.config.nodes).collect();
    let started_at = Instant::now();
    let loads = Loads::start(|_| &nodes, config)?;
    std::thread::sleep(MARGIN);

    // Stop the clients even if the operation fails.
    let outcome = run_operation(lab, scenario, &loads, config, started_at)
        .and_then(|()| wait_old_replicas_stopped(lab));
    finish_load(&loads, config.requests, started_at, config.max_duration);
    let reports = loads.stop();
    outcome?;

    Ok(reports)
}

/// Restarts the leader's agent or all agents, each under a new set of loads. Returns the sum of the
/// results.
fn restart_under_load(
    lab: &Lab,
    scenario: LoadScenario,
    config: &ScenarioConfig,
) -> Result<Vec<PortReport>> {
    let nodes: Vec<usize> = (1..=lab.config.nodes).collect();
    let started_at = Instant::now();
    let kernel_mesh = !is_userspace(lab)?;
    let restarted = if scenario == LoadScenario::Lease {
        vec![leader_node(lab)?]
    } else {
        nodes.clone()
    };
    let requests_per_restart = config.requests / restarted.len() as u64;

    let mut totals = Vec::new();
    for node in restarted {
        // While an agent is stopped, only the ports that the kernel forwards are served on its
        // node. Test the other ports on the other nodes only.
        let others: Vec<usize> = nodes
            .iter()
            .copied()
            .filter(|other| *other != node)
            .collect();
        let targets_for = |protocol: &str| {
            if kernel_mesh && protocol == "tcp" {
                &nodes[..]
            } else {
                &others[..]
            }
        };
        let loads = Loads::start(targets_for, config)?;
        std::thread::sleep(MARGIN);

        // Stop the clients even if the restart fails.
        let outcome = restart(lab, node);
        finish_load(
            &loads,
            requests_per_restart,
            started_at,
            config.max_duration,
        );
        add_reports(&mut totals, loads.stop());
        outcome?;
    }

    Ok(totals)
}

/// Adds each report to the total of its port and mode.
fn add_reports(totals: &mut Vec<PortReport>, reports: Vec<PortReport>) {
    for new in reports {
        let total = totals
            .iter_mut()
            .find(|total| total.port == new.port && total.mode == new.mode);
        match total {
            Some(total) => total.report.append(new.report),
            None => totals.push(new),
        }
    }
}

/// Keeps the load running until it reaches the request count or the time limit.
fn finish_load(loads: &Loads, requests: u64, started_at: Instant, max_duration: Duration) {
    std::thread::sleep(MARGIN);
    while loads.completed() < requests && started_at.elapsed() < max_duration {
        std::thread::sleep(Duration::from_millis(100));
    }
}

/// Gives the service the replica count and update order that the scenario starts with.
fn prepare(lab: &Lab, scenario: LoadScenario) -> Result<()> {
    let replicas = if scenario == LoadScenario::Scale {
        2
    } else {
        5
    };
    lab.peer_ok(1, &["service", "scale", &format!("{SERVICE}={replicas}")])?;

    let order = match scenario {
        LoadScenario::StartFirst => "start-first",
        _ => "stop-first",
    };
    lab.peer_ok(1, &["service", "update", "--update-order", order, SERVICE])?;

    wait_replicas(lab, 1, replicas)
}

fn run_operation(
    lab: &Lab,
    scenario: LoadScenario,
    loads: &Loads,
    config: &ScenarioConfig,
    started_at: Instant,
) -> Result<()> {
    match scenario {
        LoadScenario::Scale => {
            for replicas in [10, 3] {
                lab.peer_ok(2, &["service", "scale", &format!("{SERVICE}={replicas}")])?;
                wait_replicas(lab, 1, replicas)?;
            }
            Ok(())
        }
        LoadScenario::StopFirst | LoadScenario::StartFirst => loop {
            lab.peer_ok(2, &["service", "update", "--force", SERVICE])?;
            wait_replicas(lab, 1, 5)?;

            // Repeat the update until the load is complete.
            if loads.completed() >= config.requests || started_at.elapsed() >= config.max_duration {
                return Ok(());
            }
        },
        LoadScenario::Drain => drain_each_node(lab),
        // `restart_under_load` runs these scenarios, one node at a time.
        LoadScenario::Restart | LoadScenario::Lease => Ok(()),
    }
}

/// Drains and reactivates each node in turn. The commands go through the next node.
fn drain_each_node(lab: &Lab) -> Result<()> {
    for node in 1..=lab.config.nodes {
        let api_node = node % lab.config.nodes + 1;
        let name = format!("node{node}");

        lab.peer_ok(
            api_node,
            &["node", "update", "--availability", "drain", &name],
        )?;
        let description = format!("{name} runs no replica and the other nodes run five");
        wait_until(&description, TIMEOUT, || {
            let hosts = running_hosts(lab, api_node);
            hosts.is_ok_and(|hosts| hosts.len() == 5 && !hosts.contains(&name))
        })?;

        lab.peer_ok(
            api_node,
            &["node", "update", "--availability", "active", &name],
        )?;
    }

    // Move some replicas back to the nodes that are now empty.
    lab.peer_ok(1, &["service", "update", "--force", SERVICE])?;
    wait_replicas(lab, 1, 5)
}

/// Stops a node's agent gracefully, and restarts it once another node is the leader.
fn restart(lab: &Lab, node: usize) -> Result<()> {
    lab.stop_agent(node)?;

    let other = node % lab.config.nodes + 1;
    let name = format!("node{node}");
    wait_until("another node is the leader", TIMEOUT, || {
        leader_hostname(lab, other).is_ok_and(|leader| !leader.is_empty() && leader != name)
    })?;

    lab.start_agent(node, None)?;
    wait_ready(lab, other)?;
    wait_replicas(lab, node, 5)
}

/// Waits until `api_node` sees all nodes as ready.
pub fn wait_ready(lab: &Lab, api_node: usize) -> Result<()> {
    wait_until("all nodes are ready", TIMEOUT, || {
        let listed = lab.peer_ok(api_node, &["node", "ls"]);
        listed.is_ok_and(|table| table.matches(" Ready ").count() == lab.config.nodes)
    })
}

/// Returns the leader's hostname, or an empty string if `api_node` lists no leader.
fn leader_hostname(lab: &Lab, api_node: usize) -> Result<String> {
    let table = lab.peer_ok(
        api_node,
        &["node", "ls", "--format", "{{.Hostname}} {{.ManagerStatus}}"],
    )?;
    Ok(table
        .lines()
        .find_map(|line| line.strip_suffix(" Leader"))
        .unwrap_or_default()
        .to_owned())
}

fn leader_node(lab: &Lab) -> Result<usize> {
    let leader = leader_hostname(lab, 1)?;
    leader
        .strip_prefix("node")
        .and_then(|number| number.parse().ok())
        .context("the cluster has no leader")
}

/// Returns true if the lab's mesh uses the userspace data plane.
pub fn is_userspace(lab: &Lab) -> Result<bool> {
    Ok(request_json(&lab.socket(1), "GET", "/peer/mesh", None)?["DataPlane"] == "userspace")
}

/// Returns the hostname of each task whose desired and actual states are both running.
fn running_hosts(lab: &Lab, api_node: usize) -> Result<Vec<String>> {
    let format = "{{.Node}} {{.DesiredState}} {{.CurrentState}}";
    let table = lab.peer_ok(
        api_node,
        &["service", "ps", "--no-trunc", "--format", format, SERVICE],
    )?;

    let mut hosts = Vec::new();
    for line in table.lines() {
        if let Some((host, states)) = line.split_once(' ')
            && states.starts_with("Running Running")
        {
            hosts.push(host.to_owned());
        }
    }
    Ok(hosts)
}

pub(super) fn wait_replicas(lab: &Lab, api_node: usize, count: usize) -> Result<()> {
    let all_running = || running_hosts(lab, api_node).is_ok_and(|hosts| hosts.len() == count);
    wait_until(&format!("{count} replicas run"), TIMEOUT, all_running)
}

/// Waits until the engines run only the current replicas. An operation returns while the replicas
/// that it removed still drain, and the load must cover their stop.
fn wait_old_replicas_stopped(lab: &Lab) -> Result<()> {
    let replicas = running_hosts(lab, 1)?.len();
    wait_until("the old replicas have stopped", TIMEOUT, || {
        running_containers(lab).is_ok_and(|count| count == replicas)
    })
}

/// Counts the service's running containers on all engines.
fn running_containers(lab: &Lab) -> Result<usize> {
    let mut count = 0;
    for node in 1..=lab.config.nodes {
        let listed = request_json(&lab.engine_socket(node), "GET", "/containers/json", None)?;
        let containers = listed.as_array().context("no list of containers")?;

        count += containers
            .iter()
            .filter(|container| container["Labels"]["com.docker.swarm.service.name"] == SERVICE)
            .count();
    }

    Ok(count)
}

/// Opens `count` connections through one node's layer 4 port, sends one request on each, and leaves
/// them idle. Returns the agent's resident memory in KiB before and after.
pub fn measure_idle_connections(
    lab: &Lab,
    node: usize,
    port: u16,
    count: usize,
) -> Result<(u64, u64)> {
    let target = target(node, port)?;
    let pid = lab.agent_pid(node)?;
    let before = rss_kib(pid)?;

    let mut connections = Vec::with_capacity(count);
    for number in 0..count {
        let mut stream = http::connect(target, REQUEST_TIMEOUT)?;
        http::get_on(&mut stream, "/", true, REQUEST_TIMEOUT)
            .with_context(|| format!("the request on connection {number}"))?;
        connections.push(stream);
    }

    let after = rss_kib(pid)?;
    let alive = connections
        .iter()
        .filter(|stream| super::client::is_open(stream))
        .count();
    ensure!(
        alive == count,
        "only {alive} of {count} connections are open"
    );
    Ok((before, after))
}

fn rss_kib(pid: u32) -> Result<u64> {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status"))?;
    let line = status
        .lines()
        .find_map(|line| line.strip_prefix("VmRSS:"))
        .context("no VmRSS")?;
    line.split_whitespace()
        .next()
        .and_then(|kib| kib.parse().ok())
        .context("no number")
}
