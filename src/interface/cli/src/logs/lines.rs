//! The format of log lines, each with its task and its node as a prefix.

use super::{FrameDecoder, LogOptions, LogSource, task_path};
use crate::client::{Client, service_path};
use crate::console::Console;
use crate::error::CliError;
use crate::escape;
use crate::list::short_id;
use peer_api_types::{INCOMPLETE_LOG_DETAIL, Node, Service, Task};
use std::collections::{BTreeMap, BTreeSet};

/// The keys of the details that name the origin of a line start with this.
const SWARM_PREFIX: &str = "com.docker.swarm.";

/// Prints the frames of one log stream, which must have the details.
pub struct LinePrinter<'a> {
    args: &'a LogOptions,
    client: &'a Client,
    /// Hostnames by node id. Empty with `--no-resolve`.
    hostnames: BTreeMap<String, String>,
    /// The names of services by their id.
    service_names: BTreeMap<String, String>,
    /// The listed tasks that have no prefix yet, by their id.
    tasks: BTreeMap<String, Task>,
    /// The text before a message, by the details of its line.
    prefixes: BTreeMap<String, String>,
    /// The nodes for which the agent has reported missing lines.
    pub incomplete_nodes: BTreeSet<String>,
}

impl<'a> LinePrinter<'a> {
    pub async fn new(
        source: &LogSource,
        args: &'a LogOptions,
        client: &'a Client,
    ) -> Result<Self, CliError> {
        let (nodes, services, tasks) = tokio::join!(
            client.get::<Vec<Node>>("/nodes"),
            source.known_services(client),
            source.known_tasks(client)
        );

        let mut hostnames = BTreeMap::new();
        if !args.no_resolve {
            for node in nodes? {
                hostnames.insert(node.id, node.description.hostname);
            }
        }

        let names = services
            .iter()
            .map(|it| (it.id.clone(), it.name().to_owned()));
        Ok(Self {
            args,
            client,
            hostnames,
            service_names: names.collect(),
            tasks: BTreeMap::from_iter(tasks.into_iter().map(|task| (task.id.clone(), task))),
            prefixes: BTreeMap::new(),
            incomplete_nodes: BTreeSet::new(),
        })
    }

    /// Prints the complete frames. Consecutive lines of standard output share one write.
    pub async fn print(
        &mut self,
        frames: &mut FrameDecoder,
        console: &mut Console,
    ) -> Result<(), CliError> {
        let mut out = String::new();
        while let Some(frame) = frames.next_frame() {
            let line = String::from_utf8_lossy(&frame.payload);
            if !frame.is_stderr {
                self.append(&line, &mut out).await;
                continue;
            }

            console.print_log(&std::mem::take(&mut out))?;
            let mut error = String::new();
            self.append(&line, &mut error).await;
            console.print_log_to_err(&error);
        }

        console.print_log(&out)
    }

    /// Appends a line as `[time ]web.1.5x2yxqyuz0ip@node1    | message`.
    async fn append(&mut self, mut line: &str, out: &mut String) {
        if self.args.timestamps
            && let Some((time, rest)) = line.split_once(' ')
        {
            out.extend([time, " "]);
            line = rest;
        }

        let (details, message) = line.split_once(' ').unwrap_or(("", line));
        if let Some(prefix) = self.prefixes.get(details) {
            out.push_str(prefix);
        } else {
            let prefix = self.prefix(details).await;
            out.push_str(&prefix);
            self.prefixes.insert(details.to_owned(), prefix);
        }
        out.push_str(message);
    }

    /// Returns the prefix for `details`, which have the form `KEY=VALUE,KEY=VALUE`.
    async fn prefix(&mut self, details: &str) -> String {
        let mut origin = BTreeMap::new();
        let mut from_driver = Vec::new();
        let mut is_incomplete = false;
        for pair in details.split(',') {
            match pair.split_once('=') {
                Some((INCOMPLETE_LOG_DETAIL, _)) => is_incomplete = true,
                Some((key, value)) if let Some(name) = key.strip_prefix(SWARM_PREFIX) => {
                    origin.insert(name, value);
                }
                Some(_) => from_driver.push(pair),
                None => {}
            }
        }

        let id_of = |key| origin.get(key).copied().unwrap_or_default();
        let node = self.node_name(id_of("node.id"));
        if is_incomplete {
            self.incomplete_nodes.insert(node.clone());
        }

        match (self.args.raw, self.args.details) {
            (true, true) => return format!("{details} "),
            (true, false) => return String::new(),
            (false, _) => {}
        }

        let task = self.task_name(id_of("task.id"), id_of("node.id")).await;
        let mut prefix = escape::one_line(&format!("{task}@{node}    | "));
        if self.args.details && !from_driver.is_empty() {
            prefix.extend([from_driver.join(",").as_str(), " "]);
        }
        prefix
    }

    fn node_name(&self, id: &str) -> String {
        let hostname = self.hostnames.get(id).filter(|name| !name.is_empty());
        hostname.map_or(id, String::as_str).to_owned()
    }

    /// Returns `SERVICE.SLOT.TASK_ID` for the task `id`.
    async fn task_name(&mut self, id: &str, node: &str) -> String {
        let short_id = short_id(id, self.args.no_trunc);

        let task = match self.tasks.remove(id) {
            Some(task) => Ok(task),
            None => self.client.get(&task_path(id)).await,
        };

        // The task may have been deleted after it logged the line.
        let Ok(task) = task else {
            return short_id;
        };
        let service = self.service_name(task.service_id).await;

        // A task of a global service has no slot, so the id of its node takes that place.
        let slot = match task.slot {
            None | Some(0) => node.to_owned(),
            Some(slot) => slot.to_string(),
        };

        if self.args.no_task_ids {
            return format!("{service}.{slot}");
        }
        format!("{service}.{slot}.{short_id}")
    }

    async fn service_name(&mut self, id: String) -> String {
        if self.args.no_resolve {
            return id;
        }
        if let Some(name) = self.service_names.get(&id) {
            return name.clone();
        }

        let service = self.client.get::<Service>(&service_path(&id)).await;
        let name = service.map_or(id.clone(), |service| service.name().to_owned());
        self.service_names.insert(id, name.clone());
        name
    }
}
