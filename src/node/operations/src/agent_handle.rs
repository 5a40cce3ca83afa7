//! Channel handle to the agent loop, for write requests and read-only queries.
//!
//! Two other things accompany the handle. [`AgentCondition`] is the state that tasks can read
//! without waiting for the loop. Task-local values carry the client and its options from an HTTP
//! handler to [`AgentHandle::request`].

mod client;

use client::take_client_options;
use parking_lot::Mutex;
use peer_core::Core;
use peer_core::io::{Event, Reply, Request, RequestError, RequestOptions, Ticket};
use peer_core::permissions::Territory;
use peer_core::work::WorkKind;
use peer_identity::random;
use peer_io_util::problems::ProblemReporter;
use std::any::Any;
use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use tokio::sync::{Semaphore, mpsc, oneshot, watch};
use tokio_util::task::AbortOnDropHandle;
use tracing::Span;

pub use client::{
    ACTOR, ClientLimits, ClientOptions, LIMITS, RELAY, as_current_client, client_options,
    current_actor, current_grant, current_limits, relaying_worker, set_client_options,
    with_client_options,
};

/// Limits the queries whose results have not been received yet. The loop has its own thread, so it
/// could otherwise copy the cluster's state for every client before the first handler has run.
/// Those handlers would then all be queued ahead of the data plane.
const MAX_CONCURRENT_QUERIES: usize = 4;

/// A read-only function of the core. It runs inside the agent loop, so it must be fast.
pub type CoreQuery = Box<dyn FnOnce(&mut Core) + Send>;

/// A message to the agent loop.
#[expect(clippy::large_enum_variant, reason = "the channel has few slots")]
pub enum Command {
    /// A request, its options, the tracing span for logging its outcome, and the reply channel.
    Request(Box<Request>, RequestOptions, Span, oneshot::Sender<Reply>),
    /// A read-only query.
    Query(CoreQuery),
    /// A report about the standby volumes of this node.
    Report(Box<Event>),
}

/// Sends commands to the agent loop. Cheap to clone. Every call fails once the agent has stopped.
#[derive(Clone)]
pub struct AgentHandle {
    commands: mpsc::Sender<Command>,
    query_slots: Arc<Semaphore>,
    condition: Arc<AgentCondition>,
}

/// The state that the agent loop shares with other tasks, which read it without waiting for the
/// loop: the node's role, log index, address and problems, and notifications of new work.
#[derive(Default)]
pub struct AgentCondition {
    problems: ProblemReporter,
    failure: OnceLock<RequestError>,
    is_worker: AtomicBool,
    applied_index: AtomicU64,
    /// Wakes the subscribers of each kind. The index is the kind's discriminant.
    work_changes: [watch::Sender<()>; WorkKind::ALL.len()],
    port_forwards: AtomicU64,
    /// `None` until the advertised address differs from that at the agent's start.
    changed_address: Mutex<Option<IpAddr>>,
}

impl AgentCondition {
    /// Returns the handle with which I/O components report this node's problems.
    pub fn problems(&self) -> &ProblemReporter {
        &self.problems
    }

    /// Publishes the node's new advertised address.
    pub fn set_changed_address(&self, ip: IpAddr) {
        *self.changed_address.lock() = Some(ip);
    }

    /// Returns the advertised address, if it has changed since the agent started.
    pub fn changed_address(&self) -> Option<IpAddr> {
        *self.changed_address.lock()
    }

    /// Publishes whether this node is a worker.
    pub fn set_worker(&self, is_worker: bool) {
        self.is_worker.store(is_worker, Ordering::Relaxed);
    }

    /// Publishes the index of the latest log entry that this node has applied.
    pub fn set_applied_index(&self, index: u64) {
        self.applied_index.store(index, Ordering::Relaxed);
    }

    /// Wakes the tasks that have [subscribed](AgentHandle::subscribe) to `kind`.
    pub fn announce_work(&self, kind: WorkKind) {
        self.work_changes(kind).send_replace(());
    }

    pub(crate) fn work_changes(&self, kind: WorkKind) -> &watch::Sender<()> {
        &self.work_changes[kind as usize]
    }

    /// Counts a connection that this node has forwarded to a task for an API client.
    pub fn count_port_forward(&self) {
        self.port_forwards.fetch_add(1, Ordering::Relaxed);
    }

    /// Returns the number of forwarded connections since the agent started.
    pub fn port_forwards(&self) -> u64 {
        self.port_forwards.load(Ordering::Relaxed)
    }

    /// Sets the error of all commands that the loop drops from now on. Only the first call has an
    /// effect.
    pub fn fail(&self, error: RequestError) {
        self.failure.get_or_init(|| error);
    }
}

/// The result of a query, without its type.
type AnyResult = Box<dyn Any + Send>;

impl AgentHandle {
    /// Wraps the sending end of the agent's command channel.
    pub fn new(commands: mpsc::Sender<Command>) -> Self {
        Self {
            commands,
            query_slots: Arc::new(Semaphore::new(MAX_CONCURRENT_QUERIES)),
            condition: Arc::default(),
        }
    }

    /// Returns the state that the agent loop shares with other tasks.
    pub fn condition(&self) -> &Arc<AgentCondition> {
        &self.condition
    }

    /// Returns whether this node is a worker. It does not wait for the agent loop.
    pub fn is_worker(&self) -> bool {
        self.condition.is_worker.load(Ordering::Relaxed)
    }

    /// Returns the index of the latest log entry that this node has applied. It does not wait for
    /// the agent loop.
    pub fn applied_index(&self) -> u64 {
        self.condition.applied_index.load(Ordering::Relaxed)
    }

