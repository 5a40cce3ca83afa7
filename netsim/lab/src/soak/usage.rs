//! Detection of leaks in the agents, their network daemons and the kernel.

use super::site::{NODES, Site};
use crate::bench::memory_kib;
use anyhow::{Context, Result, ensure};
use std::fs;

/// Prints the rules, routes and links of the current network namespace, one item on each line. It
/// omits what the kernel adds by itself: the state of rate limits, and the link-local IPv6 routes.
/// It also omits the chains `pickN`, a cache with one chain for each number of backends.
const LIST_KERNEL_STATE: &str = "nft --stateless list ruleset | sed '/chain pick/,/}/d' | \
     tr , '\\n' | grep '[0-9a-z]' | grep -v '[0-9] limit rate'; \
     ip -4 route show table all; ip -oneline link; ip rule";

/// The amount of one resource that a node uses.
pub struct Measurement {
    name: String,
    amount: u64,
    /// The growth that is not a leak.
    tolerance: u64,
}

/// Measures all nodes. The order is the same in each call.
pub fn measure(site: &Site<'_>) -> Result<Vec<Measurement>> {
    let lab = site.lab;

    let mut measurements = Vec::new();
    for node in NODES {
        let mut memory = 0;
        let mut descriptors = 0;
        for pid in lab.peer_pids(node) {
            memory += memory_kib(pid, "Anonymous")?;
            descriptors += fs::read_dir(format!("/proc/{pid}/fd"))?.count() as u64;
        }

        // The allocator keeps freed pages, connection pools vary, and the audit log and the task
        // history grow up to their limits.
        for (resource, amount, tolerance) in [
            ("anonymous memory in KiB", memory, 8 << 10),
            ("descriptors", descriptors, 5),
            ("data directory in KiB", lab.disk_kib(node)?, 1 << 10),
            (
                "rules, routes and links",
                count_kernel_state(site, node)?,
                0,
            ),
        ] {
            measurements.push(Measurement {
                name: format!("node{node}: {resource}"),
                amount,
                tolerance,
            });
        }
    }

    Ok(measurements)
}

/// Counts the items in the namespaces that the network daemon has open: the node's and its router's.
fn count_kernel_state(site: &Site<'_>, node: usize) -> Result<u64> {
    let pid = site.lab.network_daemon_pid(node);
    let pid = pid.with_context(|| format!("node{node} has no network daemon"))?;

    // The file shows what has leaked if the run fails.
    let script = format!(
        "find /proc/{pid}/fd /proc/{pid}/task/*/ns -lname 'net:*' -printf '%l %p\\n' |
             sort -u -k1,1 |
             while read -r _ path; do nsenter --net=$path sh -c \"{LIST_KERNEL_STATE}\"; done |
             tee -a {node}/kernel.log"
    );
    Ok(site.run(node, &script)?.lines().count() as u64)
}

/// Returns a report that compares two results of [`measure`]. Fails if a resource has leaked.
pub fn compare(start: &[Measurement], end: &[Measurement]) -> Result<String> {
    let mut report = String::new();
    let mut leaks = Vec::new();

    for (start, end) in start.iter().zip(end) {
        report += &format!("{}: {} to {}\n", start.name, start.amount, end.amount);
        if end.amount > start.amount + start.tolerance {
            leaks.push(start.name.as_str());
        }
    }

    ensure!(leaks.is_empty(), "leaked: {}\n{report}", leaks.join("; "));
    Ok(report)
}
