//! Benchmark of the daily commands through each interface, on a usual stack and on one of ten times
//! that size. `commands.sh` has the commands.
//!
//! The baseline is the docker CLI with a Swarm on the same engines.

use crate::{Target, run_on};
use anyhow::{Context, Result};
use netsim_lab::bench::median;
use netsim_lab::bench::results::Table;
use netsim_lab::load::scenarios::wait_ready;
use netsim_lab::{Lab, address, busybox_image, wait_until};
use std::time::Duration;

const SCRIPT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/benches/measure/commands.sh");
const NODES: [usize; 3] = [1, 2, 3];
/// The node that receives the commands. It does not lead.
const CLIENT: usize = 2;
const SIZES: [usize; 2] = [1, 10];
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(120);

/// A lab reaches no name server. This makes a lookup fail at once, in place of a timeout.
const REFUSE_DNS: &str = r"for server in $(sed -n 's/^nameserver //p' /etc/resolv.conf); do
    ip route add unreachable $server; done";

/// A column of the table.
struct Column {
    title: &'static str,
    orchestrator: &'static str,
    interface: &'static str,
}

const fn column(
    title: &'static str,
    orchestrator: &'static str,
    interface: &'static str,
) -> Column {
    Column {
        title,
        orchestrator,
        interface,
    }
}

const COLUMNS: [Column; 6] = [
    column("`peer`", "peer", "socket"),
    column("With a credential", "peer", "credential"),
    column("API", "peer", "http"),
    column("Dashboard", "peer", "dashboard"),
    column("`docker`", "peer", "docker"),
    column("`docker` with Swarm", "swarm", "docker"),
];

/// The time of one call.
struct Sample {
    orchestrator: &'static str,
    size: usize,
    feature: String,
    interface: String,
    milliseconds: f64,
}

/// Runs the benchmark in a new lab.
pub fn run(target: &Target) -> Result<()> {
    let mut lab = Lab::up(target.lab_config(NODES.len()))?;
    wait_ready(&lab, CLIENT)?;
    for node in NODES {
        run_on(&lab, node, &format!("docker pull {}", busybox_image()))?;
    }

    run_on(&lab, CLIENT, REFUSE_DNS)?;

    let mut samples = measure(&lab, "peer", &lab.socket(CLIENT).display().to_string())?;
    form_swarm(&lab)?;
    let engine = lab.engine_socket(CLIENT).display().to_string();
    samples.extend(measure(&lab, "swarm", &engine)?);

    lab.down()?;
    target.store(vec![table(&samples)])
}

fn form_swarm(lab: &Lab) -> Result<()> {
    let swarm = |node| {
        format!(
            "docker -H unix://{} swarm",
            lab.engine_socket(node).display()
        )
    };
    let first = address(1);
    run_on(
        lab,
        1,
        &format!("{} init --advertise-addr {first}", swarm(1)),
    )?;

    let token = run_on(lab, 1, &format!("{} join-token -q manager", swarm(1)))?;
    for &node in &NODES[1..] {
        let join = format!("{} join --token {token} {first}", swarm(node));
        run_on(lab, node, &join)?;
    }
    Ok(())
}

/// Runs the script for each size, with the orchestrator that serves `socket`.
fn measure(lab: &Lab, orchestrator: &'static str, socket: &str) -> Result<Vec<Sample>> {
    let mut samples = Vec::new();
    for size in SIZES {
        eprintln!("{orchestrator}, size {size}");
        let script = format!(
            "cd $(mktemp -dp {}); DOCKER_HOST=unix://{socket} IMAGE={} ADDRESS={} \
             {SCRIPT} {orchestrator} {size}",
            lab.config.dir.display(),
            busybox_image(),
            address(CLIENT)
        );

        for line in run_on(lab, CLIENT, &script)?.lines() {
            let fields = <[&str; 3]>::try_from(Vec::from_iter(line.split('\t'))).ok();
            let [feature, interface, time] = fields.context("a line lacks a field")?;
            samples.push(Sample {
                orchestrator,
                size,
                feature: feature.to_owned(),
                interface: interface.to_owned(),
                milliseconds: time.parse()?,
            });
        }

        wait_until("the stack is gone", REMOVAL_TIMEOUT, || {
            let list = "docker ps -aq; docker network ls -qf name=shop";
            NODES
                .iter()
                .all(|&node| run_on(lab, node, list).is_ok_and(|ids| ids.is_empty()))
        })?;
    }
    Ok(samples)
}

fn table(samples: &[Sample]) -> Table {
    let mut titles = vec!["Milliseconds with 5 / 50 services"];
    titles.extend(COLUMNS.iter().map(|column| column.title));
    let mut table = Table::new("Daily commands", &titles);

    for Sample { feature, .. } in samples {
        if table.rows.iter().all(|row| row[0] != *feature) {
            let mut row = vec![feature.clone()];
            row.extend(COLUMNS.iter().map(|column| cell(samples, feature, column)));
            table.rows.push(row);
        }
    }
    table
}

/// Returns the median for each size, or nothing if the interface lacks the feature.
fn cell(samples: &[Sample], feature: &str, column: &Column) -> String {
    let of_cell = samples.iter().filter(|sample| {
        sample.feature == feature
            && sample.orchestrator == column.orchestrator
            && sample.interface == column.interface
    });

    let [usual, large] = SIZES.map(|size| {
        let of_size = of_cell.clone().filter(|sample| sample.size == size);
        median(of_size.map(|sample| sample.milliseconds))
    });
    if usual.is_nan() {
        return String::new();
    }
    format!("{usual:.0} / {large:.0}")
}
