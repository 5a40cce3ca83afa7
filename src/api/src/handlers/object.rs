//! Handlers for `/secrets` and `/configs`. The two differ only in that a secret's content is never
//! returned.

use crate::backend::SnapshotScope;
use crate::filters::Filters;
use crate::render::object::object;
use crate::render::raw_object::RawObject;
use crate::request::{self, ParsedRequest};
use crate::response::{self, ApiError, ApiResult};
use crate::{Api, lookup};
use axum::body::Body;
use axum::http::StatusCode;
use axum::response::Response;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use peer_api_types::{
    CompareResponse, ErrorCode, ObjectSpec, RenewResponse, ServiceRef, VERSION_OF_LABEL, Warning,
    WarningCode, Warnings,
};
use peer_core::io::Request as CoreRequest;
use peer_core::view::{ObjectView, ServiceView};
use peer_crypto::SealError;
use peer_model::ids::ObjectId;
use peer_model::object::{Object, ObjectKind, secret_driver, template_driver};
use peer_model::spec::template;
use serde_json::json;
use std::collections::{BTreeMap, BTreeSet};

const FILTERS: &[&str] = &["id", "label", "name", "names"];

/// Handles a request under `/secrets` or `/configs`. `path` excludes that first segment.
pub async fn route(
    api: &Api,
    kind: ObjectKind,
    method: &str,
    path: &[&str],
    call: &ParsedRequest,
) -> ApiResult {
    match (method, path) {
        ("GET", []) => list(api, kind, call).await,
        ("POST", ["create"]) => create(api, kind, call).await,
        ("GET", [reference]) => response::ok(&object(&find(api, kind, reference).await?)),
        ("POST", [reference, "update"]) => update(api, kind, reference, call).await,
        ("DELETE", [reference]) => remove(api, kind, reference).await,
        _ => Err(ApiError::not_found(format!(
            "page not found: {method} /{}s/{}",
            kind.as_str(),
            path.join("/")
        ))),
    }
}

async fn list(api: &Api, kind: ObjectKind, call: &ParsedRequest) -> ApiResult {
    let filters = Filters::from_query(&call.query, FILTERS)?;
    let objects = api.backend.objects(kind).await?;
    // As in Swarm, an object needs to match only one of these keys. Names match in any case.
    let selectors: Vec<&str> = ["id", "name", "names"]
        .into_iter()
        .filter(|key| filters.values(key).is_some())
        .collect();
    let matches = |view: &&ObjectView| {
        let name = view.object.name.to_ascii_lowercase();
        let is_selected = |key: &&str| match *key {
            "id" => filters.has_prefix(key, &view.object.public_id().to_string()),
            "name" => filters.any(key, |prefix| name.starts_with(&prefix.to_ascii_lowercase())),
            _ => filters.equals(key, &name),
        };
        (selectors.is_empty() || selectors.iter().any(is_selected))
            && filters.matches_labels("label", &view.object.labels)
    };
    response::ok(
        &objects
            .iter()
            .filter(matches)
            .map(object)
            .collect::<Vec<_>>(),
    )
}

