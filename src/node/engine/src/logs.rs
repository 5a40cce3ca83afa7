//! Container log requests and the lines that they return.

use peer_model::ids::TaskId;
use serde::{Deserialize, Serialize};

/// Selects the log lines to read.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogRequest {
    /// The tasks to read. They must all be on the node that receives the request.
    pub tasks: Vec<TaskId>,
    /// Keep streaming new lines, including those of later attempts.
    pub follow: bool,
    /// Include standard output.
    pub stdout: bool,
    /// Include standard error.
    pub stderr: bool,
    /// Include lines at or after this time, in nanoseconds since the Unix epoch.
    pub since_ns: u64,
    /// Include only lines before this time. 0 means no limit.
    pub until_ns: u64,
    /// Include only this many lines from the end of each container's log.
    pub tail: Option<u64>,
}

impl LogRequest {
    /// Returns whether `line` is within the requested time range.
    pub fn in_time_range(&self, line: &LogLine) -> bool {
        line.at_ns >= self.since_ns && (self.until_ns == 0 || line.at_ns < self.until_ns)
    }
}

/// One line of a container's output.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogLine {
    /// The task that wrote the line.
    pub task: TaskId,
    /// True for standard error, false for standard output.
    pub stderr: bool,
    /// Nanoseconds since the Unix epoch.
    pub at_ns: u64,
    /// The bytes of the line, including the newline if it had one.
    pub text: Vec<u8>,
}

/// An item in a stream of logs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum LogItem {
    /// A log line.
    Line(LogLine),
    /// Lines are missing for this task, and possibly for other tasks of the same request.
    Error {
        /// The affected task, or the first task of the request.
        task: TaskId,
        /// The cause, shown to the user.
        reason: String,
    },
}
