//! Human-readable event log of a run.

use std::fmt::Write as _;

/// One line of the event log.
#[derive(Debug, Clone)]
pub struct Line {
    /// True time in microseconds.
    pub at: u64,
    /// Index of the node, or `None` for a cluster-wide event.
    pub node: Option<usize>,
    /// Description of the event.
    pub text: String,
}

/// A structured event for the timeline. Nodes are given by index, and times are true time in
/// microseconds.
#[derive(Debug, Clone)]
pub enum TimelineEvent {
    /// A node's agent started (`true`) or stopped (`false`).
    AgentRunning(usize, bool),
    /// A node acquired the lease in this term, or lost it (`None`).
    Lease(usize, Option<u64>),
    /// A container started or exited.
    Container {
        /// The container's node.
        node: usize,
        /// The container's name, which identifies its task.
        task: String,
        /// The container's image.
        image: String,
        /// True if it started, false if it exited.
        running: bool,
    },
    /// A node sent a message.
    Sent {
        /// The sender.
        from: usize,
        /// The receiver.
        to: usize,
        /// The arrival time.
        arrives: u64,
        /// The kind of message.
        label: &'static str,
    },
    /// A fault started.
    Fault {
        /// The affected nodes. Empty if the fault affects all nodes.
        nodes: Vec<usize>,
        /// The end time.
        until: u64,
        /// Description of the fault.
        label: String,
    },
}

/// The event log of a run.
#[derive(Debug, Default, Clone)]
pub struct Trace {
    /// Whether events are recorded.
    pub enabled: bool,
    /// Whether record writes and failed client requests are recorded too.
    pub verbose: bool,
    /// The log lines in time order.
    pub lines: Vec<Line>,
    /// The timeline events, each with its true time.
    pub marks: Vec<(u64, TimelineEvent)>,
}

impl Trace {
    /// Adds a log line if the trace is enabled.
    pub fn log(&mut self, at: u64, node: Option<usize>, text: impl FnOnce() -> String) {
        if self.enabled {
            self.lines.push(Line {
                at,
                node,
                text: text(),
            });
        }
    }

    /// Adds a timeline event if the trace is enabled.
    pub fn mark(&mut self, at: u64, mark: impl FnOnce() -> TimelineEvent) {
        if self.enabled {
            self.marks.push((at, mark()));
        }
    }

    /// Adds a log line if the trace is verbose.
    pub fn log_verbose(&mut self, at: u64, node: Option<usize>, text: impl FnOnce() -> String) {
        if self.verbose {
            self.log(at, node, text);
        }
    }

    /// Formats the log as text. Each line has a `*` in the column of its node; the first column is
    /// for cluster-wide events.
    pub fn render(&self, nodes: usize) -> String {
        let mut out = String::new();
        for line in &self.lines {
            let column = line.node.map_or(0, |n| n + 1);
            let marks: String = (0..=nodes)
                .map(|c| if c == column { '*' } else { '.' })
                .collect();
            let node_label = line.node.map_or("    ".to_owned(), |n| format!("n{n:<3}"));

            // Writing to a `String` cannot fail.
            let _ = writeln!(
                out,
                "{:>11.6} {marks} {node_label} {}",
                line.at as f64 / 1e6,
                line.text
            );
        }

        out
    }
}
