//! The check that a drain can finish, and the wait for it.
//!
//! The agent predicts the drain's effect on each task that is left, in a *plan*.

use crate::client::{ApiResult, Client, POLL_INTERVAL, node_path};
use crate::console::Console;
use crate::error::CliError;
use crate::ssh::printable_line;
use peer_api_types::{
    Availability, ClusterStatus, ConditionKind, DrainEffect, DrainedTasks, Node, Service,
    ServiceState, Severity, Subject,
};
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

/// How long an obstacle may last, so that a short fault of another node does not end the wait.
const OBSTACLE_GRACE: Duration = Duration::from_secs(10);

/// How long the replacements must keep running. It is the default monitoring time of an update.
const STABLE_FOR: Duration = Duration::from_secs(5);

/// Returns the plan for the node with this id or hostname.
pub async fn plan(node: &str, client: &Client) -> ApiResult<Vec<DrainedTasks>> {
    client
        .get(&format!("/peer{}/drain-plan", node_path(node)))
        .await
}

/// Returns the services whose tasks may have left a drained node. A repeated wait includes them,
/// because an earlier one may have failed while their replacements did not run.
///
/// These are all services, because a replacement that keeps failing pushes the node's old task out
/// of the history.
pub async fn already_moved(client: &Client) -> ApiResult<Vec<DrainedTasks>> {
    let services: Vec<Service> = client.get("/services").await?;
    Ok(Vec::from_iter(services.iter().map(|service| {
        DrainedTasks {
            service: service.name().to_owned(),
            effect: DrainEffect::Moves,
            ..DrainedTasks::default()
        }
    })))
}

/// Fails if a task would stay on the node `name`, or would never run again. With `moves_volumes`, a
/// volume is no obstacle.
pub fn check_can_finish(
    name: &str,
    plan: &[DrainedTasks],
    moves_volumes: bool,
) -> Result<(), CliError> {
    let is_obstacle = |tasks: &&DrainedTasks| match tasks.effect {
        DrainEffect::HasStandby | DrainEffect::HasVolume => !moves_volumes,
        _ => tasks.effect.blocks_drain() || tasks.stop_permanently(),
    };
    let obstacles = Vec::from_iter(plan.iter().filter(is_obstacle));
    if obstacles.is_empty() {
        return Ok(());
    }

    let mut message = format!("the drain of {name} cannot finish");
    for DrainedTasks {
        service, reason, ..
    } in &obstacles
    {
        message.push_str(&format!("\n  {service}: {}", printable_line(reason)));
    }

    let ending = obstacles.iter().find(|it| it.effect == DrainEffect::Stops);
    let hint = if let Some(DrainedTasks { service, .. }) = ending {
        format!(
            "wait until {service} has ended, or let it move: set `restart: on-failure` in its file, \
             or run: peer service update --restart-condition on-failure {service}"
        )
    } else if obstacles.iter().all(|tasks| !tasks.volumes.is_empty()) {
        format!(
            "move the volumes too: peer node update --availability drain --move-volumes --wait {name}"
        )
    } else {
        "make another node suitable for these services, or scale them down with: peer service scale SERVICE=N".to_owned()
    };
    Err(CliError::new(message).hint(hint))
}

/// When a wait for a drain ends.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Goal {
    /// No task is left.
    Empty,
    /// Only the tasks that cannot move are left.
    Settled,
}

/// A drain that has begun.
pub struct Drain<'a> {
    pub id: &'a str,
    pub name: &'a str,
    /// The plan from before the drain.
    pub plan: &'a [DrainedTasks],
    pub goal: Goal,
    pub timeout: Option<Duration>,
}

