//! Container log requests and the lines that they return.

use peer_model::ids::TaskId;
use regex::bytes::{Regex, RegexBuilder};
use serde::{Deserialize, Serialize};

/// The longest pattern of a search, in bytes.
pub const MAX_PATTERN_BYTES: usize = 1_000;

/// The most memory that a compiled pattern may take.
const MAX_COMPILED_BYTES: usize = 4 * 1024 * 1024;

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
    /// Include only the lines that match. It is not a part of the encoding, because an agent that
    /// cannot search must refuse the request.
    #[serde(skip)]
    pub pattern: Option<LogPattern>,
}

impl LogRequest {
    /// Returns a request for both streams of no task, without a limit.
    pub fn all_lines() -> Self {
        Self {
            tasks: Vec::new(),
            follow: false,
            stdout: true,
            stderr: true,
            since_ns: 0,
            until_ns: 0,
            tail: None,
            pattern: None,
        }
    }

    /// Returns whether `line` is within the requested time range.
    pub fn in_time_range(&self, line: &LogLine) -> bool {
        line.at_ns >= self.since_ns && (self.until_ns == 0 || line.at_ns < self.until_ns)
    }

    /// Returns whether a line with this text matches the pattern, if there is one.
    pub fn matches(&self, text: &[u8]) -> bool {
        let Some(LogPattern(regex)) = &self.pattern else {
            return true;
        };

        // Without its ending, `$` matches at the end of a line.
        let text = text.strip_suffix(b"\n").unwrap_or(text);
        regex.is_match(text.strip_suffix(b"\r").unwrap_or(text))
    }

    /// Returns `tail` if the last lines of a log may not be the last ones that the request selects.
    pub fn filtered_tail(&self) -> Option<u64> {
        let is_filtered = self.pattern.is_some() || self.until_ns > 0;
        self.tail.filter(|lines| *lines > 0 && is_filtered)
    }
}

/// A regular expression. Its search takes time in proportion to the text.
#[derive(Debug, Clone)]
pub struct LogPattern(Regex);

/// The reason why a text is no [`LogPattern`].
#[derive(Debug, thiserror::Error)]
pub enum PatternError {
    /// It exceeds [`MAX_PATTERN_BYTES`].
    #[error("the pattern is longer than {MAX_PATTERN_BYTES} bytes")]
    TooLong,
    /// It has a syntax error, or is too complex.
    #[error(transparent)]
    Invalid(#[from] regex::Error),
}

impl LogPattern {
    /// Compiles a regular expression.
    pub fn new(expression: &str) -> Result<Self, PatternError> {
        if expression.len() > MAX_PATTERN_BYTES {
            return Err(PatternError::TooLong);
        }

        let regex = RegexBuilder::new(expression)
            .size_limit(MAX_COMPILED_BYTES)
            .build()?;
        Ok(Self(regex))
    }

    /// Returns the pattern for the lines that contain `text`, in upper or lower case.
    pub fn containing(text: &str) -> Result<Self, PatternError> {
        Self::new(&format!("(?i){}", regex::escape(text)))
    }

    /// Returns the expression.
    pub fn as_str(&self) -> &str {
        self.0.as_str()
    }
}

impl PartialEq for LogPattern {
    fn eq(&self, other: &Self) -> bool {
        self.as_str() == other.as_str()
    }
}

impl Eq for LogPattern {}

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
