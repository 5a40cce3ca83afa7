//! Handlers for `/secrets` and `/configs`. The two differ only in that a secret's content is never
//! returned.
//!
//! The content of an object never changes. To *renew* an object is to store new content as another
//! object, its next *version*. The cluster stores content *sealed*, which means encrypted.

use crate::filters::Filters;
use crate::render::raw_object::RawObject;
use crate::render::secrets::object;
use crate::request::{self, ParsedRequest};
use crate::response::{self, ApiError, ApiResult};
use crate::{Api, consistency, lookup};
use axum::http::StatusCode;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use peer_api_types::{
    CompareResponse, ErrorCode, ObjectSpec, RenewResponse, ServiceRef, VERSION_OF_LABEL, Warning,
    WarningCode, Warnings,
};
use peer_core::io::{Request as CoreRequest, WriteReceipt};
use peer_core::view::{ObjectView, ServiceView};
use peer_crypto::SealError;
use peer_model::ids::ObjectId;
use peer_model::secrets::{Object, ObjectKind, secret_driver, template_driver};
use peer_model::spec::template;
use peer_operations::SnapshotScope;
use ring::digest::{SHA256, digest};
use serde_json::json;
use std::collections::{BTreeMap, BTreeSet};

const FILTERS: &[&str] = &["id", "label", "name", "names"];

/// Handles `GET /secrets/{reference}` and `GET /configs/{reference}`.
pub async fn inspect(api: &Api, kind: ObjectKind, reference: &str) -> ApiResult {
    response::ok(&object(&find(api, kind, reference).await?))
}

/// Handles `GET /secrets` and `GET /configs`.
pub async fn list(api: &Api, kind: ObjectKind, call: &ParsedRequest) -> ApiResult {
    let filters = Filters::from_query(&call.query, FILTERS)?;
    let objects = api
        .agent
        .query(move |core| core.query().objects(kind))
        .await?;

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

    let mut selectors = vec!["id", "name", "names"];
    selectors.retain(|key| filters.values(key).is_some());
    selectors.is_empty() || selectors.into_iter().any(is_selected)
}

/// Looks up an object by id, name or id prefix.
pub async fn find(api: &Api, kind: ObjectKind, reference: &str) -> Result<ObjectView, ApiError> {
    find_in(
        &api.agent
            .query(move |core| core.query().objects(kind))
            .await?,
        kind,
        reference,
    )
    .cloned()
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

    // Swarm accepts any template, so a broken one is only a warning.
    let mut warnings = Vec::new();
    if let Some((field, reason)) = template_problem(&spec, &data) {
        warnings.push(Warning::for_field(WarningCode::General, field, &reason));
    }
    if let Some(driver) = secret_driver(&spec) {
        let reason = format!(
            "peer runs no secret drivers, so {driver} is not called: tasks that use this secret \
             are rejected"
        );
        warnings.push(Warning::for_field(WarningCode::NoEffect, "Driver", &reason));
    }
    check_content_size(kind, &spec, &data)?;

    let request = CoreRequest::CreateObject {
        kind,
        spec_json: spec,
        data,
    };
    let mut receipt = api.agent.request(request).await?;
    receipt.warnings.extend(warnings);
    response::created(receipt)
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

/// Stores new content as a new version with its own name, and updates the services that use an
/// older version. Older versions remain available for rollbacks. Docker's API has no equivalent.
pub async fn renew(
    api: &Api,
    kind: ObjectKind,
    reference: &str,
    call: &ParsedRequest,
) -> ApiResult {
    let (request_spec, data) = parse_body(kind, call)?;
    let request_spec = RawObject::parse(&request_spec).unwrap_or_default();
    let objects = api
        .agent
        .query(move |core| core.query().objects(kind))
        .await?;
    let previous = &find_to_renew(&objects, kind, reference)?.object;
    let versions = Versions::of(previous, &objects);

    // The services that use one of the `old` versions get the new one. `peer stack deploy` passes
    // `move=false`, because it updates the services itself, together with its other changes.
    let old: BTreeSet<ObjectId> = match call.query.text("move") {
        Some("false") => BTreeSet::new(),
        _ => versions.views.iter().map(|view| view.object.id).collect(),
    };
    let snapshot = api.agent.snapshot(SnapshotScope::SERVICES).await?;

    // Unchanged content creates no new version, unless a service still uses an older version.
    let changes_spec =
        request_spec.get("Labels").is_some() || request_spec.get("Templating").is_some();
    if let (Some(newest), Some(data)) = (versions.newest(), &data)
        && !changes_spec
        && content_equals(newest, data)?
        && !is_older_version_used(&snapshot.services, &newest.object, &old)
    {
        // The newest version may be the work of this request's first attempt.
        if let Some(receipt) = consistency::earlier_attempt(api).await? {
            return renewed(api, kind, receipt).await;
        }

        return response::ok(&RenewResponse {
            id: newest.object.public_id().to_string(),
            name: newest.object.name.clone(),
            services: Vec::new(),
            unchanged: true,
            warnings: Warnings::never_null(Vec::new()),
        });
    }

    let name = versions.next_name(&objects);
    let spec_json = renewed_spec(previous, request_spec, &name, versions.base_name)?;
    let data = data.unwrap_or_default();

    // The new version goes to running services at once, so a broken template is an error here.
    if let Some((field, reason)) = template_problem(&spec_json, &data) {
        return Err(ApiError::invalid_field(field, reason));
    }
    check_content_size(kind, &spec_json, &data)?;

    let request = CoreRequest::RotateObject {
        kind,
        old,
        spec_json,
        data,
    };
    let receipt = api.agent.request(request).await?;
    renewed(api, kind, receipt).await
}

/// Builds the response for the version that a renewal has created. The name comes from the stored
/// object. A retry of the request would compute another name, because that version now exists.
async fn renewed(api: &Api, kind: ObjectKind, receipt: WriteReceipt) -> ApiResult {
    let created = find(api, kind, &receipt.id).await;
    let name = created.map(|view| view.object.name).unwrap_or_default();

    let services = services_using(api, kind, &receipt.id).await?;
    response::ok(&RenewResponse {
        id: receipt.id,
        name,
        services,
        unchanged: false,
        warnings: Warnings::never_null(receipt.warnings),
    })
}

/// Looks up the object to renew. The first version may have been removed while later versions still
/// exist. Its name then refers to the newest of them.
fn find_to_renew<'a>(
    objects: &'a [ObjectView],
    kind: ObjectKind,
    reference: &str,
) -> Result<&'a ObjectView, ApiError> {
    let not_found = match find_in(objects, kind, reference) {
        Err(error) if error.status == StatusCode::NOT_FOUND => error,
        result => return result,
    };

    objects
        .iter()
        .filter(|view| base_name(&view.object) == reference)
        .max_by_key(|view| view.object.created)
        .ok_or(not_found)
}

