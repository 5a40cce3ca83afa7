//! The leader's decisions about backups, as a function of the records and the time.
//!
//! An operation, such as a backup, starts only once the choice of its agent is committed. A new
//! leader therefore needs no other state, and never repeats a scheduled backup. If several
//! scheduled times were missed, one late backup replaces them all.
//!
//! A post-command becomes an operation of its own if the backup ends without it.

mod schedules;

pub use schedules::due_at;

use super::editor::{CHECK_INTERVAL, WorkEditor};
use crate::features::backup_policies::{ScheduledBackup, scheduled_backups};
use crate::state::cluster::{Changes, ClusterState};
use peer_api_types::ConditionKind;
use peer_model::backups::{Assignment, Job, OperationOutcome, Retention};
use peer_model::ids::NodeId;
use peer_model::limits::POST_COMMAND_TIMEOUT;
use peer_model::tasks::TaskPhase;
use peer_model::time::WallTime;
use schedules::track_schedules;
use std::time::Duration;

/// How long after an operation's timeout the leader waits for the agent's own report.
const REPORT_MARGIN: Duration = POST_COMMAND_TIMEOUT.saturating_mul(3);

/// Returns the leader's next entry, which may be empty. It either updates the schedules, which the
/// due times depend on, or advances one repository. The log must have no uncommitted entry.
pub fn plan(cluster: &ClusterState, now: WallTime) -> Changes {
    let backups = scheduled_backups(cluster);

    let changes = track_schedules(&backups, &cluster.store, now);
    if !changes.is_empty() {
        return changes;
    }

    for repository in cluster.store.repositories() {
        let mut planner = Planner {
            cluster,
            now,
            backups: backups
                .iter()
                .filter(|backup| backup.repository == repository.name)
                .collect(),
            editor: WorkEditor::new(&repository.name, cluster, now),
        };
        planner.run();

        let changes = planner.editor.into_changes();
        if !changes.is_empty() {
            return changes;
        }
    }

    Changes::new()
}

/// A node's rank as the agent of an operation. The lowest value is selected, and the fields are
/// compared in order.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct AgentRank {
    lacks_restic: bool,
    lacks_data: bool,
    is_not_leader: bool,
}

/// Plans the next step of one repository.
struct Planner<'a> {
    cluster: &'a ClusterState,
    now: WallTime,
    /// The scheduled backups into this repository.
    backups: Vec<&'a ScheduledBackup<'a>>,
    editor: WorkEditor<'a>,
}

impl<'a> Planner<'a> {
    /// Fails the running operation if it was interrupted. Without a running one, starts the next.
    fn run(&mut self) {
        if let Some((operation, assignment)) = self.editor.work.running() {
            if let Some(reason) = self.interruption(&operation.job, assignment) {
                // It is unknown whether the agent ran the post-command, so request it.
                let outcome = OperationOutcome {
                    error: Some(reason),
                    needs_post_command: true,
                    ..OperationOutcome::default()
                };
                self.editor.finish(operation.id, outcome);
            }
            return;
        }

        if self.next_waiting().is_none() {
            self.add_due_operation();
        }
        if let Some((id, job)) = self.next_waiting()
            && let Some(assignment) = self.select_agent(job)
        {
            self.editor.assign(id, assignment);
        }
    }

    /// Returns why the agent of a running operation will not report its outcome, or `None` if it
    /// still may.
    fn interruption(&self, job: &Job, assignment: Assignment) -> Option<String> {
        let cluster = self.cluster;
        let node = assignment.node;
        let description = cluster.store.description(node);

        let event = if !cluster.is_full_member(node) {
            "is no longer a full node"
        } else if !cluster.members.is_reachable(node) {
            "stopped or became unreachable"
        } else if description.is_none_or(|node| node.boot_id != assignment.boot_id) {
            "restarted"
        } else if self.now.since(assignment.started) > job.timeout() + REPORT_MARGIN {
            "reported no result in time"
        } else {
            return None;
        };

        let hostname = cluster.store.hostname(node);
        Some(format!(
            "it was interrupted: the agent on {hostname} {event}"
        ))
    }

