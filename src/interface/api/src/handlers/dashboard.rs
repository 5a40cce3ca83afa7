//! Handlers for the dashboard and its metrics, and for their tokens.

use crate::response::{self, ApiError, ApiResult};
use crate::{Api, Dashboard};
use axum::extract::Request as HttpRequest;
use peer_api_types::{
    DashboardResponse, RotateTokenResponse, TokenResponse, Warnings, percent_encode,
};
use peer_core::io::{Request, RequestError, ResourceKind};
use peer_operations::{Selection, SnapshotScope};
use tower::ServiceExt;

/// Handles `GET /peer/dashboard`: returns the dashboard link, including its token.
pub fn link(api: &Api) -> ApiResult {
    let link = (dashboard(api)?.link)();
    response::ok(&DashboardResponse { link })
}

fn dashboard(api: &Api) -> Result<&Dashboard, ApiError> {
    api.deps.dashboard.as_ref().ok_or_else(|| {
        ApiError::not_found(
            "the dashboard is not running on this node: start the agent with --dashboard IP:PORT; \
             if that flag is already set, check the agent's log",
        )
    })
}

/// Passes a request to the dashboard's route with the segments `path`.
pub async fn serve(api: &Api, path: &[&str], mut request: HttpRequest) -> ApiResult {
    let segments = Vec::from_iter(path.iter().map(|segment| percent_encode(segment)));
    let query = request.uri().query().unwrap_or_default();
    let uri = format!("/{}?{query}", segments.join("/")).parse();
    *request.uri_mut() = uri.map_err(|_| ApiError::invalid("invalid request path"))?;

    let Ok(response) = dashboard(api)?.routes.clone().oneshot(request).await;
    Ok(response)
}

/// Like [`serve`], for a route about the service with this id, which the client must be able to
/// see.
pub async fn serve_service(api: &Api, id: &str, path: &[&str], request: HttpRequest) -> ApiResult {
    let snapshot = api
        .agent
        .select(SnapshotScope::SERVICES, Selection::service(id))
        .await?;
    let mut services = snapshot.services.iter();
    if !services.any(|view| id.parse() == Ok(view.service.id)) {
        return Err(RequestError::not_found(ResourceKind::Service, id).into());
    }

    serve(api, path, request).await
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
