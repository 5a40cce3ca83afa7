//! Task-local values that describe the API client of the current request.
//!
//! An HTTP handler sets them, and [`super::AgentHandle::request`] reads them.

use peer_core::io::{Fingerprint, Ticket};
use peer_model::audit::Actor;
use peer_model::ids::NodeId;
use peer_model::trust::access::ClientIdentity;
use peer_model::trust::grant::Grant;
use std::cell::Cell;
use std::sync::Arc;

tokio::task_local! {
    /// The client whose HTTP request the current task handles. The agent passes it to
    /// the audit log. A spawned task does not inherit it.
    pub static ACTOR: Actor;

    /// The limits of that client, if it has a certificate and is no administrator. A spawned task
    /// needs [`as_current_client`] to inherit them.
    pub static LIMITS: Option<Arc<ClientLimits>>;

    /// The worker through which the current request was relayed.
    pub static RELAY: Option<NodeId>;

    /// The options for the next command of the current task, which takes them.
    static CLIENT_OPTIONS: Cell<ClientOptions>;
}

/// The certificate of a client that is no administrator.
#[derive(Debug)]
pub struct ClientLimits {
    /// The leader looks it up for each command.
    pub identity: ClientIdentity,
    /// What it permitted when the request arrived. This decides what the client sees.
    pub grant: Grant,
}

/// How a client wants the command of its HTTP request to be sent.
#[derive(Debug, Clone, Copy, Default)]
pub struct ClientOptions {
    /// The client's id for the command.
    pub ticket: Option<Ticket>,
    /// Identifies the HTTP request, if its route has one command.
    pub fingerprint: Option<Fingerprint>,
    /// True if the command is stored for later if there is no quorum.
    pub queue: bool,
}

/// Runs `handler`, whose first command gets `options`.
pub async fn with_client_options<T>(options: ClientOptions, handler: impl Future<Output = T>) -> T {
    CLIENT_OPTIONS.scope(Cell::new(options), handler).await
}

/// Returns the client's options, or the default ones once a command has used them.
pub fn client_options() -> ClientOptions {
    CLIENT_OPTIONS.try_with(Cell::get).unwrap_or_default()
}

/// Replaces the client's options. Does nothing outside of [`with_client_options`].
pub fn set_client_options(options: ClientOptions) {
    _ = CLIENT_OPTIONS.try_with(|cell| cell.set(options));
}

/// Returns the client's options, and leaves the default ones for later commands.
pub(super) fn take_client_options() -> ClientOptions {
    CLIENT_OPTIONS.try_with(Cell::take).unwrap_or_default()
}

/// Returns the value of [`ACTOR`]. Outside its scope, the actor is the agent itself.
pub fn current_actor() -> Actor {
    ACTOR
        .try_with(Actor::clone)
        .unwrap_or_else(|_| Actor::agent())
}

/// Returns the worker that the client of the current request connected to, if it is not this node.
pub fn relaying_worker() -> Option<NodeId> {
    RELAY.try_with(|relay| *relay).ok().flatten()
}

/// Returns the value of [`LIMITS`]. Outside its scope, the agent acts with all rights.
pub fn current_limits() -> Option<Arc<ClientLimits>> {
    LIMITS.try_with(Clone::clone).ok().flatten()
}

/// Returns the grant of the current client, unless it has all rights.
pub fn current_grant() -> Option<Grant> {
    current_limits().map(|limits| limits.grant.clone())
}

/// Returns `work` with the current client's name and limits, for a task that continues its request.
pub fn as_current_client<F: Future>(work: F) -> impl Future<Output = F::Output> {
    ACTOR.scope(current_actor(), LIMITS.scope(current_limits(), work))
}
