//! The guarantees of each route: how current the state is that it reads, and the result of a retry.
//!
//! A handler that runs after a barrier resolves names on the current state, and reads the client's
//! earlier writes.
//!
//! - A *ticket* is the client's id for a command, from the header `Peer-Request-Id`. Its `since` is
//!   set if an earlier attempt may have been sent.
//! - A *fingerprint* is a digest of a request's route and content. `headers` computes it, and
//!   parses the ticket.
//!
//! `admit` waits for the route's barrier, and `Admitted::run` then runs the handler. If that fails,
//! the response is replaced by the result of an earlier attempt, if there is one.
//!
//! # Invariants
//!
//! - A [`Consistency::Command`] sends at most one command, so it applies entirely or not at all.
//!   The client's ticket belongs to that command.
//! - A retry gets the result of the first attempt, even if that attempt has changed the state that
//!   the handler checks. A retry is refused only once no earlier attempt can take effect.
//! - A request that differs from the first one with its id is refused.
//! - A route with several steps refuses a ticket, and never returns one.

mod headers;

pub use headers::record_content;

use crate::Api;
use crate::response::{ApiError, ApiResult};
use axum::http::{HeaderMap, HeaderValue};
use axum::response::{IntoResponse, Response};
use headers::{check_headers, parse_options};
use peer_api_types::STALE_HEADER;
use peer_core::io::{BarrierKind, Request, RequestError, WriteReceipt};
use peer_operations::agent_handle::{self, ClientOptions};

/// What a route needs from the other nodes.
#[derive(Debug, Clone, Copy)]
pub enum Consistency {
    /// Needs no quorum, and never waits for one.
    Local,
    /// Reads objects that operators change, such as services. Without a quorum, the response is
    /// marked as stale.
    Read,
    /// Changes the cluster with one command.
    Command(RetryReply),
    /// Changes either the cluster or only the local engine. In the first case, the handler calls
    /// [`before_command`].
    CommandOrLocal(RetryReply),
    /// Changes the cluster in several steps. Each is a command of its own, without a ticket.
    Steps,
    /// Like [`Self::Steps`], but has a step only in some cases. Its barrier is that of a read.
    ReadOrSteps,
}

/// Builds the response to an attempt that succeeded, when the handler can no longer do that. The
/// second argument is the path's segments.
pub type RetryReply = fn(WriteReceipt, &[&str]) -> ApiResult;

impl Consistency {
    /// Returns the reply to a retry, or `None` if the route is not a single command.
    fn retry_reply(self) -> Option<RetryReply> {
        match self {
            Self::Command(reply) | Self::CommandOrLocal(reply) => Some(reply),
            Self::Local | Self::Read | Self::Steps | Self::ReadOrSteps => None,
        }
    }
}

/// A request that has passed the barrier of its route, or may continue without it.
pub struct Admitted<'a> {
    consistency: Consistency,
    segments: &'a [&'a str],
    options: ClientOptions,
    is_stale: bool,
}

/// Waits for the barrier of a route. Fails if the route changes the cluster and there is no quorum.
pub async fn admit<'a>(
    api: &Api,
    consistency: Consistency,
    method: &str,
    segments: &'a [&'a str],
    headers: &HeaderMap,
) -> Result<Admitted<'a>, ApiError> {
    // A worker serves only routes that concern its own machine.
    let consistency = if api.agent.is_worker() {
        Consistency::Local
    } else {
        consistency
    };

    check_headers(consistency, headers)?;
    let options = if consistency.retry_reply().is_some() {
        parse_options(method, segments, headers)?
    } else {
        ClientOptions::default()
    };

    let mut is_stale = false;
    match consistency {
        Consistency::Local | Consistency::CommandOrLocal(_) => {}
        Consistency::Read | Consistency::ReadOrSteps => is_stale = !is_current(api).await,
        Consistency::Command(_) | Consistency::Steps => write_barrier(api, options).await?,
    }

    Ok(Admitted {
        consistency,
        segments,
        options,
        is_stale,
    })
}

