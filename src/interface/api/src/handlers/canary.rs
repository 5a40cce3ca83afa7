//! Handlers for the canary release of a service: `/peer/services/{id}/canary`, `promote` and
//! `abort`.

use crate::request::ParsedRequest;
use crate::response::{self, ApiError, ApiResult};
use crate::{Api, lookup};
use peer_core::cluster_events::change_id;
use peer_core::io::Request as CoreRequest;
use peer_model::canary::Canary;
use peer_model::ids::ServiceId;
use peer_operations::{Selection, SnapshotScope};

/// Handles `GET /peer/services/ID/canary`.
pub async fn inspect(api: &Api, service: &str) -> ApiResult {
    let (id, _) = find_active(api, service).await?;
    match api.agent.query(move |core| core.query().canary(id)).await? {
        Some(status) => response::ok(&status),
        None => Err(ApiError::not_found(format!(
            "service {service} has no canary release"
        ))),
    }
}

/// Handles `POST /peer/services/ID/promote`.
pub async fn promote(api: &Api, service: &str, call: &ParsedRequest) -> ApiResult {
    let step = call.query.text("step").map(parse_step).transpose()?;
    let (id, active) = find_active(api, service).await?;

    let request = CoreRequest::PromoteCanary {
        id,
        change: named_change(call, active.as_ref()),
        // The step is fixed here, so that two concurrent requests end only one step.
        step: step.or(active.as_ref().map(|canary| canary.step)),
        full: call.query.flag("full"),
    };
    response::updated(api.agent.request(request).await?)
}

fn parse_step(text: &str) -> Result<u8, ApiError> {
    text.parse().map_err(|_| {
        ApiError::invalid(format!(
            "invalid step '{text}': expected the release's Step"
        ))
    })
}

/// Handles `POST /peer/services/ID/abort`.
pub async fn abort(api: &Api, service: &str, call: &ParsedRequest) -> ApiResult {
    let (id, active) = find_active(api, service).await?;
    let change = named_change(call, active.as_ref());

    let request = CoreRequest::AbortCanary { id, change };
    response::updated(api.agent.request(request).await?)
}

/// Returns a service's id, and its canary release if one is in progress.
async fn find_active(api: &Api, service: &str) -> Result<(ServiceId, Option<Canary>), ApiError> {
    let snapshot = api
        .agent
        .select(SnapshotScope::SERVICES, Selection::service(service))
        .await?;
    let view = lookup::service(&snapshot, service)?;

    let canary = view
        .rollout
        .as_ref()
        .and_then(|rollout| rollout.canary.clone());
    let active = canary.filter(|canary| canary.phase.is_active());
    Ok((view.service.id, active))
}

/// Returns the release that the client names, or else the one in progress.
fn named_change(call: &ParsedRequest, active: Option<&Canary>) -> Option<String> {
    call.query
        .text("change")
        .map(str::to_owned)
        .or_else(|| active.map(|canary| change_id(canary.id)))
}
