//! Handlers for `/services`.

use crate::backend::{Snapshot, SnapshotScope};
use crate::filters::Filters;
use crate::render::network::NetworkIndex;
use crate::request::ParsedRequest;
use crate::response::{self, ApiError, ApiResult};
use crate::{Api, handlers::network, lookup, render};
use peer_core::io::{Request as CoreRequest, RequestError};
use peer_core::view::ServiceView;
use peer_identity::random;
use peer_model::spec;

const FILTERS: &[&str] = &["id", "label", "mode", "name", "runtime"];

/// Handles `GET /services`.
pub async fn list(api: &Api, call: &ParsedRequest) -> ApiResult {
    let query = &call.query;
    let filters = Filters::from_query(query, FILTERS)?;
    let snapshot = snapshot(api).await?;
    let matching = snapshot.services.iter().filter(|view| matches(&filters, view));
    let (status, defaults) = (query.flag("status"), query.flag("insertDefaults"));
    let networks = NetworkIndex::new(&snapshot.networks);
    response::ok(&matching.map(|view| render::service::service(view, &networks, status, defaults)).collect::<Vec<_>>())
}

fn matches(filters: &Filters, view: &ServiceView) -> bool {
    filters.has_prefix("id", &view.service.public_id().to_string())
        && filters.has_prefix("name", &view.service.name)
        && filters.matches_labels("label", &view.spec.labels)
        && filters.equals("mode", view.spec.mode.as_str())
        && filters.equals("runtime", "container")
}

async fn snapshot(api: &Api) -> Result<Snapshot, ApiError> {
    Ok(api.backend.snapshot(SnapshotScope::SERVICES).await?)
}

/// Handles `GET /services/ID`.
pub async fn inspect(api: &Api, service: &str, call: &ParsedRequest) -> ApiResult {
    let query = &call.query;
    let snapshot = snapshot(api).await?;
    let view = lookup::service(&snapshot, service)?;
    let networks = NetworkIndex::new(&snapshot.networks);
    response::ok(&render::service::service(view, &networks, query.flag("status"), query.flag("insertDefaults")))
}

/// Generates a name if the spec has none. The docker CLI leaves this to the server.
fn ensure_name(spec_json: String) -> String {
    const ADJECTIVES: [&str; 8] = ["brave", "calm", "eager", "gentle", "keen", "quiet", "swift", "witty"];
    const SURNAMES: [&str; 8] = ["curie", "darwin", "euler", "gauss", "hopper", "lovelace", "noether", "turing"];
    if !spec::is_unnamed(&spec_json) {
        return spec_json;
    }
    // If the random source fails, every name is the same and the second one is rejected as a
    // duplicate.
    let number = random::number().unwrap_or_default();
    let pick = |list: [&'static str; 8], bits: u64| list[(bits % 8) as usize];
    let name = format!("{}_{}_{:04x}", pick(ADJECTIVES, number), pick(SURNAMES, number >> 8), (number >> 16) as u16);
    spec::with_name(&spec_json, &name)
}

/// Handles `POST /services/create`.
pub async fn create(api: &Api, call: &ParsedRequest) -> ApiResult {
    let auth = call.registry_auth()?;
    let spec_json = network::resolve_network_ids(api, ensure_name(call.json_object()?)).await?;
    response::created(api.backend.request(CoreRequest::CreateService { spec_json, auth }).await?)
}

/// Handles `POST /services/ID/update`. `registryAuthFrom` is ignored: a request without credentials
/// always keeps the previous ones.
pub async fn update(api: &Api, service: &str, call: &ParsedRequest) -> ApiResult {
    let query = &call.query;
    let auth = call.registry_auth()?;
    let rollback = match query.text("rollback") {
        None => false,
        Some("previous") => true,
        Some(other) => return Err(ApiError::invalid(format!("unrecognized rollback option {other}"))),
    };
    let snapshot = snapshot(api).await?;
    let view = lookup::service(&snapshot, service)?;
    let (id, version) = (view.service.id, Some(query.version("service", view.index)?));
    let request = if rollback {
        // The body only repeats the current spec, so it is ignored.
        let no_previous_spec = || RequestError::NoPreviousSpec { service: view.service.name.clone() };
        let (to, _) = view.previous.as_ref().ok_or_else(no_previous_spec)?;
        CoreRequest::RollbackService { id, version, to: Some(*to) }
    } else {
        let spec_json = network::resolve_network_ids(api, call.json_object()?).await?;
        CoreRequest::UpdateService { id, version, spec_json, auth }
    };
    response::updated(api.backend.request(request).await?)
}

/// Handles `DELETE /services/ID`.
pub async fn remove(api: &Api, service: &str) -> ApiResult {
    let snapshot = snapshot(api).await?;
    let id = lookup::service(&snapshot, service)?.service.id;
    response::updated(api.backend.request(CoreRequest::RemoveService { id }).await?)
}
