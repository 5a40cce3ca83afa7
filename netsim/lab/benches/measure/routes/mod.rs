//! Benchmark of routes against other proxies.
//!
//! All proxies run on one node, in front of the same container, and `wrk` runs on the host. The
//! measurements are interleaved, and a ratio compares only results of the same round.

mod proxies;
mod report;

use crate::{Rounds, Target};
use anyhow::{Context, Result, ensure};
use netsim_lab::bench::load_tools::{milliseconds_after, number_after, wrk_failures};
use netsim_lab::load::scenarios::wait_ready;
use netsim_lab::process::is_installed;
use netsim_lab::self_signed::SelfSigned;
use netsim_lab::{Lab, address, image, wait_until};
use proxies::{PROXIES, Proxy};
use report::{MANY_HOSTS, Measurement, ONE_HOST};
use std::fs;
use std::path::PathBuf;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(60);
const NODE: usize = 1;
/// The host of all measured requests.
const HOST: &str = "app.example.com";
/// The number of hosts in the measurement [`MANY_HOSTS`].
const HOST_COUNT: usize = 1_000;
const ROUTE_OPTIONS: &str = "target=5000,tls=custom,http=allow";
const SCHEMES: [&str; 2] = ["http", "https"];
const PEER_PORTS: Ports = Ports {
    http: 80,
    https: 443,
};

/// The ports on which a proxy listens.
#[derive(Debug, Clone, Copy)]
struct Ports {
    http: u16,
    https: u16,
}

impl Ports {
    fn url(self, scheme: &str) -> String {
        let port = if scheme == "https" {
            self.https
        } else {
            self.http
        };
        format!("{scheme}://{HOST}:{port}/")
    }
}

/// Options of the benchmark.
#[derive(Debug, clap::Args)]
pub struct Options {
    #[command(flatten)]
    rounds: Rounds,
    /// Duration of each measurement
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u64).range(1..))]
    seconds: u64,
}

/// Runs the benchmark in a new lab. Fails if a program is missing, or if any request fails.
pub fn run(target: &Target, options: &Options) -> Result<()> {
    for program in ["wrk", "openssl", "nginx", "haproxy"] {
        ensure!(
            is_installed(program),
            "{program} is not in PATH: install the Debian package with that name"
        );
    }

    let mut lab = Lab::up(target.lab_config(1))?;
    let proxies: Vec<&Proxy> = PROXIES
        .iter()
        .filter(|proxy| is_installed(proxy.program))
        .collect();
    prepare(&lab, &proxies)?;

    // The first round warms the caches and is discarded.
    measure_round(&lab, &proxies, options.seconds)?;
    let mut results = Vec::new();
    for _ in 0..options.rounds.count {
        results.push(measure_round(&lab, &proxies, options.seconds)?);
    }

    lab.down()?;
    target.store(vec![report::table(&results)])
}

/// Starts the container and all proxies, and waits until each forwards requests.
fn prepare(lab: &Lab, proxies: &[&Proxy]) -> Result<()> {
    wait_ready(lab, NODE)?;
    fs::write(hosts_file(lab), format!("{} {HOST}\n", address(NODE)))?;

    let identity = SelfSigned::create(&lab.config.dir, "DNS:*.example.com")?;
    run_peer(
        lab,
        &format!(
            "tls add bench --cert {} --key {}",
            identity.certificate.display(),
            identity.key.display()
        ),
    )?;
    run_peer(
        lab,
        &format!(
            "service create -q --name app --route host={HOST},{ROUTE_OPTIONS} {}",
            image("1")
        ),
    )?;
    wait_forwarding(lab, PEER_PORTS)?;

    let backend = container_address(lab)?;
    for proxy in proxies {
        proxy.start(lab, &backend, &identity)?;
        wait_forwarding(lab, proxy.ports).context(proxy.program)?;
    }
    Ok(())
}

fn run_peer(lab: &Lab, args: &str) -> Result<String> {
    let args: Vec<&str> = args.split_whitespace().collect();
    lab.peer_ok(NODE, &args)
}

