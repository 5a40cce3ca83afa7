//! Counts of a service's up-to-date tasks. One task counts per slot, or per node for a global
//! service.

use super::display::{OVERALL_LINE, ProgressDisplay};
use crate::json::{bool_at, is_present, items, str_at, u64_at};
use crate::task_error;
use jiff::Timestamp;
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// With more tasks than this, only the overall progress is displayed.
const MAX_LINES: usize = 20;
/// Maximum length of a task error, so that it fits on one line of a narrow terminal.
pub const MAX_ERROR_CHARS: usize = 70;
const RUNNING: u64 = 9;
const COMPLETE: u64 = 10;

/// Returns the position of a state in the task lifecycle, starting at 1. Returns 0 for any other
/// state, such as "remove".
fn state_rank(state: &str) -> u64 {
    const STATES: [&str; 13] = [
        "new",
        "allocated",
        "pending",
        "assigned",
        "accepted",
        "preparing",
        "ready",
        "starting",
        "running",
        "complete",
        "shutdown",
        "failed",
        "rejected",
    ];
    STATES.iter().zip(1..).find(|(name, _)| **name == state).map_or(0, |(_, rank)| rank)
}

/// The state of the service's rollout, which affects the overall progress line.
#[derive(Debug, Clone, Copy)]
pub struct RolloutState {
    /// True if the service is being rolled back, or was rolled back.
    pub rolling_back: bool,
    /// During a rollout, the number of running tasks across all revisions. Showing only the updated
    /// tasks would suggest that the others are down.
    pub serving: Option<u64>,
}

/// The progress of a service's tasks at one poll.
pub struct TaskCounts<'a> {
    /// The task that counts for each slot or node, with the id of its progress line.
    lines: Vec<(String, &'a Value)>,
    /// Number of running tasks. For a job, the number of completed tasks.
    running: usize,
    /// Desired number of tasks. `None` for a global service that has no tasks yet.
    desired: Option<usize>,
    /// For a job, the errors of the tasks that failed and will not be restarted.
    failures: Vec<&'a str>,
    is_job: bool,
}

impl<'a> TaskCounts<'a> {
    /// Counts the tasks of `service`. `tasks` must contain only its up-to-date tasks.
    pub fn new(service: &Value, tasks: &'a Value, nodes: &Value) -> Self {
        let down = items(nodes).iter().filter(|node| str_at(node, "/Status/State") == "down");
        let known: BTreeSet<&str> = items(nodes).iter().map(|node| str_at(node, "/ID")).collect();
        let down: BTreeSet<&str> = down.map(|node| str_at(node, "/ID")).collect();
        let is_alive = |node: &str| known.contains(node) && !down.contains(node);
        if is_present(service, "/Spec/Mode/Global") {
            // A drained or ineligible node keeps its last task in the list. That task must not
            // count.
            let is_counted = |task: &Value| {
                is_alive(str_at(task, "/NodeID")) && state_rank(str_at(task, "/DesiredState")) <= RUNNING
            };
            let is_schedulable = |node: &Value| {
                str_at(node, "/Status/State") == "ready"
                    && !["drain", "pause"].contains(&str_at(node, "/Spec/Availability"))
            };
            // If no node can run the service, there is nothing to wait for.
            let no_schedulable_node = !items(nodes).is_empty() && !items(nodes).iter().any(is_schedulable);
            let node_counts = Self::per_node(tasks, is_counted);
            return if no_schedulable_node && node_counts.desired.is_none() {
                Self { desired: Some(0), ..node_counts }
            } else {
                node_counts
            };
        }
        if is_present(service, "/Spec/Mode/GlobalJob") {
            return Self::per_node(tasks, |_| true).into_job();
        }
        let count = |path: &str| service.pointer(path).and_then(Value::as_u64);
        let slots = |count: Option<u64>| usize::try_from(count.unwrap_or(1)).unwrap_or(usize::MAX);
        if is_present(service, "/Spec/Mode/ReplicatedJob") {
            let total = slots(count("/Spec/Mode/ReplicatedJob/TotalCompletions"));
            return Self::per_slot(tasks, total, |_| true).into_job();
        }
        Self::per_slot(tasks, slots(count("/Spec/Mode/Replicated/Replicas")), is_alive)
    }

    /// Converts the counts for a job, which counts completed tasks instead of running tasks.
    fn into_job(self) -> Self {
        let count_in_state =
            |state: &str| self.lines.iter().filter(move |(_, task)| str_at(task, "/Status/State") == state).count();
        let not_restarted = self.lines.iter().filter(|(_, task)| bool_at(task, "/PeerRestartsExhausted"));
        let failures = not_restarted.filter(|(_, task)| str_at(task, "/Status/State") != "complete");
        let failures = failures.map(|(_, task)| str_at(task, "/Status/Err")).collect();
        Self { running: count_in_state("complete"), failures, is_job: true, ..self }
    }

    /// Returns an error message if all tasks of a job have finished and at least one failed.
    pub fn job_failure(&self) -> Option<String> {
        let error = self.failures.first()?;
        let finished = self.running + self.failures.len();
        let desired = self.desired.filter(|desired| finished >= *desired)?;
        Some(format!("{} out of {desired} tasks failed permanently: {error}", self.failures.len()))
    }

    /// Returns true if the service is a job.
    pub fn is_job(&self) -> bool {
        self.is_job
    }

