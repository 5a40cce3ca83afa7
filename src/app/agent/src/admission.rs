//! The agent's side of a join: it checks the token, admits the new node and returns what that node
//! needs to start. If another node is the leader, the agent redirects the new node there instead.

use peer_core::io::{AdmissionError, BarrierKind, Candidate, ErrorCode, Request, RequestError};
use peer_core::{Core, ValidToken};
use peer_io_util::log_names;
use peer_model::audit::Actor;
use peer_model::ids::TokenId;
use peer_model::trust::Role;
use peer_operations::agent_handle::{ACTOR, AgentHandle};
use peer_transport::{JoinApproval, JoinAttempt, JoinRejection, JoinService};
use std::sync::Arc;

/// Returns the handler of the transport's join requests.
pub(super) fn join_service(agent: AgentHandle) -> JoinService {
    Arc::new(move |attempt: JoinAttempt| {
        let client = format!("token {}", TokenId::from_key(&attempt.token));
        let actor = Actor {
            client,
            source: attempt.source.to_string(),
        };
        Box::pin(ACTOR.scope(actor, admit(agent.clone(), attempt)))
    })
}

async fn admit(agent: AgentHandle, attempt: JoinAttempt) -> Result<JoinApproval, JoinRejection> {
    let JoinAttempt {
        token,
        node,
        keys,
        hostname,
        availability,
        labels,
        protocol,
        source,
    } = attempt;

    let other_leader = agent.query(|core| core.query().other_leader_address());
    if let Some(leader) = other_leader.await.map_err(to_rejection)? {
        return Err(JoinRejection::Redirect(leader));
    }

    // The token may have been issued or revoked a moment ago, so this node first catches up.
    // Checking the token before the `Admit` request keeps wrong tokens out of the command log.
    let barrier = Request::Barrier(BarrierKind::Write);
    agent.request(barrier).await.map_err(to_rejection)?;
    let token_check = agent.query(move |core| core.query().check_token(&token, node));
    let valid = token_check
        .await
        .map_err(to_rejection)?
        .map_err(to_rejection)?;

    log_names::insert(node, &hostname);
    let candidate = Candidate {
        node,
        keys,
        token,
        hostname,
        source,
        protocol,
        availability,
        labels,
    };
    let request = Request::Admit(Box::new(candidate));
    agent.request(request).await.map_err(|error| match error {
        RequestError::OutcomeUnknown { .. } => JoinRejection::OutcomeUnknown,
        error => to_rejection(error),
    })?;

    // The node is admitted, so a failure must not look like a refusal.
    agent
        .query(move |core| approval(core, valid))
        .await
        .map_err(|_| JoinRejection::OutcomeUnknown)
}

/// Returns what a node needs to start after it was admitted with `token`.
fn approval(core: &Core, token: ValidToken) -> JoinApproval {
    let query = core.query();

    // Only full nodes are listed, because the new node accepts no worker before it has received the
    // cluster's records.
    let members = query
        .member_table()
        .into_iter()
        .filter(|member| query.role(member.node) == Role::Full)
        .collect();
    let full_nodes = query
        .roster()
        .into_iter()
        .filter(|(_, entry)| entry.role == Role::Full)
        .map(|(node, entry)| (node, entry.key))
        .collect();

    let unlock_key = match token.role {
        Role::Full => query.autolock().key().cloned(),
        Role::Worker => None,
    };

    JoinApproval {
        role: token.role,
        server_key: token.server_key,
        members,
        full_nodes,
        key_generation: query.node_key_generation(),
        unlock_key,
        warnings: query.join_warning().into_iter().collect(),
    }
}

fn to_rejection(error: RequestError) -> JoinRejection {
    let reason = error.to_string();
    match error {
        RequestError::Admission(AdmissionError::UnknownToken) => JoinRejection::WrongToken(reason),
        RequestError::Admission(AdmissionError::InvalidToken(_)) => {
            JoinRejection::InvalidToken(reason)
        }
        _ if matches!(error.code(), ErrorCode::Unavailable | ErrorCode::NoQuorum) => {
            JoinRejection::Unavailable(reason)
        }
        _ => JoinRejection::Other(reason),
    }
}
