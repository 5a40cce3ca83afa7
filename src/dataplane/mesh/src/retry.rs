//! Retry policy for connections and requests whose replica is unreachable.
//!
//! A few replicas are tried, one after another. The client then waits for a short pause or a new
//! route table, and all are tried again until a deadline.

use super::routing::{RoutingState, Selection};
use peer_model::ids::TaskId;
use peer_routing::Frontend;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Maximum number of replicas that are tried for one connection or request before a pause. Also
/// limits how many replicas in total may receive one HTTP request.
pub const MAX_ATTEMPTS: usize = 4;
/// Pause before failed replicas are tried again. The agent on the only replica's node may be
/// starting.
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// How long a client waits for a reachable replica. This is longer than the gap while a port's only
/// replica is replaced.
pub const REPLICA_WAIT_TIMEOUT: Duration = Duration::from_secs(5);

/// Retry state for one client connection or request.
pub struct Attempts {
    /// The time at which the client stops waiting for a replica.
    deadline: Instant,
    /// The replicas that have failed since the last pause.
    failed: Vec<TaskId>,
}

impl Attempts {
    /// Starts a wait of at most [`REPLICA_WAIT_TIMEOUT`].
    pub fn new() -> Self {
        Self {
            deadline: Instant::now() + REPLICA_WAIT_TIMEOUT,
            failed: Vec::new(),
        }
    }

    /// Excludes `task` from selection until the next pause.
    pub fn record_failure(&mut self, task: TaskId) {
        self.failed.push(task);
    }

    /// Selects a replica that has not failed yet. Returns `None` if there is none by the deadline,
    /// or after a pause on a node that was removed.
    ///
    /// If no replica is left, waits for a new route table or for [`RETRY_DELAY`], and then tries
    /// all replicas again. A new table may contain a replica that has just become ready.
    pub async fn next(
        &mut self,
        routing: &Arc<RoutingState>,
        frontend: impl Into<Frontend>,
        client: IpAddr,
    ) -> Option<Selection> {
        let frontend: Frontend = frontend.into();
        self.next_with(routing, |tried| routing.select(frontend, client, tried))
            .await
    }

    /// Like [`Self::next`], but calls `select` with the failed replicas to make each selection.
    pub async fn next_with(
        &mut self,
        routing: &RoutingState,
        mut select: impl FnMut(&[TaskId]) -> Option<Selection>,
    ) -> Option<Selection> {
        loop {
            // Subscribe before reading the table, so that no update is missed.
            let table_changed = routing.next_table_change();
            if self.failed.len() < MAX_ATTEMPTS
                && let Some(selection) = select(&self.failed)
            {
                return Some(selection);
            }

            let retry_at = (Instant::now() + RETRY_DELAY).min(self.deadline);
            let _ = tokio::time::timeout_at(retry_at, table_changed).await;
            if Instant::now() >= self.deadline {
                return None;
            }

            // The other nodes reject a removed node, and its agent exits before the deadline.
            if routing.withdrawal().is_cancelled() {
                return None;
            }

            self.failed.clear();
        }
    }
}