/// Returns an address and port at which the node itself reaches the service's container.
fn container_address(lab: &Lab) -> Result<String> {
    let script = "id=$(docker ps -q --filter label=com.docker.swarm.service.name=app)
        format='{{range .NetworkSettings.Networks}}{{.IPAddress}} {{end}}'
        for ip in $(docker inspect -f \"$format\" $id); do
            curl -sf -m 2 -o /dev/null http://$ip:5000/ && echo $ip:5000
        done";
    let output = lab.exec(NODE, &["sh", "-c", script].map(str::to_owned))?;

    let addresses = String::from_utf8_lossy(&output.stdout);
    let first = addresses.lines().next();
    Ok(first
        .context("the node cannot reach the container")?
        .to_owned())
}

/// Waits for the container's response, because `wrk` would also count a redirect as a success.
fn wait_forwarding(lab: &Lab, ports: Ports) -> Result<()> {
    for scheme in SCHEMES {
        let url = ports.url(scheme);
        wait_until(&format!("{url} responds"), TIMEOUT, || {
            run_client(lab, &format!("curl -sk -m 5 {url}"))
                .is_ok_and(|body| body.starts_with("Hello from greeter"))
        })?;
    }
    Ok(())
}

fn hosts_file(lab: &Lab) -> PathBuf {
    lab.config.dir.join("hosts")
}

/// Runs a command on the host and returns stdout. Only this command resolves [`HOST`] to the node:
/// `wrk` takes both the address and the TLS server name from its URL.
fn run_client(lab: &Lab, line: &str) -> Result<String> {
    let script = format!(
        "mount --bind {} /etc/hosts && exec {line}",
        hosts_file(lab).display()
    );
    let output = lab
        .marked_command("unshare")
        .args(["--mount", "sh", "-c", &script])
        .output()?;

    ensure!(
        output.status.success(),
        "{line}: {}",
        String::from_utf8_lossy(&output.stderr).trim()
    );
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

fn measure_round(lab: &Lab, proxies: &[&Proxy], seconds: u64) -> Result<Vec<Measurement>> {
    let mut round = Vec::new();
    for proxy in proxies {
        round.extend(measure(lab, proxy.program, proxy.ports, seconds)?);
    }
    round.extend(measure(lab, ONE_HOST, PEER_PORTS, seconds)?);

    add_other_hosts(lab)?;
    round.extend(measure(lab, MANY_HOSTS, PEER_PORTS, seconds)?);
    run_peer(lab, "service rm others")?;
    wait_other_hosts(lab, "404")?;
    Ok(round)
}

/// Adds routes until there are [`HOST_COUNT`] hosts. Their service has no task.
fn add_other_hosts(lab: &Lab) -> Result<()> {
    let routes: Vec<String> = (1..HOST_COUNT)
        .map(|number| format!("--route host=host{number}.example.com,{ROUTE_OPTIONS}"))
        .collect();

    // Without --detach, the command has the agent look up each host, which slows the next seconds.
    let args = format!(
        "service create -q --detach --name others --replicas 0 {} {}",
        routes.join(" "),
        image("1")
    );

    run_peer(lab, &args)?;
    wait_other_hosts(lab, "503")
}

/// Waits until the node responds to one of the other hosts with this status.
fn wait_other_hosts(lab: &Lab, status: &str) -> Result<()> {
    let request = format!(
        "curl -s -m 30 -o /dev/null -w '%{{http_code}}' -H 'Host: host1.example.com' {}",
        PEER_PORTS.url("http")
    );
    let description = format!("the other hosts respond with {status}");

    wait_until(&description, TIMEOUT, || {
        run_client(lab, &request).is_ok_and(|code| code == status)
    })
}

/// Measures one proxy with each scheme, and prints the progress.
fn measure(lab: &Lab, proxy: &'static str, ports: Ports, seconds: u64) -> Result<Vec<Measurement>> {
    let mut measurements = Vec::new();
    for scheme in SCHEMES {
        let line = format!("wrk -t1 -c30 -d{seconds}s --latency {}", ports.url(scheme));
        let output = run_client(lab, &line)?;
        ensure!(
            wrk_failures(&output) == 0,
            "{proxy}: requests failed:\n{output}"
        );

        let per_second = number_after(&output, "Requests/sec:")?;
        let p99_ms = milliseconds_after(&output, "99%")?;
        eprintln!("  {proxy:<18} {scheme:<5} {per_second:>7.0}/s, p99 {p99_ms:.2} ms");

        measurements.push(Measurement {
            proxy,
            scheme,
            per_second,
            p99_ms,
        });
    }
    Ok(measurements)
}
