//! The value of the label that marks a node which `peer cluster reboot` has not finished.

use std::fmt;

/// The progress of one run on one node. Its text is `COMMAND,STARTED[,AVAILABILITY]`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RebootLabel {
    /// A digest of the run's `--exec`.
    pub command: String,
    /// The Unix time of the run's start, in seconds.
    pub started_s: i64,
    /// The availability to restore, once the run has drained the node.
    pub availability: Option<String>,
}

impl RebootLabel {
    /// Returns `None` if no run has written `text`.
    pub fn parse(text: &str) -> Option<Self> {
        let mut parts = text.split(',');
        Some(Self {
            command: parts.next()?.to_owned(),
            started_s: parts.next()?.parse().ok()?,
            availability: parts.next().map(str::to_owned),
        })
    }
}

impl fmt::Display for RebootLabel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{},{}", self.command, self.started_s)?;
        match &self.availability {
            Some(availability) => write!(f, ",{availability}"),
            None => Ok(()),
        }
    }
}
