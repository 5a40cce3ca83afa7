//! View model of `peer top`.
//!
//! Converts API responses into rows of text, for both the interactive view and `--once`.

use crate::canary;
use crate::events::event_time;
use crate::image::familiar_name;
use crate::list::short_id;
use crate::table::{format_table, natural_cmp};
use crate::units::{age, capitalize, format_age, format_ago};
use jiff::Timestamp;
use peer_api_types::{
    Availability, ClusterStatus, Event, Liveness, ModeKind, Node, NodeState, Service, Task,
    TaskState, UpdateState,
};
use std::collections::{BTreeMap, VecDeque};

const MAX_EVENTS: usize = 200;

/// A titled table.
pub struct Section {
    /// Title above the table.
    pub title: &'static str,
    /// Column names.
    pub header: &'static [&'static str],
    /// Columns that may be hidden on a narrow screen, in the order in which they are dropped.
    pub optional_columns: &'static [&'static str],
    /// Rows in display order.
    pub rows: Vec<Row>,
    /// Text to show if there are no rows.
    pub empty_text: &'static str,
}

/// A table row.
pub struct Row {
    /// One cell per column.
    pub cells: Vec<String>,
    /// Determines the row's colour.
    pub health: RowHealth,
}

/// The condition of the object in a row. It is shown as a colour.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RowHealth {
    /// In the desired state.
    Healthy,
    /// Changing, or a node that is paused or drained.
    InProgress,
    /// Failed, down, stuck or short of replicas.
    Failed,
    /// Finished and shown only as history.
    Inactive,
}

/// A snapshot of the cluster and its recent events.
pub struct ClusterView {
    status: ClusterStatus,
    nodes: Vec<Node>,
    services: Vec<Service>,
    tasks: Vec<Task>,
    node_names: BTreeMap<String, String>,
    service_names: BTreeMap<String, String>,
    /// Number of running tasks with the current spec, by service id.
    up_to_date: BTreeMap<String, u64>,
    /// Newest first.
    events: VecDeque<Event>,
    /// The error of the last refresh, if it failed.
    refresh_error: Option<String>,
}

fn should_run(task: &Task) -> bool {
    matches!(task.desired_state, TaskState::Running | TaskState::Ready)
}

/// Returns true if the task is running and is not being stopped.
fn is_serving(task: &Task) -> bool {
    should_run(task) && task.status.state == TaskState::Running
}

/// Returns the health of a rollout, or `None` if it has finished.
fn rollout_health(state: &UpdateState) -> Option<RowHealth> {
    if state.is_paused() {
        Some(RowHealth::Failed)
    } else {
        state.is_in_progress().then_some(RowHealth::InProgress)
    }
}

impl ClusterView {
    /// Builds the view from API responses. `up_to_date_tasks` lists the tasks that have their
    /// service's current spec.
    pub fn new(
        status: ClusterStatus,
        mut nodes: Vec<Node>,
        mut services: Vec<Service>,
        tasks: Vec<Task>,
        up_to_date_tasks: &[Task],
    ) -> Self {
        nodes.sort_by(|a, b| natural_cmp(a.hostname(), b.hostname()));
        services.sort_by(|a, b| natural_cmp(a.name(), b.name()));
        let mut up_to_date: BTreeMap<String, u64> = BTreeMap::new();
        for task in up_to_date_tasks.iter().filter(|task| is_serving(task)) {
            *up_to_date.entry(task.service_id.clone()).or_default() += 1;
        }
        Self {
            status,
            node_names: nodes
                .iter()
                .map(|node| (node.id.clone(), node.hostname().to_owned()))
                .collect(),
            service_names: services
                .iter()
                .map(|service| (service.id.clone(), service.name().to_owned()))
                .collect(),
            nodes,
            services,
            tasks,
            up_to_date,
            events: VecDeque::new(),
            refresh_error: None,
        }
    }

