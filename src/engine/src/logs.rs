//! Container log requests and the lines that they return.

use peer_model::ids::TaskId;
use serde::{Deserialize, Serialize};

/// Which lines of which tasks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogAsk {
    pub tasks: Vec<TaskId>,
    /// Go on with what is said from now on, by later attempts too.
    pub follow: bool,
    pub stdout: bool,
    pub stderr: bool,
    /// Nanoseconds since 1970; lines from then on.
    pub since_ns: u64,
    /// Lines before then; 0: no bound.
    pub until_ns: u64,
    /// The last so many of each container.
    pub tail: Option<u64>,
}

impl LogAsk {
    pub fn takes(&self, line: &LogLine) -> bool {
        line.at_ns >= self.since_ns && (self.until_ns == 0 || line.at_ns < self.until_ns)
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogLine {
    pub task: TaskId,
    pub stderr: bool,
    pub at_ns: u64,
    /// With its newline, if it had one.
    pub text: Vec<u8>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum LogItem {
    Line(LogLine),
    /// Lines of this task, and of what was asked for with it, are missing.
    Trouble {
        task: TaskId,
        why: String,
    },
}
