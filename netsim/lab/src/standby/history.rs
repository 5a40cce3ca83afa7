//! The commits that a client has seen, and the losses that follow from them.
//!
//! The program gives each row the highest stored number plus one. The first row that a new
//! container commits therefore shows how many rows it has found.

use anyhow::{Result, ensure};
use std::fmt;
use std::time::{Duration, Instant};

/// An acknowledged row.
#[derive(Debug, Clone, Copy)]
pub struct Commit {
    /// The row's number.
    pub row: u64,
    /// When the client received the acknowledgement.
    pub at: Instant,
}

/// The commits of one connection. It has at least one.
#[derive(Debug, Clone)]
pub struct Session {
    /// The node of the container.
    pub node: usize,
    pub(super) commits: Vec<Commit>,
}

impl Session {
    /// Returns the earliest commit.
    pub fn first(&self) -> Commit {
        self.commits[0]
    }

    /// Returns the latest commit.
    pub fn last(&self) -> Commit {
        self.commits[self.commits.len() - 1]
    }
}

/// What happened between two sessions.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Interruption {
    /// The number of acknowledged rows that the later session has not found.
    pub lost_rows: u64,
    /// The time from the first to the last of those rows.
    pub lost_time: Duration,
    /// The time between the last commit of one session and the first of the next.
    pub downtime: Duration,
}

impl Interruption {
    fn between(old: &Session, new: &Session) -> Self {
        let last = old.last();
        let resumed = new.first();
        let first_lost = old.commits.iter().find(|commit| commit.row >= resumed.row);

        Self {
            lost_rows: (last.row + 1).saturating_sub(resumed.row),
            lost_time: first_lost.map_or(Duration::ZERO, |commit| last.at - commit.at),
            downtime: resumed.at.saturating_duration_since(last.at),
        }
    }
}

impl fmt::Display for Interruption {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "lost {} rows of {:.1?}, and was down for {:.1?}",
            self.lost_rows, self.lost_time, self.downtime
        )
    }
}

/// All sessions, in the order of their first commits.
#[derive(Debug, Clone, Default)]
pub struct History {
    /// The sessions.
    pub sessions: Vec<Session>,
}

impl History {
    /// Returns the interruption after each session but the last.
    pub fn interruptions(&self) -> Vec<Interruption> {
        let pairs = self.sessions.array_windows();
        Vec::from_iter(pairs.map(|[old, new]| Interruption::between(old, new)))
    }

    /// Returns the latest interruption in which the rows moved to another node.
    pub fn last_failover(&self) -> Option<Interruption> {
        let mut pairs = self.sessions.array_windows();
        let [old, new] = pairs.rfind(|[old, new]| old.node != new.node)?;
        Some(Interruption::between(old, new))
    }

    /// Returns the number of acknowledged rows that were lost in all interruptions.
    pub fn lost_rows(&self) -> u64 {
        self.interruptions().iter().map(|gap| gap.lost_rows).sum()
    }

    /// Fails if a session has committed a row after the next session's first one.
    pub fn check_one_writer(&self) -> Result<()> {
        for [old, new] in self.sessions.array_windows() {
            ensure!(
                old.last().at < new.first().at,
                "node {} wrote until {:.1?} after node {} had begun",
                old.node,
                old.last().at - new.first().at,
                new.node
            );
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a history in which each node commits one row per second, from the given second.
    fn history(sessions: [(u64, std::ops::Range<u64>); 2]) -> History {
        let origin = Instant::now();
        let mut history = History::default();

        for (node, (start, rows)) in (1..).zip(sessions) {
            let commits = Vec::from_iter(rows.zip(start..).map(|(row, second)| Commit {
                row,
                at: origin + Duration::from_secs(second),
            }));
            history.sessions.push(Session { node, commits });
        }
        history
    }

    #[test]
    fn repeated_numbers_are_lost_rows() {
        let history = history([(1, 1..11), (30, 8..20)]);
        let expected = Interruption {
            lost_rows: 3,
            lost_time: Duration::from_secs(2),
            downtime: Duration::from_secs(20),
        };

        assert_eq!(history.last_failover(), Some(expected));
        history.check_one_writer().unwrap();
    }

    #[test]
    fn overlapping_sessions_are_two_writers() {
        let history = history([(1, 1..11), (9, 11..20)]);
        assert!(history.check_one_writer().is_err());
    }
}
