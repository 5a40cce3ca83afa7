//! Handlers for `/peer/tokens`, which manage the tokens with which a node joins.
//!
//! An *issued* token is a stored record with an expiry. A *standing* token is the one that `docker
//! swarm join-token` prints for a role, and does not expire. `standing` returns those.
//!
//! Unlike a worker, a full node stores all of the cluster's secrets.

mod standing;

pub use standing::standing;

use crate::Api;
use crate::request::{self, ParsedRequest};
use crate::response::{self, ApiError, ApiResult};
use peer_api_types::{
    IssueTokenRequest, IssueTokenResponse, JoinTokenInfo, Warning, WarningCode, Warnings,
};
use peer_core::io::{AdmissionError, Request as CoreRequest, RequestError};
use peer_core::view::NodeView;
use peer_identity::Token;
use peer_model::ids::ClusterId;
use peer_model::trust::{
    DEFAULT_TOKEN_LIFETIME, JoinToken, MAX_TOKEN_LIFETIME, MAX_TOKEN_USES, Role, TokenState,
};
use peer_operations::SnapshotScope;
use std::time::Duration;

/// Handles `GET /peer/tokens`: lists the issued tokens, oldest first.
pub async fn list(api: &Api) -> ApiResult {
    let tokens = api.agent.query(|core| core.query().join_tokens()).await?;
    response::ok(&tokens.iter().map(render).collect::<Vec<_>>())
}

fn render((token, state): &(JoinToken, TokenState)) -> JoinTokenInfo {
    JoinTokenInfo {
        id: token.id().to_string(),
        role: token.role.as_str().to_owned(),
        status: state.as_str().to_owned(),
        created_at: token.created.rfc3339(),
        expires_at: token.expires.rfc3339(),
        // Uses are recorded only for a token with a limit.
        uses: token.max_uses.map(|_| token.used_by.len()),
        max_uses: token.max_uses,
    }
}

/// Handles `POST /peer/tokens`: issues a token.
pub async fn issue(api: &Api, call: &ParsedRequest) -> ApiResult {
    create(api, TokenOptions::parse(call)?, Vec::new()).await
}

/// Handles `POST /peer/tokens/rotate`: invalidates all issued and standing tokens, and issues a new
/// one.
pub async fn rotate(api: &Api, call: &ParsedRequest) -> ApiResult {
    let parts = vec![CoreRequest::RotateTokens];
    create(api, TokenOptions::parse(call)?, parts).await
}

/// Generates and stores a token, in one command with the earlier `parts`.
async fn create(api: &Api, options: TokenOptions, mut parts: Vec<CoreRequest>) -> ApiResult {
    let TokenOptions {
        role,
        lifetime,
        max_uses,
    } = options;

    let snapshot = api.agent.snapshot(SnapshotScope::CLUSTER).await?;
    let (token, secret) = Token::generate(snapshot.cluster.id)
        .map_err(|error| ApiError::unavailable(error.to_string()))?;

    parts.push(CoreRequest::CreateToken {
        secret,
        role,
        lifetime,
        max_uses,
    });
    let receipt = api.agent.request(CoreRequest::batch(parts)).await?;

    // The receipt of a retry can be that of an earlier attempt, which stored another token.
    let id = token.id();
    if receipt.id != id.to_string() {
        return Err(ApiError::secret_lost(&format!(
            "token {0}, whose secret cannot be sent again: run `peer token revoke {0}`, and issue \
             another one",
            receipt.id
        )));
    }

    // The core has computed the time of expiry.
    let tokens = api.agent.query(|core| core.query().join_tokens()).await?;
    let stored = tokens.iter().find(|(stored, _)| stored.id() == id);

    response::ok(&IssueTokenResponse {
        token: token.to_string(),
        id: id.to_string(),
        role: role.as_str().to_owned(),
        expires_at: stored
            .map(|(stored, _)| stored.expires.rfc3339())
            .unwrap_or_default(),
        warnings: Warnings::never_null(receipt.warnings),
    })
}

/// The validated body of a request for a token.
struct TokenOptions {
    role: Role,
    lifetime: Duration,
    max_uses: Option<u32>,
}

