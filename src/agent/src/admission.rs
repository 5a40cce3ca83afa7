//! The agent's side of a join: the leader admits the node, and any other member redirects it.

use peer_api::agent_handle::{ACTOR, AgentHandle};
use peer_core::io::{AdmissionError, Candidate, Request, RequestError};
use peer_core::{Core, ValidToken};
use peer_io_util::log_names;
use peer_model::audit::Actor;
use peer_model::ids::TokenId;
use peer_model::trust::Role;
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
        protocol,
        source,
    } = attempt;

    let (other_leader, token_check) = agent
        .query(move |core| {
            let query = core.query();
            (
                query.other_leader_address(),
                query.check_token(&token, node),
            )
        })
        .await
        .map_err(to_rejection)?;
    if let Some(leader) = other_leader {
        return Err(JoinRejection::Redirect(leader));
    }
    let valid = token_check.map_err(to_rejection)?;

    log_names::insert(node, &hostname);
    if valid.is_limited {
        commit(&agent, Request::UseToken { token, node }).await?;
    }

    let candidate = Candidate {
        node,
        keys,
        token,
        hostname,
        source,
        protocol,
        availability,
    };
    commit(&agent, Request::Admit(Box::new(candidate))).await?;

    agent
        .query(move |core| approval(core, valid))
        .await
        .map_err(to_rejection)
}

/// Returns what a node needs to start after it was admitted with `token`.
fn approval(core: &Core, token: ValidToken) -> JoinApproval {
    let query = core.query();

    // The new node accepts no worker before it has received the records.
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
        warnings: query.role_warning().into_iter().collect(),
    }
}

/// Carries out a request. Fails unless its write is committed.
async fn commit(agent: &AgentHandle, request: Request) -> Result<(), JoinRejection> {
    let receipt = agent.request(request).await.map_err(to_rejection)?;
    if receipt.pending().is_some() {
        return Err(JoinRejection::Unavailable(
            "a majority of the voters did not store the admission: run `peer status` on a member"
                .to_owned(),
        ));
    }
    Ok(())
}

fn to_rejection(error: RequestError) -> JoinRejection {
    let reason = error.to_string();
    match error {
        RequestError::Admission(AdmissionError::UnknownToken) => JoinRejection::WrongToken(reason),
        RequestError::Admission(AdmissionError::InvalidToken(_)) => {
            JoinRejection::InvalidToken(reason)
        }
        RequestError::OutOfSequence => JoinRejection::Unavailable(reason),
        _ if error.code() == peer_core::io::ErrorCode::Unavailable => {
            JoinRejection::Unavailable(reason)
        }
        _ => JoinRejection::Other(reason),
    }
}
