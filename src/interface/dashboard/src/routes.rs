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

    let reading = dashboard.agent.query(|core| {
        let query = core.query();
        (
            query.routes(),
            query.host_certificates(),
            query.certificates(),
        )
    });
    let (routes, host_certificates, certificates) = reading.await?;

    ok(&json!({
        "routes": render::https::routes(&routes, &host_certificates),
        "certificates": render::https::certificates(&certificates),
    }))
}

/// Handles `GET /routes/dns`: returns what is wrong with the DNS records, by host. It is separate,
/// because the lookups can take seconds.
pub async fn dns(State(dashboard): State<Arc<DashboardState>>, headers: HeaderMap) -> ApiResult {
    dashboard.authorizer.authorize_read(&headers)?;

    let reading = dashboard
        .agent
        .query(|core| (core.query().route_hosts(), core.query().nodes()));
    let (modes, nodes) = reading.await?;

    let findings = check_dns(modes.into_keys().collect(), node_addresses(&nodes)).await;
    ok(&findings)
}
