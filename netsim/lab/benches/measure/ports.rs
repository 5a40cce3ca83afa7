//! Benchmark of published ports.
//!
//! It compares requests through the mesh with a direct connection to a container and with Docker's
//! own published port. The client runs on a separate node. Paths are interleaved, and each is
//! compared with the direct path of the same round. On a shared machine, the most reliable metric
//! is the CPU time per 10,000 requests, which covers the whole machine and includes softirq time.
//!
//! The path to a remote replica is also compared with plain NAT between the same two nodes, which
//! shows the cost of the routers and the tunnel.

use crate::usage::CpuStopwatch;
use crate::{Rounds, Target, run_on};
use anyhow::{Context, Result, ensure};
use netsim_lab::bench::load_tools::{milliseconds_after, number_after, wrk_failures};
use netsim_lab::bench::results::Table;
use netsim_lab::bench::{median, median_and_range};
use netsim_lab::http::{request, request_json};
use netsim_lab::load::scenarios::{is_userspace, wait_ready};
use netsim_lab::process::is_installed;
use netsim_lab::{Lab, address, image, wait_until};
use serde_json::json;
use std::process::Output;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(120);
/// The node that sends the requests. It runs no task.
const CLIENT_NODE: usize = 4;
const NODES: usize = 4;
/// Number of concurrent connections.
const CONNECTIONS: &str = "30";
/// Last octets of the client's source addresses. Each load of new connections uses the next
/// address. Reused source ports would collide with TIME_WAIT entries that the nodes still track,
/// and the client would wait for a SYN retransmission.
const SOURCE_OCTETS: std::ops::RangeInclusive<usize> = 100..=249;
/// Published port of the single replica on node 1.
const LOCAL_PORT: u16 = 9_100;
/// Published port of the five replicas on three nodes.
const MIXED_PORT: u16 = 9_101;
/// HTTP-aware port of the single replica on node 1.
const HTTP_AWARE_PORT: u16 = 9_102;
/// The port that Docker itself publishes for the standalone container on node 1.
const DOCKER_PORT: u16 = 9_103;
/// The port that node 2 forwards to [`DOCKER_PORT`] on node 1 with NAT rules of the benchmark.
const NAT_PORT: u16 = 9_104;
/// Number of concurrent connections that download 1 MB per request.
const BULK_CONNECTIONS: &str = "4";

/// Options of the benchmark.
#[derive(Debug, clap::Args)]
pub struct Options {
    /// Data plane to measure
    #[arg(long, default_value = "kernel", value_parser = ["kernel", "userspace"])]
    mesh: String,
    /// Encryption of the cluster network
    #[arg(long, default_value = "off", value_parser = ["on", "off"])]
    encryption: String,
    /// Forward published ports directly between the nodes (needs --encryption off)
    #[arg(long, default_value = "off", value_parser = ["on", "off"])]
    direct_ports: String,
    #[command(flatten)]
    rounds: Rounds,
    /// Requests per measurement with new connections
    #[arg(long, default_value_t = 20_000, value_parser = clap::value_parser!(u64).range(1..))]
    requests: u64,
    /// Duration of each keep-alive and bulk measurement
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u64).range(1..))]
    seconds: u64,
}

/// A route from the client to a container. `RequestPath::name` describes each one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum RequestPath {
    Direct,
    Docker,
    Local,
    Nat,
    Remote,
    Mixed,
    HttpAware,
}

impl RequestPath {
    const ALL: [Self; 7] = [
        Self::Direct,
        Self::Docker,
        Self::Local,
        Self::Nat,
        Self::Remote,
        Self::Mixed,
        Self::HttpAware,
    ];

    fn name(self) -> &'static str {
        match self {
            Self::Direct => "direct to the container",
            Self::Docker => "Docker's own published port",
            Self::Local => "one local replica",
            Self::Nat => "plain NAT to another node",
            Self::Remote => "one replica on another node",
            Self::Mixed => "five replicas on three nodes",
            Self::HttpAware => "HTTP-aware, one local replica",
        }
    }

    /// Returns the address that the client connects to. `container` is the standalone container's
    /// IP address.
    fn target(self, container: &str) -> String {
        match self {
            Self::Direct => format!("{container}:5000"),
            Self::Docker => format!("{}:{DOCKER_PORT}", address(1)),
            Self::Local => format!("{}:{LOCAL_PORT}", address(1)),
            Self::Nat => format!("{}:{NAT_PORT}", address(2)),
            Self::Remote => format!("{}:{LOCAL_PORT}", address(2)),
            Self::Mixed => format!("{}:{MIXED_PORT}", address(1)),
            Self::HttpAware => format!("{}:{HTTP_AWARE_PORT}", address(1)),
        }
    }
}

