//! Docker's `Task` objects.
//!
//! A node restarts a crashed task locally, so one task can have several attempts. Docker has no
//! attempts. Each past attempt is therefore reported as a separate task with a derived id, and
//! `service ps` lists it below the current one.

mod status;

use super::networks::NetworkIndex;
use super::raw_object::RawObject;
use super::{job_iteration, spec, version};
use peer_api_types::{Task, TaskState};
use peer_core::view::TaskView;
use peer_model::ids::{ServiceId, TaskId};
use peer_model::record::RevisionId;
use peer_model::tasks::{PastAttempt, Slot, TaskPhase};
use peer_model::time::WallTime;
use peer_operations::attempts::past_id;
use status::row_status;
use std::collections::BTreeMap;

/// One row of `service ps`.
#[derive(Debug, Clone)]
pub struct TaskRow<'a> {
    /// The task's id, or a derived id for a past attempt.
    pub id: TaskId,
    /// The task that this row belongs to.
    pub view: &'a TaskView,
    created: WallTime,
    attempt: Attempt<'a>,
}

#[derive(Debug, Clone, Copy)]
enum Attempt<'a> {
    Current,
    Past(&'a PastAttempt),
}

/// Returns the current attempt followed by the past attempts, newest first.
///
/// An attempt's creation time is the end time of the previous attempt. The times strictly increase
/// even if a clock went backwards, because clients sort a slot's rows by them.
pub fn rows(view: &TaskView) -> Vec<TaskRow<'_>> {
    let past = view
        .status
        .as_ref()
        .map_or(&[] as &[PastAttempt], |status| &status.past_attempts);

    let mut created = view.task.created;
    let mut rows = Vec::with_capacity(past.len() + 1);
    for attempt in past {
        let id = past_id(view.task.id, attempt.attempt);
        rows.push(TaskRow {
            id,
            view,
            created,
            attempt: Attempt::Past(attempt),
        });
        // For a past attempt, `since` is the time when it ended.
        created = attempt.since.max(WallTime(created.0.saturating_add(1)));
    }

    rows.push(TaskRow {
        id: view.task.id,
        view,
        created,
        attempt: Attempt::Current,
    });

    rows.reverse();
    rows
}

impl TaskRow<'_> {
    /// Returns the number of this row's attempt.
    pub fn attempt_number(&self) -> u32 {
        match self.attempt {
            Attempt::Current => self.view.status.as_ref().map_or(0, |status| status.attempt),
            Attempt::Past(past) => past.attempt,
        }
    }

    /// Returns the id of this row's container, if it was created.
    pub fn container_id(&self) -> Option<&str> {
        match self.attempt {
            Attempt::Current => self.view.status.as_ref()?.container_id.as_deref(),
            Attempt::Past(past) => past.container_id.as_deref(),
        }
    }

    /// Returns Docker's `DesiredState` for this row. It is what Swarm would show, which can differ
    /// from the task's record.
    ///
    /// Swarm shuts down a task that has ended, unless it is the completed task of a job. In peer's
    /// record, such a task stays *live* (desired to run), so that no other task replaces it.
    pub fn desired(&self) -> &'static TaskState {
        let TaskView { task, status, .. } = self.view;
        // This is `None` while the task is running or may still restart.
        let final_phase = status
            .as_ref()
            .filter(|status| task.is_finished(Some(status)))
            .map(|status| status.phase);

        match (self.attempt, final_phase) {
            // A later attempt has replaced this one.
            (Attempt::Past(_), _) => &TaskState::Shutdown,
            // The task's node is down or removed, and the restart policy allows no replacement.
            _ if self.view.is_lost => &TaskState::Shutdown,
            // A job's task has succeeded. This takes precedence over the stored desired state.
            (_, Some(TaskPhase::Complete)) if is_job_task(self.view) => &TaskState::Complete,
            // The leader has stopped or removed the task.
            _ if !task.desired.is_live() => task.desired.to_api(),
            // Swarm gives a job's task the desired state `Complete` from the start.
            (_, None) if is_job_task(self.view) => &TaskState::Complete,
            // The task has ended permanently, although its record is still live.
            (_, Some(_)) => &TaskState::Shutdown,
            (_, None) => task.desired.to_api(),
        }
    }

    /// Returns Swarm's task name: `web.1.<id>`. For a global service, the node id replaces the slot
    /// number.
    pub fn name(&self) -> String {
        match self.view.task.slot {
            Slot::Replica(slot) => format!("{}.{slot}.{}", self.view.service_name, self.id),
            Slot::Node(node) => format!("{}.{node}.{}", self.view.service_name, self.id),
        }
    }
}

