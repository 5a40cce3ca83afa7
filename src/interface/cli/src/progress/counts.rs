//! The task counts and progress lines that a command shows while it waits for a service.
//!
//! Only tasks with the service's current spec count: one per slot (a replica's position), or one
//! per node for a global service. The counts are only displayed, and never end a wait.

use super::display::{Bar, OVERALL_LINE, ProgressDisplay};
use crate::tasks::error;
use crate::units;
use jiff::Timestamp;
use peer_api_types::{ModeKind, Node, Service, ServiceProgress, Task, TaskState, VerdictState};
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

/// What one progress line stands for.
#[derive(PartialEq, Eq)]
enum Grouping {
    /// A slot. The lines are numbered.
    BySlot,
    /// A node. The lines are named after the nodes' ids.
    ByNode,
}

/// The task that is counted for one slot or node.
struct TaskLine<'a> {
    /// The id of the progress line, such as `2/5`.
    id: String,
    task: &'a Task,
}

/// The progress of a service's tasks at one poll.
pub struct TaskCounts<'a> {
    lines: Vec<TaskLine<'a>>,
    /// Number of tasks that are running or have completed. For a job, only the latter count.
    done: usize,
    /// Desired number of tasks. `None` for a global service until the leader has reported it.
    desired: Option<usize>,
    grouping: Grouping,
    is_job: bool,
}

impl<'a> TaskCounts<'a> {
    /// Counts the tasks of `service`. `tasks` must contain only its up-to-date tasks.
    pub fn new(
        service: &Service,
        progress: &ServiceProgress,
        tasks: &'a [Task],
        nodes: &[Node],
    ) -> Self {
        let alive: BTreeSet<&str> = nodes
            .iter()
            .filter(|node| !node.is_down())
            .map(|node| node.id.as_str())
            .collect();
        let is_alive = |node: &str| alive.contains(node);

        // The number of nodes that need a task of a global service.
        let node_count = progress
            .is_observed
            .then(|| slot_count(Some(progress.desired_tasks)));

        let mut counts = match service.spec.mode_kind() {
            Some(ModeKind::Global) => Self::per_node(tasks, node_count, |task| {
                is_alive(&task.node_id) && is_current_global_task(task)
            }),
            Some(ModeKind::GlobalJob) => Self::per_node(tasks, node_count, |_| true).into_job(),
            Some(ModeKind::ReplicatedJob) => {
                let total = service
                    .spec
                    .replicated_job()
                    .and_then(|job| job.total_completions);
                Self::per_slot(tasks, slot_count(total), |_| true).into_job()
            }
            _ => Self::per_slot(tasks, slot_count(service.spec.replicas()), is_alive),
        };

        // A task that exits successfully and is restarted by its policy is not counted above while
        // it waits for that restart. If the cluster reports that the service has converged, all
        // tasks are done.
        if progress.rollout.state == VerdictState::Converged
            && let Some(desired) = counts.desired
        {
            counts.done = desired;
        }
        counts
    }

    /// Converts the counts for a job, which counts completed tasks instead of running tasks.
    fn into_job(self) -> Self {
        let completed = self
            .tasks()
            .filter(|task| task.status.state == TaskState::Complete)
            .count();

        Self {
            done: completed,
            is_job: true,
            ..self
        }
    }

    /// Returns the counted tasks.
    fn tasks(&self) -> impl Iterator<Item = &'a Task> {
        self.lines.iter().map(|line| line.task)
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

        let done = slots.values().filter(|task| is_up(task)).count();
        let lines = slots
            .into_values()
            .zip(1..)
            .map(|(task, number): (_, usize)| TaskLine {
                id: format!("{number}/{replicas}"),
                task,
            })
            .collect();