/// Results of one load on one path.
#[derive(Debug, Clone, Copy, Default)]
struct Measurement {
    per_second: f64,
    p99_ms: f64,
    cpu_s_per_10k: f64,
    failed: u64,
}

/// Results of one path in one round, with new connections, keep-alive and bulk transfers.
struct PathResult {
    path: RequestPath,
    new: Measurement,
    keep_alive: Measurement,
    bulk: Measurement,
}

/// The results of all rounds.
struct Report {
    rounds: Vec<Vec<PathResult>>,
}

/// Runs the benchmark in a new lab. Fails if `ab` or `wrk` is missing, or if any request fails.
pub fn run(target: &Target, options: &Options) -> Result<()> {
    let missing: Vec<&str> = ["ab", "wrk"]
        .into_iter()
        .filter(|tool| !is_installed(tool))
        .collect();
    ensure!(
        missing.is_empty(),
        "{} not installed (Debian: apache2-utils, wrk)",
        missing.join(" and ")
    );

    let mut lab = Lab::up_with_mesh(target.lab_config(NODES), &options.mesh)?;
    let data_plane = if is_userspace(&lab)? {
        "userspace"
    } else {
        "kernel"
    };
    let container = prepare(&lab, options)?;

    let mut rounds = Vec::new();
    for number in 0..=options.rounds.count {
        let round = measure_round(&lab, options, &container, number)?;

        // Round 0 warms the caches and is discarded.
        if number > 0 {
            rounds.push(round);
        }
    }

    lab.down()?;

    let report = Report { rounds };
    let settings = match (options.direct_ports.as_str(), options.encryption.as_str()) {
        ("on", _) => format!("{data_plane} data plane, direct ports"),
        (_, "on") => format!("{data_plane} data plane, encrypted"),
        _ => format!("{data_plane} data plane, unencrypted"),
    };
    target.store(vec![
        report.paths_table(&settings),
        report.nat_table(&settings),
    ])
}

/// Measures every path once, and prints the progress. Fails if any request fails.
fn measure_round(
    lab: &Lab,
    options: &Options,
    container: &str,
    number: usize,
) -> Result<Vec<PathResult>> {
    let mut round = Vec::new();
    for (index, path) in RequestPath::ALL.into_iter().enumerate() {
        let source = source_address(number * RequestPath::ALL.len() + index);
        let target = path.target(container);
        let url = format!("http://{target}/");
        let bulk_url = format!("http://{target}/large");

        let new = new_connections(lab, &source, &url, options)?;
        let keep_alive = keep_alive_connections(lab, &url, CONNECTIONS, options)?;
        let bulk = keep_alive_connections(lab, &bulk_url, BULK_CONNECTIONS, options)?;
        eprintln!(
            "  {} round {number}, {:<30} {:>7.0}/s {:.2} s, \
             keep-alive {:>7.0}/s {:.2} s, bulk {:>5.0} MB/s",
            options.mesh,
            path.name(),
            new.per_second,
            new.cpu_s_per_10k,
            keep_alive.per_second,
            keep_alive.cpu_s_per_10k,
            bulk.per_second
        );

        let failed = new.failed + keep_alive.failed + bulk.failed;
        ensure!(failed == 0, "{}: {failed} requests failed", path.name());
        round.push(PathResult {
            path,
            new,
            keep_alive,
            bulk,
        });
    }
    Ok(round)
}

/// Returns the client's address for a load of new connections. See [`SOURCE_OCTETS`].
fn source_address(load_number: usize) -> String {
    let count = SOURCE_OCTETS.end() - SOURCE_OCTETS.start() + 1;
    address(SOURCE_OCTETS.start() + load_number % count)
}

/// Creates the services and the standalone container for all paths. Returns the container's
/// address, to which the client gets a route.
fn prepare(lab: &Lab, options: &Options) -> Result<String> {
    wait_ready(lab, 1)?;
    lab.peer_ok(
        1,
        &[
            "network",
            "settings",
            "--encryption",
            &options.encryption,
            "--direct-ports",
            &options.direct_ports,
        ],
    )?;

    lab.peer_ok(
        1,
        &[
            "node",
            "update",
            "--availability",
            "drain",
            &format!("node{CLIENT_NODE}"),
        ],
    )?;

    let local_ports = [(LOCAL_PORT, "tcp"), (HTTP_AWARE_PORT, "http")];
    create_service(
        lab,
        "local",
        "1",
        Some("node.hostname==node1"),
        &local_ports,
    )?;
    create_service(lab, "mixed", "5", None, &[(MIXED_PORT, "tcp")])?;

    let container = start_standalone_container(lab)?;
    add_direct_path(lab, &container)?;
    add_nat_path(lab)?;

    for (node, port) in [
        (1, LOCAL_PORT),
        (2, LOCAL_PORT),
        (1, MIXED_PORT),
        (1, HTTP_AWARE_PORT),
        (2, NAT_PORT),
    ] {
        let url = format!("http://{}:{port}/", address(node));
        let responds = || run_on_client(lab, &["curl", "-sf", "-m", "5", &url]).is_ok();
        wait_until(&format!("{url} responds"), TIMEOUT, responds)?;
    }
    Ok(container)
}

