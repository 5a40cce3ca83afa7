//! Benchmark of routes against other proxies.
//!
//! All proxies run on one node, in front of the same container, and `wrk` runs on the host. The
//! measurements are interleaved, and a ratio compares only results of the same round.

mod proxies;
mod report;
mod workloads;

use crate::{Rounds, Target};
use anyhow::{Context, Result, ensure};
use netsim_lab::load::scenarios::wait_ready;
use netsim_lab::process::is_installed;
use netsim_lab::self_signed::SelfSigned;
use netsim_lab::{Lab, address, image, wait_until};
use proxies::{PROXIES, Proxy};
use report::Round;
use std::fs;
use std::path::PathBuf;
use std::time::Duration;
use workloads::{AUTHORIZATION, GUARDED, MANY_HOSTS, PLAIN, Workload};

const TIMEOUT: Duration = Duration::from_secs(60);
const NODE: usize = 1;
const PEER: &str = "peer";
/// The one other proxy that has the same rules.
const TRAEFIK: &str = "traefik";
/// The host without rules.
const HOST: &str = "app.example.com";
/// The host with [`RULES`].
const RULES_HOST: &str = "rules.example.com";
/// The host with `forward-auth`. The container approves the requests itself.
const AUTH_HOST: &str = "auth.example.com";
const RULES: &str = "allow=10.0.0.0/8,rate-limit=1000000/s,basic-auth=users,compress=true,\
                     header=X-Site:shop";
/// Traefik computes the hash for every request, so this is the fastest kind.
const USERS: &str = "ann:{SHA}5en6G6MezRroT3XKqkdPOmY/BfQ=";
/// The number of hosts in the measurement [`MANY_HOSTS`].
const HOST_COUNT: usize = 1_000;
const ROUTE_OPTIONS: &str = "target=5000,tls=custom,http=allow";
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
    for program in ["wrk", "h2load", "openssl", "nginx", "haproxy", TRAEFIK] {
        ensure!(
            is_installed(program),
            "{program} is not in PATH: install it from Debian or conda-forge"
        );
    }

    let mut lab = Lab::up(target.lab_config(1))?;
    let proxies: Vec<&Proxy> = PROXIES
        .iter()
        .filter(|proxy| is_installed(proxy.program))
        .collect();
    prepare(&lab, &proxies)?;

    // The first round warms the caches and is discarded.
    measure_round(&lab, &proxies, 1)?;
    let mut results = Vec::new();
    for _ in 0..options.rounds.count {
        results.push(measure_round(&lab, &proxies, options.seconds)?);
    }

    lab.down()?;

    let names = Vec::from_iter(proxies.iter().map(|proxy| proxy.program));
    let baselines = proxies.iter().filter(|proxy| proxy.is_baseline);
    let baselines = Vec::from_iter(baselines.map(|proxy| proxy.program));
    let plain = [&PLAIN[..], &[MANY_HOSTS]].concat();

    target.store(vec![
        report::table(
            "Routes against the better of nginx and HAProxy",
            &plain,
            &names,
            &baselines,
            &results,
        ),
        report::table(
            "Rules of routes against Traefik",
            &GUARDED,
            &[TRAEFIK],
            &[TRAEFIK],
            &results,
        ),
    ])
}

/// Starts the container and all proxies, and waits until each forwards requests.
fn prepare(lab: &Lab, proxies: &[&Proxy]) -> Result<()> {
    wait_ready(lab, NODE)?;
    fs::write(
        hosts_file(lab),
        format!("{} {HOST} {RULES_HOST} {AUTH_HOST}\n", address(NODE)),
    )?;

    let identity = SelfSigned::create(&lab.config.dir, "DNS:*.example.com")?;
    run_peer(
        lab,
        &format!(
            "tls add bench --cert {} --key {}",
            identity.certificate.display(),
            identity.key.display()
        ),
    )?;
    crate::run_on(
        lab,
        NODE,
        &format!("echo '{USERS}' | peer secret create users -"),
    )?;
    run_peer(
        lab,
        &format!(
            "service create -q --name app --route host={HOST},{ROUTE_OPTIONS} \
             --route host={RULES_HOST},{ROUTE_OPTIONS},{RULES} \
             --route host={AUTH_HOST},{ROUTE_OPTIONS},forward-auth=app:5000/ {}",
            image("1")
        ),
    )?;
    wait_forwarding(lab, PEER, PEER_PORTS)?;

    let backend = container_address(lab)?;
    for proxy in proxies {
        proxy.start(lab, &backend, &identity)?;
        wait_forwarding(lab, proxy.program, proxy.ports).context(proxy.program)?;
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
fn wait_forwarding(lab: &Lab, proxy: &str, ports: Ports) -> Result<()> {
    for workload in workloads_of(proxy) {
        let url = workload.url(ports);
        wait_until(&format!("{url} responds"), TIMEOUT, || {
            run_client(lab, &format!("curl -sk -m 5 -H '{AUTHORIZATION}' {url}"))
                .is_ok_and(|body| body.starts_with("Hello from greeter") || body.starts_with("xxx"))
        })?;
    }
    Ok(())
}

fn workloads_of(proxy: &str) -> Vec<Workload> {
    match proxy {
        PEER | TRAEFIK => [&PLAIN[..], &GUARDED].concat(),
        _ => PLAIN.to_vec(),
    }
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

fn measure_round(lab: &Lab, proxies: &[&Proxy], seconds: u64) -> Result<Round> {
    let others = proxies.iter().map(|proxy| (proxy.program, proxy.ports));
    let all = Vec::from_iter(others.chain([(PEER, PEER_PORTS)]));

    let mut round = Round::new();
    let mut measure = |workload: Workload, proxy: &'static str, ports: Ports| -> Result<()> {
        let output = run_client(lab, &workload.command(ports, seconds))?;
        let rate = workload.rate(&output).context(proxy)?;

        eprintln!("  {:<28} {proxy:<8} {rate:>7.0}/s", workload.name);
        round.insert((workload.name, proxy), rate);
        Ok(())
    };

    for workload in workloads_of(PEER) {
        for &(proxy, ports) in &all {
            if workloads_of(proxy)
                .iter()
                .any(|it| it.name == workload.name)
            {
                measure(workload, proxy, ports)?;
            }
        }
    }

    add_other_hosts(lab)?;
    for &(proxy, ports) in &all {
        measure(MANY_HOSTS, proxy, ports)?;
    }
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
        MANY_HOSTS.url(PEER_PORTS)
    );
    let description = format!("the other hosts respond with {status}");

    wait_until(&description, TIMEOUT, || {
        run_client(lab, &request).is_ok_and(|code| code == status)
    })
}
