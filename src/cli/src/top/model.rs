//! View model of `peer top`.
//!
//! Converts API responses into rows of text, for both the interactive view and `--once`.

use crate::image::familiar_name;
use crate::json::{bool_at, is_present, items, str_at, strings_at, u64_at};
use crate::list::short_id;
use crate::table::{format_table, natural_cmp};
use crate::units::{age, capitalize, format_age, format_ago};
use jiff::Timestamp;
use serde_json::Value;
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
    status: Value,
    nodes: Vec<Value>,
    services: Vec<Value>,
    tasks: Vec<Value>,
    node_names: BTreeMap<String, String>,
    service_names: BTreeMap<String, String>,
    /// Number of running tasks with the current spec, by service id.
    up_to_date: BTreeMap<String, u64>,
    /// Newest first.
    events: VecDeque<Value>,
    /// The error of the last refresh, if it failed.
    refresh_error: Option<String>,
}

fn names_by_id(objects: &[Value], pointer: &str) -> BTreeMap<String, String> {
    objects.iter().map(|object| (str_at(object, "/ID").to_owned(), str_at(object, pointer).to_owned())).collect()
}

fn should_run(task: &Value) -> bool {
    matches!(str_at(task, "/DesiredState"), "running" | "ready")
}

impl ClusterView {
    /// Builds the view from API responses. `up_to_date_tasks` lists the tasks that have their
    /// service's current spec.
    pub fn new(status: Value, nodes: &Value, services: &Value, tasks: &Value, up_to_date_tasks: &Value) -> Self {
        let sorted = |value: &Value, pointer: &str| {
            let mut sorted = items(value).to_vec();
            sorted.sort_by(|a, b| natural_cmp(str_at(a, pointer), str_at(b, pointer)));
            sorted
        };
        let (nodes, services) = (sorted(nodes, "/Description/Hostname"), sorted(services, "/Spec/Name"));
        let mut up_to_date: BTreeMap<String, u64> = BTreeMap::new();
        for task in
            items(up_to_date_tasks).iter().filter(|task| should_run(task) && str_at(task, "/Status/State") == "running")
        {
            *up_to_date.entry(str_at(task, "/ServiceID").to_owned()).or_default() += 1;
        }
        Self {
            status,
            node_names: names_by_id(&nodes, "/Description/Hostname"),
            service_names: names_by_id(&services, "/Spec/Name"),
            nodes,
            services,
            tasks: items(tasks).to_vec(),
            up_to_date,
            events: VecDeque::new(),
            refresh_error: None,
        }
    }

    /// Adds an event, dropping the oldest one if the list is full.
    pub fn push_event(&mut self, event: &Value) {
        // A reopened stream can repeat events. Timestamps increase, so they identify the
        // duplicates.
        if self.events.front().is_some_and(|last| u64_at(last, "/timeNano") >= u64_at(event, "/timeNano")) {
            return;
        }
        self.events.truncate(MAX_EVENTS - 1);
        self.events.push_front(event.clone());
    }

    /// Takes over the events of the previous view.
    pub fn take_events_from(&mut self, previous: ClusterView) {
        self.events = previous.events;
    }

    /// Records a failed refresh. The view keeps its old data and shows a warning.
    pub fn set_refresh_error(&mut self, reason: &str) {
        self.refresh_error = Some(reason.to_owned());
    }

    /// Returns a one-line summary of the cluster and the current warnings.
    pub fn heading(&self) -> (String, Vec<String>) {
        let count = |name: &str| u64_at(&self.status, &format!("/Nodes/{name}"));
        let leader = match str_at(&self.status, "/Leader/Hostname") {
            "" => "no leader".to_owned(),
            name => format!("leader {name} (term {})", u64_at(&self.status, "/Leader/Term")),
        };
        let running = self.tasks.iter().filter(|task| should_run(task) && str_at(task, "/Status/State") == "running");
        let running = running.filter(|task| !self.is_down(str_at(task, "/NodeID"))).count();
        let pluralize = |count: usize, noun: &str| format!("{count} {noun}{}", if count == 1 { "" } else { "s" });
        let heading = format!(
            "{} of {} nodes ready, {}, {} running, {leader}; seen by {}",
            count("Ready"),
            count("Total"),
            pluralize(self.services.len(), "service"),
            pluralize(running, "task"),
            str_at(&self.status, "/Node/Hostname"),
        );
        let mut warnings: Vec<String> = strings_at(&self.status, "/Warnings").into_iter().map(str::to_owned).collect();
        if !bool_at(&self.status, "/Quorum") && warnings.is_empty() {
            warnings.push("no quorum: a majority of the voters is unavailable".to_owned());
        }
        warnings.extend(self.refresh_error.as_ref().map(|reason| format!("not up to date: {reason}")));
        (heading, warnings)
    }