/// Creates a greeter service. `ports` has the number and protocol of each published port.
fn create_service(
    lab: &Lab,
    name: &str,
    replicas: &str,
    constraint: Option<&str>,
    ports: &[(u16, &str)],
) -> Result<()> {
    let image = image("1");
    let published: Vec<String> = ports
        .iter()
        .map(|(port, protocol)| format!("published={port},target=5000,protocol={protocol}"))
        .collect();

    let mut args = vec![
        "service",
        "create",
        "-q",
        "--name",
        name,
        "--replicas",
        replicas,
    ];
    if let Some(constraint) = constraint {
        args.extend(["--constraint", constraint]);
    }
    for port in &published {
        args.extend(["--publish", port]);
    }
    args.push(&image);

    lab.peer_ok(1, &args)?;
    Ok(())
}

/// Starts a greeter on the engine of node 1, with [`DOCKER_PORT`]. Returns its IP address.
fn start_standalone_container(lab: &Lab) -> Result<String> {
    let engine = lab.engine_socket(1);
    let image = image("1");
    let pull = format!("/images/create?fromImage={image}");
    request(&engine, "POST", &pull, None)?;

    let ports = json!({"5000/tcp": [{"HostPort": DOCKER_PORT.to_string()}]});
    let body = json!({
        "Image": image,
        "ExposedPorts": {"5000/tcp": {}},
        "HostConfig": {"PortBindings": ports},
    });
    let created = request_json(
        &engine,
        "POST",
        "/containers/create?name=alone",
        Some(&body),
    )?;
    let id = created["Id"].as_str().context("no id")?;
    request(&engine, "POST", &format!("/containers/{id}/start"), None)?;

    let inspected = request_json(&engine, "GET", &format!("/containers/{id}/json"), None)?;
    let ip = inspected["NetworkSettings"]["IPAddress"].as_str();
    Ok(ip.context("no address")?.to_owned())
}

/// Routes the client's packets to the container. Node 1 only forwards them, without NAT.
fn add_direct_path(lab: &Lab, container: &str) -> Result<()> {
    let accept = format!("iptables -I DOCKER-USER -d {container} -j ACCEPT");
    run_on(lab, 1, &accept)?;

    let route = format!("ip route add {container} via {}", address(1));
    run_on(lab, CLIENT_NODE, &route)?;
    Ok(())
}

/// Makes node 2 forward [`NAT_PORT`] to [`DOCKER_PORT`] on node 1.
fn add_nat_path(lab: &Lab) -> Result<()> {
    let replica_node = address(1);
    let rules = [
        format!(
            "-t nat -I PREROUTING -p tcp --dport {NAT_PORT} \
             -j DNAT --to {replica_node}:{DOCKER_PORT}"
        ),
        format!(
            "-t nat -I POSTROUTING -p tcp -d {replica_node} --dport {DOCKER_PORT} -j MASQUERADE"
        ),
        format!("-I DOCKER-USER -p tcp -m conntrack --ctorigdstport {NAT_PORT} -j ACCEPT"),
    ];

    for rule in rules {
        run_on(lab, 2, &format!("iptables {rule}"))?;
    }
    Ok(())
}

fn run_on_client(lab: &Lab, command: &[&str]) -> Result<String> {
    let command: Vec<String> = command.iter().map(|word| (*word).to_owned()).collect();
    let Output {
        status,
        stdout,
        stderr,
    } = lab.exec(CLIENT_NODE, &command)?;
    ensure!(
        status.success(),
        "{}: {}",
        command.join(" "),
        String::from_utf8_lossy(&stderr).trim()
    );
    Ok(String::from_utf8_lossy(&stdout).into_owned())
}

