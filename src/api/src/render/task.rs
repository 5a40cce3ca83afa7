//! Docker's `Task` objects.
//!
//! A node restarts a crashed task locally, so one task can have several attempts. Docker has no
//! attempts. Each past attempt is therefore reported as a separate task with a derived id, and
//! `service ps` lists it below the current one.

use super::raw_object::RawObject;
use super::{Port, Version, spec};
use peer_core::view::TaskView;
use peer_model::ids::{ServiceId, TaskId};
use peer_model::record::RevisionId;
use peer_model::task::{PastAttempt, Slot, TaskPhase};
use peer_model::time::WallTime;
use serde::Serialize;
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
    Last,
    Past(&'a PastAttempt),
}

/// Returns the current attempt followed by the past attempts, newest first.
///
/// An attempt's creation time is the end time of the previous attempt. The times strictly increase
/// even if a clock went backwards, because clients sort a slot's rows by them.
pub fn rows(view: &TaskView) -> Vec<TaskRow<'_>> {
    let past = view.status.as_ref().map_or(&[] as &[PastAttempt], |status| &status.past_attempts);
    let mut created = view.task.created;
    let mut rows = Vec::with_capacity(past.len() + 1);
    for attempt in past {
        let id = past_id(view.task.id, attempt.attempt);
        rows.push(TaskRow { id, view, created, attempt: Attempt::Past(attempt) });
        created = attempt.since.max(WallTime(created.0.saturating_add(1)));
    }
    rows.push(TaskRow { id: view.task.id, view, created, attempt: Attempt::Last });
    rows.reverse();
    rows
}

/// Derives the id of a past attempt: FNV-1a over the task id and the attempt number.
fn past_id(task: TaskId, attempt: u32) -> TaskId {
    const OFFSET: u128 = 0x6c62_272e_07bb_0142_62b8_2175_6295_c58d;
    const PRIME: u128 = 0x0000_0000_0100_0000_0000_0000_0000_013b;
    let (id, attempt) = (task.as_u128().to_be_bytes(), attempt.to_be_bytes());
    let hash = id.iter().chain(&attempt).fold(OFFSET, |hash, byte| (hash ^ u128::from(*byte)).wrapping_mul(PRIME));
    TaskId::from_u128(hash)
}

impl TaskRow<'_> {
    /// Returns Docker's `DesiredState` for this row.
    pub fn desired(&self) -> &'static str {
        match self.attempt {
            Attempt::Last if self.view.task.desired.is_live() && is_job_task(self.view) => "complete",
            Attempt::Last => self.view.task.desired.as_str(),
            Attempt::Past(_) => "shutdown",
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

/// Docker's `Task`, with one extension field.
#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct Task<'a> {
    #[serde(rename = "ID")]
    id: String,
    version: Version,
    created_at: String,
    updated_at: String,
    labels: BTreeMap<(), ()>,
    spec: RawObject,
    #[serde(rename = "ServiceID")]
    service_id: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    slot: Option<u32>,
    #[serde(rename = "NodeID", skip_serializing_if = "Option::is_none")]
    node_id: Option<String>,
    status: Status<'a>,
    desired_state: &'static str,
    /// The run of the job that the task belongs to.
    #[serde(skip_serializing_if = "Option::is_none")]
    job_iteration: Option<Version>,
    /// Extension: the restart policy allows no further attempts.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    peer_restarts_exhausted: bool,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
struct Status<'a> {
    timestamp: String,
    state: &'static str,
    #[serde(skip_serializing_if = "str::is_empty")]
    message: &'a str,
    #[serde(skip_serializing_if = "str::is_empty")]
    err: &'a str,
    /// Always present, because the Swarm visualizer fails without it.
    container_status: ContainerStatus<'a>,
    port_status: PortStatus<'a>,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
struct ContainerStatus<'a> {
    #[serde(rename = "ContainerID")]
    container_id: &'a str,
    #[serde(rename = "PID")]
    pid: i64,
    exit_code: i64,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
struct PortStatus<'a> {
    #[serde(skip_serializing_if = "Vec::is_empty")]
    ports: Vec<Port<'a>>,
}

