//! The usage of a container as the engine reports it, and its kills for lack of memory.

use super::DockerEngine;
use super::observe::{LIST_TIMEOUT, owner_filter};
use crate::usage::ContainerUsage;
use bollard::models::ContainerMemoryStats;
use bollard::query_parameters::{EventsOptionsBuilder, StatsOptionsBuilder};
use futures_util::stream::{self, BoxStream, StreamExt};
use peer_model::engine::ContainerOwner;
use std::future::ready;
use std::time::Duration;

/// Timeout for the usage of one container. A node has little more time for those of all.
const STATS_TIMEOUT: Duration = Duration::from_secs(2);

impl DockerEngine {
    /// Returns the counters of the container `id`, unless the engine fails.
    pub(crate) async fn request_usage(&self, id: &str) -> Option<ContainerUsage> {
        let options = StatsOptionsBuilder::default().stream(false).one_shot(true);
        let client = self.client(STATS_TIMEOUT).ok()?;
        let mut responses = client.stats(id, Some(options.build())).boxed();
        let stats = responses.next().await?.ok()?;

        let cpu_nanos = stats.cpu_stats.and_then(|cpu| cpu.cpu_usage?.total_usage);
        Some(ContainerUsage {
            cpu_time: cpu_nanos.map(Duration::from_nanos),
            memory: stats.memory_stats.and_then(working_set),
        })
    }

    /// Yields the id of the container each time that the kernel kills a process in one of `owner`.
    /// It ends when the engine fails.
    pub(crate) fn memory_kills(&self, owner: ContainerOwner) -> BoxStream<'static, String> {
        let Ok(client) = self.client(LIST_TIMEOUT) else {
            return stream::empty().boxed();
        };

        let mut filters = owner_filter(owner);
        filters.insert("event".to_owned(), vec!["oom".to_owned()]);
        let options = EventsOptionsBuilder::default().filters(&filters).build();

        client
            .events(Some(options))
            .take_while(|event| ready(event.is_ok()))
            .filter_map(|event| ready(event.ok().and_then(|event| event.actor?.id)))
            .boxed()
    }
}

/// Returns the memory without the page cache, whose counter has another name in cgroup v1.
fn working_set(memory: ContainerMemoryStats) -> Option<u64> {
    let counters = memory.stats.unwrap_or_default();
    let cache = counters
        .get("total_inactive_file")
        .or(counters.get("inactive_file"));
    Some(memory.usage?.saturating_sub(cache.copied().unwrap_or(0)))
}
