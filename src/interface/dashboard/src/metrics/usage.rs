//! Metrics of the resources that this node's tasks use. Their sums over all nodes are the figures
//! of `peer stack stats`.

use super::scrape::{Scrape, labels};
use peer_api_types::ServiceStats;
use peer_operations::node_stats::ServiceUsage;

/// Adds the usage and the limits of each service.
pub fn add(scrape: &mut Scrape, usages: &[ServiceUsage]) {
    let series = |value: fn(&ServiceStats) -> Option<u64>| {
        let stats = usages.iter().map(|usage| &usage.stats);
        stats.filter_map(move |it| Some((labels(&[("service", &it.name)]), value(it)?)))
    };

    scrape.gauges(
        "service_cpu_millicores",
        "The CPU usage of this node's tasks over the last 10 to 20 s, by `service`",
        series(|stats| stats.millicores),
    );
    scrape.gauges(
        "service_cpu_limit_millicores",
        "The sum of the CPU limits of this node's tasks, by `service`. Absent without a limit",
        series(|stats| stats.millicore_limit),
    );
    scrape.gauges(
        "service_memory_bytes",
        "The memory of this node's tasks, without the page cache that can be dropped, by `service`",
        series(|stats| stats.memory),
    );
    scrape.gauges(
        "service_memory_limit_bytes",
        "The sum of the memory limits of this node's tasks, by `service`. Absent without a limit",
        series(|stats| stats.memory_limit),
    );
    scrape.gauges(
        "service_memory_max_permille",
        "The largest part of its memory limit that one of this node's tasks uses, by `service`",
        series(|stats| stats.max_memory_permille),
    );
}