/// Cache of rendered task templates by revision. Thousands of tasks share a few templates.
#[derive(Default)]
pub struct TemplateCache(BTreeMap<(ServiceId, RevisionId), RawObject>);

impl TemplateCache {
    fn get(&mut self, view: &TaskView) -> RawObject {
        let image = || view.spec.as_ref().map_or("", |spec| &spec.task.container.image);
        let key = (view.task.service, view.task.revision);
        self.0.entry(key).or_insert_with(|| spec::task_template(view.spec_json.as_deref(), image())).clone()
    }
}

/// Renders one row as a Docker task.
pub fn task<'a>(row: &TaskRow<'a>, templates: &mut TemplateCache) -> Task<'a> {
    let task = &row.view.task;
    let status = status(row);
    Task {
        id: row.id.to_string(),
        version: row.view.index.into(),
        created_at: row.created.rfc3339(),
        updated_at: status.since.max(task.updated).rfc3339(),
        labels: BTreeMap::new(),
        spec: templates.get(row.view),
        service_id: task.service.to_string(),
        slot: match task.slot {
            Slot::Replica(slot) => Some(slot),
            Slot::Node(_) => None,
        },
        node_id: task.node.map(|node| node.to_string()),
        status: status.rendered,
        desired_state: row.desired(),
        job_iteration: is_job_task(row.view).then(|| task.revision.hlc.into()),
        peer_restarts_exhausted: matches!(row.attempt, Attempt::Last)
            && row.view.status.as_ref().is_some_and(|s| s.will_not_restart()),
    }
}

struct TimedStatus<'a> {
    since: WallTime,
    rendered: Status<'a>,
}

fn status<'a>(row: &TaskRow<'a>) -> TimedStatus<'a> {
    let view = row.view;
    match (row.attempt, &view.status) {
        (Attempt::Past(past), _) => TimedStatus {
            since: past.since,
            rendered: Status {
                timestamp: past.since.rfc3339(),
                state: past.phase.as_str(),
                message: default_message(past.phase),
                err: &past.error,
                container_status: ContainerStatus {
                    container_id: past.container_id.as_deref().unwrap_or_default(),
                    pid: 0,
                    exit_code: past.exit_code.unwrap_or(0),
                },
                port_status: PortStatus { ports: Vec::new() },
            },
        },
        (Attempt::Last, Some(status)) => TimedStatus {
            since: status.since,
            rendered: Status {
                timestamp: status.since.rfc3339(),
                state: status.phase.as_str(),
                message: match (&*status.message, &*view.task.message) {
                    // The reason for the shutdown is more useful than the generic message.
                    ("", reason) if status.phase == TaskPhase::Shutdown && !reason.is_empty() => reason,
                    ("", _) => default_message(status.phase),
                    (message, _) => message,
                },
                // The state is the last one that the node reported. If the node is unreachable,
                // `Err` explains that the state may be stale.
                err: match &view.stale_reason {
                    Some(reason) => reason,
                    // The docker CLI shows only `Err`, so put messages such as "waiting for port
                    // 80" there. The generic "starting" message would only repeat the state.
                    None if status.phase == TaskPhase::Starting
                        && status.error.is_empty()
                        && status.message != default_message(TaskPhase::Starting) =>
                    {
                        &status.message
                    }
                    None => &status.error,
                },
                container_status: ContainerStatus {
                    container_id: status.container_id.as_deref().unwrap_or_default(),
                    pid: status.pid.unwrap_or(0),
                    exit_code: status.exit_code.unwrap_or(0),
                },
                port_status: PortStatus { ports: host_ports(view, status.phase) },
            },
        },
        (Attempt::Last, None) => unreported_status(view),
    }
}