    /// Submits a request and waits for the result.
    ///
    /// A *command* is a request that changes the cluster. It gets a *ticket*, which identifies it,
    /// so that a client can repeat it safely if its outcome is unknown.
    pub async fn request(&self, request: Request) -> Reply {
        let mut options = RequestOptions {
            actor: Some(current_actor()),
            client: current_limits().map(|limits| limits.identity.clone()),
            ..RequestOptions::default()
        };
        if request.is_command() {
            let client = take_client_options();
            options.ticket = client.ticket.or_else(new_ticket);
            options.fingerprint = client.fingerprint;
            options.queue = client.queue;
        }
        let retry = options.ticket.map(|ticket| self.ticket_for_retry(ticket));

        let (sender, receiver) = oneshot::channel();
        let command = Command::Request(Box::new(request), options, Span::current(), sender);
        self.send(command).await?;
        let reply = receiver.await.unwrap_or_else(|_| Err(self.failure()));

        // The core may have sent the command before the agent stopped.
        match (reply, retry) {
            (Err(RequestError::Stopping), Some(ticket)) => {
                Err(RequestError::OutcomeUnknown { ticket })
            }
            (reply, _) => reply,
        }
    }

    /// Returns the ticket that repeats a command which is about to be sent.
    fn ticket_for_retry(&self, ticket: Ticket) -> Ticket {
        Ticket {
            since: ticket.since.or(Some(self.applied_index())),
            ..ticket
        }
    }

    /// Passes a report about this node to the core.
    pub async fn report(&self, event: Event) -> Result<(), RequestError> {
        self.send(Command::Report(Box::new(event))).await
    }

    /// Runs `query` inside the agent loop and returns its result. `query` must be fast.
    pub async fn query<T: Send + 'static>(
        &self,
        query: impl FnOnce(&Core) -> T + Send + 'static,
    ) -> Result<T, RequestError> {
        self.try_changes(|core| query(core)).await
    }

    /// Returns what the current client's stacks have, unless that client has all rights.
    pub async fn territory(&self) -> Result<Option<Territory>, RequestError> {
        let Some(grant) = current_grant() else {
            return Ok(None);
        };
        self.query(|core| Some(core.query().territory(grant))).await
    }

    /// Like [`Self::query`], for a query that makes changes and takes them back, such as a plan.
    pub async fn try_changes<T: Send + 'static>(
        &self,
        query: impl FnOnce(&mut Core) -> T + Send + 'static,
    ) -> Result<T, RequestError> {
        let result = self
            .query_any(Box::new(|core| Box::new(query(core))))
            .await?;

        Ok(*result.downcast().expect("the query returns a `T`"))
    }

    /// Runs a query of any type. This is not generic, because there are over a hundred queries, and
    /// the compiler would generate a channel and a task for each.
    async fn query_any(
        &self,
        query: Box<dyn FnOnce(&mut Core) -> AnyResult + Send>,
    ) -> Result<AnyResult, RequestError> {
        let (reply, receiver) = oneshot::channel();
        let query: CoreQuery = Box::new(move |core| {
            // The caller may stop waiting before or during the query.
            if !reply.is_closed() {
                let _ = reply.send(query(core));
            }
        });

        // A separate task holds the slot, because a caller with a slow client may stop polling.
        let handle = self.clone();
        let task = AbortOnDropHandle::new(peer_io_util::task::spawn(async move {
            let _slot = handle.query_slots.acquire().await.ok()?;
            handle.send(Command::Query(query)).await.ok()?;
            receiver.await.ok()
        }));

        task.await.ok().flatten().ok_or_else(|| self.failure())
    }

    async fn send(&self, command: Command) -> Result<(), RequestError> {
        self.commands
            .send(command)
            .await
            .map_err(|_| self.failure())
    }

    /// Returns the error of a command that the loop has dropped.
    fn failure(&self) -> RequestError {
        self.condition
            .failure
            .get()
            .cloned()
            .unwrap_or(RequestError::Stopping)
    }
}

/// Returns the ticket of a first attempt. If the random source fails, the core chooses the id.
fn new_ticket() -> Option<Ticket> {
    Some(Ticket {
        command: random::command_id().ok()?,
        since: None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt;
    use std::time::Duration;

    #[tokio::test]
    async fn command_dropped_by_stopping_agent_has_unknown_outcome() {
        let (commands, mut queue) = mpsc::channel(1);
        let handle = AgentHandle::new(commands);
        handle.condition().set_applied_index(7);

        let stopping = async move {
            let Some(Command::Request(_, options, ..)) = queue.recv().await else {
                panic!("expected a request");
            };
            options.ticket.unwrap()
        };
        let (reply, sent) = tokio::join!(handle.request(Request::RotateTokens), stopping);

        let ticket = Ticket {
            command: sent.command,
            since: Some(7),
        };
        assert_eq!(reply, Err(RequestError::OutcomeUnknown { ticket }));

        // The loop has ended, so the next command is not even received.
        let reply = handle.request(Request::RotateTokens).await;
        assert_eq!(reply, Err(RequestError::Stopping));
    }

    #[tokio::test(start_paused = true)]
    async fn queries_are_limited_and_stalled_callers_hold_no_slot() {
        let (commands, mut queue) = mpsc::channel(100);
        let handle = AgentHandle::new(commands);
        let mut callers: Vec<_> = (0..2 * MAX_CONCURRENT_QUERIES)
            .map(|_| Box::pin(handle.query(|_| ())))
            .collect();
        assert!(
            callers
                .iter_mut()
                .all(|caller| caller.now_or_never().is_none())
        );
        for _ in 0..2 {
            // The paused clock advances only when all tasks are idle.
            tokio::time::sleep(Duration::from_secs(1)).await;
            assert_eq!(queue.len(), MAX_CONCURRENT_QUERIES);
            while queue.try_recv().is_ok() {}
        }
    }
}
