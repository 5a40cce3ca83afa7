//! Handlers for the credentials of the dashboard and of its metrics.

use crate::Api;
use crate::response::{self, ApiError, ApiResult};
use peer_api_types::{DashboardResponse, RotateTokenResponse, TokenResponse, Warnings};
use peer_core::io::Request;

/// Handles `GET /peer/dashboard`: returns the dashboard link, including its token.
pub fn link(api: &Api) -> ApiResult {
    match &api.deps.dashboard_link {
        Some(link) => response::ok(&DashboardResponse { link: link() }),
        None => Err(ApiError::not_found(
            "the dashboard is not running on this node: start the agent with --dashboard IP:PORT; \
             if that flag is already set, check the agent's log",
        )),
    }
}

/// Handles `GET /peer/metrics/token`: returns the token for `/metrics`.
pub async fn metrics_token(api: &Api) -> ApiResult {
    response::ok(&TokenResponse {
        token: api
            .agent
            .query(|core| core.query().metrics_token())
            .await??,
    })
}

/// Handles `POST /peer/metrics/token/rotate`: returns the new token for `/metrics`.
pub async fn rotate_metrics_token(api: &Api) -> ApiResult {
    let receipt = api.agent.request(Request::RotateMetricsToken).await?;
    let token = api
        .agent
        .query(|core| core.query().metrics_token())
        .await??;
    response::ok(&RotateTokenResponse {
        token,
        warnings: Warnings::never_null(receipt.warnings),
    })
}
