//! In-memory log of a demo container. Only the most recent lines are kept.

use crate::logs::{LogItem, LogLine, LogRequest};
use parking_lot::Mutex;
use peer_model::ids::TaskId;
use std::collections::VecDeque;
use std::time::{SystemTime, UNIX_EPOCH};
use tokio::sync::{mpsc, watch};

const MAX_LINES: usize = 1_000;

/// The output of one container.
pub(super) struct ContainerLog {
    task: TaskId,
    lines: Mutex<Lines>,
    /// Becomes true when the log is closed. It also notifies its receivers of each new line.
    is_closed: watch::Sender<bool>,
}

#[derive(Default)]
struct Lines {
    /// The number of old lines that were discarded.
    discarded: u64,
    retained: VecDeque<LogLine>,
}

impl ContainerLog {
    /// Creates an empty log.
    pub fn new(task: TaskId) -> Self {
        Self {
            task,
            lines: Mutex::default(),
            is_closed: watch::Sender::new(false),
        }
    }

    /// Appends a line with the current time.
    pub fn append(&self, stderr: bool, text: &str) {
        let now = SystemTime::now()
            .duration_since(UNIX_EPOCH)
            .unwrap_or_default()
            .as_nanos();
        let at_ns = u64::try_from(now).unwrap_or(u64::MAX);
        let line = LogLine {
            task: self.task,
            stderr,
            at_ns,
            text: format!("{text}\n").into_bytes(),
        };

        {
            let mut lines = self.lines.lock();
            lines.retained.push_back(line);
            if lines.retained.len() > MAX_LINES {
                lines.retained.pop_front();
                lines.discarded += 1;
            }
        }

        // Wake the readers that follow the log.
        self.is_closed.send_modify(|_| {});
    }

    /// Marks the log as complete, which ends readers that follow it.
    pub fn close(&self) {
        self.is_closed.send_replace(true);
    }

    /// Returns the lines from index `from` onwards that match `query`, and the index of the next
    /// line.
    fn since(&self, from: u64, query: &LogRequest) -> (Vec<LogLine>, u64) {
        let lines = self.lines.lock();
        let skip = usize::try_from(from.saturating_sub(lines.discarded)).unwrap_or(usize::MAX);

        let selected = lines
            .retained
            .iter()
            .skip(skip)
            .filter(|line| is_selected(line, query))
            .cloned()
            .collect();
        let next = lines.discarded + lines.retained.len() as u64;
        (selected, next)
    }

    /// Sends the lines that match `query` to `out`. In follow mode, continues until the log is
    /// closed.
    pub async fn read(&self, query: &LogRequest, out: &mpsc::Sender<LogItem>) {
        let mut is_closed = self.is_closed.subscribe();

        let (mut lines, mut next) = self.since(0, query);
        let tail = query
            .tail
            .and_then(|tail| usize::try_from(tail).ok())
            .unwrap_or(usize::MAX);
        lines.drain(..lines.len().saturating_sub(tail));

        loop {
            for line in lines {
                if out.send(LogItem::Line(line)).await.is_err() {
                    return;
                }
            }

            // Check this before reading, so that no line from just before the close is lost.
            let was_closed = *is_closed.borrow_and_update();
            (lines, next) = self.since(next, query);
            if !lines.is_empty() {
                continue;
            }
            if !query.follow || was_closed {
                return;
            }

            tokio::select! {
                () = out.closed() => return,
                changed = is_closed.changed() => if changed.is_err() { return },
            }
        }
    }
}

fn is_selected(line: &LogLine, query: &LogRequest) -> bool {
    let is_stream_selected = if line.stderr {
        query.stderr
    } else {
        query.stdout
    };
    is_stream_selected && query.in_time_range(line) && query.matches(&line.text)
}