impl TokenOptions {
    /// Checks the ranges before the core does, so that the error names the field.
    fn parse(call: &ParsedRequest) -> Result<Self, ApiError> {
        let body: IssueTokenRequest = if call.body.trim().is_empty() {
            IssueTokenRequest::default()
        } else {
            request::json(&call.body)?
        };

        let role = match body.role.as_deref() {
            None | Some("full" | "manager") => Role::Full,
            Some("worker") => Role::Worker,
            Some(_) => return Err(ApiError::invalid_field("Role", "expected full or worker")),
        };

        let lifetime = body
            .expires_in
            .map_or(DEFAULT_TOKEN_LIFETIME, Duration::from_nanos);
        if !(Duration::from_secs(1)..=MAX_TOKEN_LIFETIME).contains(&lifetime) {
            return Err(ApiError::invalid_field(
                "ExpiresIn",
                AdmissionError::InvalidLifetime,
            ));
        }

        if body
            .max_uses
            .is_some_and(|uses| !(1..=MAX_TOKEN_USES).contains(&uses))
        {
            return Err(ApiError::invalid_field(
                "MaxUses",
                AdmissionError::InvalidUseLimit,
            ));
        }

        Ok(Self {
            role,
            lifetime,
            max_uses: body.max_uses,
        })
    }
}

/// Handles `POST /peer/tokens/ID/revoke`. A unique prefix of the id is enough.
pub async fn revoke(api: &Api, prefix: &str) -> ApiResult {
    let tokens = api.agent.query(|core| core.query().join_tokens()).await?;
    let matching: Vec<_> = tokens
        .iter()
        .map(|(token, _)| token.id())
        .filter(|id| !prefix.is_empty() && id.to_string().starts_with(prefix))
        .collect();

    // The errors do not repeat the text, because it may be a token.
    let id = match matching[..] {
        [id] => id,
        [] => {
            return Err(ApiError::not_found(
                "no token has this ID: see `peer token ls`",
            ));
        }
        _ => {
            return Err(ApiError::invalid(
                "several tokens have this ID prefix: see `peer token ls`",
            ));
        }
    };

    response::updated(api.agent.request(CoreRequest::RevokeToken { id }).await?)
}

/// Returns warnings about the access that `node` keeps once it is removed: a token that is still
/// valid, and the secrets that a full node has stored.
pub async fn removal_warnings(
    api: &Api,
    cluster: ClusterId,
    node: &NodeView,
) -> Result<Vec<Warning>, RequestError> {
    let admission = node.admission.as_ref();
    let host = match (&node.description, admission) {
        (Some(description), _) => &description.hostname,
        (None, Some(admission)) => &admission.hostname,
        (None, None) => return Ok(Vec::new()),
    };

    let mut messages = Vec::new();
    // The token that admitted the node may admit it again. Only the workers' standing token needs a
    // check, because the removal of a full node changes the standing tokens.
    if let Some(id) = admission.and_then(|admission| admission.token) {
        let issued = api.agent.query(|core| core.query().join_tokens()).await?;
        let standing = api
            .agent
            .query(|core| core.query().standing_token(Role::Worker).ok())
            .await?;
        let is_valid_issued = issued
            .iter()
            .any(|(token, state)| token.id() == id && *state == TokenState::Valid);
        let is_standing = standing.is_some_and(|secret| secret.id(cluster) == id);

        if is_valid_issued {
            messages.push(format!(
                "the token that admitted {host} is still valid: run `peer token revoke {id}`"
            ));
        } else if node.role == Role::Worker && is_standing {
            messages.push(format!(
                "the token that admitted {host} is still valid: run `docker swarm join-token \
                 --rotate worker`"
            ));
        }
    }

    if node.role == Role::Full {
        messages.push(format!(
            "{host} was a full node and knew the existing secrets: replace them if you do not \
             trust that machine; the tokens of `docker swarm join-token` change"
        ));
    }

    Ok(messages
        .into_iter()
        .map(|message| Warning::new(WarningCode::General, message))
        .collect())
}
