//! The agent's side of a join: admits a node if this node is the leader, and redirects it otherwise.

use peer_api::agent_handle::{ACTOR, AgentHandle};
use peer_core::io::{AdmissionError, Candidate, Request, RequestError};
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
    let check = agent.query(move |core| {
        (
            core.query().other_leader_address(),
            core.query().check_token(&token, node),
        )
    });
    let valid = match check.await.map_err(to_rejection)? {
        (Some(leader), _) => return Err(JoinRejection::Redirect(leader)),
        (None, valid) => valid.map_err(to_rejection)?,
    };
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
    let approval = agent.query(move |core| {
        let query = core.query();
        let full_nodes = query
            .roster()
            .into_iter()
            .filter(|(_, entry)| entry.role == Role::Full);
        JoinApproval {
            role: valid.role,
            server_key: valid.server_key,
            // The new node accepts no worker before it has received the records.
            members: query
                .member_table()
                .into_iter()
                .filter(|member| query.role(member.node) == Role::Full)
                .collect(),
            full_nodes: full_nodes.map(|(node, entry)| (node, entry.key)).collect(),
            key_generation: query.node_key_generation(),
            unlock_key: query
                .autolock()
                .key()
                .filter(|_| valid.role == Role::Full)
                .cloned(),
            warnings: query.role_warning().into_iter().collect(),
        }
    });
    approval.await.map_err(to_rejection)
}

/// Carries out a request. Fails unless its write is committed.
async fn commit(agent: &AgentHandle, request: Request) -> Result<(), JoinRejection> {
    match agent
        .request(request)
        .await
        .map_err(to_rejection)?
        .pending()
    {
        None => Ok(()),
        Some(_) => Err(JoinRejection::Unavailable(
            "a majority of the voters did not store the admission: run `peer status` on a member"
                .to_owned(),
        )),
    }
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
