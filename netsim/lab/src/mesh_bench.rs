//! Benchmark of published ports: `lab mesh-bench`.
//!
//! It compares requests through the mesh with a direct connection to a container and with Docker's
//! own published port. The client runs on a separate node. Paths are interleaved, and each is
//! compared with the direct path of the same round. On a shared machine, the most reliable metric
//! is the CPU time per 10,000 requests, which covers the whole machine and includes softirq time.
//!
//! The path to a remote replica is also compared with plain NAT between the same two nodes, which
//! shows the cost of the routers and the tunnel.

use super::bench::{CpuStopwatch, median, median_and_range};
use super::http::{request, request_json};
use super::load::scenarios::{is_userspace, wait_ready};
use super::process::is_installed;
use super::{Lab, LabConfig, address, image, namespace, wait_until};
use anyhow::{Context, Result, bail, ensure};
use serde_json::{Value, json};
use std::path::PathBuf;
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

/// Settings of the mesh benchmark.
#[derive(Debug, Clone)]
pub struct MeshBenchConfig {
    /// The lab's directory.
    pub dir: PathBuf,
    /// Path of the `peer` binary.
    pub peer: PathBuf,
    /// Data plane to measure: `kernel` or `userspace`.
    pub mesh: String,
    /// Encryption of the cluster network: `on` or `off`.
    pub encryption: String,
    /// The cluster's setting for direct ports: `on` or `off`.
    pub direct_ports: String,
    /// Measured rounds, not counting the warm-up round.
    pub rounds: usize,
    /// Requests per measurement with new connections.
    pub requests: u64,
    /// Duration of each keep-alive and bulk measurement.
    pub seconds: u64,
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

