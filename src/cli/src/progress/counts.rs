//! Counts of a service's up-to-date tasks. One task counts per slot, or per node for a global
//! service.

use super::display::{OVERALL, Screen};
use crate::json::{flag, is_there, items, number, text};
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
fn rank(state: &str) -> u64 {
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
pub struct Course {
    /// True if the service is being rolled back, or was rolled back.
    pub rolling_back: bool,
    /// During a rollout, the number of running tasks across all revisions. Showing only the updated
    /// tasks would suggest that the others are down.
    pub serving: Option<u64>,
}

/// The progress of a service's tasks at one poll.
pub struct Tally<'a> {
    /// The task that counts for each slot or node, with the id of its progress line.
    lines: Vec<(String, &'a Value)>,
    /// Number of running tasks. For a job, the number of completed tasks.
    running: usize,
    /// Desired number of tasks. `None` for a global service that has no tasks yet.
    wanted: Option<usize>,
    /// For a job, the errors of the tasks that failed and will not be restarted.
    failed: Vec<&'a str>,
    is_job: bool,
}

impl<'a> Tally<'a> {
    /// Counts the tasks of `service`. `tasks` must contain only its up-to-date tasks.
    pub fn of(service: &Value, tasks: &'a Value, nodes: &Value) -> Self {
        let down = items(nodes).iter().filter(|node| text(node, "/Status/State") == "down");
        let known: BTreeSet<&str> = items(nodes).iter().map(|node| text(node, "/ID")).collect();
        let down: BTreeSet<&str> = down.map(|node| text(node, "/ID")).collect();
        let alive = |node: &str| known.contains(node) && !down.contains(node);
        if is_there(service, "/Spec/Mode/Global") {
            // A drained or ineligible node keeps its last task in the list. That task must not
            // count.
            let counts = |task: &Value| alive(text(task, "/NodeID")) && rank(text(task, "/DesiredState")) <= RUNNING;
            let takes = |node: &Value| {
                text(node, "/Status/State") == "ready"
                    && !["drain", "pause"].contains(&text(node, "/Spec/Availability"))
            };
            // If no node can run the service, there is nothing to wait for.
            let nowhere = !items(nodes).is_empty() && !items(nodes).iter().any(takes);
            let tally = Self::of_nodes(tasks, counts);
            return if nowhere && tally.wanted.is_none() { Self { wanted: Some(0), ..tally } } else { tally };
        }
        if is_there(service, "/Spec/Mode/GlobalJob") {
            return Self::of_nodes(tasks, |_| true).of_job();
        }
        let count = |path: &str| service.pointer(path).and_then(Value::as_u64);
        let slots = |count: Option<u64>| usize::try_from(count.unwrap_or(1)).unwrap_or(usize::MAX);
        if is_there(service, "/Spec/Mode/ReplicatedJob") {
            let total = slots(count("/Spec/Mode/ReplicatedJob/TotalCompletions"));
            return Self::of_slots(tasks, total, |_| true).of_job();
        }
        Self::of_slots(tasks, slots(count("/Spec/Mode/Replicated/Replicas")), alive)
    }

    /// Converts the counts for a job, which counts completed tasks instead of running tasks.
    fn of_job(self) -> Self {
        let ended =
            |state: &str| self.lines.iter().filter(move |(_, task)| text(task, "/Status/State") == state).count();
        let given_up = self.lines.iter().filter(|(_, task)| flag(task, "/PeerRestartsExhausted"));
        let failed = given_up.filter(|(_, task)| text(task, "/Status/State") != "complete");
        let failed = failed.map(|(_, task)| text(task, "/Status/Err")).collect();
        Self { running: ended("complete"), failed, is_job: true, ..self }
    }

    /// Returns an error message if all tasks of a job have finished and at least one failed.
    pub fn failure(&self) -> Option<String> {
        let why = self.failed.first()?;
        let ended = self.running + self.failed.len();
        let wanted = self.wanted.filter(|wanted| ended >= *wanted)?;
        Some(format!("{} out of {wanted} tasks failed permanently: {why}", self.failed.len()))
    }

    /// Returns true if the service is a job.
    pub fn is_job(&self) -> bool {
        self.is_job
    }

    /// Counts one task per slot. Ignores tasks on nodes for which `is_alive` returns false.
    fn of_slots(tasks: &'a Value, replicas: usize, alive: impl Fn(&str) -> bool) -> Self {
        let mut slots: BTreeMap<u64, &Value> = BTreeMap::new();
        for task in items(tasks) {
            let node = text(task, "/NodeID");
            if node.is_empty() || alive(node) {
                put_if_better(&mut slots, number(task, "/Slot"), task);
            }
        }
        let running = slots.values().filter(|task| runs(task)).count();
        let lines =
            slots.into_values().zip(1..).map(|(task, n): (_, usize)| (format!("{n}/{replicas}"), task)).collect();
        Self { lines, running, wanted: Some(replicas), failed: Vec::new(), is_job: false }
    }

    /// Counts one task per node. The API does not report how many nodes should run the service. The
    /// leader creates all their tasks at once, so the number of tasks is used.
    fn of_nodes(tasks: &'a Value, counts: impl Fn(&Value) -> bool) -> Self {
        let mut per_node: BTreeMap<&str, &Value> = BTreeMap::new();
        for task in items(tasks).iter().filter(|task| counts(task)) {
            put_if_better(&mut per_node, text(task, "/NodeID"), task);
        }
        let wanted = Some(per_node.len()).filter(|_| !items(tasks).is_empty());
        let running = per_node.values().filter(|task| runs(task)).count();
        let lines = per_node.into_iter().map(|(node, task)| (node.chars().take(12).collect(), task)).collect();
        Self { lines, running, wanted, failed: Vec::new(), is_job: false }
    }

    /// Returns true if all desired tasks are running or, for a job, complete.
    pub fn converged(&self) -> bool {
        self.wanted == Some(self.running)
    }

    /// Returns true if the desired number of tasks is zero.
    pub fn is_empty(&self) -> bool {
        self.wanted == Some(0)
    }

    /// Returns how long the most recently started task has been running.
    pub fn running_for(&self, now: Timestamp) -> Duration {
        let running = self.lines.iter().filter(|(_, task)| runs(task));
        running.map(|(_, task)| super::ran_for(task, now)).min().unwrap_or_default()
    }

    /// Returns true if the service has not converged and a task reports an error.
    pub fn is_troubled(&self) -> bool {
        self.trouble().is_some()
    }

    /// Returns the first task error, prefixed with its line id. Returns `None` once the service has
    /// converged.
    pub fn trouble(&self) -> Option<String> {
        let told = |(name, task): &(String, &Value)| match text(task, "/Status/Err") {
            "" => None,
            error => Some(format!("{name}: {}", task_error::short(error, MAX_ERROR_CHARS))),
        };
        if self.converged() { None } else { self.lines.iter().find_map(told) }
    }

    /// Returns true if a task reports an error or has stopped.
    pub fn has_failure(&self) -> bool {
        self.is_troubled() || self.lines.iter().any(|(_, task)| rank(text(task, "/Status/State")) > RUNNING)
    }

    /// Updates the overall line and the task lines of `display`.
    pub fn show(&self, screen: &mut Screen, course: Course) {
        let Some(wanted) = self.wanted else {
            return screen.set(OVERALL, "waiting for new tasks", None);
        };
        if self.is_job {
            screen.set("job progress", &format!("{} out of {wanted} complete", self.running), None);
        } else {
            let (prefix, done) = if course.rolling_back { ("rolling back update: ", "done") } else { ("", "updated") };
            let mut told = format!("{prefix}{} out of {wanted} tasks", self.running);
            if let Some(serving) = course.serving {
                // In a start-first update, the old and the new task both run briefly. Do not show
                // more than the desired number.
                let serving = serving.min(u64::try_from(wanted).unwrap_or(u64::MAX));
                told.push_str(&format!(" {done}, {serving} of {wanted} serving"));
            }
            screen.set(OVERALL, &told, None);
        }
        let end = if self.is_job { COMPLETE } else { RUNNING };
        if wanted > MAX_LINES {
            return;
        }
        for n in self.lines.len() + 1..=wanted {
            screen.reserve(&format!("{n}/{wanted}"));
        }
        for (name, task) in self.lines.iter().take(wanted) {
            let (error, state) = (text(task, "/Status/Err"), text(task, "/Status/State"));
            if !error.is_empty() {
                screen.set(name, &task_error::short(error, MAX_ERROR_CHARS), None);
            } else if rank(text(task, "/DesiredState")) <= end && rank(state) <= end {
                screen.set(name, &format!("{state:<9}"), Some((rank(state), end)));
            }
        }
    }
}

/// Selects the least advanced task for `key`: the lowest desired state, then the lowest observed
/// state. During a start-first update a slot has two tasks, and this selects the new one.
fn put_if_better<'a, K: Ord>(chosen: &mut BTreeMap<K, &'a Value>, key: K, task: &'a Value) {
    let order = |task: &Value| (rank(text(task, "/DesiredState")), rank(text(task, "/Status/State")));
    let (desired, observed) = order(task);
    if desired == 0 || observed == 0 {
        return;
    }
    let slot = chosen.entry(key).or_insert(task);
    if order(slot) > (desired, observed) {
        *slot = task;
    }
}

fn runs(task: &Value) -> bool {
    text(task, "/Status/State") == "running" && rank(text(task, "/DesiredState")) <= RUNNING
}

/// Returns the ids of the tasks that count.
#[cfg(test)]
pub fn chosen<'a>(tally: &'a Tally<'_>) -> Vec<&'a str> {
    tally.lines.iter().map(|(_, task)| text(task, "/ID")).collect()
}
