//! Monitor of the containers that actually run on the engines.
//!
//! Every poll checks P2 and P5. The convergence check uses the same listing to verify that exactly
//! the desired tasks run.

use super::event_log::Story;
use crate::lab::{Lab, http};
use crate::invariants::tasks::runs_alone;
use anyhow::{Context, Result};
use peer_model::ids::TaskId;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::Duration;

/// API path that lists peer's running containers. The filter is `{"label":["peer.task"]}`.
pub const LIST_RUNNING: &str = "/containers/json?filters=%7B%22label%22%3A%5B%22peer.task%22%5D%7D";
const LOOK_EVERY: Duration = Duration::from_millis(1_000);

/// Returns the task id of each of peer's running containers on a node.
pub fn running(lab: &Lab, node: usize) -> Result<Vec<TaskId>> {
    let list = http::json(&lab.engine_socket(node), "GET", LIST_RUNNING, None)?;
    let list = list.as_array().context("no list of containers")?;
    list.iter()
        .map(|c| {
            let label = c["Labels"]["peer.task"].as_str().context("a container has no peer.task label")?;
            Ok(label.parse()?)
        })
        .collect()
}

/// Polls all engines and reports any task that has more than one running container.
#[derive(Default)]
pub struct Watch {
    /// Number of completed polls.
    pub looks: AtomicU64,
}

impl Watch {
    /// Polls until `stop` is set. Skips engines that do not respond.
    pub fn run(&self, lab: &Lab, story: &Story, end: &AtomicBool) {
        while !end.load(Ordering::Relaxed) {
            let all: Vec<(usize, TaskId)> = (1..=lab.config.nodes)
                .flat_map(|n| running(lab, n).unwrap_or_default().into_iter().map(move |task| (n, task)))
                .collect();
            let mut told = Vec::new();
            for (n, task) in &all {
                let places = all.iter().filter(|(_, t)| t == task).map(|(n, _)| *n);
                if !told.contains(task)
                    && let Some(breach) = runs_alone(*task, *n, places)
                {
                    told.push(*task);
                    story.broken(&breach);
                }
            }
            self.looks.fetch_add(1, Ordering::Relaxed);
            thread::sleep(LOOK_EVERY);
        }
    }
}