    /// Adds an event, dropping the oldest one if the list is full.
    pub fn push_event(&mut self, event: Event) {
        // A reopened stream can repeat events. Timestamps increase, so they identify the
        // duplicates.
        if self
            .events
            .front()
            .is_some_and(|newest| newest.time_nano >= event.time_nano)
        {
            return;
        }
        self.events.truncate(MAX_EVENTS - 1);
        self.events.push_front(event);
    }

    /// Moves the events of the previous view into this one.
    pub fn take_events_from(&mut self, previous: ClusterView) {
        self.events = previous.events;
    }

    /// Records a failed refresh. The view keeps its old data and shows a warning.
    pub fn set_refresh_error(&mut self, reason: &str) {
        self.refresh_error = Some(reason.to_owned());
    }

    /// Returns a one-line summary of the cluster and the current warnings.
    pub fn heading(&self) -> (String, Vec<String>) {
        let leader = match self
            .status
            .leader
            .as_ref()
            .filter(|leader| !leader.node.hostname.is_empty())
        {
            Some(leader) => format!("leader {} (term {})", leader.node.hostname, leader.term),
            None => "no leader".to_owned(),
        };
        let running = self
            .tasks
            .iter()
            .filter(|task| is_serving(task) && !self.is_down(&task.node_id))
            .count();
        let pluralize = |count: usize, noun: &str| {
            format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
        };
        let heading = format!(
            "{} of {} nodes ready, {}, {} running, {leader}; seen by {}",
            self.status.nodes.ready,
            self.status.nodes.total,
            pluralize(self.services.len(), "service"),
            pluralize(running, "task"),
            self.status.node.hostname,
        );
        let mut warnings = self.status.warnings.clone();
        if !self.status.quorum && warnings.is_empty() {
            warnings.push("no quorum: a majority of the voters is unavailable".to_owned());
        }
        warnings.extend(
            self.refresh_error
                .as_ref()
                .map(|reason| format!("not up to date: {reason}")),
        );
        (heading, warnings)
    }

    /// Returns true if the node is down, in which case the state of its tasks is unknown.
    fn is_down(&self, node: &str) -> bool {
        self.nodes
            .iter()
            .any(|other| other.id == node && other.is_down())
    }

    /// Returns the sections in display order. Ages are relative to `now`.
    pub fn sections(&self, now: Timestamp) -> [Section; 5] {
        [
            self.nodes(),
            self.services(),
            self.rollouts(now),
            self.tasks(now),
            self.events(),
        ]
    }

    fn nodes(&self) -> Section {
        let tasks_on = |id: &str| {
            self.tasks
                .iter()
                .filter(|task| task.node_id == id && task.status.state == TaskState::Running)
                .count()
        };
        let row = |node: &Node| {
            let is_voter = node.peer_status.as_ref().is_some_and(|status| status.voter);
            let is_worker = node.spec.role == peer_api_types::NodeRole::Worker;
            let roles = [
                (node.is_leader(), "leader"),
                (is_voter, "voter"),
                (is_worker, "worker"),
            ];
            let roles: Vec<&str> = roles
                .into_iter()
                .filter(|(has_role, _)| *has_role)
                .map(|(_, name)| name)
                .collect();
            let status_text = match &node.peer_status {
                Some(status) if status.liveness == Liveness::Suspect => "suspect".to_owned(),
                _ => capitalize(node.status.state.as_str()),
            };
            let health = match node.status.state {
                NodeState::Ready if node.spec.availability == Availability::Active => {
                    RowHealth::Healthy
                }
                NodeState::Ready => RowHealth::InProgress,
                _ => RowHealth::Failed,
            };
            let cells = vec![
                node.hostname().to_owned(),
                status_text,
                capitalize(node.spec.availability.as_str()),
                roles.join(" "),
                if node.is_down() {
                    "?".to_owned()
                } else {
                    tasks_on(&node.id).to_string()
                },
                node.status.addr.clone(),
                node.status.message.clone(),
            ];
            Row { cells, health }
        };
        Section {
            title: "Nodes",
            header: &[
                "NODE",
                "STATUS",
                "AVAILABILITY",
                "ROLE",
                "TASKS",
                "ADDRESS",
                "NOTE",
            ],
            optional_columns: &["ADDRESS", "ROLE", "NOTE"],
            rows: self.nodes.iter().map(row).collect(),
            empty_text: "no nodes yet",
        }
    }

