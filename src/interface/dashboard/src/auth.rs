//! Authorization of dashboard requests.
//!
//! The *dashboard token* is the secret in the link that `peer dashboard` prints, and permits
//! everything. The *metrics token* permits only `/metrics`.

use super::DashboardState;
use axum::extract::State;
use axum::http::HeaderMap;
use axum::http::StatusCode;
use axum::http::header::{AUTHORIZATION, HOST};
use peer_api::{ApiError, ApiResult, ok};
use peer_identity::token::same_secret;
use peer_model::trust::access::ClientRole;
use peer_model::trust::grant::Grant;
use peer_operations::agent_handle::{current_actor, current_grant};
use serde_json::json;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

/// Checks the bearer token of dashboard requests.
pub struct Authorizer {
    listens_on_loopback: bool,
    token: String,
}

impl Authorizer {
    /// Creates an authorizer for a dashboard that listens on `addr`.
    pub fn new(addr: SocketAddr, token: String) -> Self {
        Self {
            listens_on_loopback: addr.ip().is_loopback(),
            token,
        }
    }

    /// Authorizes a read. The token is optional only if both the listener and the `Host` header are
    /// loopback.
    pub fn authorize_read(&self, headers: &HeaderMap) -> Result<(), ApiError> {
        if self.verify_token_if_sent(headers)? {
            return Ok(());
        }

        // Checking the `Host` header blocks DNS rebinding attacks from other web sites.
        if self.listens_on_loopback && host_is_loopback(headers) {
            return Ok(());
        }

        Err(unauthorized("to view this cluster"))
    }

    /// Authorizes a scrape: any permitted read, or a request with the metrics token.
    /// `has_metrics_token` is true if the caller has verified that the request carries it.
    pub fn authorize_metrics(
        &self,
        headers: &HeaderMap,
        has_metrics_token: bool,
    ) -> Result<(), ApiError> {
        if has_metrics_token {
            return Ok(());
        }

        let text = "the metrics token is missing or wrong: send the token that `peer token \
            --metrics` prints";
        self.authorize_read(headers)
            .map_err(|_| ApiError::new(StatusCode::UNAUTHORIZED, text))
    }

    /// Authorizes a change, or a read of sensitive data. The token is always required.
    pub fn require_token(&self, headers: &HeaderMap) -> Result<(), ApiError> {
        if !self.verify_token_if_sent(headers)? {
            return Err(unauthorized("for this operation"));
        }
        Ok(())
    }

    /// Returns true if the request has the dashboard token, and false if it has no token. A wrong
    /// token is an error even if no token is required.
    fn verify_token_if_sent(&self, headers: &HeaderMap) -> Result<bool, ApiError> {
        if !headers.contains_key(AUTHORIZATION) {
            return Ok(false);
        }
        if !bearer_token_equals(headers, &self.token) {
            return Err(unauthorized("and the one provided is wrong"));
        }
        Ok(true)
    }
}

/// Handles `GET /viewer`: returns the client's name, role and stacks. The role is `null` for a
/// browser without the token, which may only watch.
pub async fn viewer(State(dashboard): State<Arc<DashboardState>>, headers: HeaderMap) -> ApiResult {
    dashboard.authorizer.authorize_read(&headers)?;

    let has_token = dashboard.authorizer.require_token(&headers).is_ok();
    let grant = current_grant().unwrap_or(Grant::of_role(ClientRole::Admin));
    ok(&json!({
        "name": current_actor().client,
        "role": has_token.then_some(grant.role.as_str()),
        "stacks": Vec::from_iter(grant.stacks.iter().map(ToString::to_string)),
    }))
}

/// Returns the bearer token of a request.
pub fn bearer_token(headers: &HeaderMap) -> Option<&str> {
    headers
        .get(AUTHORIZATION)?
        .to_str()
        .ok()?
        .strip_prefix("Bearer ")
        .map(str::trim)
}

/// Returns true if the request's bearer token is `token`. The comparison takes constant time.
fn bearer_token_equals(headers: &HeaderMap, token: &str) -> bool {
    bearer_token(headers).is_some_and(|sent| same_secret(sent, token))
}

fn unauthorized(detail: &str) -> ApiError {
    let text = format!(
        "the dashboard token is required {detail}: open the link that `peer dashboard` prints on \
         this node"
    );
    ApiError::new(StatusCode::UNAUTHORIZED, text)
}

/// Returns true if the `Host` header names `localhost` or a loopback address.
fn host_is_loopback(headers: &HeaderMap) -> bool {
    let Some(host) = headers.get(HOST).and_then(|h| h.to_str().ok()) else {
        return false;
    };

    let name = match host.rsplit_once(':') {
        Some((name, port)) if port.bytes().all(|b| b.is_ascii_digit()) => name,
        _ => host,
    };

    let name = name.trim_start_matches('[').trim_end_matches(']');
    name.eq_ignore_ascii_case("localhost")
        || name.parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headers(host: &str, bearer: Option<&str>) -> HeaderMap {
        let mut headers = HeaderMap::new();
        headers.insert(HOST, host.parse().unwrap());
        if let Some(bearer) = bearer {
            headers.insert(AUTHORIZATION, format!("Bearer {bearer}").parse().unwrap());
        }
        headers
    }

    fn authorizer(addr: &str) -> Authorizer {
        Authorizer::new(addr.parse().unwrap(), "s3cret".to_owned())
    }

    #[test]
    fn loopback_requires_token_only_for_actions() {
        for addr in ["127.0.0.1:7373", "[::1]:7373", "127.0.0.4:80"] {
            let authorizer = authorizer(addr);
            for host in [
                "localhost:7373",
                "127.0.0.1:7373",
                "[::1]:7373",
                "127.0.0.1",
                "LOCALHOST",
            ] {
                assert!(
                    authorizer.authorize_read(&headers(host, None)).is_ok(),
                    "{host}"
                );
                assert!(
                    authorizer.require_token(&headers(host, None)).is_err(),
                    "{host}"
                );
            }
            assert!(
                authorizer
                    .require_token(&headers("localhost", Some("s3cret")))
                    .is_ok()
            );
        }
    }

    #[test]
    fn non_loopback_address_or_host_requires_token() {
        assert!(
            authorizer("10.0.0.1:7373")
                .authorize_read(&headers("127.0.0.1:7373", None))
                .is_err()
        );
        assert!(
            authorizer("127.0.0.1:7373")
                .authorize_read(&headers("evil.example:7373", None))
                .is_err()
        );
        assert!(
            authorizer("127.0.0.1:7373")
                .authorize_read(&headers("127.0.0.1.evil.example", None))
                .is_err()
        );
        assert!(
            authorizer("10.0.0.1:7373")
                .authorize_read(&headers("node1:7373", Some("s3cret")))
                .is_ok()
        );
    }

    #[test]
    fn wrong_token_is_rejected_when_optional() {
        let error = authorizer("127.0.0.1:7373")
            .authorize_read(&headers("localhost", Some("guess")))
            .unwrap_err();
        assert_eq!(error.status, StatusCode::UNAUTHORIZED);
        assert!(
            error.body.message.contains("wrong") && error.body.message.contains("peer dashboard"),
            "{error:?}"
        );
        assert!(
            authorizer("127.0.0.1:7373")
                .authorize_read(&headers("localhost", Some("")))
                .is_err()
        );
    }
}
