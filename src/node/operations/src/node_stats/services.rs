//! The current CPU and memory usage of services, against their limits.

use super::history::{HistoryRecorder, MAX_SERVICES};
use super::{NodeStats, StatsRequest, StatsResponse};
use crate::fan_out::request_all;
use crate::{Selection, SnapshotScope};
use futures_util::future::join_all;
use peer_api_types::{ServiceStats, StackStats, UnreachableNode};
use peer_core::io::RequestError;
use peer_core::view::RunningContainer;
use peer_engine::AnyEngine;
use peer_engine::usage::ContainerUsage;
use peer_model::ids::PublicId;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::time::Duration;
use tokio::time::Instant;

/// The shortest time over which the CPU usage is averaged. Only a new container needs a wait.
const MIN_CPU_WINDOW: Duration = Duration::from_millis(250);

/// The usage of one service's tasks on one node.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ServiceUsage {
    /// The service's id.
    pub service: PublicId,
    /// The figures.
    pub stats: ServiceStats,
}

impl NodeStats {
    /// Returns the usage of each service of a stack. The list is empty if there is no such stack.
    ///
    /// # Errors
    /// Fails if the agent has stopped.
    pub async fn of_stack(&self, stack: &str) -> Result<StackStats, RequestError> {
        let selection = Selection::stack(stack);
        let mut snapshot = self.agent.select(SnapshotScope::ALL, selection).await?;

        let mut totals = BTreeMap::new();
        for view in snapshot.listed_services() {
            let stats = ServiceStats {
                name: view.service.name.clone(),
                ..ServiceStats::default()
            };
            totals.insert(view.service.public_id(), stats);
        }

        let unfinished = snapshot.tasks.iter().filter(|view| {
            let status = view.status.as_ref();
            status.is_some_and(|status| !status.has_exited())
        });
        let hosts = BTreeSet::from_iter(unfinished.filter_map(|view| view.task.node));
        snapshot.nodes.retain(|node| hosts.contains(&node.id));

        let send = |node, addr| self.fetch(node, addr, StatsRequest::Services);
        let responses = request_all(snapshot.nodes, send).await;
        let mut unreachable = responses.unreachable;
        for (hostname, response) in responses.received {
            if let StatsResponse::Services(usages) = response {
                unreachable.extend(add_node(&mut totals, hostname, &usages));
            }
        }

        let mut services = Vec::from_iter(totals.into_values());
        services.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(StackStats {
            services,
            unreachable,
        })
    }

    /// Returns the usage of each service that has a running task on this node.
    ///
    /// # Errors
    /// Fails if the agent has stopped.
    pub async fn local_services(&self) -> io::Result<Vec<ServiceUsage>> {
        let node = self.node;
        let containers = self
            .agent
            .query(move |core| core.query().running_containers(node));
        let containers = containers.await.map_err(io::Error::other)?;

        measure(&self.recorder, &containers).await
    }
}

/// Adds a node's `usages` to the services in `totals`. Returns the node if it lacks their figures.
fn add_node(
    totals: &mut BTreeMap<PublicId, ServiceStats>,
    hostname: String,
    usages: &[ServiceUsage],
) -> Option<UnreachableNode> {
    let mut unmeasured = Vec::new();
    for usage in usages {
        let Some(total) = totals.get_mut(&usage.service) else {
            continue;
        };

        total.add(&usage.stats);
        if usage.stats.memory.is_none() || usage.stats.millicores.is_none() {
            unmeasured.push(total.name.clone());
        }
    }

    if unmeasured.is_empty() {
        return None;
    }
    let reason = format!("its engine reported no usage of {}", unmeasured.join(", "));
    Some(UnreachableNode { hostname, reason })
}

/// The counters of a container at one instant.
struct Reading {
    at: Instant,
    usage: ContainerUsage,
}

