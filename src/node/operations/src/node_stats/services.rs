//! The current CPU and memory usage of services, against their limits.

use super::history::{HistoryRecorder, MAX_SERVICES};
use super::{NodeStats, StatsRequest, StatsResponse};
use crate::fan_out::request_all;
use crate::{Selection, SnapshotScope};
use peer_api_types::{ServiceStats, StackStats};
use peer_core::io::RequestError;
use peer_core::view::RunningContainer;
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
        for (_, response) in responses.received {
            let StatsResponse::Services(usages) = response else {
                continue;
            };
            for usage in usages {
                if let Some(total) = totals.get_mut(&usage.service) {
                    total.add(&usage.stats);
                }
            }
        }

        let mut services = Vec::from_iter(totals.into_values());
        services.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(StackStats {
            services,
            unreachable: responses.unreachable,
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

        let recorder = self.recorder.clone();
        Ok(tokio::task::spawn_blocking(move || measure(&recorder, &containers)).await?)
    }
}

/// Reads the containers, and sums their usage by service. It blocks.
fn measure(recorder: &HistoryRecorder, containers: &[RunningContainer]) -> Vec<ServiceUsage> {
    let read = |it: &RunningContainer| recorder.engine.container_usage(&it.id, it.pid);

    let mut baselines = Vec::new();
    for container in containers {
        let fresh = || Some((Instant::now(), read(container).cpu_time?));
        baselines.push(recorder.baseline(&container.id).or_else(fresh));
    }
    if let Some(newest) = baselines.iter().flatten().map(|(at, _)| *at).max() {
        std::thread::sleep(MIN_CPU_WINDOW.saturating_sub(newest.elapsed()));
    }

    let mut totals = BTreeMap::<PublicId, ServiceStats>::new();
    for (container, baseline) in containers.iter().zip(baselines) {
        let usage = read(container);
        let millicores = baseline.zip(usage.cpu_time).map(|((at, then), now)| {
            (now.saturating_sub(then).div_duration_f64(at.elapsed()) * 1_000.0).round() as u64
        });

        let total = totals.entry(container.service).or_default();
        total.name.clone_from(&container.service_name);
        total.add(&task_stats(container, millicores, usage.memory));
    }

    let usages = totals.into_iter().take(MAX_SERVICES);
    Vec::from_iter(usages.map(|(service, stats)| ServiceUsage { service, stats }))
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
