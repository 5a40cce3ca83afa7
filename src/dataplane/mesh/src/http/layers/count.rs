//! The layer that counts each attempt for the analysis of a canary release.

use super::dispatch::{BreakCause, Dispatch, DispatchResult, Failure};
use crate::http::outcome::{is_caused_by_client_or_tunnel, record_response};
use crate::http::{Exchange, Service};
use crate::traffic::{Attempt, RequestOutcome};

/// Counts the result of an attempt, unless that still depends on the response's body.
pub struct CountAttempt<S>(pub S);

impl<'a, S> Service<Dispatch<'a>> for CountAttempt<S>
where
    S: Service<Dispatch<'a>, Output = DispatchResult>,
{
    type Output = DispatchResult;

    async fn call(
        &self,
        dispatch: &mut Dispatch<'a>,
        exchange: &mut Exchange<'_>,
    ) -> DispatchResult {
        let upload = dispatch.body.watch();
        dispatch.attempt.watch_client(&exchange.client.end, upload);

        let result = self.0.call(dispatch, exchange).await;

        match &result {
            Ok(head) => record_response(&exchange.head, &head.response, &mut dispatch.attempt),
            Err(failure) => count_failure(failure, &mut dispatch.attempt),
        }
        result
    }
}

/// Counts `failure`, or discards `attempt` if the replica is not at fault.
fn count_failure(failure: &Failure, attempt: &mut Attempt) {
    match failure {
        Failure::Unreachable(error) => attempt.fail_to_connect(error),
        Failure::UndecodableBody => attempt.finish(RequestOutcome::Error),
        Failure::NodeDown | Failure::Upload(_) => attempt.discard(),
        Failure::Broken(BreakCause::StaleConnection, _) => attempt.discard(),
        Failure::Broken(_, error) if is_caused_by_client_or_tunnel(error) => attempt.discard(),
        Failure::Handshake | Failure::Broken(..) => attempt.finish_broken(),
        // The attempt was counted when it became overdue.
        Failure::TimedOut => {}
    }
}