    /// Returns the goal for CPU time, as a multiple of the CPU time of a direct request.
    fn goal(self, userspace: bool) -> Option<f64> {
        match self {
            Self::Local if userspace => Some(1.6),
            Self::Local => Some(1.15),
            Self::Mixed if !userspace => Some(1.7),
            _ => None,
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

impl Measurement {
    fn json(&self) -> Value {
        json!({
            "per_second": self.per_second,
            "p99_ms": self.p99_ms,
            "cpu_s_per_10k": self.cpu_s_per_10k,
        })
    }
}

/// Results of one path in one round, with new connections, keep-alive and bulk transfers.
struct PathResult {
    path: RequestPath,
    new: Measurement,
    keep_alive: Measurement,
    bulk: Measurement,
}

impl PathResult {
    fn json(&self) -> Value {
        json!({
            "path": self.path.name(),
            "new": self.new.json(),
            "keep_alive": self.keep_alive.json(),
            "bulk": self.bulk.json(),
        })
    }
}

/// Results of the mesh benchmark for one data plane.
pub struct MeshReport {
    config: MeshBenchConfig,
    userspace: bool,
    rounds: Vec<Vec<PathResult>>,
}

/// Runs the benchmark in a new lab. Fails if `ab` or `wrk` is missing, or if any request fails.
pub fn run(config: MeshBenchConfig) -> Result<MeshReport> {
    ensure!(
        config.rounds > 0 && config.requests > 0 && config.seconds > 0,
        "--rounds, --requests and --seconds must be at least 1"
    );

    let missing: Vec<&str> = ["ab", "wrk"]
        .into_iter()
        .filter(|tool| !is_installed(tool))
        .collect();
    ensure!(
        missing.is_empty(),
        "{} not installed (Debian: apache2-utils, wrk)",
        missing.join(" and ")
    );

    let lab_config = LabConfig {
        nodes: NODES,
        dir: config.dir.clone(),
        peer: Some(config.peer.clone()),
    };
    let mut lab = Lab::up_with_mesh(lab_config, &config.mesh)?;
    let userspace = is_userspace(&lab)?;
    let container = prepare(&lab, &config)?;

    let mut rounds = Vec::new();
    for number in 0..=config.rounds {
        let round = measure_round(&lab, &config, &container, number)?;

        // Round 0 warms the caches and is discarded.
        if number > 0 {
            rounds.push(round);
        }
    }

    lab.down()?;
    Ok(MeshReport {
        config,
        userspace,
        rounds,
    })
}

/// Measures every path once, and prints the progress. Fails if any request fails.
fn measure_round(
    lab: &Lab,
    config: &MeshBenchConfig,
    container: &str,
    number: usize,
) -> Result<Vec<PathResult>> {
    let mut round = Vec::new();
    for (index, path) in RequestPath::ALL.into_iter().enumerate() {
        let source = source_address(number * RequestPath::ALL.len() + index);
        let target = path.target(container);
        let url = format!("http://{target}/");
        let bulk_url = format!("http://{target}/large");

        let new = new_connections(lab, &source, &url, config)?;
        let keep_alive = keep_alive_connections(lab, &url, CONNECTIONS, config)?;
        let bulk = keep_alive_connections(lab, &bulk_url, BULK_CONNECTIONS, config)?;
        eprintln!(
            "  {} round {number}, {:<30} {:>7.0}/s {:.2} s, \
             keep-alive {:>7.0}/s {:.2} s, bulk {:>5.0} MB/s",
            config.mesh,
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
fn prepare(lab: &Lab, config: &MeshBenchConfig) -> Result<String> {
    wait_ready(lab, 1)?;
    lab.peer_ok(
        1,
        &[
            "network",
            "settings",
            "--encryption",
            &config.encryption,
            "--direct-ports",
            &config.direct_ports,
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
    lab.sh(&format!(
        "ip netns exec {} iptables -I DOCKER-USER -d {container} -j ACCEPT",
        namespace(1)
    ))?;
    lab.sh(&format!(
        "ip netns exec {} ip route add {container} via {}",
        namespace(CLIENT_NODE),
        address(1)
    ))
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
        lab.sh(&format!("ip netns exec {} iptables {rule}", namespace(2)))?;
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
fn new_connections(
    lab: &Lab,
    from: &str,
    url: &str,
    config: &MeshBenchConfig,
) -> Result<Measurement> {
    // Ignore errors: after many rounds the addresses repeat, so this address may already exist.
    let _ = run_on_client(
        lab,
        &["ip", "addr", "add", &format!("{from}/24"), "dev", "eth0"],
    );

    let requests = config.requests.to_string();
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
    config: &MeshBenchConfig,
) -> Result<Measurement> {
    let duration = format!("{}s", config.seconds);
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
    let completed = per_second * config.seconds as f64;

    Ok(Measurement {
        per_second,
        p99_ms: milliseconds_after(&output, "99%")?,
        cpu_s_per_10k: cpu_s * 1e4 / completed.max(1.0),
        failed: wrk_failures(&output),
    })
}

/// Returns the number of socket errors and error responses in the output of `wrk`.
pub(super) fn wrk_failures(output: &str) -> u64 {
    // wrk prints each of these lines only if it counted such a failure.
    let mut failures = 0;
    for key in ["Socket errors:", "Non-2xx or 3xx responses:"] {
        let counts = output
            .lines()
            .find_map(|line| line.trim().strip_prefix(key))
            .unwrap_or_default();

        failures += counts
            .split(|c: char| !c.is_ascii_digit())
            .filter_map(|word| word.parse::<u64>().ok())
            .sum::<u64>();
    }

    failures
}

/// Returns the word after `key` on the first line that starts with `key`.
fn word_after<'t>(text: &'t str, key: &str) -> Result<&'t str> {
    let rest = text.lines().find_map(|line| line.trim().strip_prefix(key));
    rest.and_then(|rest| rest.split_whitespace().next())
        .with_context(|| format!("no {key:?} in: {text}"))
}

pub(super) fn number_after(text: &str, key: &str) -> Result<f64> {
    let word = word_after(text, key)?;
    word.parse().with_context(|| format!("{key} {word}"))
}

/// Parses the duration after `key` in wrk's format (`317.00us`, `12.34ms`, `1.02s`) as
/// milliseconds.
pub(super) fn milliseconds_after(text: &str, key: &str) -> Result<f64> {
    let word = word_after(text, key)?;
    let unit_start = word
        .find(|c: char| c.is_ascii_alphabetic())
        .with_context(|| format!("{key} {word}"))?;
    let (number, unit) = word.split_at(unit_start);
    let number: f64 = number.parse().with_context(|| format!("{key} {word}"))?;

    match unit {
        "us" => Ok(number / 1e3),
        "ms" => Ok(number),
        "s" => Ok(number * 1e3),
        _ => bail!("{key} {word}: an unknown unit"),
    }
}

impl MeshReport {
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
    fn remote_summary(&self) -> String {
        format!(
            "\nThroughput to a remote replica vs. plain NAT, \
             with encryption {} and direct ports {}: \
             new connections {}, keep-alive {}, bulk {}\n",
            self.config.encryption,
            self.config.direct_ports,
            self.remote_to_nat_ratio(|result| result.new),
            self.remote_to_nat_ratio(|result| result.keep_alive),
            self.remote_to_nat_ratio(|result| result.bulk),
        )
    }

    /// Renders the results as a Markdown table.
    pub fn table(&self) -> String {
        let plane = self.data_plane();
        let mut text = format!(
            "| {plane} path | new connections: req/s, p99 ms | CPU s / 10k | vs. direct \
             | keep-alive: req/s, p99 ms | CPU s / 10k | vs. direct \
             | bulk: MB/s | goal (CPU of new connections vs. direct) |\n\
             |---|---|---|---|---|---|---|---|---|\n"
        );

        for path in RequestPath::ALL {
            text += &self.table_row(path);
        }
        text + &self.remote_summary()
    }

    fn table_row(&self, path: RequestPath) -> String {
        let ratio = self.median_of(path, |result, direct| {
            result.new.cpu_s_per_10k / direct.new.cpu_s_per_10k
        });
        let keep_alive_ratio = self.median_of(path, |result, direct| {
            result.keep_alive.cpu_s_per_10k / direct.keep_alive.cpu_s_per_10k
        });

        let goal = match path.goal(self.userspace) {
            Some(goal) if ratio <= goal => format!("<= {goal} reached"),
            Some(goal) => format!("<= {goal} MISSED"),
            None => String::new(),
        };

        format!(
            "| {} | {:.0}, {:.1} | {:.2} | {ratio:.2} \
             | {:.0}, {:.1} | {:.2} | {keep_alive_ratio:.2} | {:.0} | {goal} |\n",
            path.name(),
            self.median_of(path, |result, _| result.new.per_second),
            self.median_of(path, |result, _| result.new.p99_ms),
            self.median_of(path, |result, _| result.new.cpu_s_per_10k),
            self.median_of(path, |result, _| result.keep_alive.per_second),
            self.median_of(path, |result, _| result.keep_alive.p99_ms),
            self.median_of(path, |result, _| result.keep_alive.cpu_s_per_10k),
            self.median_of(path, |result, _| result.bulk.per_second),
        )
    }

    fn data_plane(&self) -> &'static str {
        if self.userspace {
            "userspace"
        } else {
            "kernel"
        }
    }

    /// Returns the results of every round as JSON.
    pub fn json(&self) -> Value {
        let rounds: Vec<Vec<Value>> = self
            .rounds
            .iter()
            .map(|round| round.iter().map(PathResult::json).collect())
            .collect();

        json!({
            "mesh": self.data_plane(),
            "encryption": self.config.encryption,
            "direct_ports": self.config.direct_ports,
            "requests": self.config.requests,
            "seconds": self.config.seconds,
            "rounds": rounds,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ab_and_wrk_output_is_parsed() {
        let ab = "Complete requests:      20000\nFailed requests:        0\nRequests per second:    5757.23 [#/sec] (mean)\n\
                  Percentage of the requests served within a certain time (ms)\n  98%      9\n  99%     12\n 100%     30 (longest request)\n";
        assert_eq!(number_after(ab, "Requests per second:").unwrap(), 5757.23);
        assert_eq!(number_after(ab, "99%").unwrap(), 12.0);
        assert!(
            number_after(ab, "Non-2xx responses:")
                .unwrap_err()
                .to_string()
                .contains("no \"Non-2xx responses:\"")
        );
        let wrk = "  Latency Distribution\n     50%  600.00us\n     99%    1.02s\nRequests/sec:  44000.10\n";
        assert_eq!(milliseconds_after(wrk, "99%").unwrap(), 1020.0);
        assert_eq!(milliseconds_after(wrk, "50%").unwrap(), 0.6);
        assert_eq!(number_after(wrk, "Requests/sec:").unwrap(), 44_000.1);
        assert!(milliseconds_after("99% 12xs", "99%").is_err());
    }

    #[test]
    fn wrk_failures_include_error_responses() {
        let output = "  Socket errors: connect 0, read 2, write 0, timeout 1\n  \
                      Non-2xx or 3xx responses: 40\n";
        assert_eq!(wrk_failures(output), 43);
        assert_eq!(wrk_failures("Requests/sec:  44000.10\n"), 0);
    }
}