impl Drain<'_> {
    /// Waits until the tasks have left the node and their replacements run. Returns the version
    /// that the node had just before the last check. A failure does not undo the drain.
    pub async fn wait(&self, client: &Client, console: &mut Console) -> Result<u64, CliError> {
        let started = Instant::now();
        let mut last_progress = String::new();
        let mut last_change = started;
        let mut last_unfinished = started;

        loop {
            let node = self.check_still_drained(client).await?;
            let mut left = plan(self.id, client).await?;
            if self.goal == Goal::Settled {
                left.retain(|tasks| !tasks.effect.blocks_drain());
            }

            let Some(progress) = self.describe_progress(&left, client).await? else {
                if self.moved_services().is_empty() || last_unfinished.elapsed() >= STABLE_FOR {
                    return Ok(node.version.index);
                }
                tokio::time::sleep(POLL_INTERVAL).await;
                continue;
            };

            last_unfinished = Instant::now();
            if progress != last_progress {
                console.note(&format!("{}: {progress}", self.name));
                last_progress = progress;
                last_change = Instant::now();
            }

            if last_change.elapsed() >= OBSTACLE_GRACE {
                check_can_finish(self.name, &left, false)?;
                self.check_conditions(&client.get("/peer/status").await?)?;
            }
            if self
                .timeout
                .is_some_and(|timeout| started.elapsed() >= timeout)
            {
                return Err(CliError::new(format!(
                    "timed out: {}: {last_progress}",
                    self.name
                )));
            }

            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns the node, or fails if another client has ended the drain.
    async fn check_still_drained(&self, client: &Client) -> Result<Node, CliError> {
        let node: Node = client.get(&node_path(self.id)).await?;
        if node.spec.availability == Availability::Drain {
            return Ok(node);
        }

        let message = format!(
            "the availability of {} was changed to {} during the drain",
            self.name,
            node.spec.availability.as_str()
        );
        Err(CliError::new(message).hint("to drain it again, repeat the command"))
    }

    /// Returns what the drain waits for, or `None` once it has finished.
    async fn describe_progress(
        &self,
        left: &[DrainedTasks],
        client: &Client,
    ) -> ApiResult<Option<String>> {
        if !left.is_empty() {
            let count: u32 = left.iter().map(|tasks| tasks.tasks).sum();
            let noun = if count == 1 { "task" } else { "tasks" };
            let jobs = left
                .iter()
                .filter(|tasks| tasks.effect == DrainEffect::Finishes);
            let jobs =
                String::from_iter(jobs.map(|job| format!("; {} must end first", job.service)));
            return Ok(Some(format!("draining, {count} {noun} remaining{jobs}")));
        }

        let moved = self.moved_services();
        if moved.is_empty() {
            return Ok(None);
        }

        let services: Vec<Service> = client.get("/services?status=true").await?;
        let short = services
            .iter()
            .find(|service| moved.contains(service.name()) && lacks_replicas(service));
        Ok(short.map(|service| format!("waiting for the new tasks of {}", service.name())))
    }

    fn moved_services(&self) -> BTreeSet<&str> {
        let moved = self.plan.iter().filter(|tasks| match tasks.effect {
            DrainEffect::Moves | DrainEffect::Restarts => true,
            DrainEffect::HasStandby | DrainEffect::HasVolume => self.goal == Goal::Empty,
            _ => false,
        });
        moved.map(|tasks| tasks.service.as_str()).collect()
    }

    /// Fails if the cluster reports an error that keeps the drain from finishing.
    fn check_conditions(&self, status: &ClusterStatus) -> Result<(), CliError> {
        let moved = self.moved_services();

        for condition in &status.conditions {
            let is_obstacle = match condition.kind {
                ConditionKind::QuorumLost => true,
                // Tasks that cannot move cause this condition too.
                ConditionKind::DrainStuck => {
                    self.goal == Goal::Empty && condition.subject == Subject::node(self.name)
                }
                ConditionKind::CrashLoop | ConditionKind::ReplicasMissing => {
                    moved.contains(condition.subject.name.as_str())
                }
                _ => false,
            };

            if is_obstacle && condition.severity == Severity::Error {
                let name = self.name;
                return Err(CliError::new(format!(
                    "the drain of {name} has not finished: {condition}"
                )));
            }
        }
        Ok(())
    }
}

/// Returns true if fewer tasks of a service run than should. The service must have its status.
fn lacks_replicas(service: &Service) -> bool {
    if service.job_status.is_some() || service.peer_state == Some(ServiceState::Completed) {
        return false;
    }

    let status = service.service_status.as_ref();
    status.is_some_and(|status| status.running_tasks < status.desired_tasks)
}

/// Adds the hint for a node that stays drained, after the error's own.
pub fn with_drained_hint(error: CliError, name: &str) -> CliError {
    let own = error.hint_text().map(|hint| format!("{hint}\n"));
    error.hint(format!(
        "{}if the node is still drained, reactivate it with: peer node update --availability active {name}",
        own.unwrap_or_default()
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn service_without_running_tasks_lacks_replicas_unless_it_has_completed() {
        for (state, expected) in [
            (ServiceState::Unavailable, true),
            (ServiceState::Failed, true),
            (ServiceState::UpdatePaused, true),
            (ServiceState::Completed, false),
        ] {
            let counts = json!({"RunningTasks": 0, "DesiredTasks": 1});
            let service = Service {
                peer_state: Some(state),
                service_status: serde_json::from_value(counts).unwrap(),
                ..Service::default()
            };

            assert_eq!(
                lacks_replicas(&service),
                expected,
                "{:?}",
                service.peer_state
            );
        }
    }
}
