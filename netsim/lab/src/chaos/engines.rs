//! Monitor of the containers that actually run on the engines.
//!
//! Every poll checks that a task never moves to another node (invariant P2) and has at most one
//! running container (P5). The convergence check uses the same listing to verify that exactly the
//! desired tasks run.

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

    let mut tasks = Vec::new();
    for container in list {
        let label = container["Labels"]["peer.task"]
            .as_str()
            .context("a container has no peer.task label")?;
        tasks.push(label.parse()?);
    }
    Ok(tasks)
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
            report_duplicates(&list_containers(lab), events);
            self.polls.fetch_add(1, Ordering::Relaxed);
            thread::sleep(POLL_INTERVAL);
        }
    }
}

/// A running container of a task.
struct Container {
    node: usize,
    task: TaskId,
}

/// Returns peer's running containers on all engines that respond.
fn list_containers(lab: &Lab) -> Vec<Container> {
    let mut containers = Vec::new();
    for node in 1..=lab.config.nodes {
        for task in running_tasks(lab, node).unwrap_or_default() {
            containers.push(Container { node, task });
        }
    }
    containers
}

/// Records one violation for each task that has more than one container.
fn report_duplicates(containers: &[Container], events: &EventLog) {
    let mut reported = Vec::new();
    for &Container { node, task } in containers {
        if reported.contains(&task) {
            continue;
        }

        let hosts = containers
            .iter()
            .filter(|container| container.task == task)
            .map(|container| container.node);
        if let Some(violation) = check_single_container(task, node, hosts) {
            reported.push(task);
            events.record_violation(&violation);
        }
    }
}
