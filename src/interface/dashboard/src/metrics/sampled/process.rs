//! Metrics of the agent's process, read from the operating system.

use crate::metrics::scrape::Scrape;
use prometheus_client::metrics::counter::ConstCounter;

/// Adds the standard process metrics with the `peer_` prefix. Metrics that need `/proc` have no
/// value without it.
pub fn process(scrape: &mut Scrape) {
    scrape.optional_gauge(
        "process_resident_memory_bytes",
        "Resident memory of the agent",
        status_field("VmRSS:").map(|kilobytes| kilobytes * 1024),
    );

    let times = rustix::time::clock_gettime(rustix::time::ClockId::ProcessCPUTime);
    let seconds = times.tv_sec as f64 + times.tv_nsec as f64 / 1e9;
    scrape.add(
        "process_cpu_seconds",
        "CPU time of the agent",
        ConstCounter::new(seconds),
    );

    scrape.optional_gauge(
        "process_open_fds",
        "Open file descriptors of the agent",
        std::fs::read_dir("/proc/self/fd").ok().map(Iterator::count),
    );
}

/// Returns the number in the line of `/proc/self/status` that starts with `name`.
fn status_field(name: &str) -> Option<u64> {
    let status = std::fs::read_to_string("/proc/self/status").ok()?;
    status
        .lines()
        .find_map(|line| line.strip_prefix(name))?
        .split_whitespace()
        .next()?
        .parse()
        .ok()
}