        Self {
            lines,
            done,
            desired: Some(replicas),
            grouping: Grouping::BySlot,
            is_job: false,
        }
    }

    /// Counts one task per node.
    fn per_node(
        tasks: &'a [Task],
        desired: Option<usize>,
        is_counted: impl Fn(&Task) -> bool,
    ) -> Self {
        let mut by_node: BTreeMap<&str, &Task> = BTreeMap::new();
        for task in tasks.iter().filter(|task| is_counted(task)) {
            keep_least_advanced(&mut by_node, task.node_id.as_str(), task);
        }

        let done = by_node.values().filter(|task| is_up(task)).count();
        let lines = by_node
            .into_iter()
            .map(|(node, task)| TaskLine {
                id: node.chars().take(12).collect(),
                task,
            })
            .collect();

        Self {
            lines,
            done,
            desired,
            grouping: Grouping::ByNode,
            is_job: false,
        }
    }

    /// Returns true if all desired tasks are running or have completed.
    pub fn are_all_up(&self) -> bool {
        self.desired.is_some_and(|desired| self.done >= desired)
    }

    /// Returns how long the most recently started task has been running, if any is.
    pub fn min_uptime(&self, now: Timestamp) -> Option<Duration> {
        self.tasks()
            .filter(|task| is_running(task))
            .map(|task| units::age(&task.status.timestamp, now).unwrap_or_default())
            .min()
    }

    /// Returns true if not all tasks are up, and a task reports an error.
    pub fn has_task_error(&self) -> bool {
        self.first_task_error().is_some()
    }

    /// Returns the first task error, prefixed with its line id. Returns `None` once all tasks
    /// are up.
    pub fn first_task_error(&self) -> Option<String> {
        if self.are_all_up() {
            return None;
        }

        let line = self
            .lines
            .iter()
            .find(|line| !line.task.status.err.is_empty())?;
        Some(format!("{}: {}", line.id, shorten(&line.task.status.err)))
    }

    /// Returns the whole text of the first task error.
    pub fn full_task_error(&self) -> Option<&str> {
        let mut errors = self.tasks().map(|task| task.status.err.as_str());
        errors.find(|error| !error.is_empty())
    }

    /// Returns the advice of the first task that waits for its volume.
    pub fn volume_advice(&self) -> Option<&str> {
        self.tasks()
            .find_map(|task| error::split_volume_advice(&task.status.err))
            .map(|(_cause, advice)| advice)
    }

    /// Returns true if a task reports an error or has stopped without completing.
    pub fn has_failure(&self) -> bool {
        let has_stopped = |task: &Task| task.status.state.is_terminal() && !has_completed(task);
        self.has_task_error() || self.tasks().any(has_stopped)
    }

    /// Returns true if a task has exited successfully, and its restart policy starts it again.
    pub fn has_repeated_success(&self) -> bool {
        self.tasks()
            .any(|task| task.status.state == TaskState::Complete && !has_completed(task))
    }

    /// Updates the overall line and the task lines of `display`.
    pub fn update_display(&self, display: &mut ProgressDisplay, rollout: RolloutState) {
        let Some(desired) = self.desired else {
            display.set(OVERALL_LINE, "waiting for new tasks");
            return;
        };

        if self.is_job {
            let text = format!("{} out of {desired} complete", self.done);
            display.set("job progress", &text);
        } else {
            display.set(OVERALL_LINE, &self.overall_text(desired, rollout));
        }

        if desired > MAX_LINES {
            return;
        }

        // The tasks that do not exist yet get empty lines.
        if self.grouping == Grouping::BySlot {
            for number in self.lines.len() + 1..=desired {
                display.reserve(&format!("{number}/{desired}"));
            }
        }

        let goal = if self.is_job {
            TaskState::Complete
        } else {
            TaskState::Running
        };
        for line in self.lines.iter().take(desired) {
            line.update_display(display, &goal);
        }
    }

    fn overall_text(&self, desired: usize, rollout: RolloutState) -> String {
        let (prefix, verb) = if rollout.rolling_back {
            ("rolling back update: ", "done")
        } else {
            ("", "updated")
        };
        let mut text = format!("{prefix}{} out of {desired} tasks", self.done.min(desired));

        if let Some(serving) = rollout.serving {
            // In a start-first update, the old and the new task both run briefly. Do not show more
            // than the desired number.
            let serving = serving.min(u64::try_from(desired).unwrap_or(u64::MAX));
            text.push_str(&format!(" {verb}, {serving} of {desired} serving"));
        }

        text
    }
}

