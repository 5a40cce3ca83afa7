//! Monitor of the containers that actually run on the engines.
//!
//! Every poll checks P2 and P5. The convergence check uses the same listing to verify that exactly
//! the desired tasks run.

use super::event_log::EventLog;
use crate::{Lab, http};
use anyhow::{Context, Result};
use netsim::invariants::tasks::check_single_container;
use peer_model::ids::TaskId;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::Duration;

/// API path that lists peer's running containers. The filter is `{"label":["peer.task"]}`.
pub const LIST_RUNNING: &str = "/containers/json?filters=%7B%22label%22%3A%5B%22peer.task%22%5D%7D";
const POLL_INTERVAL: Duration = Duration::from_millis(1_000);

/// Returns the task id of each of peer's running containers on a node.
pub fn running_tasks(lab: &Lab, node: usize) -> Result<Vec<TaskId>> {
    let list = http::request_json(&lab.engine_socket(node), "GET", LIST_RUNNING, None)?;
    let list = list.as_array().context("no list of containers")?;
    list.iter()
        .map(|c| {
            let label = c["Labels"]["peer.task"]
                .as_str()
                .context("a container has no peer.task label")?;
            Ok(label.parse()?)
        })
        .collect()
}

/// Polls all engines and reports any task that has more than one running container.
#[derive(Default)]
pub struct EngineMonitor {
    /// Number of completed polls.
    pub polls: AtomicU64,
}

impl EngineMonitor {
    /// Polls until `stop` is set. Skips engines that do not respond.
    pub fn run(&self, lab: &Lab, events: &EventLog, stop: &AtomicBool) {
        while !stop.load(Ordering::Relaxed) {
            let all: Vec<(usize, TaskId)> = (1..=lab.config.nodes)
                .flat_map(|n| {
                    running_tasks(lab, n)
                        .unwrap_or_default()
                        .into_iter()
                        .map(move |task| (n, task))
                })
                .collect();
            let mut reported = Vec::new();
            for (n, task) in &all {
                let hosts = all.iter().filter(|(_, t)| t == task).map(|(n, _)| *n);
                if !reported.contains(task)
                    && let Some(violation) = check_single_container(*task, *n, hosts)
                {
                    reported.push(*task);
                    events.record_violation(&violation);
                }
            }
            self.polls.fetch_add(1, Ordering::Relaxed);
            thread::sleep(POLL_INTERVAL);
        }
    }
}