impl Admitted<'_> {
    /// Returns whether this node may have applied further changes while the request waited.
    pub fn has_waited(&self) -> bool {
        !matches!(
            self.consistency,
            Consistency::Local | Consistency::CommandOrLocal(_)
        )
    }

    /// Runs the request's handler.
    pub async fn run(self, api: &Api, handler: impl Future<Output = Response>) -> Response {
        let responding = async {
            let response = handler.await;
            if response.status().is_success() {
                return response;
            }
            let Some(reply) = self.consistency.retry_reply() else {
                return response;
            };

            // The handler may have failed only because an earlier attempt has succeeded.
            let replacement = match earlier_attempt(api).await {
                Ok(None) => return response,
                Ok(Some(receipt)) => reply(receipt, self.segments),
                Err(error) => Err(error.into()),
            };
            api.with_server_headers(replacement.into_response())
        };
        let mut response = agent_handle::with_client_options(self.options, responding).await;

        // The barrier also fails while the agent stops. That error response has no stale state.
        if self.is_stale && !response.status().is_server_error() {
            let headers = response.headers_mut();
            headers.insert(STALE_HEADER, HeaderValue::from_static("true"));
        }
        response
    }
}

/// Waits briefly for a barrier. Returns false if this node may lack committed changes.
pub async fn is_current(api: &Api) -> bool {
    let barrier = Request::Barrier(BarrierKind::Read);
    api.agent.request(barrier).await.is_ok()
}

/// Waits for the barrier of a command, in a handler whose route has none.
pub async fn before_command(api: &Api) -> Result<(), RequestError> {
    write_barrier(api, agent_handle::client_options()).await
}

/// Waits for the barrier of a change. If it fails, the handler may still run in two cases that need
/// no quorum: the command may be queued, or this node already has its reply.
async fn write_barrier(api: &Api, options: ClientOptions) -> Result<(), RequestError> {
    let barrier = Request::Barrier(BarrierKind::Write);
    let Err(error) = api.agent.request(barrier).await else {
        return Ok(());
    };

    // With `Peer-Queue`, the client accepts that its command waits for a quorum. The handler may
    // therefore run, and the core queues the command.
    if options.queue && matches!(error, RequestError::NoQuorum { .. }) {
        return Ok(());
    }

    // This node already has the reply to an earlier attempt. The core repeats it, which needs no
    // quorum. `None` is the fingerprint, which is left out because only the existence of a reply
    // matters here.
    if let Some(ticket) = options.ticket
        && let Ok(Some(_)) = api
            .agent
            .query(move |core| core.query().reply_to_retry(ticket.command, None))
            .await
    {
        return Ok(());
    }

    // An earlier attempt may have taken effect, or may still do so.
    match options.ticket {
        Some(ticket) if ticket.since.is_some() => Err(RequestError::OutcomeUnknown { ticket }),
        _ => Err(error),
    }
}

/// Returns the result of an earlier attempt with the client's ticket, in place of sending a
/// command. For a retry, this also prevents an undecided attempt from taking effect later.
///
/// Returns `None` in two cases:
///
/// - No earlier attempt has taken effect, or ever will.
/// - The handler has already sent its command, whose reply covers the earlier attempts.
pub async fn earlier_attempt(api: &Api) -> Result<Option<WriteReceipt>, RequestError> {
    let options = agent_handle::client_options();
    let Some(ticket) = options.ticket else {
        return Ok(None);
    };

    // An earlier attempt may still be on its way. A *withdrawal* is a command with the same id that
    // changes nothing. The leader decides each id once, so only one of the two takes effect.
    let reply = if ticket.since.is_some() {
        Some(api.agent.request(Request::Withdraw).await)
    } else {
        api.agent
            .query(move |core| {
                core.query()
                    .reply_to_retry(ticket.command, options.fingerprint)
            })
            .await?
    };

    match reply {
        None | Some(Err(RequestError::Withdrawn)) => Ok(None),
        Some(reply) => reply.map(Some),
    }
}
