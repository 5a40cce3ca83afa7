//! Benchmark steps that create, scale and remove services.

use super::seconds;
use crate::lab::swarm_bench::cluster::{Cluster, service};
use crate::lab::swarm_bench::metrics::{self, Figure};
use anyhow::Result;

/// Times the creation of services with 1, 5 and 50 replicas, and the removal of the largest.
pub fn create(cluster: &Cluster) -> Result<Vec<Figure>> {
    let mut figures = Vec::new();
    for (row, replicas) in [(metrics::CREATE_1, 1), (metrics::CREATE_5, 5), (metrics::CREATE_50, 50)] {
        let before = cluster.cpu_s();
        figures.push((row, seconds(cluster.create(&service("made", cluster.image(), replicas))?)));
        if let (50, Some(before), Some(after)) = (replicas, before, cluster.cpu_s()) {
            figures.push((metrics::CONTAINER_CPU, Some((after - before) / 50.0)));
        }
        let removed = cluster.remove("made")?;
        if replicas == 50 {
            figures.push((metrics::REMOVE, seconds(removed)));
        }
    }
    Ok(figures)
}

/// Times scaling from 5 to 20, to 50, and back to 5 replicas.
pub fn scale(cluster: &Cluster) -> Result<Vec<Figure>> {
    cluster.create(&service("scaled", cluster.image(), 5))?;
    let to_20 = cluster.scale("scaled", 20)?;
    let to_50 = cluster.scale("scaled", 50)?;
    let began = std::time::Instant::now();
    cluster.scale("scaled", 5)?;
    cluster.until_containers(5)?;
    let down = began.elapsed();
    cluster.remove("scaled")?;
    Ok(vec![(metrics::SCALE_20, seconds(to_20)), (metrics::SCALE_50, seconds(to_50)), (metrics::SCALE_DOWN, seconds(down))])
}
