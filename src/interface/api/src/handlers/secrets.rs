//! Handlers for `/secrets` and `/configs`. The two differ only in that a secret's content is never
//! returned. An *object* is either of them.
//!
//! The content of an object never changes: `renew` stores new content as another object. The
//! cluster stores content sealed.

mod renew;

pub use renew::renew;

use crate::filters::Filters;
use crate::render::secrets::object;
use crate::request::{self, ParsedRequest};
use crate::response::{self, ApiError, ApiResult};
use crate::{Api, lookup};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use peer_api_types::{CompareResponse, ErrorCode, FileKind, ObjectSpec, Warning, WarningCode};
use peer_core::io::Request as CoreRequest;
use peer_core::view::ObjectView;
use peer_crypto::SealError;
use peer_model::secrets::{Object, ObjectKind, secret_driver, template_driver};
use peer_model::spec::template;
use peer_operations::agent_handle::current_grant;
use ring::digest::{SHA256, digest};
use serde_json::json;

const FILTERS: &[&str] = &["id", "label", "name", "names"];

/// Handles `GET /secrets/{reference}` and `GET /configs/{reference}`.
pub async fn inspect(api: &Api, kind: ObjectKind, reference: &str) -> ApiResult {
    response::ok(&object(&find(api, kind, reference).await?))
}

/// Handles `GET /secrets` and `GET /configs`.
pub async fn list(api: &Api, kind: ObjectKind, call: &ParsedRequest) -> ApiResult {
    let filters = Filters::from_query(&call.query, FILTERS)?;
    let objects = visible_objects(api, kind).await?;

    let matching = objects
        .iter()
        .filter(|view| matches(&filters, &view.object));
    response::ok(&matching.map(object).collect::<Vec<_>>())
}

/// Returns whether an object passes the filters. As in Swarm, it needs to match only one of the
/// keys `id`, `name` and `names`. Names match in any case.
fn matches(filters: &Filters, object: &Object) -> bool {
    if !filters.matches_labels("label", &object.labels) {
        return false;
    }

    let name = object.name.to_ascii_lowercase();
    let is_selected = |key: &str| match key {
        "id" => filters.has_prefix(key, &object.public_id().to_string()),
        "name" => filters.any(key, |prefix| name.starts_with(&prefix.to_ascii_lowercase())),
        _ => filters.equals(key, &name),
    };

    // Only the keys that the client has set count.
    let mut selectors = vec!["id", "name", "names"];
    selectors.retain(|key| filters.values(key).is_some());
    selectors.is_empty() || selectors.into_iter().any(is_selected)
}

/// Returns the secrets or configs that the current client may see.
async fn visible_objects(api: &Api, kind: ObjectKind) -> Result<Vec<ObjectView>, ApiError> {
    let mut objects = api
        .agent
        .query(move |core| core.query().objects(kind))
        .await?;
    if let Some(grant) = current_grant() {
        objects.retain(|view| grant.covers(view.object.stack()));
    }
    Ok(objects)
}

/// Looks up an object by id, name or id prefix.
pub async fn find(api: &Api, kind: ObjectKind, reference: &str) -> Result<ObjectView, ApiError> {
    let objects = visible_objects(api, kind).await?;
    find_in(&objects, kind, reference).cloned()
}

fn find_in<'a>(
    objects: &'a [ObjectView],
    kind: ObjectKind,
    reference: &str,
) -> Result<&'a ObjectView, ApiError> {
    lookup::find(
        objects,
        kind.into(),
        reference,
        |view| view.object.public_id().to_string(),
        |view| view.object.name == reference,
    )
}

/// Handles `POST /secrets/create` and `POST /configs/create`.
pub async fn create(api: &Api, kind: ObjectKind, call: &ParsedRequest) -> ApiResult {
    let (spec, data) = parse_body(kind, call)?;
    let data = data.unwrap_or_default();
    let warnings = check_new_object(kind, &spec, &data)?;

    let request = CoreRequest::CreateObject {
        kind,
        spec_json: spec,
        data,
    };
    let mut receipt = api.agent.request(request).await?;
    receipt.warnings.extend(warnings);
    response::created(receipt)
}

/// Checks a secret or config that the deployment of a stack would create. Returns its warnings.
pub fn check_for_stack(kind: FileKind, spec: &mut ObjectSpec) -> Result<Vec<Warning>, ApiError> {
    let kind = ObjectKind::from(kind);
    drop_unknown_keys(kind, spec)?;

    let mut without_data = spec.clone();
    let data = decode_data(without_data.data.take())?.unwrap_or_default();
    check_new_object(kind, &json!(without_data).to_string(), &data)
}

fn check_new_object(kind: ObjectKind, spec: &str, data: &[u8]) -> Result<Vec<Warning>, ApiError> {
    // Swarm accepts any template, so a broken one is only a warning.
    let mut warnings = Vec::new();
    if let Some((field, reason)) = template_problem(spec, data) {
        warnings.push(Warning::for_field(WarningCode::General, field, &reason));
    }
    if let Some(driver) = secret_driver(spec) {
        let reason = format!(
            "peer runs no secret drivers, so {driver} is not called: tasks that use this secret \
             are rejected"
        );
        warnings.push(Warning::for_field(WarningCode::NoEffect, "Driver", &reason));
    }
    check_content_size(kind, spec, data)?;

    Ok(warnings)
}

/// Rejects content that is too large, or empty. Only a secret with a driver has no content.
fn check_content_size(kind: ObjectKind, spec: &str, data: &[u8]) -> Result<(), ApiError> {
    let max_bytes = kind.max_bytes();
    let is_missing = data.is_empty() && secret_driver(spec).is_none();
    if is_missing || data.len() > max_bytes {
        let kind_name = kind.as_str();
        return Err(ApiError::invalid(format!(
            "{kind_name} data must be larger than 0 and at most {max_bytes} bytes"
        )));
    }

    Ok(())
}