fn is_job_task(view: &TaskView) -> bool {
    view.spec.as_ref().is_some_and(|spec| spec.mode.is_job())
}

/// Cache of rendered task templates by revision. Thousands of tasks share a few templates.
#[derive(Default)]
pub struct TemplateCache(BTreeMap<(ServiceId, RevisionId), RawObject>);

impl TemplateCache {
    fn get(&mut self, view: &TaskView) -> RawObject {
        let image = view
            .spec
            .as_ref()
            .map_or("", |spec| &spec.task.container.image);
        let key = (view.task.service, view.task.revision);

        self.0
            .entry(key)
            .or_insert_with(|| spec::task_template(view.spec_json.as_deref(), image))
            .clone()
    }
}

/// Renders one row as a Docker task.
pub fn task(
    row: &TaskRow<'_>,
    templates: &mut TemplateCache,
    networks: &mut NetworkIndex<'_>,
) -> Task<RawObject> {
    let task = &row.view.task;

    let (since, status) = row_status(row);
    let reported = row.view.status.as_ref();

    // The addresses belong to the current attempt. Clients must not find one address twice.
    let is_current = matches!(row.attempt, Attempt::Current);
    let networks_attachments = if is_current {
        let spec = row.view.spec.as_ref();
        let references: &[_] = spec.map_or(&[], |spec| &spec.task.container.networks);
        networks.attachments(&task.addresses, references)
    } else {
        Vec::new()
    };

    Task {
        id: row.id.to_string(),
        version: version(row.view.index),
        created_at: row.created.rfc3339(),
        updated_at: since.max(task.updated).rfc3339(),
        spec: templates.get(row.view),
        // This is the id that clients see. `task.service` is the internal one.
        service_id: row.view.service_id.to_string(),
        slot: match task.slot {
            Slot::Replica(slot) => Some(slot.into()),
            Slot::Node(_) => None,
        },
        node_id: task.node.map(|node| node.to_string()).unwrap_or_default(),
        status,
        desired_state: row.desired().clone(),
        networks_attachments,
        job_iteration: is_job_task(row.view).then(|| job_iteration(task.revision, task.run)),
        peer_restarts_exhausted: is_current
            && (row.view.is_lost || reported.is_some_and(|status| status.will_not_restart)),
        // True if the task's own node created it while there was no leader.
        peer_provisional: task.is_provisional,
        ..Task::default()
    }
}

#[cfg(test)]
mod tests {
    use super::super::super::tests::views;
    use super::*;
    use peer_model::tasks::DesiredState;
    use serde_json::{Value, json};

    fn rendered(view: &TaskView) -> Vec<Value> {
        let mut templates = TemplateCache::default();
        let networks = [views::ingress()];
        rows(view)
            .iter()
            .map(|row| json!(task(row, &mut templates, &mut NetworkIndex::new(&networks))))
            .collect()
    }

    #[test]
    fn running_task_matches_recorded_swarm_response() {
        let service = views::service("greeters", 1);
        let view = views::task(&service, 1, 9, views::node_id(5));
        let [task] = rendered(&view).try_into().unwrap();
        assert_eq!(task["ID"], view.task.id.to_string());
        assert_eq!(task["ServiceID"], service.service.public_id().to_string());
        assert_eq!(task["Slot"], 1);
        assert_eq!(task["NodeID"], views::node_id(5).to_string());
        assert_eq!(task["DesiredState"], "running");
        assert_eq!(task["Spec"]["ContainerSpec"]["Image"], "greeter:1");
        assert_eq!(task["Status"]["State"], "running");
        assert_eq!(
            task["Status"]["ContainerStatus"],
            json!({ "ContainerID": "76ef44724c03", "PID": 16905, "ExitCode": 0 })
        );
        assert_eq!(task["Status"]["PortStatus"], json!({}));
        assert_eq!(task["Labels"], json!({}));
    }

