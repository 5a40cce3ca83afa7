//! Finds the CA's reason for a failed order, and adds advice for the operator.

use crate::error::{Error, describe, problem_kind};
use instant_acme::{ChallengeType, Order, Problem};

/// Takes the place of a problem that is missing or empty.
const NO_REASON: &str = "it has given no reason";

/// Returns the CA's reason for an invalid order. The order itself often has none.
pub(super) async fn explain_invalid(order: &mut Order) -> Error {
    let reason = match explain_challenge(order).await {
        Some(reason) => Some(reason),
        None => order.state().error.as_ref().map(explain),
    };

    Error::OrderInvalid(reason.unwrap_or_else(|| NO_REASON.to_owned()))
}

/// Returns the problem of the failed challenge, with advice if there is any.
///
/// The CA's response decides the advice, because an earlier attempt may have started another kind
/// of challenge.
pub(super) async fn explain_challenge(order: &mut Order) -> Option<String> {
    let mut authorizations = order.authorizations();
    let authorization = authorizations.next().await?.ok()?;

    let mut challenges = authorization.challenges.iter();
    let challenge = challenges.find(|challenge| challenge.error.is_some())?;
    let problem = challenge.error.as_ref()?;

    let has_wrong_response = matches!(
        problem_kind(problem),
        "connection" | "dns" | "incorrectResponse" | "unauthorized"
    );
    let advice = match challenge.r#type {
        _ if !has_wrong_response && !is_empty(problem) => "",
        ChallengeType::Dns01 => {
            ": check that the DNS hook waits until the record is visible, and that it fails for a \
             name outside its zones"
        }
        // The CA connects from several countries, and each time to one address of each family.
        _ => {
            ": check that every address of the host leads to port 80 of the nodes, from any \
             country; the CA does not skip a node that is down"
        }
    };
    Some(explain(problem) + advice)
}

/// Returns the text of an order's or a challenge's problem.
fn explain(problem: &Problem) -> String {
    if is_empty(problem) {
        return NO_REASON.to_owned();
    }

    describe(problem)
}

/// ZeroSSL reports a failed validation as an empty problem.
fn is_empty(problem: &Problem) -> bool {
    problem.r#type.is_none() && problem.detail.is_none()
}