/// Checks a template now, so that errors do not first appear when a task starts. Returns the JSON
/// path of the field and the problem.
fn template_problem(spec: &str, data: &[u8]) -> Option<(&'static str, String)> {
    let driver = template_driver(spec)?;
    if driver != "golang" {
        return Some((
            "Templating",
            format!("the driver {driver:?} is not supported: use golang"),
        ));
    }

    template::check_content(data)
        .err()
        .map(|reason| ("Data", reason.to_string()))
}

/// Reports whether the request's content equals the stored content. Clients need this because they
/// cannot read a secret back.
pub async fn compare(
    api: &Api,
    kind: ObjectKind,
    reference: &str,
    call: &ParsedRequest,
) -> ApiResult {
    let (_, data) = parse_body(kind, call)?;
    let view = find(api, kind, reference).await?;
    let same = content_equals(&view, &data.unwrap_or_default())?;
    response::ok(&CompareResponse { same })
}

/// Updates the labels, which is the only change that Docker allows. The request may repeat the
/// unchanged content.
pub async fn update(
    api: &Api,
    kind: ObjectKind,
    reference: &str,
    call: &ParsedRequest,
) -> ApiResult {
    let (request_json, data) = parse_body(kind, call)?;
    let view = find(api, kind, reference).await?;
    let version = Some(call.query.version(kind.as_str(), view.index)?);

    let requested: ObjectSpec = request::json(&request_json)?;
    let is_same_content = match data.filter(|data| !data.is_empty()) {
        Some(data) => content_equals(&view, &data)?,
        None => true,
    };
    let is_same_driver = template_driver(&request_json)
        .is_none_or(|new| Some(new) == template_driver(&view.object.spec_json));

    let is_same_name = requested.name.as_ref() == Some(&view.object.name);
    if !is_same_content || !is_same_driver || !is_same_name {
        let kind_name = kind.as_str();
        let name = &view.object.name;
        let reason = format!(
            "the name and the content of {kind_name} {name} cannot change; create one with another \
             name and update the services to use it"
        );
        let swarm_text =
            "rpc error: code = InvalidArgument desc = only updates to Labels are allowed";
        return Err(ApiError::invalid(reason)
            .with_swarm_prefix(swarm_text)
            .with_code(ErrorCode::ImmutableContent));
    }

    let spec = ObjectSpec {
        labels: requested.labels,
        ..request::json(&view.object.spec_json)?
    };
    let request = CoreRequest::UpdateObject {
        kind,
        id: view.object.id,
        version,
        spec_json: json!(spec).to_string(),
    };
    response::updated(api.agent.request(request).await?)
}

/// Compares `data` with an object's content. Fails if this node cannot unseal that content.
fn content_equals(view: &ObjectView, data: &[u8]) -> Result<bool, ApiError> {
    let Object {
        kind,
        name,
        spec_json,
        data: stored,
        ..
    } = &view.object;

    // Only a secret with a driver has no content. Otherwise, the content could not be unsealed.
    if stored.is_empty() && secret_driver(spec_json).is_none() {
        return Err(ApiError::unavailable(format!(
            "{} {name}: {}",
            kind.as_str(),
            SealError::NoKey
        )));
    }

    // Comparing hashes keeps the response time from revealing the content.
    Ok(digest(&SHA256, stored).as_ref() == digest(&SHA256, data).as_ref())
}

/// Handles `DELETE /secrets/{reference}` and `DELETE /configs/{reference}`.
pub async fn remove(api: &Api, kind: ObjectKind, reference: &str) -> ApiResult {
    let object = find(api, kind, reference).await?.object;

    let request = CoreRequest::RemoveObject {
        kind,
        id: object.id,
        created: Some(object.created),
    };
    api.agent.request(request).await?;
    Ok(response::no_content())
}

/// Splits the request body into the spec without `Data`, in Docker's spelling, and the decoded
/// `Data`.
fn parse_body(
    kind: ObjectKind,
    call: &ParsedRequest,
) -> Result<(String, Option<Vec<u8>>), ApiError> {
    let mut spec: ObjectSpec = request::json(&call.body)?;
    drop_unknown_keys(kind, &mut spec)?;

    let data = decode_data(spec.data.take())?;
    Ok((json!(spec).to_string(), data))
}

fn drop_unknown_keys(kind: ObjectKind, spec: &mut ObjectSpec) -> Result<(), ApiError> {
    spec.drop_unknown_keys().map_err(request::wrong_type)?;
    // `extra` now holds only the known keys that are explicitly `null`. Only `Templating` is kept,
    // because `renew` takes that as a request to clear the field.
    spec.extra.retain(|key, _| key == "Templating");

    if let Some(templating) = &mut spec.templating {
        templating
            .drop_unknown_keys()
            .map_err(request::wrong_type)?;
    }

    // Swarm's configs have no such field, and a driver without a name is no driver.
    let driver_name = spec.driver.as_ref().and_then(|driver| driver.name.as_ref());
    if kind != ObjectKind::Secret || driver_name.is_none_or(String::is_empty) {
        spec.driver = None;
    }
    if let Some(driver) = &mut spec.driver {
        driver.drop_unknown_keys().map_err(request::wrong_type)?;
    }
    Ok(())
}

fn decode_data(text: Option<String>) -> Result<Option<Vec<u8>>, ApiError> {
    // Go's decoder skips line breaks, which the `base64` command inserts.
    text.map(|text| STANDARD.decode(text.replace(['\r', '\n'], "")))
        .transpose()
        .map_err(|error| ApiError::invalid_field("Data", format!("not base64: {error}")))
}
