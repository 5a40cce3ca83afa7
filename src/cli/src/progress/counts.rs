//! Counts of a service's up-to-date tasks. One task is counted per slot, or per node for a
//! global service.

use super::display::{OVERALL_LINE, ProgressDisplay};
use crate::{task_error, units};
use jiff::Timestamp;
use peer_api_types::{Availability, ModeKind, Node, NodeState, Service, Task, TaskState};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// With more tasks than this, only the overall progress is displayed.
const MAX_LINES: usize = 20;
/// Maximum length of a task error, so that it fits on one line of a narrow terminal.
pub const MAX_ERROR_CHARS: usize = 70;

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
    /// The counted task of each slot or node, with the id of its progress line.
    lines: Vec<(String, &'a Task)>,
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
    pub fn new(service: &Service, tasks: &'a [Task], nodes: &[Node]) -> Self {
        let alive: BTreeSet<&str> = nodes
            .iter()
            .filter(|node| !node.is_down())
            .map(|node| node.id.as_str())
            .collect();
        let is_alive = |node: &str| alive.contains(node);
        let slots = |count: Option<u64>| usize::try_from(count.unwrap_or(1)).unwrap_or(usize::MAX);
        match service.spec.mode_kind() {
            Some(ModeKind::Global) => {
                // A drained or ineligible node keeps its last task in the list. That task must not
                // count.
                let is_wanted =
                    |task: &Task| !task.desired_state.is_terminal() || task.peer_restarts_exhausted;
                let mut counts =
                    Self::per_node(tasks, |task| is_alive(&task.node_id) && is_wanted(task));
                // If no node can run the service, there is nothing to wait for.
                if !nodes.is_empty() && !nodes.iter().any(is_schedulable) {
                    counts.desired.get_or_insert(0);
                }
                counts
            }
            Some(ModeKind::GlobalJob) => Self::per_node(tasks, |_| true).into_job(),
            Some(ModeKind::ReplicatedJob) => {
                let total = service
                    .spec
                    .replicated_job()
                    .and_then(|job| job.total_completions);
                Self::per_slot(tasks, slots(total), |_| true).into_job()
            }
            _ => Self::per_slot(tasks, slots(service.spec.replicas()), is_alive),
        }
    }

    /// Converts the counts for a job, which counts completed tasks instead of running tasks.
    fn into_job(self) -> Self {
        let tasks = self.lines.iter().map(|(_, task)| *task);
        let (complete, others): (Vec<_>, Vec<_>) =
            tasks.partition(|task| task.status.state == TaskState::Complete);
        let not_restarted = others
            .into_iter()
            .filter(|task| task.peer_restarts_exhausted);
        let failures = not_restarted.map(|task| task.status.err.as_str()).collect();
        Self {
            running: complete.len(),
            failures,
            is_job: true,
            ..self
        }
    }

    /// Returns an error message if all tasks of a job have finished and at least one failed.
    pub fn job_failure(&self) -> Option<String> {
        let error = self.failures.first()?;
        let finished = self.running + self.failures.len();
        let desired = self.desired.filter(|desired| finished >= *desired)?;
        Some(format!(
            "{} out of {desired} tasks failed permanently: {error}",
            self.failures.len()
        ))
    }

    /// Returns true if the service is a job.
    pub fn is_job(&self) -> bool {
        self.is_job
    }

    /// Counts one task per slot. Ignores tasks on nodes for which `is_alive` returns false.
    fn per_slot(tasks: &'a [Task], replicas: usize, is_alive: impl Fn(&str) -> bool) -> Self {
        let mut slots: BTreeMap<u64, &Task> = BTreeMap::new();
        for task in tasks {
            if task.node_id.is_empty() || is_alive(&task.node_id) {
                keep_least_advanced(&mut slots, task.slot.unwrap_or_default(), task);
            }
        }
        let running = slots.values().filter(|task| is_running(task)).count();
        let lines = slots
            .into_values()
            .zip(1..)
            .map(|(task, n): (_, usize)| (format!("{n}/{replicas}"), task))
            .collect();
        Self {
            lines,
            running,
            desired: Some(replicas),
            failures: Vec::new(),
            is_job: false,
        }
    }

    /// Counts one task per node. The API does not report how many nodes should run the service. The
    /// leader creates all their tasks at once, so the number of tasks is used.
    fn per_node(tasks: &'a [Task], is_counted: impl Fn(&Task) -> bool) -> Self {
        let mut by_node: BTreeMap<&str, &Task> = BTreeMap::new();
        for task in tasks.iter().filter(|task| is_counted(task)) {
            keep_least_advanced(&mut by_node, task.node_id.as_str(), task);
        }
        let desired = Some(by_node.len()).filter(|_| !tasks.is_empty());
        let running = by_node.values().filter(|task| is_running(task)).count();
        let lines = by_node
            .into_iter()
            .map(|(node, task)| (node.chars().take(12).collect(), task))
            .collect();
        Self {
            lines,
            running,
            desired,
            failures: Vec::new(),
            is_job: false,
        }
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
        running
            .map(|(_, task)| units::age(&task.status.timestamp, now).unwrap_or_default())
            .min()
            .unwrap_or_default()
    }

    /// Returns true if the service has not converged and a task reports an error.
    pub fn has_task_error(&self) -> bool {
        self.first_task_error().is_some()
    }

    /// Returns the first task error, prefixed with its line id. Returns `None` once the service has
    /// converged.
    pub fn first_task_error(&self) -> Option<String> {
        let describe_error = |(name, task): &(String, &Task)| match task.status.err.as_str() {
            "" => None,
            error => Some(format!("{name}: {}", shorten(error))),
        };
        if self.converged() {
            None
        } else {
            self.lines.iter().find_map(describe_error)
        }
    }

    /// Returns the advice of the first task that waits for its volume.
    pub fn volume_advice(&self) -> Option<&str> {
        self.lines
            .iter()
            .find_map(|(_, task)| Some(task_error::split_volume_advice(&task.status.err)?.1))
    }

    /// Returns true if a task reports an error or has stopped.
    pub fn has_failure(&self) -> bool {
        self.has_task_error()
            || self
                .lines
                .iter()
                .any(|(_, task)| task.status.state.is_terminal())
    }

    /// Updates the overall line and the task lines of `display`.
    pub fn update_display(&self, display: &mut ProgressDisplay, rollout: RolloutState) {
        let Some(desired) = self.desired else {
            return display.set(OVERALL_LINE, "waiting for new tasks", None);
        };
        if self.is_job {
            display.set(
                "job progress",
                &format!("{} out of {desired} complete", self.running),
                None,
            );
        } else {
            let (prefix, done) = if rollout.rolling_back {
                ("rolling back update: ", "done")
            } else {
                ("", "updated")
            };
            let mut overall = format!("{prefix}{} out of {desired} tasks", self.running);
            if let Some(serving) = rollout.serving {
                // In a start-first update, the old and the new task both run briefly. Do not show
                // more than the desired number.
                let serving = serving.min(u64::try_from(desired).unwrap_or(u64::MAX));
                overall.push_str(&format!(" {done}, {serving} of {desired} serving"));
            }
            display.set(OVERALL_LINE, &overall, None);
        }
        let target_rank = if self.is_job {
            TaskState::Complete.rank()
        } else {
            TaskState::Running.rank()
        };
        if desired > MAX_LINES {
            return;
        }
        for n in self.lines.len() + 1..=desired {
            display.reserve(&format!("{n}/{desired}"));
        }
        for (name, task) in self.lines.iter().take(desired) {
            let (error, state) = (&task.status.err, &task.status.state);
            if !error.is_empty() {
                display.set(name, &shorten(error), None);
            } else if *state == TaskState::Preparing
                && !matches!(task.status.message.as_str(), "" | "preparing")
            {
                // The message has the progress of a fetch from another node.
                display.set(name, &shorten(&task.status.message), None);
            } else if task.desired_state.rank() <= target_rank && state.rank() <= target_rank {
                display.set(
                    name,
                    &format!("{state:<9}"),
                    Some((state.rank(), target_rank)),
                );
            }
        }
    }
}

