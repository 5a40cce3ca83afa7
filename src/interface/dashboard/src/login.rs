//! Renewal of a browser's login after the agent has restarted.
//!
//! While the agent is down, any local process can bind its port and capture the token from an open
//! tab. The token is therefore new at every start. A browser that has the token also fetches the
//! *login key*, which lasts, and never sends it. To get the next token, it signs a challenge that
//! is also new at every start, so a captured signature is useless too.

use super::DashboardState;
use axum::extract::State;
use axum::http::{HeaderMap, StatusCode};
use peer_api::{ApiError, ApiResult, ok};
use ring::hmac;
use serde_json::json;
use std::sync::Arc;

/// The values of the renewal.
pub struct Renewal {
    key: String,
    challenge: String,
    token: String,
}

impl Renewal {
    /// Creates a renewal that exchanges a signature of `challenge` for `token`.
    pub fn new(key: String, challenge: String, token: String) -> Self {
        Self {
            key,
            challenge,
            token,
        }
    }

    /// Returns true if `signature` is the challenge's HMAC-SHA256, in hexadecimal digits.
    fn accepts(&self, signature: &str) -> bool {
        let key = hmac::Key::new(hmac::HMAC_SHA256, self.key.as_bytes());
        hex::decode(signature)
            .is_ok_and(|tag| hmac::verify(&key, self.challenge.as_bytes(), &tag).is_ok())
    }
}

/// Handles `GET /login/key`. Requires the token.
pub async fn key(State(dashboard): State<Arc<DashboardState>>, headers: HeaderMap) -> ApiResult {
    dashboard.authorizer.require_token(&headers)?;
    ok(&json!({"key": dashboard.renewal.key}))
}

/// Handles `GET /login`: returns the challenge.
pub async fn challenge(State(dashboard): State<Arc<DashboardState>>) -> ApiResult {
    ok(&json!({"challenge": dashboard.renewal.challenge}))
}

/// Handles `POST /login`, whose bearer token is the signature: returns the dashboard token.
pub async fn renew(State(dashboard): State<Arc<DashboardState>>, headers: HeaderMap) -> ApiResult {
    let signature = crate::auth::bearer_token(&headers).unwrap_or_default();
    if !dashboard.renewal.accepts(signature) {
        let text = "this login has ended: open the link that `peer dashboard` prints on this node";
        return Err(ApiError::new(StatusCode::UNAUTHORIZED, text));
    }

    ok(&json!({"token": dashboard.renewal.token}))
}
