//! Measurements of the cluster network, from a task on node 1 to tasks on node 2.
//!
//! The comparison with Swarm uses them too. The services use `dnsrr`, because Swarm's virtual IPs
//! need IPVS.

use crate::{Rounds, Target, run_on};
use anyhow::{Context, Result};
use netsim_lab::bench::median_and_range;
use netsim_lab::bench::results::Table;
use netsim_lab::http::request_json;
use netsim_lab::{Lab, example_images, wait_until};
use serde_json::Value;
use std::io::{BufRead, BufReader};
use std::process::Stdio;
use std::time::{Duration, SystemTime};

const NODES: [usize; 3] = [1, 2, 3];
const TIMEOUT: Duration = Duration::from_secs(120);

/// Results of one path in one round.
pub struct Measurement {
    /// The throughput of one TCP stream.
    pub gbit_per_s: f64,
    /// The time of one request on a persistent connection.
    pub request_us: f64,
}

/// Measures how long a removed task stays in the DNS of a new lab.
pub fn run_dns(target: &Target, rounds: Rounds) -> Result<()> {
    example_images::build(&["iperf3"])?;
    let mut lab = Lab::up(target.lab_config(NODES.len()))?;
    example_images::import(&lab, &NODES, &["iperf3"])?;
    deploy(&lab, "peer")?;

    let mut changes_ms = Vec::new();
    for _ in 0..rounds.count {
        changes_ms.push(time_backend_change_ms(&lab)?);
    }
    lab.down()?;

    let column = "From a scale-down request until the DNS of three nodes omits the task (ms)";
    let mut table = Table::new("Service discovery", &[column]);
    table.rows.push(vec![median_and_range(changes_ms, 0)]);
    target.store(vec![table])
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
