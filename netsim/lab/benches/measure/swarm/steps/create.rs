//! Benchmark steps that create, scale and remove services.

use super::seconds;
use crate::swarm::cluster::{Cluster, service_spec};
use crate::swarm::metrics::{self, Sample};
use anyhow::Result;

/// Times the creation of services with 1, 5 and 50 replicas, and the removal of the largest.
pub fn create(cluster: &Cluster) -> Result<Vec<Sample>> {
    let mut samples = Vec::new();
    for (metric, replicas) in [
        (metrics::CREATE_1, 1),
        (metrics::CREATE_5, 5),
        (metrics::CREATE_50, 50),
    ] {
        let spec = service_spec("made", cluster.image(), replicas);
        let cpu_before = cluster.cpu_s();
        let created = cluster.create(&spec)?;
        let cpu_after = cluster.cpu_s();

        samples.push((metric, seconds(created)));
        if replicas == 50
            && let Some((before, after)) = cpu_before.zip(cpu_after)
        {
            samples.push((metrics::CONTAINER_CPU, Some((after - before) / 50.0)));
        }

        let removed = cluster.remove("made")?;
        if replicas == 50 {
            samples.push((metrics::REMOVE, seconds(removed)));
        }
    }
    Ok(samples)
}

/// Times scaling from 5 to 20, to 50, and back to 5 replicas.
pub fn scale(cluster: &Cluster) -> Result<Vec<Sample>> {
    cluster.create(&service_spec("scaled", cluster.image(), 5))?;
    let to_20 = cluster.scale("scaled", 20)?;
    let to_50 = cluster.scale("scaled", 50)?;

    let started_at = std::time::Instant::now();
    cluster.scale("scaled", 5)?;
    cluster.wait_container_count(5)?;
    let to_5 = started_at.elapsed();

    cluster.remove("scaled")?;
    Ok(vec![
        (metrics::SCALE_20, seconds(to_20)),
        (metrics::SCALE_50, seconds(to_50)),
        (metrics::SCALE_DOWN, seconds(to_5)),
    ])
}
