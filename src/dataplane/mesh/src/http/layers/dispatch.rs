//! One attempt to send a request to a selected replica, and the ways in which it fails.
//!
//! [`super::Forward`] names the [`Failure`]. [`super::CountAttempt`] decides whether it counts
//! against the replica, and [`super::Retry`] whether another attempt follows.

use crate::http::ProxyError;
use crate::http::client_body::ClientBody;
use crate::http::pool::PooledConnection;
use crate::routing::{ConnectGuard, TrackedConnection};
use crate::traffic::Attempt;
use hyper::Response;
use hyper::body::Incoming;
use peer_routing::{Backend, Frontend};
use std::io;

/// The target of one attempt.
pub struct Dispatch<'a> {
    /// Measures the attempt. If the client gives up, it is dropped and counts itself.
    pub attempt: Attempt,
    /// Delays the confirmation of a newer route table. `None` once the replica is connected.
    pub connect_guard: Option<ConnectGuard>,
    /// Counts the request as open on the replica.
    pub connection: TrackedConnection,
    /// The selected replica.
    pub backend: Backend,
    /// The frontend that has selected it.
    pub frontend: Frontend,
    /// True if the replica uses h2c.
    pub h2: bool,
    /// The request's body, which outlasts the attempt.
    pub body: &'a mut ClientBody,
    /// False once the request has met so many stale connections that the next one is a fault of the
    /// replica.
    pub excuses_stale_connection: bool,
}

/// The result of one attempt.
pub type DispatchResult = Result<ResponseHead, Failure>;

/// A response whose body has yet to be read.
pub struct ResponseHead {
    /// The response as the replica sent it.
    pub response: Response<Incoming>,
    /// The connection on which the body arrives.
    pub pooled: PooledConnection,
}

/// The reason why an attempt has no response for the client.
pub enum Failure {
    /// No connection could be opened. Nothing was sent.
    Unreachable(io::Error),
    /// The replica did not complete the HTTP handshake. Nothing was sent.
    Handshake,
    /// The replica's node went down while a replayable request waited for its response.
    NodeDown,
    /// The replica did not respond in time.
    TimedOut,
    /// The response's body has a transfer coding that the client would not learn of.
    UndecodableBody,
    /// The client's body is incomplete or too large.
    Upload(ProxyError),
    /// The connection failed before the response began.
    Broken(BreakCause, hyper::Error),
}

/// The likely reason why a connection failed before the response began.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum BreakCause {
    /// The replica has received the client's FIN, and may have given up the request for that.
    ClientClosed,
    /// The request waited for the client's body. Servers close the connection of a slow client.
    SlowUpload,
    /// The pooled connection was already closing when it was reused. The request can be sent again.
    StaleConnection,
    /// The replica has failed, and the request can be sent again.
    ReplicaFailed,
    /// The replica has failed, and may have processed a request that must not be repeated.
    ReplicaFailedMidRequest,
}
