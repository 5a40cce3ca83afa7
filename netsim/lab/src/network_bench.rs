//! Benchmark of the cluster network: `lab network-bench`.
//!
//! Swarm and peer run side by side on the same three engines. Each round measures Swarm's
//! unencrypted overlay and peer's two transports, from a task on node 1 to a task on node 2. Ratios
//! are taken within a round. The services use `dnsrr`, because Swarm's virtual IPs need IPVS.

use super::bench::{median, median_and_range, memory_kib};
use super::http::request_json;
use super::{Lab, LabConfig, address, example_images, wait_until};
use anyhow::{Context, Result, ensure};
use serde_json::Value;
use std::fmt::Write;
use std::io::{BufRead, BufReader};
use std::path::PathBuf;
use std::process::Stdio;
use std::time::{Duration, SystemTime};

const NODES: [usize; 3] = [1, 2, 3];
const TIMEOUT: Duration = Duration::from_secs(120);
/// The names of the measured paths. The others are compared with the first.
const PATHS: [&str; 3] = ["Swarm's overlay", "peer, plain", "peer, encrypted"];

/// Results of one path in one round.
pub struct Measurement {
    /// The throughput of one TCP stream.
    pub gbit_per_s: f64,
    /// The time of one request on a persistent connection.
    pub request_us: f64,
}

/// Runs the benchmark in a new lab and returns the report. `seconds` is the duration of each
/// throughput measurement.
pub fn run(dir: PathBuf, peer: PathBuf, rounds: usize, seconds: u64) -> Result<String> {
    ensure!(
        rounds > 0 && seconds > 0,
        "--rounds and --seconds must be at least 1"
    );

    example_images::build(&["iperf3"])?;
    let mut lab = Lab::up(LabConfig {
        nodes: NODES.len(),
        dir,
        peer: Some(peer),
    })?;
    example_images::import(&lab, &NODES, &["iperf3"])?;
    let swarm_client = deploy_swarm(&lab)?;
    let peer_client = deploy(&lab, "peer")?;

    // Node 3 carries none of the measured traffic.
    let daemon = lab
        .network_daemon_pid(3)
        .context("node 3 has no network daemon")?;
    let rss_mib = memory_kib(daemon, "Rss")? as f64 / 1024.0;
    let pss_mib = memory_kib(daemon, "Pss")? as f64 / 1024.0;

    let mut results = Vec::new();
    for _ in 0..rounds {
        let swarm = measure(&lab, &swarm_client, seconds)?;
        set_encrypted(&lab, false)?;
        let plain = measure(&lab, &peer_client, seconds)?;
        set_encrypted(&lab, true)?;
        let encrypted = measure(&lab, &peer_client, seconds)?;
        results.push([swarm, plain, encrypted]);
    }

    let mut changes_ms = Vec::new();
    for _ in 0..rounds {
        changes_ms.push(time_backend_change_ms(&lab)?);
    }
    lab.down()?;

    let mut report = format!("Medians of {rounds} rounds\n");
    write_table(&mut report, &results)?;

    let change_ms = median(changes_ms.into_iter());
    writeln!(
        report,
        "From a scale-down request until every node's DNS omits the backend: {change_ms:.0} ms"
    )?;
    writeln!(
        report,
        "Memory of an idle network daemon: {rss_mib:.1} MiB RSS, {pss_mib:.1} MiB PSS"
    )?;
    Ok(report)
}

/// Writes one row per path. Each element of `results` is one round, in the order of [`PATHS`].
fn write_table(report: &mut String, results: &[[Measurement; 3]]) -> Result<()> {
    writeln!(
        report,
        "| Path | Gbit/s | Ratio to Swarm | µs per request | Difference |\n|---|---|---|---|---|"
    )?;

    for (index, path) in PATHS.iter().enumerate() {
        let column = |decimals, value: fn(&Measurement, &Measurement) -> f64| {
            median_and_range(
                results.iter().map(|round| value(&round[index], &round[0])),
                decimals,
            )
        };
        writeln!(
            report,
            "| {path} | {} | {} | {} | {} |",
            column(2, |own, _| own.gbit_per_s),
            column(2, |own, swarm| own.gbit_per_s / swarm.gbit_per_s),
            column(0, |own, _| own.request_us),
            column(0, |own, swarm| own.request_us - swarm.request_us),
        )?;
    }
    Ok(())
}

/// Runs a shell script on a node and returns its trimmed output.
fn run_on(lab: &Lab, node: usize, script: &str) -> Result<String> {
    let output = lab.exec(node, &["bash", "-c", script].map(str::to_owned))?;
    let stdout = String::from_utf8_lossy(&output.stdout);
    ensure!(
        output.status.success(),
        "{script}: {stdout}{}",
        String::from_utf8_lossy(&output.stderr)
    );
    Ok(stdout.trim().to_owned())
}

/// Forms a Swarm of nodes 1 and 2, and deploys the services. Returns the client container.
fn deploy_swarm(lab: &Lab) -> Result<String> {
    run_on(
        lab,
        1,
        &format!("docker swarm init --advertise-addr {}", address(1)),
    )?;
    let token = run_on(lab, 1, "docker swarm join-token -q worker")?;
    run_on(
        lab,
        2,
        &format!("docker swarm join --token {token} {}:2377", address(1)),
    )?;

    deploy(lab, "docker")
}