    fn services(&self) -> Section {
        let row = |service: &Service| {
            let counts = service.service_status.unwrap_or_default();
            let (running, desired) = (counts.running_tasks, counts.desired_tasks);
            // A job needs no more running tasks than it has completions left.
            let total = service
                .spec
                .replicated_job()
                .and_then(|job| job.total_completions);
            let needed = total.map_or(desired, |total| {
                desired.min(total.saturating_sub(counts.completed_tasks))
            });
            let replica_health = if running < needed {
                RowHealth::Failed
            } else {
                RowHealth::Healthy
            };
            let health = service
                .update_state()
                .and_then(rollout_health)
                .unwrap_or(replica_health);
            let mode = if service.spec.mode_kind() == Some(ModeKind::Global) {
                "global"
            } else {
                "replicated"
            };
            let update = service
                .update_state()
                .map_or("", UpdateState::as_str)
                .replace('_', " ");
            let cells = vec![
                service.name().to_owned(),
                mode.to_owned(),
                format!("{running}/{desired}"),
                familiar_name(service.spec.image()),
                canary::active(service).map_or(update, canary::label),
            ];
            Row { cells, health }
        };
        Section {
            title: "Services",
            header: &["SERVICE", "MODE", "REPLICAS", "IMAGE", "UPDATE"],
            optional_columns: &["MODE"],
            rows: self.services.iter().map(row).collect(),
            empty_text: "no services; create one with: peer service create --name web --replicas 3 -p 80:80 nginx",
        }
    }

    fn rollouts(&self, now: Timestamp) -> Section {
        let mut rows = Vec::new();
        for service in &self.services {
            let Some(update) = &service.update_status else {
                continue;
            };
            let since = update
                .completed_at
                .as_deref()
                .or(update.started_at.as_deref())
                .unwrap_or_default();
            let up_to_date = self
                .up_to_date
                .get(&service.id)
                .copied()
                .unwrap_or_default();
            let cells = vec![
                service.name().to_owned(),
                update.state.as_str().replace('_', " "),
                format!(
                    "{up_to_date}/{}",
                    service.service_status.unwrap_or_default().desired_tasks
                ),
                age(since, now)
                    .map(|age| format!("{} ago", format_age(age).to_lowercase()))
                    .unwrap_or_default(),
                update.message.clone(),
            ];
            rows.push(Row {
                cells,
                health: rollout_health(&update.state).unwrap_or(RowHealth::Inactive),
            });
        }
        rows.sort_by_key(|row| row.health == RowHealth::Inactive);
        Section {
            title: "Rollouts",
            header: &["SERVICE", "STATE", "UPDATED", "SINCE", "MESSAGE"],
            optional_columns: &["SINCE"],
            rows,
            empty_text: "no rollouts",
        }
    }