    /// Returns the oldest waiting operation that can start. Post-commands come first, because an
    /// application may be locked until then.
    fn next_waiting(&self) -> Option<(u64, &Job)> {
        let waiting = self.editor.work.unfinished();
        let next = waiting
            .filter(|operation| self.can_start(&operation.job))
            .min_by_key(|operation| !matches!(operation.job, Job::PostCommand(_)))?;
        Some((next.id, &next.job))
    }

    /// Returns false for a post-command that waits for a task of its service.
    fn can_start(&self, job: &Job) -> bool {
        let store = &self.cluster.store;
        let Job::PostCommand(backup) = job else {
            return true;
        };

        // If the volume or the service is gone, there is no task to wait for.
        let Some(node) = self.node_with_data(job) else {
            return true;
        };
        let Some(service) = backup.service.and_then(|id| store.service(id)) else {
            return true;
        };
        if !self.cluster.members.is_alive(node) {
            return false;
        }

        store
            .tasks_of(service.id)
            .filter(|task| task.node == Some(node) && task.desired.is_live())
            .filter_map(|task| store.status_of(task))
            .any(|status| status.phase == TaskPhase::Running)
    }

    /// Adds the backup or the check that has been due for the longest time.
    fn add_due_operation(&mut self) {
        // Checks are planned at most one interval ahead, so a much later time is from a clock that
        // was ahead.
        let next_check = &mut self.editor.work.next_check;
        if next_check.since(self.now) > CHECK_INTERVAL * 2 {
            *next_check = self.now;
        }
        let next_check = *next_check;

        let store = &self.cluster.store;
        let first = self
            .backups
            .iter()
            .filter_map(|backup| Some((due_at(backup, store)?, *backup)))
            .min_by_key(|(due, _)| *due);

        let is_scheduled = true;
        // The earliest backup starts if it is due, unless the repository's check was due before it.
        if let Some((due, backup)) = first
            && due <= self.now.min(next_check)
        {
            self.count_attempt(backup);
            self.editor
                .add(Job::Backup(Box::new(backup.job.clone())), is_scheduled);
        } else if next_check <= self.now {
            // Prune only if some backup expires snapshots. Otherwise the storage may be
            // append-only.
            let prune = self
                .backups
                .iter()
                .any(|backup| backup.job.keep != Retention::ALL);
            self.editor.add(
                Job::Check {
                    prune,
                    read_data: false,
                },
                is_scheduled,
            );
        }
    }

    /// Advances the schedule of each target of a backup that starts now.
    fn count_attempt(&mut self, backup: &'a ScheduledBackup<'a>) {
        for target in &backup.job.targets {
            let status = self.editor.status(target);
            let Some(state) = status.and_then(|status| status.schedule.as_mut()) else {
                continue;
            };

            // If no new instant has passed, the backup is due only as a retry.
            let instant = backup.schedule.next_after(state.attempted_until);
            let is_retry = instant.is_none_or(|instant| instant > self.now);
            state.retries = if is_retry {
                state.retries.saturating_add(1)
            } else {
                0
            };
            state.retry_at = None;
            state.attempted_until = state.attempted_until.max(self.now);
        }
    }

    /// Selects a full node with restic: preferably the one with the data, and then the leader. If
    /// no node has restic, the failure of the operation reports that.
    fn select_agent(&self, job: &Job) -> Option<Assignment> {
        let cluster = self.cluster;
        let with_data = self.node_with_data(job);

        let selected = cluster
            .full_nodes()
            .into_iter()
            .filter(|node| cluster.members.is_alive(*node))
            .filter_map(|node| cluster.store.description(node))
            .min_by_key(|node| {
                let mut problems = node.problems.iter();
                let lacks_restic =
                    problems.any(|problem| problem.kind == ConditionKind::ResticMissing);
                AgentRank {
                    lacks_restic,
                    lacks_data: Some(node.id) != with_data,
                    is_not_leader: node.id != cluster.me(),
                }
            })?;

        Some(Assignment {
            node: selected.id,
            boot_id: selected.boot_id,
            started: self.now,
        })
    }

    fn node_with_data(&self, job: &Job) -> Option<NodeId> {
        let volume = job.targets().first()?.volume()?;
        Some(self.cluster.store.volume(volume)?.node)
    }
}
