//! Follows an agent's JSON log. Unlike polling the API, this costs the agent nothing.

use anyhow::Result;
use serde::Deserialize;
use std::collections::BTreeSet;
use std::fs::File;
use std::io::{BufRead, BufReader};
use std::path::Path;

/// The fields of a log line that the benchmark uses.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Line {
    message: String,
    node: String,
    task: String,
    phase: String,
    service: String,
    state: String,
}

/// The state of one agent, according to its log so far.
pub struct AgentLog {
    file: BufReader<File>,
    /// The start of a line that the agent has not finished writing.
    partial: Vec<u8>,
    /// The agent's node id, once it has started.
    pub id: Option<String>,
    /// The other nodes that the agent considers up.
    pub up: BTreeSet<String>,
    /// The other nodes that the agent has ever marked as down.
    pub marked_down: BTreeSet<String>,
    /// All tasks that the node has ever worked on.
    pub tasks: BTreeSet<String>,
    /// The tasks that are running on the node.
    pub running: BTreeSet<String>,
    /// The services whose rollout has completed.
    pub updated: BTreeSet<String>,
    /// How often the node has acquired the lease.
    pub elections: usize,
    /// True while the node holds the lease.
    pub is_leader: bool,
}

impl AgentLog {
    /// Opens a log at its beginning.
    pub fn open(path: &Path) -> Result<Self> {
        Ok(Self {
            file: BufReader::new(File::open(path)?),
            partial: Vec::new(),
            id: None,
            up: BTreeSet::new(),
            marked_down: BTreeSet::new(),
            tasks: BTreeSet::new(),
            running: BTreeSet::new(),
            updated: BTreeSet::new(),
            elections: 0,
            is_leader: false,
        })
    }

    /// Reads the lines that were added since the last call.
    pub fn refresh(&mut self) -> Result<()> {
        loop {
            let count = self.file.read_until(b'\n', &mut self.partial)?;
            if count == 0 || !self.partial.ends_with(b"\n") {
                return Ok(());
            }

            // The message of a failed start is not JSON.
            if let Ok(line) = serde_json::from_slice(&self.partial) {
                self.apply(line);
            }
            self.partial.clear();
        }
    }

    fn apply(&mut self, line: Line) {
        match line.message.as_str() {
            "this node is up" => self.id = Some(line.node),
            "node is up" => {
                self.up.insert(line.node);
            }
            "node is down" => {
                self.up.remove(&line.node);
                self.marked_down.insert(line.node);
            }
            "task" => {
                if line.phase == "running" {
                    self.running.insert(line.task.clone());
                } else {
                    self.running.remove(&line.task);
                }
                self.tasks.insert(line.task);
            }
            "rollout" if line.state == "completed" => {
                self.updated.insert(line.service);
            }
            "this node holds the lease" => {
                self.is_leader = true;
                self.elections += 1;
            }
            "this node no longer holds the lease" => self.is_leader = false,
            _ => {}
        }
    }
}