/// Looks up an object by id, name or id prefix.
pub async fn find(api: &Api, kind: ObjectKind, reference: &str) -> Result<ObjectView, ApiError> {
    find_in(&api.backend.objects(kind).await?, kind, reference).cloned()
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

async fn create(api: &Api, kind: ObjectKind, call: &ParsedRequest) -> ApiResult {
    let (spec, data) = parse_body(kind, call)?;
    let data = data.unwrap_or_default();
    // Swarm accepts any template.
    let warning = template_problem(&spec, &data)
        .map(|(field, reason)| Warning::for_field(WarningCode::General, field, &reason));
    let driver_warning = secret_driver(&spec).map(|driver| {
        let reason =
            format!("peer runs no secret drivers, so {driver} is not called: tasks that use this secret are rejected");
        Warning::for_field(WarningCode::NoEffect, "Driver", &reason)
    });
    check_content_size(kind, &spec, &data)?;
    let mut receipt = api
        .backend
        .request(CoreRequest::CreateObject {
            kind,
            spec_json: spec,
            data,
        })
        .await?;
    receipt
        .warnings
        .extend(warning.into_iter().chain(driver_warning));
    response::created(receipt)
}

fn check_content_size(kind: ObjectKind, spec: &str, data: &[u8]) -> Result<(), ApiError> {
    if (data.is_empty() && secret_driver(spec).is_none()) || data.len() > kind.max_bytes() {
        let (kind_name, max_bytes) = (kind.as_str(), kind.max_bytes());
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
    let Ok(text) = std::str::from_utf8(data) else {
        return Some(("Data", "a template must be text (UTF-8)".to_owned()));
    };
    template::check_content(text)
        .err()
        .map(|reason| ("Data", reason.to_string()))
}

/// Stores new content as a new version with its own name, and updates the services that use an
/// older version. Older versions remain available for rollbacks. Docker's API has no equivalent.
pub async fn renew(
    api: &Api,
    kind: ObjectKind,
    reference: &str,
    call: &ParsedRequest,
) -> ApiResult {
    let (request_spec, data) = parse_body(kind, call)?;
    let mut request_spec = RawObject::parse(&request_spec).unwrap_or_default();
    let objects = api.backend.objects(kind).await?;
    // The first version may have been removed while later versions still exist.
    let is_later_version = |view: &&ObjectView| {
        view.object
            .labels
            .get(VERSION_OF_LABEL)
            .is_some_and(|base| base == reference)
    };
    let view = match (
        find_in(&objects, kind, reference),
        objects
            .iter()
            .filter(is_later_version)
            .max_by_key(|v| v.object.created),
    ) {
        (Err(failure), Some(newest)) if failure.status == StatusCode::NOT_FOUND => newest,
        (found, _) => found?,
    };
    let base_name = view
        .object
        .labels
        .get(VERSION_OF_LABEL)
        .unwrap_or(&view.object.name)
        .clone();
    let is_version = |object: &Object| match object.labels.get(VERSION_OF_LABEL) {
        Some(base) => *base == base_name,
        None => object.name == base_name,
    };
    // `peer stack deploy` updates the services itself, together with its other changes.
    let update_services = call.query.text("move") != Some("false");
    let old: BTreeSet<ObjectId> = objects
        .iter()
        .filter(|_| update_services)
        .filter(|v| is_version(&v.object))
        .map(|v| v.object.id)
        .collect();
    let services = api
        .backend
        .snapshot(SnapshotScope::SERVICES)
        .await?
        .services;
    let uses = |view: &ServiceView, matches_id: &dyn Fn(ObjectId) -> bool| {
        view.spec
            .task
            .container
            .files
            .iter()
            .any(|file| file.kind == kind && matches_id(file.id.object()))
    };
    // Unchanged content creates no new version, unless a service still uses an older version.
    if let (Some(newest), Some(data)) = (
        objects
            .iter()
            .filter(|v| is_version(&v.object))
            .max_by_key(|v| v.object.created),
        &data,
    ) && request_spec.get("Labels").is_none()
        && request_spec.get("Templating").is_none()
        && content_equals(newest, data)?
        && !services.iter().any(|view| {
            !view.spec.mode.is_job()
                && uses(view, &|id| id != newest.object.id && old.contains(&id))
        })
    {
        let (id, name) = (
            newest.object.public_id().to_string(),
            newest.object.name.clone(),
        );
        let warnings = Warnings::never_null(Vec::new());
        return response::ok(&RenewResponse {
            id,
            name,
            services: Vec::new(),
            unchanged: true,
            warnings,
        });
    }
    let taken = |name: &str| objects.iter().any(|view| view.object.name == name);
    // Use a number above all existing ones. The highest number must identify the newest version,
    // even after older versions were removed.
    let number = |object: &Object| {
        object
            .name
            .strip_prefix(&base_name)?
            .strip_prefix(".v")?
            .parse::<u32>()
            .ok()
    };
    let last = objects
        .iter()
        .filter(|v| is_version(&v.object))
        .filter_map(|v| number(&v.object))
        .max()
        .unwrap_or(1);
    let version_name = |number| format!("{base_name}.v{number}");
    let name = (u64::from(last) + 1..)
        .map(version_name)
        .find(|name| !taken(name))
        .unwrap_or_default();
    // Labels in the request replace the labels of the previous version.
    let mut spec = RawObject::parse(&view.object.spec_json).unwrap_or_default();
    let request_labels: Option<BTreeMap<String, String>> = request_spec
        .get("Labels")
        .and_then(|text| serde_json::from_str(text).ok());
    let mut labels = request_labels.unwrap_or_else(|| view.object.labels.clone());
    labels.insert(VERSION_OF_LABEL.to_owned(), base_name);
    // The new version has its own content.
    spec.take("Driver");
    spec.set("Name", &name);
    spec.set("Labels", &labels);
    // Keep the previous value if the request omits the field. An explicit `null` clears it.
    if let Some(templating) = request_spec.take("Templating") {
        spec.set_raw("Templating", &templating);
    }
    let spec_json =
        serde_json::to_string(&spec).map_err(|error| ApiError::invalid(error.to_string()))?;
    let data = data.unwrap_or_default();
    // The new version goes to running services at once, so a broken template is an error here.
    if let Some((field, reason)) = template_problem(&spec_json, &data) {
        return Err(ApiError::invalid_field(field, reason));
    }
    check_content_size(kind, &spec_json, &data)?;
    let receipt = api
        .backend
        .request(CoreRequest::RotateObject {
            kind,
            old,
            spec_json,
            data,
        })
        .await?;
    let services = api
        .backend
        .snapshot(SnapshotScope::SERVICES)
        .await?
        .services;
    let services = services
        .iter()
        .filter(|view| uses(view, &|id| receipt.id.parse() == Ok(id)))
        .map(|view| ServiceRef {
            id: view.service.public_id().to_string(),
            name: view.service.name.clone(),
        })
        .collect();
    let warnings = Warnings::never_null(receipt.warnings);
    response::ok(&RenewResponse {
        id: receipt.id,
        name,
        services,
        unchanged: false,
        warnings,
    })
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
    response::ok(&CompareResponse {
        same: content_equals(&view, &data.unwrap_or_default())?,
    })
}

/// Updates the labels, which is the only change that Docker allows. The request may repeat the
/// unchanged content.
async fn update(api: &Api, kind: ObjectKind, reference: &str, call: &ParsedRequest) -> ApiResult {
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
    if !is_same_content || !is_same_driver || requested.name.as_ref() != Some(&view.object.name) {
        let (kind_name, name) = (kind.as_str(), &view.object.name);
        let reason = format!(
            "the name and the content of {kind_name} {name} cannot change; create one with another name and update the services to use it"
        );
        let swarm_text =
            "rpc error: code = InvalidArgument desc = only updates to Labels are allowed";
        return Err(ApiError::invalid(reason)
            .after_swarm_text(swarm_text)
            .with_code(ErrorCode::ImmutableContent));
    }
    let spec = ObjectSpec {
        labels: requested.labels,
        ..request::json(&view.object.spec_json)?
    };
    let spec_json = json!(spec).to_string();
    response::updated(
        api.backend
            .request(CoreRequest::UpdateObject {
                kind,
                id: view.object.id,
                version,
                spec_json,
            })
            .await?,
    )
}

fn content_equals(view: &ObjectView, data: &[u8]) -> Result<bool, ApiError> {
    let Object {
        kind,
        name,
        spec_json,
        data: stored,
        ..
    } = &view.object;
    if stored.is_empty() && secret_driver(spec_json).is_none() {
        return Err(ApiError::unavailable(format!(
            "{} {name}: {}",
            kind.as_str(),
            SealError::NoKey
        )));
    }
    Ok(ring::digest::digest(&ring::digest::SHA256, stored).as_ref()
        == ring::digest::digest(&ring::digest::SHA256, data).as_ref())
}

async fn remove(api: &Api, kind: ObjectKind, reference: &str) -> ApiResult {
    let id = find(api, kind, reference).await?.object.id;
    api.backend
        .request(CoreRequest::RemoveObject { kind, id })
        .await?;
    Ok(no_content())
}

/// Returns an empty 204 response.
pub fn no_content() -> Response {
    let mut response = Response::new(Body::empty());
    *response.status_mut() = StatusCode::NO_CONTENT;
    response
}

/// Splits the request body into the spec without `Data`, in Docker's spelling, and the decoded
/// `Data`.
fn parse_body(
    kind: ObjectKind,
    call: &ParsedRequest,
) -> Result<(String, Option<Vec<u8>>), ApiError> {
    let mut spec: ObjectSpec = request::json(&call.body)?;
    spec.drop_unknown_keys().map_err(request::wrong_type)?;
    // Only `renew` gives a meaning to an explicit `null`.
    spec.extra.retain(|key, _| key == "Templating");
    if let Some(templating) = &mut spec.templating {
        templating
            .drop_unknown_keys()
            .map_err(request::wrong_type)?;
    }
    // Swarm's configs have no such field.
    spec.driver.take_if(|driver| {
        kind != ObjectKind::Secret || driver.name.as_ref().is_none_or(String::is_empty)
    });
    if let Some(driver) = &mut spec.driver {
        driver.drop_unknown_keys().map_err(request::wrong_type)?;
    }
    // Go's decoder skips line breaks, which the `base64` command inserts.
    let data = spec
        .data
        .take()
        .map(|text| STANDARD.decode(text.replace(['\r', '\n'], "")))
        .transpose();
    let data =
        data.map_err(|error| ApiError::invalid_field("Data", format!("not base64: {error}")))?;
    Ok((json!(spec).to_string(), data))
}
