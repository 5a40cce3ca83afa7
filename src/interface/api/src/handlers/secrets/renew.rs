//! Handler that renews a secret or a config.
//!
//! The content of an object never changes. To *renew* an object is to store new content as another
//! object, its next *version*. Each later version has a label with the name of the first one.

use super::{
    check_content_size, content_equals, find, find_in, parse_body, template_problem,
    visible_objects,
};
use crate::render::raw_object::RawObject;
use crate::request::ParsedRequest;
use crate::response::{self, ApiError, ApiResult};
use crate::{Api, consistency};
use axum::http::StatusCode;
use peer_api_types::{RenewResponse, ServiceRef, VERSION_OF_LABEL, Warnings};
use peer_core::io::{Request as CoreRequest, WriteReceipt};
use peer_core::view::{ObjectView, ServiceView};
use peer_model::ids::ObjectId;
use peer_model::secrets::{Object, ObjectKind};
use peer_model::spec::STACK_LABEL;
use peer_model::stacks::ROTATED_LABEL;
use peer_operations::SnapshotScope;
use std::collections::{BTreeMap, BTreeSet};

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
    let objects = visible_objects(api, kind).await?;
    let previous = &find_to_renew(&objects, kind, reference)?.object;
    let versions = Versions::of(previous, &objects);

    // The services that use one of the `old` versions get the new one. With `move=false` the set is
    // empty, so no service changes.
    let old: BTreeSet<ObjectId> = match call.query.text("move") {
        Some("false") => BTreeSet::new(),
        _ => versions.views.iter().map(|view| view.object.id).collect(),
    };
    let snapshot = api.agent.snapshot(SnapshotScope::SERVICES).await?;

    // Unchanged content creates no new version, unless a service still uses an older version.
    let changes_spec =
        request_spec.get("Labels").is_some() || request_spec.get("Templating").is_some();
    if let Some(newest) = versions.newest()
        && let Some(data) = &data
        && !changes_spec
        && content_equals(newest, data)?
        && !is_older_version_used(&snapshot.services, &newest.object, &old)
    {
        return respond_unchanged(api, kind, &newest.object).await;
    }

    let name = versions.next_name(&objects);
    let spec_json = next_version_spec(
        previous,
        request_spec,
        &name,
        versions.base_name,
        !old.is_empty(),
    )?;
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
    respond_renewed(api, kind, receipt).await
}

/// Builds the response for a renewal that needs no new version.
async fn respond_unchanged(api: &Api, kind: ObjectKind, newest: &Object) -> ApiResult {
    // The newest version may be the work of this request's first attempt.
    if let Some(receipt) = consistency::earlier_attempt(api).await? {
        return respond_renewed(api, kind, receipt).await;
    }

    response::ok(&RenewResponse {
        id: newest.public_id().to_string(),
        name: newest.name.clone(),
        services: Vec::new(),
        unchanged: true,
        warnings: Warnings::never_null(Vec::new()),
    })
}

/// Builds the response for the version that a renewal has created. The name comes from the stored
/// object. A retry of the request would compute another name, because that version now exists.
async fn respond_renewed(api: &Api, kind: ObjectKind, receipt: WriteReceipt) -> ApiResult {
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

/// Returns the spec of the version `name`: that of `previous`, with the changes in `requested`. It
/// is a *rotation* if the services move to it. Later releases of a stack then keep it until its
/// file changes.
fn next_version_spec(
    previous: &Object,
    mut requested: RawObject,
    name: &str,
    base_name: &str,
    is_rotation: bool,
) -> Result<String, ApiError> {
    // Labels in the request replace the labels of the previous version.
    let requested_labels: Option<BTreeMap<String, String>> = requested
        .get("Labels")
        .and_then(|text| serde_json::from_str(text).ok());
    let mut labels = requested_labels.unwrap_or_else(|| previous.labels.clone());
    labels.insert(VERSION_OF_LABEL.to_owned(), base_name.to_owned());
    // All versions belong to the same stack.
    if let Some(stack) = previous.stack() {
        labels
            .entry(STACK_LABEL.to_owned())
            .or_insert_with(|| stack.to_owned());
    }
    if is_rotation {
        labels.insert(ROTATED_LABEL.to_owned(), true.to_string());
    } else {
        labels.remove(ROTATED_LABEL);
    }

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

/// Returns the ids of the secrets, or of the configs, that a service mounts.
fn mounted_objects(service: &ServiceView, kind: ObjectKind) -> impl Iterator<Item = ObjectId> {
    let files = service.spec.task.container.files.iter();
    files
        .filter(move |file| file.kind == kind)
        .map(|file| file.id.object())
}
