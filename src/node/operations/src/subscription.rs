//! The subscription through which a background task of the agent gets its work.
//!
//! [`peer_core::work`] lists the kinds of work, the changes that concern each, and the pause
//! between two queries.

use crate::agent_handle::AgentHandle;
use peer_core::Query;
use peer_core::io::RequestError;
use peer_core::work::WorkKind;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until, timeout_at};

/// Reads a task's current work from the core whenever it may have changed.
/// [`AgentHandle::subscribe`] creates it.
pub struct Subscription<T> {
    agent: AgentHandle,
    kind: WorkKind,
    read: fn(Query<'_>) -> T,
    changes: watch::Receiver<()>,
    /// The end of the pause after the latest query.
    paused_until: Instant,
}

impl AgentHandle {
    /// Subscribes to the work that `read` returns. `kind` must cover all of its inputs, apart from
    /// the time.
    pub fn subscribe<T>(&self, kind: WorkKind, read: fn(Query<'_>) -> T) -> Subscription<T> {
        let mut changes = self.condition().work_changes(kind).subscribe();
        changes.mark_changed();

        Subscription {
            agent: self.clone(),
            kind,
            read,
            changes,
            paused_until: Instant::now(),
        }
    }
}

impl<T: Send + 'static> Subscription<T> {
    /// Returns the current work: at once for the first call, and then after a change or at
    /// `deadline`. In both cases it first waits for the end of the [pause](WorkKind::pause_after).
    ///
    /// The work may be the same as before. Not cancel-safe: a dropped call may lose a change.
    ///
    /// # Errors
    ///
    /// Fails if the agent has stopped.
    pub async fn next(&mut self, deadline: Option<Instant>) -> Result<T, RequestError> {
        // The channel cannot close, because `self.agent` owns the sender.
        let changed = self.changes.changed();
        match deadline {
            Some(deadline) => _ = timeout_at(deadline, changed).await,
            None => _ = changed.await,
        }
        sleep_until(self.paused_until).await;

        // The query sees all changes so far, including those during the pause.
        self.changes.mark_unchanged();
        let read = self.read;
        let started = Instant::now();
        let work = self.agent.query(move |core| read(core.query())).await;

        self.paused_until = Instant::now() + self.kind.pause_after(started.elapsed());
        work
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;
    use tokio::sync::mpsc;
    use tokio::time::timeout;

    const HOUR: Duration = Duration::from_secs(3_600);

    /// Returns the seconds until `work` sends a query, or `None` if it sends none for an hour.
    async fn next_query(work: &mut Subscription<()>, deadline: Option<Instant>) -> Option<u64> {
        let started = Instant::now();
        let _query_result = timeout(HOUR, work.next(deadline)).await.ok()?;
        Some(started.elapsed().as_secs())
    }

    /// Returns a handle whose queries fail at once.
    fn agent() -> AgentHandle {
        AgentHandle::new(mpsc::channel(1).0)
    }

    #[tokio::test(start_paused = true)]
    async fn subscription_queries_only_at_start_after_own_change_and_at_deadline() {
        let agent = agent();
        let mut work = agent.subscribe(WorkKind::Backups, |_| ());
        assert_eq!(next_query(&mut work, None).await, Some(0));

        agent.condition().announce_work(WorkKind::Alerts);
        assert_eq!(next_query(&mut work, None).await, None);

        let deadline = Some(Instant::now() + Duration::from_secs(60));
        agent.condition().announce_work(WorkKind::Backups);
        assert_eq!(next_query(&mut work, deadline).await, Some(0));
        assert_eq!(next_query(&mut work, deadline).await, Some(60));
    }

    #[tokio::test(start_paused = true)]
    async fn many_changes_cause_one_query_after_the_pause() {
        let agent = agent();
        let mut work = agent.subscribe(WorkKind::SpareImages, |_| ());
        next_query(&mut work, None).await;

        let changing = async {
            for _ in 0..100 {
                agent.condition().announce_work(WorkKind::SpareImages);
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        let (waited, ()) = tokio::join!(next_query(&mut work, None), changing);

        assert_eq!(waited, Some(2));
        assert_eq!(next_query(&mut work, None).await, None);
    }
}