    /// Counts one task per slot. Ignores tasks on nodes for which `is_alive` returns false.
    fn per_slot(tasks: &'a Value, replicas: usize, is_alive: impl Fn(&str) -> bool) -> Self {
        let mut slots: BTreeMap<u64, &Value> = BTreeMap::new();
        for task in items(tasks) {
            let node = str_at(task, "/NodeID");
            if node.is_empty() || is_alive(node) {
                keep_least_advanced(&mut slots, u64_at(task, "/Slot"), task);
            }
        }
        let running = slots.values().filter(|task| is_running(task)).count();
        let lines =
            slots.into_values().zip(1..).map(|(task, n): (_, usize)| (format!("{n}/{replicas}"), task)).collect();
        Self { lines, running, desired: Some(replicas), failures: Vec::new(), is_job: false }
    }

    /// Counts one task per node. The API does not report how many nodes should run the service. The
    /// leader creates all their tasks at once, so the number of tasks is used.
    fn per_node(tasks: &'a Value, is_counted: impl Fn(&Value) -> bool) -> Self {
        let mut by_node: BTreeMap<&str, &Value> = BTreeMap::new();
        for task in items(tasks).iter().filter(|task| is_counted(task)) {
            keep_least_advanced(&mut by_node, str_at(task, "/NodeID"), task);
        }
        let desired = Some(by_node.len()).filter(|_| !items(tasks).is_empty());
        let running = by_node.values().filter(|task| is_running(task)).count();
        let lines = by_node.into_iter().map(|(node, task)| (node.chars().take(12).collect(), task)).collect();
        Self { lines, running, desired, failures: Vec::new(), is_job: false }
    }

    /// Returns true if all desired tasks are running or, for a job, complete.
    pub fn converged(&self) -> bool {
        self.desired == Some(self.running)
    }

    /// Returns true if the desired number of tasks is zero.
    pub fn is_empty(&self) -> bool {
        self.desired == Some(0)
    }

    /// Returns how long the most recently started task has been running.
    pub fn min_uptime(&self, now: Timestamp) -> Duration {
        let running = self.lines.iter().filter(|(_, task)| is_running(task));
        running.map(|(_, task)| super::task_uptime(task, now)).min().unwrap_or_default()
    }

    /// Returns true if the service has not converged and a task reports an error.
    pub fn has_task_error(&self) -> bool {
        self.first_task_error().is_some()
    }

    /// Returns the first task error, prefixed with its line id. Returns `None` once the service has
    /// converged.
    pub fn first_task_error(&self) -> Option<String> {
        let describe_error = |(name, task): &(String, &Value)| match str_at(task, "/Status/Err") {
            "" => None,
            error => Some(format!("{name}: {}", task_error::shorten(error, MAX_ERROR_CHARS))),
        };
        if self.converged() { None } else { self.lines.iter().find_map(describe_error) }
    }

    /// Returns true if a task reports an error or has stopped.
    pub fn has_failure(&self) -> bool {
        self.has_task_error() || self.lines.iter().any(|(_, task)| state_rank(str_at(task, "/Status/State")) > RUNNING)
    }

    /// Updates the overall line and the task lines of `display`.
    pub fn update_display(&self, display: &mut ProgressDisplay, rollout: RolloutState) {
        let Some(desired) = self.desired else {
            return display.set(OVERALL_LINE, "waiting for new tasks", None);
        };
        if self.is_job {
            display.set("job progress", &format!("{} out of {desired} complete", self.running), None);
        } else {
            let (prefix, done) = if rollout.rolling_back { ("rolling back update: ", "done") } else { ("", "updated") };
            let mut overall = format!("{prefix}{} out of {desired} tasks", self.running);
            if let Some(serving) = rollout.serving {
                // In a start-first update, the old and the new task both run briefly. Do not show
                // more than the desired number.
                let serving = serving.min(u64::try_from(desired).unwrap_or(u64::MAX));
                overall.push_str(&format!(" {done}, {serving} of {desired} serving"));
            }
            display.set(OVERALL_LINE, &overall, None);
        }
        let target_rank = if self.is_job { COMPLETE } else { RUNNING };
        if desired > MAX_LINES {
            return;
        }
        for n in self.lines.len() + 1..=desired {
            display.reserve(&format!("{n}/{desired}"));
        }
        for (name, task) in self.lines.iter().take(desired) {
            let (error, state) = (str_at(task, "/Status/Err"), str_at(task, "/Status/State"));
            if !error.is_empty() {
                display.set(name, &task_error::shorten(error, MAX_ERROR_CHARS), None);
            } else if state_rank(str_at(task, "/DesiredState")) <= target_rank && state_rank(state) <= target_rank {
                display.set(name, &format!("{state:<9}"), Some((state_rank(state), target_rank)));
            }
        }
    }
}

/// Selects the least advanced task for `key`: the lowest desired state, then the lowest observed
/// state. During a start-first update a slot has two tasks, and this selects the new one.
fn keep_least_advanced<'a, K: Ord>(selected: &mut BTreeMap<K, &'a Value>, key: K, task: &'a Value) {
    let order = |task: &Value| (state_rank(str_at(task, "/DesiredState")), state_rank(str_at(task, "/Status/State")));
    let (desired, observed) = order(task);
    if desired == 0 || observed == 0 {
        return;
    }
    let slot = selected.entry(key).or_insert(task);
    if order(slot) > (desired, observed) {
        *slot = task;
    }
}

fn is_running(task: &Value) -> bool {
    str_at(task, "/Status/State") == "running" && state_rank(str_at(task, "/DesiredState")) <= RUNNING
}

/// Returns the ids of the tasks that count.
#[cfg(test)]
pub fn counted_task_ids<'a>(node_counts: &'a TaskCounts<'_>) -> Vec<&'a str> {
    node_counts.lines.iter().map(|(_, task)| str_at(task, "/ID")).collect()
}