/// Measures requests on new connections with `ab`. `from` is the client's source address.
fn new_connections(lab: &Lab, from: &str, url: &str, options: &Options) -> Result<Measurement> {
    // Ignore errors: after many rounds the addresses repeat, so this address may already exist.
    let _ = run_on_client(
        lab,
        &["ip", "addr", "add", &format!("{from}/24"), "dev", "eth0"],
    );

    let requests = options.requests.to_string();
    let stopwatch = CpuStopwatch::start()?;
    // `-l` accepts varying response lengths, because each replica includes its name. ab uses
    // HTTP/1.0 and waits for each connection to close.
    let output = run_on_client(
        lab,
        &[
            "ab",
            "-q",
            "-l",
            "-B",
            from,
            "-H",
            "Connection: close",
            "-c",
            CONNECTIONS,
            "-n",
            &requests,
            url,
        ],
    )?;
    let cpu_s = stopwatch.cpu_seconds()?;

    let completed = number_after(&output, "Complete requests:")?;
    Ok(Measurement {
        per_second: number_after(&output, "Requests per second:")?,
        p99_ms: number_after(&output, "99%")?,
        cpu_s_per_10k: cpu_s * 1e4 / completed.max(1.0),
        failed: (number_after(&output, "Failed requests:")?
            + number_after(&output, "Non-2xx responses:").unwrap_or(0.0)) as u64,
    })
}

/// Measures requests on keep-alive connections with `wrk`.
fn keep_alive_connections(
    lab: &Lab,
    url: &str,
    connections: &str,
    options: &Options,
) -> Result<Measurement> {
    let duration = format!("{}s", options.seconds);
    let stopwatch = CpuStopwatch::start()?;
    let output = run_on_client(
        lab,
        &[
            "wrk",
            "-t",
            "1",
            "-c",
            connections,
            "-d",
            &duration,
            "--latency",
            url,
        ],
    )?;
    let cpu_s = stopwatch.cpu_seconds()?;

    let per_second = number_after(&output, "Requests/sec:")?;
    let completed = per_second * options.seconds as f64;

    Ok(Measurement {
        per_second,
        p99_ms: milliseconds_after(&output, "99%")?,
        cpu_s_per_10k: cpu_s * 1e4 / completed.max(1.0),
        failed: wrk_failures(&output),
    })
}

impl Report {
    /// Returns the value of `metric` in each round. `metric` receives the results of `path` and
    /// of `baseline`.
    fn values_against(
        &self,
        path: RequestPath,
        baseline: RequestPath,
        metric: impl Fn(&PathResult, &PathResult) -> f64,
    ) -> Vec<f64> {
        let values = self.rounds.iter().filter_map(|round| {
            let result = round.iter().find(|result| result.path == path)?;
            let baseline = round.iter().find(|result| result.path == baseline)?;
            Some(metric(result, baseline))
        });
        values.collect()
    }

    /// Returns the median of [`Self::values_against`], with the direct path as the baseline.
    fn median_of(
        &self,
        path: RequestPath,
        metric: impl Fn(&PathResult, &PathResult) -> f64,
    ) -> f64 {
        median(
            self.values_against(path, RequestPath::Direct, metric)
                .into_iter(),
        )
    }

    /// Formats the throughput to a remote replica, as a multiple of that of plain NAT. `load`
    /// selects the kind of load.
    fn remote_to_nat_ratio(&self, load: fn(&PathResult) -> Measurement) -> String {
        let ratios = self.values_against(RequestPath::Remote, RequestPath::Nat, |remote, nat| {
            load(remote).per_second / load(nat).per_second
        });
        median_and_range(ratios, 2)
    }

    /// Compares the throughput to a remote replica with that of plain NAT.
    fn nat_table(&self, settings: &str) -> Table {
        let mut table = Table::new(
            &format!("Throughput to a remote replica / plain NAT: {settings}"),
            &["New connections", "Persistent", "Downloads of 1 MB"],
        );

        table.rows.push(vec![
            self.remote_to_nat_ratio(|result| result.new),
            self.remote_to_nat_ratio(|result| result.keep_alive),
            self.remote_to_nat_ratio(|result| result.bulk),
        ]);
        table
    }

    fn paths_table(&self, settings: &str) -> Table {
        let columns = [
            "Path",
            "New connections: req/s",
            "p99 (ms)",
            "CPU / direct",
            "Persistent: req/s",
            "p99 (ms)",
            "CPU / direct",
        ];
        let mut table = Table::new(&format!("Published ports: {settings}"), &columns);

        for path in RequestPath::ALL {
            let mut row = vec![path.name().to_owned()];
            row.extend(self.cells(path, |result| result.new));
            row.extend(self.cells(path, |result| result.keep_alive));
            table.rows.push(row);
        }
        table
    }

    /// Formats the throughput, the latency and the relative CPU time of one kind of load.
    fn cells(&self, path: RequestPath, load: fn(&PathResult) -> Measurement) -> [String; 3] {
        let per_second = self.median_of(path, |result, _| load(result).per_second);
        let p99_ms = self.median_of(path, |result, _| load(result).p99_ms);
        let cpu_ratio = self.median_of(path, |result, direct| {
            load(result).cpu_s_per_10k / load(direct).cpu_s_per_10k
        });

        [
            format!("{per_second:.0}"),
            format!("{p99_ms:.1}"),
            format!("{cpu_ratio:.2}"),
        ]
    }
}