/// Returns the name of an object's first version.
fn base_name(object: &Object) -> &str {
    object.labels.get(VERSION_OF_LABEL).unwrap_or(&object.name)
}

/// All versions of one secret or config. They are named `NAME`, `NAME.v2`, `NAME.v3` and so on.
struct Versions<'a> {
    base_name: &'a str,
    views: Vec<&'a ObjectView>,
}

impl<'a> Versions<'a> {
    /// Finds the versions of `object` among `all` objects of its kind.
    fn of(object: &'a Object, all: &'a [ObjectView]) -> Self {
        let name = base_name(object);
        let views = all.iter().filter(|view| base_name(&view.object) == name);
        Self {
            base_name: name,
            views: views.collect(),
        }
    }

    fn newest(&self) -> Option<&'a ObjectView> {
        self.views
            .iter()
            .copied()
            .max_by_key(|view| view.object.created)
    }

    /// Returns a name for a new version that none of `all` objects has.
    fn next_name(&self, all: &[ObjectView]) -> String {
        // Use a number above all existing ones. The highest number must identify the newest
        // version, even after older versions were removed.
        let numbers = self
            .views
            .iter()
            .filter_map(|view| self.number(&view.object));
        let last = numbers.max().unwrap_or(1);

        let is_taken = |name: &str| all.iter().any(|view| view.object.name == name);
        (u64::from(last) + 1..)
            .map(|number| format!("{}.v{number}", self.base_name))
            .find(|name| !is_taken(name))
            .unwrap_or_default()
    }

    /// Returns the number in the name of a later version.
    fn number(&self, object: &Object) -> Option<u32> {
        let suffix = object.name.strip_prefix(self.base_name)?;
        suffix.strip_prefix(".v")?.parse().ok()
    }
}

/// Returns the ids of the secrets, or of the configs, that a service mounts.
fn mounted_objects(service: &ServiceView, kind: ObjectKind) -> impl Iterator<Item = ObjectId> {
    let files = service.spec.task.container.files.iter();
    files
        .filter(move |file| file.kind == kind)
        .map(|file| file.id.object())
}

/// Returns whether a service that is not a job mounts one of `versions` other than `newest`.
fn is_older_version_used(
    services: &[ServiceView],
    newest: &Object,
    versions: &BTreeSet<ObjectId>,
) -> bool {
    services
        .iter()
        .filter(|view| !view.spec.mode.is_job())
        .flat_map(|view| mounted_objects(view, newest.kind))
        .any(|id| id != newest.id && versions.contains(&id))
}

/// Returns the services that mount the object whose id has the text `id`.
async fn services_using(
    api: &Api,
    kind: ObjectKind,
    id: &str,
) -> Result<Vec<ServiceRef>, ApiError> {
    let snapshot = api.agent.snapshot(SnapshotScope::SERVICES).await?;

    let mut users = Vec::new();
    for view in snapshot.listed_services() {
        if mounted_objects(view, kind).any(|mounted| id.parse() == Ok(mounted)) {
            users.push(ServiceRef {
                id: view.service.public_id().to_string(),
                name: view.service.name.clone(),
            });
        }
    }
    Ok(users)
}

/// Returns the spec of the version `name`: that of `previous`, with the changes in `requested`.
fn renewed_spec(
    previous: &Object,
    mut requested: RawObject,
    name: &str,
    base_name: &str,
) -> Result<String, ApiError> {
    // Labels in the request replace the labels of the previous version.
    let requested_labels: Option<BTreeMap<String, String>> = requested
        .get("Labels")
        .and_then(|text| serde_json::from_str(text).ok());
    let mut labels = requested_labels.unwrap_or_else(|| previous.labels.clone());
    labels.insert(VERSION_OF_LABEL.to_owned(), base_name.to_owned());

    let mut spec = RawObject::parse(&previous.spec_json).unwrap_or_default();
    // The new version has its own content.
    spec.take("Driver");
    spec.set("Name", &name);
    spec.set("Labels", &labels);

    // Keep the previous value if the request omits the field. An explicit `null` clears it.
    if let Some(templating) = requested.take("Templating") {
        spec.set_raw("Templating", &templating);
    }

    serde_json::to_string(&spec).map_err(|error| ApiError::invalid(error.to_string()))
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
    spec.drop_unknown_keys().map_err(request::wrong_type)?;
    // Only `renew` gives a meaning to an explicit `null`.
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
