//! Benchmark step for the latency and the throughput of writes that start no container.

use crate::swarm::cluster::{Cluster, service_spec};
use crate::swarm::metrics::{self, Sample};
use anyhow::{Context, Result, anyhow};
use serde_json::json;
use std::thread;
use std::time::{Duration, Instant};

const LATENCY_SAMPLES: usize = 200;
const CLIENTS: usize = 30;
/// Each client creates and removes this many configs, so the cluster's state stays small.
const CONFIGS_PER_CLIENT: usize = 100;

/// Times single writes through a follower, and then concurrent writes through all managers.
pub fn writes(cluster: &Cluster) -> Result<Vec<Sample>> {
    let follower = cluster.managers_except(cluster.leader()?).next();
    let follower = cluster.via_node(follower.context("no follower")?);

    let mut creations = Vec::new();
    for number in 0..LATENCY_SAMPLES {
        creations.push(create_and_remove(&follower, &format!("single-{number}"))?);
    }
    let updates = time_updates(&follower)?;

    let writes = 2 * CLIENTS * CONFIGS_PER_CLIENT;
    let per_write_s = time_concurrent_clients(cluster)?.as_secs_f64() / writes as f64;

    Ok(vec![
        (metrics::WRITE_CREATE, Some(median_ms(creations))),
        (metrics::WRITE_UPDATE, Some(median_ms(updates))),
        (metrics::WRITES_1000, Some(1_000.0 * per_write_s)),
    ])
}

/// Creates a config and removes it. Returns the duration of the creation.
fn create_and_remove(cluster: &Cluster, name: &str) -> Result<Duration> {
    let started_at = Instant::now();
    let created = cluster.post("/configs/create", &json!({"Name": name, "Data": "eA=="}))?;
    let elapsed = started_at.elapsed();

    let id = created["ID"].as_str().context("a config without an id")?;
    cluster.delete(&format!("/configs/{id}"))?;
    Ok(elapsed)
}

/// Repeatedly changes a label of a service without replicas. The reads are not timed.
fn time_updates(cluster: &Cluster) -> Result<Vec<Duration>> {
    cluster.create(&service_spec("labelled", cluster.image(), 0))?;

    let mut durations = Vec::new();
    for number in 0..LATENCY_SAMPLES {
        let mut service = cluster.get("/services/labelled")?;
        service["Spec"]["Labels"] = json!({"number": number.to_string()});
        let version = &service["Version"]["Index"];
        let path = format!("/services/labelled/update?version={version}");

        let started_at = Instant::now();
        cluster.post(&path, &service["Spec"])?;
        durations.push(started_at.elapsed());
    }

    cluster.remove("labelled")?;
    Ok(durations)
}

/// Returns the time until all clients have finished. They are spread evenly over the nodes.
fn time_concurrent_clients(cluster: &Cluster) -> Result<Duration> {
    let started_at = Instant::now();

    thread::scope(|scope| {
        let mut threads = Vec::new();
        for client in 0..CLIENTS {
            let cluster = cluster.via_node(1 + client % cluster.nodes);
            threads.push(scope.spawn(move || run_client(&cluster, client)));
        }

        for thread in threads {
            thread.join().map_err(|_| anyhow!("a client panicked"))??;
        }
        Ok(started_at.elapsed())
    })
}

fn run_client(cluster: &Cluster, client: usize) -> Result<()> {
    for number in 0..CONFIGS_PER_CLIENT {
        create_and_remove(cluster, &format!("client-{client}-{number}"))?;
    }
    Ok(())
}

fn median_ms(mut durations: Vec<Duration>) -> f64 {
    durations.sort_unstable();
    1_000.0 * durations[durations.len() / 2].as_secs_f64()
}
