//! Handlers for `/services`.

pub mod history;
pub mod rebalance;

use super::service_error::to_api_error;
use crate::filters::Filters;
use crate::handlers::networks;
use crate::handlers::volumes::provenance;
use crate::render::networks::NetworkIndex;
use crate::request::{ParsedRequest, Query};
use crate::response::{self, ApiError, ApiResult};
use crate::{Api, lookup, render};
use axum::http::StatusCode;
use peer_api_types::{ErrorCode, Warning};
use peer_core::io::{Request as CoreRequest, RequestError, WriteReceipt};
use peer_identity::random;
use peer_model::spec::CanonicalSpec;
use peer_operations::volumes::existing;
use peer_operations::{Selection, Snapshot, SnapshotScope};

const FILTERS: &[&str] = &["id", "label", "mode", "name", "runtime"];

/// Handles `GET /services`.
pub async fn list(api: &Api, call: &ParsedRequest) -> ApiResult {
    let query = &call.query;
    let filters = Filters::from_query(query, FILTERS)?;
    let selected = filters.clone();
    let selection = Selection::FilteredServices(Box::new(move |service, spec| {
        selected.matches_service(service, spec)
    }));
    let snapshot = api.agent.select(SnapshotScope::SERVICES, selection).await?;

    let matching = snapshot
        .services
        .iter()
        .filter(|view| filters.matches_service(&view.service, &view.spec));
    let status = query.flag("status");
    let defaults = query.flag("insertDefaults");
    let networks = NetworkIndex::new(&snapshot.networks);
    response::ok(
        &matching
            .map(|view| render::services::service(view, &networks, status, defaults))
            .collect::<Vec<_>>(),
    )
}

async fn snapshot(api: &Api, service: &str) -> Result<Snapshot, ApiError> {
    Ok(api
        .agent
        .select(SnapshotScope::SERVICES, Selection::service(service))
        .await?)
}

/// Handles `GET /services/ID`.
pub async fn inspect(api: &Api, service: &str, call: &ParsedRequest) -> ApiResult {
    let query = &call.query;
    let snapshot = snapshot(api, service).await?;
    let view = lookup::service(&snapshot, service)?;

    let networks = NetworkIndex::new(&snapshot.networks);
    response::ok(&render::services::service(
        view,
        &networks,
        query.flag("status"),
        query.flag("insertDefaults"),
    ))
}

/// Generates a name for a service that has none. The docker CLI leaves this to the server.
fn random_name() -> String {
    const ADJECTIVES: [&str; 8] = [
        "brave", "calm", "eager", "gentle", "keen", "quiet", "swift", "witty",
    ];
    const SURNAMES: [&str; 8] = [
        "curie", "darwin", "euler", "gauss", "hopper", "lovelace", "noether", "turing",
    ];

    // If the random source fails, every name is the same and the second one is rejected as a
    // duplicate.
    let number = random::number().unwrap_or_default();
    let pick = |list: [&'static str; 8], bits: u64| list[(bits % 8) as usize];
    format!(
        "{}_{}_{:04x}",
        pick(ADJECTIVES, number),
        pick(SURNAMES, number >> 8),
        (number >> 16) as u16
    )
}

/// Returns the request's spec in canonical form, and the warnings about what that form drops.
async fn read_spec(
    api: &Api,
    call: &ParsedRequest,
) -> Result<(CanonicalSpec, Vec<Warning>), ApiError> {
    let (mut spec, warnings) = CanonicalSpec::from_request(&call.json_object()?)
        .map_err(|error| to_api_error(error.into()))?;
    networks::resolve_network_ids(api, spec.network_targets()).await?;
    Ok((spec, warnings))
}

/// Sends a request to the core, and adds `warnings` to its receipt.
async fn write(
    api: &Api,
    request: CoreRequest,
    warnings: Vec<Warning>,
) -> Result<WriteReceipt, ApiError> {
    let mut receipt = api.agent.request(request).await.map_err(to_api_error)?;
    receipt.warnings.splice(..0, warnings);
    Ok(receipt)
}

/// Handles `POST /services/create`.
pub async fn create(api: &Api, call: &ParsedRequest) -> ApiResult {
    let auth = call.registry_auth()?;
    let (mut spec, warnings) = read_spec(api, call).await?;
    spec.ensure_name(random_name);

    let spec_json = spec.to_string();
    provenance::check_spec_json(api, &spec_json).await?;
    let existing_volumes = existing::search(&api.deps.volumes, &spec_json).await?;

    let request = CoreRequest::CreateService {
        spec_json,
        auth,
        existing_volumes,
    };
    response::created(write(api, request, warnings).await?)
}

/// Handles `POST /services/ID/update`. A request without credentials always keeps the current
/// ones, whichever spec `registryAuthFrom` names.
pub async fn update(api: &Api, service: &str, call: &ParsedRequest) -> ApiResult {
    let query = &call.query;
    let auth = call.registry_auth()?;
    let is_rollback = is_rollback(query)?;

    let has_known_auth_source = matches!(
        query.text("registryAuthFrom"),
        None | Some("spec" | "previous-spec")
    );
    if auth.is_none() && !has_known_auth_source {
        return Err(invalid_parameter(
            "unsupported registryAuthFrom value: expected spec or previous-spec",
        ));
    }

    let snapshot = snapshot(api, service).await?;
    let view = lookup::service(&snapshot, service)?;
    let id = view.service.id;
    let version = Some(query.version("service", view.index)?);

    // The body of a rollback only repeats the current spec, so it is ignored.
    if is_rollback {
        let Some((previous, _)) = &view.previous else {
            let service = view.service.name.clone();
            return Err(RequestError::NoPreviousSpec { service }.into());
        };
        let to = Some(*previous);
        let request = CoreRequest::RollbackService { id, version, to };
        return response::updated(write(api, request, Vec::new()).await?);
    }

    let (spec, warnings) = read_spec(api, call).await?;
    let spec_json = spec.to_string();
    provenance::check_spec_json(api, &spec_json).await?;

    // A volume that the spec is the first to use may already exist on a node. Record that node
    // before a task is placed, so that the task runs where its data is.
    let existing_volumes = existing::search(&api.deps.volumes, &spec_json).await?;

    // The leader of the previous release knows only the first request.
    let request = if existing_volumes.is_empty() {
        CoreRequest::UpdateService {
            id,
            version,
            spec_json,
            auth,
        }
    } else {
        CoreRequest::UpdateServiceWithVolumes {
            id,
            version,
            spec_json,
            auth,
            existing_volumes,
        }
    };
    response::updated(write(api, request, warnings).await?)
}

/// Parses the `rollback` parameter of an update.
fn is_rollback(query: &Query) -> Result<bool, ApiError> {
    match query.text("rollback") {
        None | Some("none") => Ok(false),
        Some("previous") => Ok(true),
        Some(other) => Err(invalid_parameter(format!(
            "unrecognized rollback option {other}"
        ))),
    }
}

/// Returns the error for an invalid query parameter that Swarm reports with status 500.
pub fn invalid_parameter(message: impl Into<String>) -> ApiError {
    ApiError::new(StatusCode::INTERNAL_SERVER_ERROR, message).with_code(ErrorCode::InvalidArgument)
}

/// Handles `DELETE /services/ID`.
pub async fn remove(api: &Api, service: &str) -> ApiResult {
    let snapshot = snapshot(api, service).await?;
    let service = &lookup::service(&snapshot, service)?.service;

    let request = CoreRequest::RemoveService {
        id: service.id,
        created: Some(service.created),
    };
    response::updated(api.agent.request(request).await?)
}
