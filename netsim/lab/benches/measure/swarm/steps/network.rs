//! The benchmark step for traffic between tasks on two nodes.

use crate::network::{Measurement, deploy, measure, set_encrypted};
use crate::swarm::cluster::Cluster;
use crate::swarm::metrics::{self, Sample};
use crate::swarm::orchestrator::{Orchestrator, restart_engines};
use anyhow::Result;
use netsim_lab::example_images;

const STREAM_SECONDS: u64 = 3;

/// Measures one TCP stream and a sequence of requests. Swarm's overlay is never encrypted.
pub fn between_tasks(cluster: &Cluster) -> Result<Vec<Sample>> {
    let lab = cluster.lab;
    let orchestrator = cluster.orchestrator;
    let is_peer = orchestrator == Orchestrator::Peer;
    let cli = if is_peer { "peer" } else { "docker" };

    // An engine keeps the gossip keys of an earlier Swarm, and its overlays then do not work.
    restart_engines(lab)?;
    orchestrator.prepare_nodes(lab)?;
    let formed = orchestrator.form_cluster(lab, cluster.nodes, cluster.image())?;
    let cluster = formed.cluster;

    example_images::import(lab, &Vec::from_iter(1..=cluster.nodes), &["iperf3"])?;
    let client = deploy(lab, cli)?;

    let default = measure(lab, &client, STREAM_SECONDS)?;
    if is_peer {
        set_encrypted(lab, false)?;
    }
    let plain = measure(lab, &client, STREAM_SECONDS)?;

    // An engine that leaves a Swarm with running tasks can keep their overlay.
    for service in ["client", "iperf", "http"] {
        cluster.delete(&format!("/services/{cli}-{service}"))?;
    }
    cluster.wait_container_count(0)?;

    Ok(vec![
        (metrics::STREAM_PLAIN, seconds_per_gigabyte(&plain)),
        (metrics::REQUEST_PLAIN, Some(plain.request_us)),
        (metrics::STREAM_DEFAULT, seconds_per_gigabyte(&default)),
        (metrics::REQUEST_DEFAULT, Some(default.request_us)),
    ])
}

fn seconds_per_gigabyte(measurement: &Measurement) -> Option<f64> {
    (measurement.gbit_per_s > 0.0).then(|| 8.0 / measurement.gbit_per_s)
}