/// Deploys the services with the command-line client `cli`. Returns the client container on node 1.
pub fn deploy(lab: &Lab, cli: &str) -> Result<String> {
    let image = example_images::name("iperf3");
    let greeter = lab.config.dir.join("image/greeter");
    let create = format!(
        "{cli} service create -d --no-resolve-image --endpoint-mode dnsrr --stop-signal SIGKILL \
         --cap-add NET_RAW --mount type=bind,source={},target=/greeter,readonly",
        greeter.display()
    );
    let on_node2 = "--constraint node.hostname==node2";

    run_on(
        lab,
        1,
        &format!(
            "set -e; {cli} network create --driver overlay {cli}; \
             {create} --name {cli}-client --network {cli} --mode global {image}; \
             {create} --name {cli}-iperf --network name={cli},alias=iperf {on_node2} {image}; \
             {create} --name {cli}-http --network name={cli},alias=http {on_node2} \
             --entrypoint /greeter {image}"
        ),
    )?;

    container(lab, 1, &format!("{cli}-client"))
}

/// Waits until a container of `service` runs on `node`, and returns its id.
fn container(lab: &Lab, node: usize, service: &str) -> Result<String> {
    let mut id = String::new();
    wait_until(&format!("{service} runs on node {node}"), TIMEOUT, || {
        let list = format!("docker ps -q --filter label=com.docker.swarm.service.name={service}");
        id = run_on(lab, node, &list).unwrap_or_default();
        !id.is_empty()
    })?;
    Ok(id)
}

/// Changes the transport and waits until nodes 1 and 2 use it.
pub fn set_encrypted(lab: &Lab, encrypted: bool) -> Result<()> {
    let setting = if encrypted { "on" } else { "off" };
    lab.peer_ok(1, &["network", "settings", "--encryption", setting])?;

    let transport = if encrypted { "wireguard" } else { "vxlan" };
    wait_until("the nodes use the new transport", TIMEOUT, || {
        uses_transport(lab, 1, transport) && uses_transport(lab, 2, transport)
    })
}

/// Returns true if any string in the node's status starts with the transport's name.
fn uses_transport(lab: &Lab, node: usize, transport: &str) -> bool {
    let status = request_json(&lab.socket(node), "GET", "/peer/status", None);
    status.is_ok_and(|status| status.to_string().contains(&format!("\"{transport}")))
}

/// Measures throughput and latency from the container `client` to the servers on node 2.
pub fn measure(lab: &Lab, client: &str, seconds: u64) -> Result<Measurement> {
    let exec = |command: &str| run_on(lab, 1, &format!("docker exec {client} {command}"));
    wait_until("the servers respond", TIMEOUT, || {
        exec("/greeter --udp http hello").is_ok() && exec("ping -c1 -W1 iperf").is_ok()
    })?;

    let output = exec(&format!("iperf3 --client iperf --time {seconds} --json"))?;
    let iperf: Value = serde_json::from_str(&output)?;
    let bit_per_s = iperf["end"]["sum_received"]["bits_per_second"]
        .as_f64()
        .context("iperf3 reported no result")?;

    Ok(Measurement {
        gbit_per_s: bit_per_s / 1e9,
        request_us: exec("/greeter --latency http")?.parse()?,
    })
}

/// Removes one of two backends. Returns the time until the last node's DNS server omits it, which
/// includes replicating the request.
fn time_backend_change_ms(lab: &Lab) -> Result<f64> {
    lab.peer_ok(1, &["service", "scale", "peer-http=2"])?;

    // Each watcher prints one line when it resolves both backends, and another when it resolves
    // only one. Each line is a Unix time.
    let mut watchers = Vec::new();
    for node in NODES {
        let client = container(lab, node, "peer-client")?;
        let watch = [
            "docker", "exec", &client, "timeout", "60", "/greeter", "--watch", "http",
        ]
        .map(str::to_owned);
        let mut child = lab.command(node, &watch).stdout(Stdio::piped()).spawn()?;
        let mut lines = BufReader::new(child.stdout.take().context("no pipe")?).lines();
        lines
            .next()
            .with_context(|| format!("node {node} does not resolve both backends"))??;
        watchers.push((child, lines));
    }

    let mut service = request_json(&lab.socket(1), "GET", "/services/peer-http", None)?;
    service["Spec"]["Mode"]["Replicated"]["Replicas"] = 1.into();
    let path = format!(
        "/services/peer-http/update?version={}",
        service["Version"]["Index"]
    );

    let requested_at = SystemTime::UNIX_EPOCH.elapsed()?.as_secs_f64();
    request_json(&lab.socket(1), "POST", &path, Some(&service["Spec"]))?;

    let mut latest = requested_at;
    for (mut child, mut lines) in watchers {
        let line = lines
            .next()
            .context("a node still resolves the removed backend")??;
        let omitted_at: f64 = line.parse()?;
        latest = latest.max(omitted_at);
        child.wait()?;
    }
    Ok((latest - requested_at) * 1e3)
}