    #[test]
    fn past_attempts_become_rows_below_the_task() {
        let service = views::service("web", 1);
        let mut view = views::task(&service, 1, 9, views::node_id(1));
        let status = view.status.as_mut().unwrap();
        let failed = |attempt, since| PastAttempt {
            attempt,
            phase: TaskPhase::Failed,
            since: WallTime(since),
            error: "task: non-zero exit (3)".to_owned(),
            exit_code: Some(3),
            container_id: None,
            end_reason: Default::default(),
        };
        // The clock went backwards, so the second attempt appears to end before the first.
        status.past_attempts = vec![
            failed(0, view.task.created.0 + 500),
            failed(1, view.task.created.0 - 500),
        ];
        status.attempt = 2;
        view.task
            .addresses
            .insert(views::ingress().object.id, [10, 200, 0, 9].into());
        let rows = rendered(&view);
        assert_eq!(rows.len(), 3);
        assert_eq!(rows[0]["ID"], view.task.id.to_string());
        assert_eq!(rows[0]["Status"]["State"], "running");
        assert_eq!(
            rows[0]["NetworksAttachments"][0]["Addresses"],
            json!(["10.200.0.9/24"])
        );
        for row in &rows[1..] {
            assert_eq!(row.get("NetworksAttachments"), None);
            assert_eq!(
                (&row["DesiredState"], &row["Status"]["State"]),
                (&json!("shutdown"), &json!("failed"))
            );
            assert_eq!(row["Status"]["Err"], "task: non-zero exit (3)");
            assert_eq!(
                (&row["Slot"], &row["Status"]["ContainerStatus"]["ExitCode"]),
                (&json!(1), &json!(3))
            );
        }
        let created: Vec<&str> = rows
            .iter()
            .map(|row| row["CreatedAt"].as_str().unwrap())
            .collect();
        assert!(
            created.is_sorted_by(|newer, older| newer > older),
            "{created:?}"
        );
        let ids: std::collections::BTreeSet<_> =
            rows.iter().map(|row| row["ID"].as_str().unwrap()).collect();
        assert_eq!(ids.len(), 3);
    }

    #[test]
    fn finished_task_has_desired_state_shutdown() {
        let mut view = views::task(&views::service("once", 1), 1, 9, views::node_id(1));
        view.status.as_mut().unwrap().phase = TaskPhase::Complete;
        assert_eq!(
            rendered(&view)[0]["DesiredState"],
            "running",
            "the task waits for its restart"
        );
        view.status.as_mut().unwrap().will_not_restart = true;
        assert_eq!(rendered(&view)[0]["DesiredState"], "shutdown");
    }

    #[test]
    fn lost_task_is_shown_as_failed() {
        let mut view = views::task(&views::service("once", 1), 1, 9, views::node_id(1));
        view.is_lost = true;
        view.stale_reason = Some("lost with node one".to_owned());

        let rows = rendered(&view);

        assert_eq!(rows[0]["DesiredState"], "shutdown");
        assert_eq!(rows[0]["Status"]["State"], "failed");
        assert_eq!(rows[0]["Status"]["Err"], "lost with node one");
    }

    #[test]
    fn unschedulable_task_reports_reason() {
        let service = views::service("web", 1);
        let mut view = views::task(&service, 1, 9, views::node_id(1));
        view.status = None;
        view.task.node = None;
        view.task.message = "no suitable node (insufficient memory on 2 nodes)".to_owned();
        let [task] = rendered(&view).try_into().unwrap();
        assert_eq!(task["Status"]["State"], "pending");
        assert_eq!(
            task["Status"]["Err"],
            "no suitable node (insufficient memory on 2 nodes)"
        );
        assert_eq!(task.get("NodeID"), None);
        assert_eq!(task["Status"]["ContainerStatus"]["ContainerID"], "");
    }

    #[test]
    fn task_on_down_node_keeps_state_and_reports_error() {
        let service = views::service("web", 1);
        let mut view = views::task(&service, 1, 9, views::node_id(2));
        view.stale_reason = Some("node node2 is down".to_owned());
        let [task] = rendered(&view).try_into().unwrap();
        assert_eq!(
            (&task["Status"]["State"], &task["Status"]["Err"]),
            (&json!("running"), &json!("node node2 is down"))
        );
        view.status = None;
        let [task] = rendered(&view).try_into().unwrap();
        assert_eq!(
            (&task["Status"]["State"], &task["Status"]["Err"]),
            (&json!("assigned"), &json!("node node2 is down"))
        );
    }

    #[test]
    fn task_without_revision_has_container_spec() {
        let service = views::service("web", 1);
        let mut view = views::task(&service, 1, 9, views::node_id(1));
        (view.spec, view.spec_json) = (None, None);
        view.task.desired = DesiredState::Shutdown;
        let [task] = rendered(&view).try_into().unwrap();
        assert_eq!(task["Spec"], json!({ "ContainerSpec": { "Image": "" } }));
        assert_eq!(task["DesiredState"], "shutdown");
    }
}
