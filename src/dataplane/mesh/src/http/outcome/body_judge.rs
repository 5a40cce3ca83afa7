//! Classification of a request by the way in which its response's body ends.
//!
//! The results compare the two revisions of a canary release. An attempt is still [pending](super)
//! here unless the response's head has reported an error.

use super::{OVERDUE_AFTER, grpc_outcome, is_caused_by_client_or_tunnel};
use crate::traffic::{Attempt, RequestOutcome};
use bytes::Bytes;
use hyper::body::{Body, Frame, Incoming};
use hyper::header::{CONTENT_TYPE, HeaderMap};
use hyper::{Response, Version};
use std::pin::Pin;
use std::task::Context;
use tokio::time::{Sleep, sleep};

/// Counts a pending attempt by the way in which its response's body ends.
pub struct BodyJudge {
    attempt: Attempt,
    is_h2: bool,
    /// True for a gRPC response, which is broken if it ends without a status.
    needs_grpc_status: bool,
    /// Expires when the body has taken too long. `None` if there is nothing to count.
    overdue: Option<Pin<Box<Sleep>>>,
}

impl BodyJudge {
    /// Takes over `attempt`, and counts it at once if `response` has no body.
    pub fn new(response: &Response<Incoming>, attempt: Attempt) -> Self {
        let overdue = attempt.is_pending().then(|| Box::pin(sleep(OVERDUE_AFTER)));
        let mut judge = Self {
            needs_grpc_status: attempt.is_pending() && is_grpc(response.headers()),
            attempt,
            is_h2: response.version() == Version::HTTP_2,
            overdue,
        };

        if response.body().is_end_stream() || judge.has_announced_length(response.body()) {
            judge.finish_body();
        }
        judge
    }

    /// Counts an overdue body as unfinished, although its client keeps waiting.
    pub fn poll_overdue(&mut self, cx: &mut Context<'_>) {
        if let Some(timer) = &mut self.overdue
            && timer.as_mut().poll(cx).is_ready()
        {
            // `finish` does nothing if the attempt has already been counted.
            self.overdue = None;
            self.attempt.finish(RequestOutcome::Unfinished);
        }
    }

    /// Counts the attempt if `frame`, which was just read from `body`, has ended the response.
    pub fn record_frame(
        &mut self,
        frame: Option<&Result<Frame<Bytes>, hyper::Error>>,
        body: &Incoming,
    ) {
        if !self.attempt.is_pending() {
            return;
        }

        match frame {
            Some(Ok(frame)) => {
                if let Some(outcome) = frame.trailers_ref().and_then(grpc_outcome) {
                    self.attempt.finish(outcome);
                } else if frame.is_trailers()
                    || body.is_end_stream()
                    || self.has_announced_length(body)
                {
                    self.finish_body();
                }
            }
            Some(Err(error)) if is_caused_by_client_or_tunnel(error) => self.attempt.discard(),
            Some(Err(_)) => self.attempt.finish_broken(),
            // hyper reports a reset with the code NO_ERROR as the end of the body.
            None if self.is_h2 && !body.is_end_stream() => {
                self.attempt.finish(RequestOutcome::Unfinished);
            }
            None => self.finish_body(),
        }
    }

    /// Returns true if all announced bytes have arrived, and no gRPC status has to follow. hyper
    /// may then drop the body without reading its end.
    fn has_announced_length(&self, body: &Incoming) -> bool {
        // The size hint counts the bytes that remain.
        !self.needs_grpc_status && body.size_hint().exact() == Some(0)
    }

    /// Counts a body that has ended without a gRPC status.
    fn finish_body(&mut self) {
        let outcome = if self.needs_grpc_status {
            RequestOutcome::Error
        } else {
            RequestOutcome::Success
        };
        self.attempt.finish(outcome);
    }
}

/// Returns true for gRPC, but not for gRPC-Web, which has its status in the body.
fn is_grpc(headers: &HeaderMap) -> bool {
    headers.get(CONTENT_TYPE).is_some_and(|value| {
        let value = value.as_bytes();
        value.starts_with(b"application/grpc") && !value.starts_with(b"application/grpc-web")
    })
}
