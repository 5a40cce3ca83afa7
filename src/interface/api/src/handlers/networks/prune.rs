//! Handler for `POST /networks/prune`.

use super::delete::remove_cluster_network;
use super::{bridges, has_labels, list_cluster_networks};
use crate::filters::Filters;
use crate::request::Query;
use crate::response::{self, ApiError, ApiResult};
use crate::{Api, consistency, passthrough};
use axum::extract::Request;
use axum::http::StatusCode;
use axum::response::Response;
use jiff::tz::TimeZone;
use jiff::{SignedDuration, Timestamp, civil};
use peer_api_types::{ErrorCode, NetworkPruneResponse};
use peer_core::io::RequestError;
use peer_core::view::NetworkView;
use peer_model::limits::MAX_API_BODY_BYTES;
use std::collections::BTreeSet;

/// Removes the engine's unused networks, and then the cluster's. Each removal is a command of its
/// own, and the response lists those that took effect.
pub async fn prune(api: &Api, request: Request) -> ApiResult {
    let filters = Filters::from_query(
        &Query::from_uri(request.uri())?,
        &["label", "label!", "until"],
    )?;
    let until = filters
        .values("until")
        .and_then(BTreeSet::first)
        .map(|text| parse_until(text))
        .transpose()?;

    let cluster_networks = list_cluster_networks(api).await?;
    let selected: Vec<&NetworkView> = cluster_networks
        .iter()
        .filter(|view| is_selected_for_pruning(view, &filters, until))
        .collect();

    // Without a quorum, fail before the engine has removed anything.
    if !selected.is_empty() {
        consistency::before_command(api).await?;
    }

    let mut deleted = Vec::new();
    if let Some(engine) = &api.engine {
        let bridge_names = bridges::names(engine).await;
        let response = passthrough::forward(engine, request).await?;
        if response.status() != StatusCode::OK {
            return Ok(response);
        }

        // Clients never see a bridge, so its removal is not reported either.
        deleted = read_deleted_names(response).await;
        deleted.retain(|name| !bridge_names.contains(name));
    }
    remove_unused(api, selected, &mut deleted).await?;

    response::ok(&NetworkPruneResponse {
        networks_deleted: peer_api_types::omit_empty(deleted),
    })
}

/// Returns the names in the engine's response to a prune request.
async fn read_deleted_names(response: Response) -> Vec<String> {
    let body = axum::body::to_bytes(response.into_body(), MAX_API_BODY_BYTES)
        .await
        .unwrap_or_default();
    let report: NetworkPruneResponse = serde_json::from_slice(&body).unwrap_or_default();
    report.networks_deleted.unwrap_or_default()
}

/// Removes the unused ones among the `selected` cluster networks, and adds their names to
/// `deleted`. Stops when the cluster becomes unavailable.
/// A removal with an unknown outcome is always an error.
async fn remove_unused(
    api: &Api,
    selected: Vec<&NetworkView>,
    deleted: &mut Vec<String>,
) -> Result<(), ApiError> {
    for view in selected {
        match remove_cluster_network(api, view).await {
            Ok(()) => deleted.push(view.object.name.clone()),
            Err(error @ RequestError::OutcomeUnknown { .. }) => {
                return Err(ApiError::from_step(error));
            }
            Err(error) if matches!(error.code(), ErrorCode::Unavailable | ErrorCode::NoQuorum) => {
                // To a client, this error means that nothing changed. Once a network is removed,
                // respond with the partial result instead.
                if deleted.is_empty() {
                    return Err(error.into());
                }
                return Ok(());
            }
            // The network is in use, or another client has removed it.
            Err(_) => {}
        }
    }

    Ok(())
}

/// Returns whether `docker network prune` applies to a cluster network, if it is unused.
fn is_selected_for_pruning(
    view: &NetworkView,
    filters: &Filters,
    until: Option<Timestamp>,
) -> bool {
    if view.is_ingress {
        return false;
    }

    let created_ms = i128::from(view.object.created.0);
    if until.is_some_and(|until| created_ms > until.as_millisecond().into()) {
        return false;
    }

    let labels = &view.object.labels;
    let is_excluded = filters.values("label!").is_some() && has_labels(filters, "label!", labels);
    has_labels(filters, "label", labels) && !is_excluded
}

/// Parses the `until` filter: a duration before now, a Unix time, or a date with an optional time.
/// A time without an offset is in UTC.
fn parse_until(text: &str) -> Result<Timestamp, ApiError> {
    if let Ok(age) = text.parse::<SignedDuration>()
        && let Ok(time) = Timestamp::now().checked_sub(age)
    {
        return Ok(time);
    }

    let whole_seconds = text.split('.').next().unwrap_or(text);
    if let Ok(seconds) = whole_seconds.parse()
        && let Ok(time) = Timestamp::from_second(seconds)
    {
        return Ok(time);
    }

    if let Ok(time) = text.parse() {
        return Ok(time);
    }

    if let Ok(civil) = text.parse::<civil::DateTime>()
        && let Ok(time) = TimeZone::UTC.to_timestamp(civil)
    {
        return Ok(time);
    }

    Err(ApiError::invalid(format!(
        "invalid until filter {text:?}: expected a duration such as 24h, or a timestamp"
    )))
}
