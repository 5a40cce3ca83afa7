//! Dashboard endpoints for stacks and their releases. They return neither a manifest nor a value of
//! a variable.

use super::DashboardState;
use axum::extract::{Path, State};
use axum::http::HeaderMap;
use peer_api::{ApiResult, ok};
use peer_operations::agent_handle::current_grant;
use serde_json::json;
use std::sync::Arc;

/// Handles `GET /stacks`: returns the stacks as the API does.
pub async fn list(State(dashboard): State<Arc<DashboardState>>, headers: HeaderMap) -> ApiResult {
    dashboard.authorizer.authorize_read(&headers)?;

    ok(&dashboard.agent.visible_stacks().await?)
}

/// Handles `GET /stacks/NAME`: returns the stack, or `null`, and its releases, oldest first.
pub async fn inspect(
    State(dashboard): State<Arc<DashboardState>>,
    headers: HeaderMap,
    Path(name): Path<String>,
) -> ApiResult {
    dashboard.authorizer.authorize_read(&headers)?;
    if current_grant().is_some_and(|grant| !grant.covers(Some(&name))) {
        return ok(&json!({"stack": null, "releases": []}));
    }

    let reading = dashboard
        .agent
        .query(move |core| (core.query().stack(&name), core.query().releases(&name)));
    let (stack, releases) = reading.await?;

    ok(&json!({"stack": stack, "releases": releases}))
}
