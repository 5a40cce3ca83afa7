//! Handlers for `/peer/certs`: client certificates for the TCP API.
//!
//! A certificate contains the client's name and a generation number, which is unrelated to an
//! agent's generation. For each name, the cluster replicates the minimum valid generation and the
//! last issued generation. A revocation raises the minimum.

use crate::Api;
use crate::backend::SnapshotScope;
use crate::request::{self, ParsedRequest};
use crate::response::{self, ApiError, ApiResult};
use axum::http::StatusCode;
use peer_api_types::{ClientCert, IssueCertRequest, IssueCertResponse, UpdateResponse, Warning, Warnings};
use peer_core::io::{Request as CoreRequest, RequestError, WriteReceipt};
use peer_core::view::ObjectView;
use peer_identity::ClientName;
use peer_model::object::ObjectKind;
use serde_json::json;
use std::collections::BTreeMap;

/// The label that stores the minimum valid generation.
const GENERATION: &str = "generation";
/// The label that stores the last issued generation.
const ISSUED: &str = "issued";
/// Attempts per write. A write fails if another node changes the same client concurrently.
const ATTEMPTS: usize = 4;

/// Lists the known clients, sorted by name.
pub async fn list(api: &Api) -> ApiResult {
    let mut clients = api.backend.objects(ObjectKind::Client).await?;
    clients.sort_by(|a, b| a.object.name.cmp(&b.object.name));
    let render = |view: &ObjectView| ClientCert {
        name: view.object.name.clone(),
        revoked: issued(view).is_none_or(|issued| issued < generation(view)),
        created_at: view.object.created.rfc3339(),
        updated_at: view.object.updated.rfc3339(),
    };
    response::ok(&clients.iter().map(render).collect::<Vec<_>>())
}

/// Issues a certificate. The name is recorded so that a later revocation can detect a misspelt
/// name.
pub async fn issue(api: &Api, call: &ParsedRequest) -> ApiResult {
    let name = validate_name(&request::json::<IssueCertRequest>(&call.body)?.name)?;
    let (generation, warnings) = update_client(api, &name, |existing| {
        let generation = existing.map_or(0, generation);
        let already_recorded = existing.is_some_and(|view| issued(view) == Some(generation));
        Ok(ClientUpdate { generation, issued: Some(generation), needs_write: !already_recorded })
    })
    .await?;
    let (cert, key) =
        (api.deps.client_cert)(&name, generation).map_err(|error| ApiError::unavailable(error.to_string()))?;
    tracing::info!(client = name, "issued an API client certificate");
    response::ok(&IssueCertResponse {
        ca: api.deps.ca.to_string(),
        cert,
        key,
        name,
        warnings: Warnings::never_null(warnings),
    })
}

/// Revokes all existing certificates of a client. Certificates issued later are valid. With
/// `force`, also accepts a name whose record was lost or has not reached this node.
pub async fn revoke(api: &Api, name: &str, call: &ParsedRequest) -> ApiResult {
    let (name, force) = (validate_name(name)?, call.query.flag("force"));
    let (_, warnings) = update_client(api, &name, |existing| match existing {
        None if !force => Err(ApiError::not_found(format!("client {name} not found: no certificate was issued to it"))),
        _ => {
            let generation = existing.map_or(0, generation) + 1;
            Ok(ClientUpdate { generation, issued: existing.and_then(issued), needs_write: true })
        }
    })
    .await?;
    tracing::info!(client = name, "revoked the certificates of an API client");
    response::ok(&UpdateResponse { warnings: Warnings::never_null(warnings) })
}

/// The new values of a client's [`GENERATION`] and [`ISSUED`] labels.
struct ClientUpdate {
    generation: u64,
    issued: Option<u64>,
    /// False if the stored record already has these values.
    needs_write: bool,
}

/// Applies `compute` to a client's record and retries on conflicts. Returns the minimum valid
/// generation and the write's warnings.
async fn update_client(
    api: &Api,
    name: &str,
    compute: impl Fn(Option<&ObjectView>) -> Result<ClientUpdate, ApiError>,
) -> Result<(u64, Vec<Warning>), ApiError> {
    for attempt in 1.. {
        let existing = find(api, name).await?;
        let update = compute(existing.as_ref())?;
        if !update.needs_write {
            return Ok((update.generation, Vec::new()));
        }
        match write_client(api, name, existing, &update).await {
            Err(RequestError::OutOfSequence | RequestError::AlreadyExists(_)) if attempt < ATTEMPTS => {}
            result => return Ok((update.generation, result?.warnings)),
        }
    }
    Err(ApiError::unavailable("too many concurrent changes to this client: try again"))
}

async fn write_client(
    api: &Api,
    name: &str,
    existing: Option<ObjectView>,
    update: &ClientUpdate,
) -> Result<WriteReceipt, RequestError> {
    let kind = ObjectKind::Client;
    let mut labels = BTreeMap::from([(GENERATION, update.generation.to_string())]);
    labels.extend(update.issued.map(|issued| (ISSUED, issued.to_string())));
    let spec_json = json!({ "Name": name, "Labels": labels }).to_string();
    api.backend
        .request(match existing {
            None => CoreRequest::CreateObject { kind, spec_json, data: Vec::new() },
            Some(view) => CoreRequest::UpdateObject { kind, id: view.object.id, version: Some(view.index), spec_json },
        })
        .await
}

fn validate_name(name: &str) -> Result<String, ApiError> {
    if ClientName::is_valid(name) {
        return Ok(name.to_owned());
    }
    Err(ApiError::invalid_field(
        "Name",
        format!("{name:?} is not a valid client name: use at most 40 lowercase letters, digits and hyphens"),
    ))
}

async fn find(api: &Api, name: &str) -> Result<Option<ObjectView>, ApiError> {
    let clients = api.backend.objects(ObjectKind::Client).await?;
    Ok(clients.into_iter().find(|view| view.object.name == name))
}

/// Returns the minimum valid generation. An unreadable value counts as a very high generation,
/// which revokes all existing certificates.
fn generation(view: &ObjectView) -> u64 {
    view.object.labels.get(GENERATION).and_then(|text| text.parse().ok()).unwrap_or(u64::MAX - 1)
}

/// Returns the last issued generation, or `None` if only a revocation is recorded.
fn issued(view: &ObjectView) -> Option<u64> {
    view.object.labels.get(ISSUED)?.parse().ok()
}

/// Checks that the certificate of an authenticated client has not been revoked. Returns 403 if it
/// has, and 503 if this node has just joined and has not received the revocations yet.
pub async fn check_not_revoked(api: &Api, client: &ClientName) -> Result<(), ApiError> {
    if api.backend.snapshot(SnapshotScope::CLUSTER).await?.cluster.join_secret.is_empty() {
        return Err(RequestError::SettingsMissing.into());
    }
    let min_generation = find(api, &client.name).await?.map_or(0, |view| generation(&view));
    if client.generation >= min_generation {
        return Ok(());
    }
    Err(ApiError::new(
        StatusCode::FORBIDDEN,
        format!(
            "the certificate of client {} was revoked; issue a new one with `peer cert issue --client {0}`",
            client.name
        ),
    ))
}
