//! The state that lets a reader resume the logs of a node after a failure.

use super::QUEUE_CAPACITY;
use crate::logs::{LogRequest, LogStream};
use peer_io_util::task;
use std::sync::{Arc, Weak};
use tokio::sync::mpsc;
use tokio::time::Instant;

/// The state of the log streams from one node.
#[derive(Default)]
pub(super) struct NodeStreamState {
    /// Timestamp of the latest line, in nanoseconds. 0 before the first line.
    pub(super) last_line_ns: u64,
    /// The last error reported to the client.
    pub(super) last_error: String,
    /// When to retry after a failure.
    pub(super) retry_at: Option<Instant>,
    /// Counts the open streams from this node: each holds one strong reference.
    pub(super) open: Weak<()>,
}

impl NodeStreamState {
    /// Returns whether the retry delay after a failure has passed, and all streams have ended.
    pub(super) fn is_retry_due(&self) -> bool {
        self.retry_at.is_some_and(|at| at <= Instant::now()) && self.open.strong_count() == 0
    }

    /// Changes a repeated request so that it returns every line that the client has missed.
    pub(super) fn resume(&self, request: &mut LogRequest, started_ns: u64) {
        let since_ns = if self.last_line_ns > 0 {
            self.last_line_ns + 1
        } else if request.tail == Some(0) {
            // The client requested only the lines that are written after its request.
            started_ns
        } else {
            // The client has yet to receive the past lines.
            return;
        };

        request.since_ns = request.since_ns.max(since_ns);
        request.tail = None;
    }

    /// Returns a reference that a new stream holds for as long as it is open.
    pub(super) fn mark_open(&mut self) -> Arc<()> {
        let open = self.open.upgrade().unwrap_or_default();
        self.open = Arc::downgrade(&open);
        open
    }
}

/// Forwards `stream` and holds `open` until the stream ends.
pub(super) fn hold_while_open(mut stream: LogStream, open: Arc<()>) -> LogStream {
    let (out, forwarded) = mpsc::channel(QUEUE_CAPACITY);

    task::spawn(async move {
        let _open = open;
        loop {
            let item = tokio::select! {
                item = stream.recv() => item,
                () = out.closed() => return,
            };
            let Some(item) = item else { return };

            if out.send(item).await.is_err() {
                return;
            }
        }
    });

    forwarded
}