impl TaskLine<'_> {
    /// Shows the task's error, or else its progress towards the state `goal`.
    fn update_display(&self, display: &mut ProgressDisplay, goal: &TaskState) {
        let status = &self.task.status;
        let state = &status.state;
        if !status.err.is_empty() {
            display.set(&self.id, &shorten(&status.err));
            return;
        }

        // The message has the progress of a fetch from another node.
        let has_details = !matches!(status.message.as_str(), "" | "preparing");
        if *state == TaskState::Preparing && has_details {
            display.set(&self.id, &shorten(&status.message));
            return;
        }

        if has_completed(self.task) && *goal == TaskState::Running {
            display.set(&self.id, state.as_str());
            return;
        }

        // The line of a task that is stopping or has stopped keeps its last text.
        if self.task.desired_state.rank() <= goal.rank() && state.rank() <= goal.rank() {
            let bar = Bar {
                done: state.rank(),
                total: goal.rank(),
            };
            display.set_with_bar(&self.id, &format!("{state:<9}"), bar);
        }
    }
}

/// Returns a node that is down, but still has one of the replicas of `service`. The leader keeps
/// such a task if it cannot run elsewhere, so the service waits for that node.
pub fn awaited_node<'n>(service: &Service, tasks: &[Task], nodes: &'n [Node]) -> Option<&'n Node> {
    // A global service needs no task on a node that is down, and a job reports a lost task.
    if let Some(ModeKind::Global | ModeKind::GlobalJob | ModeKind::ReplicatedJob) =
        service.spec.mode_kind()
    {
        return None;
    }

    nodes.iter().filter(|node| node.is_down()).find(|node| {
        tasks
            .iter()
            .any(|task| task.node_id == node.id && !task.desired_state.is_terminal())
    })
}

/// Returns the number of slots that a spec's replica count stands for. The default is one.
fn slot_count(replicas: Option<u64>) -> usize {
    usize::try_from(replicas.unwrap_or(1)).unwrap_or(usize::MAX)
}

/// Returns true if a task of a global service should run, or has ended and is not restarted. A
/// drained or ineligible node keeps its last task in the list, and that task must not count.
fn is_current_global_task(task: &Task) -> bool {
    !task.desired_state.is_terminal() || task.peer_restarts_exhausted
}

/// Shortens a task's error. Advice about a volume is omitted, because it gets its own lines.
fn shorten(error: &str) -> String {
    let cause = error::split_volume_advice(error).map_or(error, |(cause, _)| cause);
    error::shorten(cause, MAX_ERROR_CHARS)
}

/// Selects the least advanced task for `key`: the lowest desired state, then the lowest observed
/// state. During a start-first update a slot has two tasks, and this selects the new one.
fn keep_least_advanced<'a, K: Ord>(selected: &mut BTreeMap<K, &'a Task>, key: K, task: &'a Task) {
    if is_ignored(&task.desired_state) || is_ignored(&task.status.state) {
        return;
    }

    let current = selected.entry(key).or_insert(task);
    if advancement(task) < advancement(current) {
        *current = task;
    }
}

/// Returns true for the states of tasks that never count.
fn is_ignored(state: &TaskState) -> bool {
    matches!(
        state,
        TaskState::Remove | TaskState::Orphaned | TaskState::Other(_)
    )
}

/// How far a task has advanced. The fields are compared in this order.
#[derive(PartialEq, PartialOrd)]
struct Advancement {
    desired_rank: u64,
    /// The API lists each restart of a task, or *attempt*, as a task of its own. Once the restarts
    /// are exhausted, all have the same desired state. This field sorts the last attempt first.
    is_not_last_attempt: bool,
    observed_rank: u64,
}

fn advancement(task: &Task) -> Advancement {
    Advancement {
        desired_rank: task.desired_state.rank(),
        is_not_last_attempt: !task.peer_restarts_exhausted,
        observed_rank: task.status.state.rank(),
    }
}

/// Returns true if the task runs, or has completed and is not restarted.
fn is_up(task: &Task) -> bool {
    is_running(task) || has_completed(task)
}

/// Returns true if the task has exited with code 0 and is not restarted.
fn has_completed(task: &Task) -> bool {
    // `peer_restarts_exhausted` means that the restart policy allows no further attempt.
    task.status.state == TaskState::Complete && task.peer_restarts_exhausted
}

fn is_running(task: &Task) -> bool {
    task.status.state == TaskState::Running && !task.desired_state.is_terminal()
}

/// Returns the ids of the counted tasks.
#[cfg(test)]
pub fn counted_task_ids<'a>(counts: &'a TaskCounts<'_>) -> Vec<&'a str> {
    counts.tasks().map(|task| task.id.as_str()).collect()
}
