//! Dashboard endpoints for the HTTP routes and their certificates.

use super::DashboardState;
use axum::extract::State;
use axum::http::HeaderMap;
use peer_api::{ApiResult, ok, render};
use peer_operations::doctor::hosts::{check_dns, node_addresses};
use serde_json::json;
use std::sync::Arc;

/// Handles `GET /routes`: returns the routes and the certificates as the API does.
pub async fn list(State(dashboard): State<Arc<DashboardState>>, headers: HeaderMap) -> ApiResult {
    dashboard.authorizer.authorize_read(&headers)?;

    let https = dashboard.agent.https_snapshot().await?;
    let mut routes = render::https::routes(&https.routes, &https.host_certificates);
    render::https::add_refusals(
        &mut routes,
        &dashboard.refusals.collect(&https.routes).await,
    );

    ok(&json!({
        "routes": routes,
        "certificates": render::https::certificates(&https.certificates),
    }))
}

/// Handles `GET /routes/dns`: returns what is wrong with the DNS records, by host. It is separate,
/// because the lookups can take seconds.
pub async fn dns(State(dashboard): State<Arc<DashboardState>>, headers: HeaderMap) -> ApiResult {
    dashboard.authorizer.authorize_read(&headers)?;

    let routes = dashboard.agent.https_snapshot().await?.routes;
    let nodes = dashboard.agent.query(|core| core.query().nodes()).await?;

    let hosts = routes.into_iter().map(|view| view.route.host).collect();
    let findings = check_dns(hosts, node_addresses(&nodes)).await;
    ok(&findings)
}