    /// Returns true if the node is down, in which case the state of its tasks is unknown.
    fn is_down(&self, node: &str) -> bool {
        self.nodes.iter().any(|other| str_at(other, "/ID") == node && str_at(other, "/Status/State") == "down")
    }

    /// Returns the sections in display order. Ages are relative to `now`.
    pub fn sections(&self, now: Timestamp) -> [Section; 5] {
        [self.nodes(), self.services(), self.rollouts(now), self.tasks(now), self.events()]
    }

    fn nodes(&self) -> Section {
        let tasks_on = |id: &str| {
            let runs_on_node =
                |task: &&Value| str_at(task, "/NodeID") == id && str_at(task, "/Status/State") == "running";
            self.tasks.iter().filter(runs_on_node).count()
        };
        let row = |node: &Value| {
            let id = str_at(node, "/ID");
            let (state, availability) = (str_at(node, "/Status/State"), str_at(node, "/Spec/Availability"));
            let roles =
                [(bool_at(node, "/ManagerStatus/Leader"), "leader"), (bool_at(node, "/PeerStatus/Voter"), "voter")];
            let roles: Vec<&str> = roles.into_iter().filter(|(has_role, _)| *has_role).map(|(_, name)| name).collect();
            let status_text = match str_at(node, "/PeerStatus/Liveness") {
                "suspect" => "suspect".to_owned(),
                _ => capitalize(state),
            };
            let health = match state {
                "ready" if availability == "active" => RowHealth::Healthy,
                "ready" => RowHealth::InProgress,
                _ => RowHealth::Failed,
            };
            let cells = vec![
                str_at(node, "/Description/Hostname").to_owned(),
                status_text,
                capitalize(availability),
                roles.join(" "),
                if state == "down" { "?".to_owned() } else { tasks_on(id).to_string() },
                str_at(node, "/Status/Addr").to_owned(),
                str_at(node, "/Status/Message").to_owned(),
            ];
            Row { cells, health }
        };
        Section {
            title: "Nodes",
            header: &["NODE", "STATUS", "AVAILABILITY", "ROLE", "TASKS", "ADDRESS", "NOTE"],
            optional_columns: &["ADDRESS", "ROLE", "NOTE"],
            rows: self.nodes.iter().map(row).collect(),
            empty_text: "no nodes yet",
        }
    }