    fn tasks(&self, now: Timestamp) -> Section {
        let name_or_id = |names: &BTreeMap<String, String>, id: &str| {
            names
                .get(id)
                .cloned()
                .unwrap_or_else(|| short_id(id, false))
        };
        let mut rows: Vec<(String, bool, String, Row)> = Vec::new();
        for task in &self.tasks {
            let (state, active) = (&task.status.state, should_run(task));
            let service = name_or_id(&self.service_names, &task.service_id);
            let node = name_or_id(&self.node_names, &task.node_id);
            let name = match task.slot {
                None | Some(0) => format!("{service}.{node}"),
                Some(slot) => format!("{service}.{slot}"),
            };
            let health = match state {
                TaskState::Failed | TaskState::Rejected => RowHealth::Failed,
                _ if !active => RowHealth::Inactive,
                TaskState::Running => RowHealth::Healthy,
                _ => RowHealth::InProgress,
            };
            let since = &task.status.timestamp;
            let reason = match task.status.err.as_str() {
                "" if *state != TaskState::Running => &task.status.message,
                reason => reason,
            };
            let cells = vec![
                name.clone(),
                node,
                familiar_name(task.spec.image()),
                capitalize(task.desired_state.as_str()),
                format!(
                    "{} {}",
                    capitalize(state.as_str()),
                    format_ago(since, now).to_lowercase()
                ),
                reason.replace('\n', " "),
            ];
            rows.push((name, !active, since.to_owned(), Row { cells, health }));
        }
        // Active tasks come before history. Each group is sorted by name, then newest first.
        rows.sort_by(|a, b| {
            a.1.cmp(&b.1)
                .then_with(|| natural_cmp(&a.0, &b.0))
                .then_with(|| b.2.cmp(&a.2))
        });
        Section {
            title: "Tasks",
            header: &[
                "TASK",
                "NODE",
                "IMAGE",
                "DESIRED",
                "CURRENT STATE",
                "REASON",
            ],
            optional_columns: &["DESIRED", "IMAGE"],
            rows: rows.into_iter().map(|(_, _, _, row)| row).collect(),
            empty_text: "no tasks",
        }
    }

    fn events(&self) -> Section {
        let row = |event: &Event| {
            let changes = [
                "state",
                "desiredstate",
                "availability",
                "updatestate",
                "replicas",
                "image",
            ];
            let changes =
                changes
                    .iter()
                    .filter_map(|name| match event.attribute(&format!("{name}.new")) {
                        "" => None,
                        new => Some(format!("{name} {new}")),
                    });
            let messages = [event.attribute("message"), event.attribute("error")];
            let details: Vec<String> = changes
                .chain(
                    messages
                        .into_iter()
                        .filter(|text| !text.is_empty())
                        .map(str::to_owned),
                )
                .collect();
            let is_failure = !event.attribute("error").is_empty()
                || matches!(event.attribute("state.new"), "down" | "failed" | "rejected")
                || matches!(
                    event.action.as_str(),
                    "paused" | "rollback_paused" | "failure" | "lost"
                );
            let cells = vec![
                event_time(event).strftime("%H:%M:%S").to_string(),
                format!("{} {}", event.kind, event.action),
                event.attribute("name").to_owned(),
                details.join(", "),
            ];
            Row {
                cells,
                health: if is_failure {
                    RowHealth::Failed
                } else {
                    RowHealth::Healthy
                },
            }
        };
        Section {
            title: "Events",
            header: &["TIME (UTC)", "EVENT", "NAME", "DETAILS"],
            optional_columns: &["TIME (UTC)"],
            rows: self.events.iter().map(row).collect(),
            empty_text: "no recent events",
        }
    }

    /// Renders the summary and all sections except the events as plain text.
    pub fn to_plain_text(&self, now: Timestamp) -> String {
        let (heading, warnings) = self.heading();
        let mut out = format!("{heading}\n");
        warnings
            .iter()
            .for_each(|warning| out.push_str(&format!("! {warning}\n")));
        for section in self
            .sections(now)
            .into_iter()
            .filter(|section| section.title != "Events")
        {
            out.push_str(&format!("\n{}\n", section.title));
            if section.rows.is_empty() {
                out.push_str(&format!("{}\n", section.empty_text));
                continue;
            }
            let rows: Vec<Vec<String>> = section.rows.into_iter().map(|row| row.cells).collect();
            for line in format_table(section.header, &rows).lines() {
                out.push_str(line.trim_end());
                out.push('\n');
            }
        }
        out
    }
}