/// Returns the status of a task that no node has reported on, because it is unassigned or was just
/// assigned.
fn unreported_status(view: &TaskView) -> TimedStatus<'_> {
    let task = &view.task;
    let phase = if task.node.is_some() { TaskPhase::Assigned } else { TaskPhase::Pending };
    TimedStatus {
        since: task.created,
        rendered: Status {
            timestamp: task.created.rfc3339(),
            state: phase.as_str(),
            message: default_message(phase),
            // The docker CLI shows "no suitable node (...)" in its error column.
            err: if task.node.is_none() { &task.message } else { view.stale_reason.as_deref().unwrap_or_default() },
            container_status: ContainerStatus { container_id: "", pid: 0, exit_code: 0 },
            port_status: PortStatus { ports: Vec::new() },
        },
    }
}

fn host_ports(view: &TaskView, phase: TaskPhase) -> Vec<Port<'_>> {
    let spec = view.spec.as_ref().filter(|_| phase == TaskPhase::Running);
    spec.map(|spec| spec.host_ports().map(Port::from).collect()).unwrap_or_default()
}

/// Returns Swarm's default status message for a phase.
fn default_message(phase: TaskPhase) -> &'static str {
    match phase {
        TaskPhase::Pending => "pending task scheduling",
        TaskPhase::Assigned => "scheduler assigned task to node",
        TaskPhase::Accepted => "accepted",
        TaskPhase::Preparing => "preparing",
        TaskPhase::Ready => "prepared",
        TaskPhase::Starting => "starting",
        TaskPhase::Running => "started",
        TaskPhase::Complete => "finished",
        TaskPhase::Shutdown => "shutdown",
        TaskPhase::Failed => "started",
        TaskPhase::Rejected => "preparing",
    }
}

#[cfg(test)]
mod tests {
    use super::super::super::tests::views;
    use super::*;
    use peer_model::task::DesiredState;
    use serde_json::{Value, json};

    fn rendered(view: &TaskView) -> Vec<Value> {
        let mut templates = TemplateCache::default();
        rows(view).iter().map(|row| serde_json::to_value(task(row, &mut templates)).unwrap()).collect()
    }

    #[test]
    fn running_task_matches_recorded_swarm_response() {
        let service = views::service("greeters", 1);
        let view = views::task(&service, 1, 9, views::node_id(5));
        let [task] = rendered(&view).try_into().unwrap();
        assert_eq!(task["ID"], view.task.id.to_string());
        assert_eq!(task["ServiceID"], service.service.id.to_string());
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
        };
        // The clock went backwards, so the second attempt appears to end before the first.
        status.past_attempts = vec![failed(0, view.task.created.0 + 500), failed(1, view.task.created.0 - 500)];
        status.attempt = 2;
        let rows = rendered(&view);
        assert_eq!(rows.len(), 3);
        assert_eq!(rows[0]["ID"], view.task.id.to_string());
        assert_eq!(rows[0]["Status"]["State"], "running");
        for row in &rows[1..] {
            assert_eq!((&row["DesiredState"], &row["Status"]["State"]), (&json!("shutdown"), &json!("failed")));
            assert_eq!(row["Status"]["Err"], "task: non-zero exit (3)");
            assert_eq!((&row["Slot"], &row["Status"]["ContainerStatus"]["ExitCode"]), (&json!(1), &json!(3)));
        }
        let created: Vec<&str> = rows.iter().map(|row| row["CreatedAt"].as_str().unwrap()).collect();
        assert!(created.is_sorted_by(|newer, older| newer > older), "{created:?}");
        let ids: std::collections::BTreeSet<_> = rows.iter().map(|row| row["ID"].as_str().unwrap()).collect();
        assert_eq!(ids.len(), 3);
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
        assert_eq!(task["Status"]["Err"], "no suitable node (insufficient memory on 2 nodes)");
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