/// Shortens a task's error. Advice about a volume is omitted, because it gets its own lines.
fn shorten(error: &str) -> String {
    task_error::shorten(
        task_error::split_volume_advice(error).map_or(error, |(cause, _)| cause),
        MAX_ERROR_CHARS,
    )
}

/// Selects the least advanced task for `key`: the lowest desired state, then the lowest observed
/// state. During a start-first update a slot has two tasks, and this selects the new one.
fn keep_least_advanced<'a, K: Ord>(selected: &mut BTreeMap<K, &'a Task>, key: K, task: &'a Task) {
    let is_ignored = |state: &TaskState| {
        matches!(
            state,
            TaskState::Remove | TaskState::Orphaned | TaskState::Other(_)
        )
    };
    if is_ignored(&task.desired_state) || is_ignored(&task.status.state) {
        return;
    }
    // The last attempt of a finished task has the same desired state as its earlier attempts.
    let order = |task: &Task| {
        (
            task.desired_state.rank(),
            !task.peer_restarts_exhausted,
            task.status.state.rank(),
        )
    };
    let slot = selected.entry(key).or_insert(task);
    if order(slot) > order(task) {
        *slot = task;
    }
}

fn is_running(task: &Task) -> bool {
    task.status.state == TaskState::Running && !task.desired_state.is_terminal()
}

fn is_schedulable(node: &Node) -> bool {
    node.status.state == NodeState::Ready
        && !matches!(
            node.spec.availability,
            Availability::Drain | Availability::Pause
        )
}

/// Returns the ids of the counted tasks.
#[cfg(test)]
pub fn counted_task_ids<'a>(counts: &'a TaskCounts<'_>) -> Vec<&'a str> {
    counts
        .lines
        .iter()
        .map(|(_, task)| task.id.as_str())
        .collect()
}