/// Reads each container from the kernel, or from the engine if this process cannot see it.
async fn read(engine: &AnyEngine, containers: &[&RunningContainer]) -> io::Result<Vec<Reading>> {
    let processes = Vec::from_iter(containers.iter().map(|it| (it.id.clone(), it.pid)));
    let reader = engine.clone();
    let reading = tokio::task::spawn_blocking(move || {
        Vec::from_iter(processes.iter().map(|(id, pid)| Reading {
            usage: reader.container_usage(id, *pid),
            at: Instant::now(),
        }))
    });

    let readings = reading.await?.into_iter().zip(containers);
    let completed = readings.map(async |(reading, container)| match reading.usage.memory {
        Some(_) => reading,
        None => Reading {
            usage: engine.request_usage(&container.id).await,
            at: Instant::now(),
        },
    });
    Ok(join_all(Vec::from_iter(completed)).await)
}

/// Reads the containers, and sums their usage by service.
async fn measure(
    recorder: &HistoryRecorder,
    containers: &[RunningContainer],
) -> io::Result<Vec<ServiceUsage>> {
    let mut baselines = BTreeMap::new();
    let mut unsampled = Vec::new();
    for container in containers {
        match recorder.baseline(&container.id) {
            Some(baseline) => drop(baselines.insert(&container.id, baseline)),
            None => unsampled.push(container),
        }
    }

    let first_readings = read(&recorder.engine, &unsampled).await?;
    for (container, Reading { at, usage }) in unsampled.iter().zip(first_readings) {
        baselines.extend(usage.cpu_time.map(|time| (&container.id, (at, time))));
    }
    if let Some(newest) = baselines.values().map(|(at, _)| *at).max() {
        tokio::time::sleep_until(newest + MIN_CPU_WINDOW).await;
    }

    let readings = read(&recorder.engine, &Vec::from_iter(containers)).await?;
    let mut totals = BTreeMap::<PublicId, ServiceStats>::new();
    for (container, Reading { at, usage }) in containers.iter().zip(readings) {
        let times = baselines.get(&container.id).zip(usage.cpu_time);
        let millicores = times.map(|((start, then), now)| {
            (now.saturating_sub(*then).div_duration_f64(at - *start) * 1_000.0).round() as u64
        });

        let total = totals.entry(container.service).or_default();
        total.name.clone_from(&container.service_name);
        total.add(&task_stats(container, millicores, usage.memory));
    }

    let usages = totals.into_iter().take(MAX_SERVICES);
    Ok(Vec::from_iter(
        usages.map(|(service, stats)| ServiceUsage { service, stats }),
    ))
}

fn task_stats(
    container: &RunningContainer,
    millicores: Option<u64>,
    memory: Option<u64>,
) -> ServiceStats {
    let resources = container.spec.as_ref().map(|spec| &spec.task.resources);
    let millicore_limit = resources.map(|it| it.limit_nano_cpus / 1_000_000);
    let memory_limit = resources
        .map(|it| it.limit_memory)
        .filter(|limit| *limit > 0);

    ServiceStats {
        name: String::new(),
        tasks: 1,
        millicores,
        millicore_limit: millicore_limit.filter(|limit| *limit > 0),
        memory,
        memory_limit,
        max_memory_permille: memory
            .zip(memory_limit)
            .map(|(used, limit)| used.saturating_mul(1_000) / limit),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_without_figures_of_the_stack_is_reported() {
        let usage = |id, figure| ServiceUsage {
            service: PublicId::from_u128(id),
            stats: ServiceStats {
                tasks: 1,
                millicores: figure,
                memory: figure,
                ..ServiceStats::default()
            },
        };
        let web = ServiceStats {
            name: "web".to_owned(),
            ..ServiceStats::default()
        };
        let mut totals = BTreeMap::from([(PublicId::from_u128(1), web)]);

        let usages = [usage(1, Some(7)), usage(2, None)];
        assert!(add_node(&mut totals, "node1".to_owned(), &usages).is_none());

        let failed = add_node(&mut totals, "node2".to_owned(), &[usage(1, None)]).unwrap();
        assert_eq!(failed.reason, "its engine reported no usage of web");
    }
}