    fn services(&self) -> Section {
        let row = |service: &Value| {
            let count = |name: &str| u64_at(service, &format!("/ServiceStatus/{name}"));
            let (running, desired) = (count("RunningTasks"), count("DesiredTasks"));
            // A job needs no more running tasks than it has completions left.
            let total = service.pointer("/Spec/Mode/ReplicatedJob/TotalCompletions").and_then(Value::as_u64);
            let needed = total.map_or(desired, |total| desired.min(total.saturating_sub(count("CompletedTasks"))));
            let update = str_at(service, "/UpdateStatus/State");
            let health = match update {
                "paused" | "rollback_paused" => RowHealth::Failed,
                "updating" | "rollback_started" => RowHealth::InProgress,
                _ if running < needed => RowHealth::Failed,
                _ => RowHealth::Healthy,
            };
            let mode = if is_present(service, "/Spec/Mode/Global") { "global" } else { "replicated" };
            let cells = vec![
                str_at(service, "/Spec/Name").to_owned(),
                mode.to_owned(),
                format!("{running}/{desired}"),
                familiar_name(str_at(service, "/Spec/TaskTemplate/ContainerSpec/Image")),
                update.replace('_', " "),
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
        let mut rows: Vec<(bool, Row)> = Vec::new();
        for service in self.services.iter().filter(|service| is_present(service, "/UpdateStatus/State")) {
            let state = str_at(service, "/UpdateStatus/State");
            let health = match state {
                "paused" | "rollback_paused" => RowHealth::Failed,
                "updating" | "rollback_started" => RowHealth::InProgress,
                _ => RowHealth::Inactive,
            };
            let since = match str_at(service, "/UpdateStatus/CompletedAt") {
                "" => str_at(service, "/UpdateStatus/StartedAt"),
                time => time,
            };
            let up_to_date = self.up_to_date.get(str_at(service, "/ID")).copied().unwrap_or_default();
            let cells = vec![
                str_at(service, "/Spec/Name").to_owned(),
                state.replace('_', " "),
                format!("{up_to_date}/{}", u64_at(service, "/ServiceStatus/DesiredTasks")),
                age(since, now).map(|age| format!("{} ago", format_age(age).to_lowercase())).unwrap_or_default(),
                str_at(service, "/UpdateStatus/Message").to_owned(),
            ];
            rows.push((health == RowHealth::Inactive, Row { cells, health }));
        }
        rows.sort_by_key(|(inactive, _)| *inactive);
        Section {
            title: "Rollouts",
            header: &["SERVICE", "STATE", "UPDATED", "SINCE", "MESSAGE"],
            optional_columns: &["SINCE"],
            rows: rows.into_iter().map(|(_, row)| row).collect(),
            empty_text: "no rollouts",
        }
    }

    fn tasks(&self, now: Timestamp) -> Section {
        let name_or_id =
            |names: &BTreeMap<String, String>, id: &str| names.get(id).cloned().unwrap_or_else(|| short_id(id, false));
        let mut rows: Vec<(String, bool, String, Row)> = Vec::new();
        for task in &self.tasks {
            let (state, active) = (str_at(task, "/Status/State"), should_run(task));
            let service = name_or_id(&self.service_names, str_at(task, "/ServiceID"));
            let node = name_or_id(&self.node_names, str_at(task, "/NodeID"));
            let name = match u64_at(task, "/Slot") {
                0 => format!("{service}.{node}"),
                slot => format!("{service}.{slot}"),
            };
            let health = match state {
                "failed" | "rejected" => RowHealth::Failed,
                _ if !active => RowHealth::Inactive,
                "running" => RowHealth::Healthy,
                _ => RowHealth::InProgress,
            };
            let since = str_at(task, "/Status/Timestamp");
            let reason = match str_at(task, "/Status/Err") {
                "" if state != "running" => str_at(task, "/Status/Message"),
                reason => reason,
            };
            let cells = vec![
                name.clone(),
                node,
                familiar_name(str_at(task, "/Spec/ContainerSpec/Image")),
                capitalize(str_at(task, "/DesiredState")),
                format!("{} {}", capitalize(state), format_ago(since, now).to_lowercase()),
                reason.replace('\n', " "),
            ];
            rows.push((name, !active, since.to_owned(), Row { cells, health }));
        }
        // Active tasks come before history. Each group is sorted by name, then newest first.
        rows.sort_by(|a, b| a.1.cmp(&b.1).then_with(|| natural_cmp(&a.0, &b.0)).then_with(|| b.2.cmp(&a.2)));
        Section {
            title: "Tasks",
            header: &["TASK", "NODE", "IMAGE", "DESIRED", "CURRENT STATE", "REASON"],
            optional_columns: &["DESIRED", "IMAGE"],
            rows: rows.into_iter().map(|(_, _, _, row)| row).collect(),
            empty_text: "no tasks",
        }
    }

    fn events(&self) -> Section {
        let row = |event: &Value| {
            let time = Timestamp::from_nanosecond(i128::from(u64_at(event, "/timeNano"))).unwrap_or_default();
            let attribute = |name: &str| {
                let attributes = event.pointer("/Actor/Attributes").and_then(Value::as_object);
                attributes.and_then(|map| map.get(name)).and_then(Value::as_str).unwrap_or_default()
            };
            let changes = ["state", "desiredstate", "availability", "updatestate", "replicas", "image"];
            let changes = changes.iter().filter_map(|name| match attribute(&format!("{name}.new")) {
                "" => None,
                new => Some(format!("{name} {new}")),
            });
            let messages = [attribute("message"), attribute("error")];
            let details: Vec<String> =
                changes.chain(messages.into_iter().filter(|text| !text.is_empty()).map(str::to_owned)).collect();
            let is_failure = !attribute("error").is_empty()
                || matches!(attribute("state.new"), "down" | "failed" | "rejected")
                || matches!(str_at(event, "/Action"), "paused" | "rollback_paused" | "failure" | "lost");
            let cells = vec![
                time.strftime("%H:%M:%S").to_string(),
                format!("{} {}", str_at(event, "/Type"), str_at(event, "/Action")),
                attribute("name").to_owned(),
                details.join(", "),
            ];
            Row { cells, health: if is_failure { RowHealth::Failed } else { RowHealth::Healthy } }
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
        warnings.iter().for_each(|warning| out.push_str(&format!("! {warning}\n")));
        for section in self.sections(now).into_iter().filter(|section| section.title != "Events") {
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
