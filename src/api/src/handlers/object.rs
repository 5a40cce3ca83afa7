//! Handlers for `/secrets` and `/configs`. The two differ only in that a secret's content is
//! encrypted before it reaches the core.

use crate::backend::Want;
use crate::filters::Filters;
use crate::request::Call;
use crate::render::raw_object::Fields;
use crate::render::object::object;
use crate::response::{self, Answer, Failure};
use crate::{Api, lookup};
use axum::body::Body;
use axum::http::StatusCode;
use axum::response::Response;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use peer_core::io::Request as CoreRequest;
use peer_core::view::{ObjectView, ServiceView};
use peer_model::ids::ObjectId;
use peer_model::object::{Object, ObjectKind, heading, template_driver};
use peer_model::spec::template;
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};

const FILTERS: &[&str] = &["id", "label", "name", "names"];

/// Handles a request under `/secrets` or `/configs`. `path` excludes that first segment.
pub async fn route(api: &Api, kind: ObjectKind, method: &str, path: &[&str], call: &Call) -> Answer {
    match (method, path) {
        ("GET", []) => list(api, kind, call).await,
        ("POST", ["create"]) => create(api, kind, call).await,
        ("GET", [text]) => response::ok(&object(&find(api, kind, text).await?)),
        ("POST", [text, "update"]) => update(api, kind, text, call).await,
        ("DELETE", [text]) => remove(api, kind, text).await,
        _ => Err(Failure::not_found(format!("page not found: {method} /{}s/{}", kind.as_str(), path.join("/")))),
    }
}

async fn list(api: &Api, kind: ObjectKind, call: &Call) -> Answer {
    let filters = Filters::of(&call.query, FILTERS)?;
    let all = api.backend.objects(kind).await?;
    let matches = |view: &&ObjectView| {
        filters.begins("id", &view.object.id.to_string())
            && filters.begins("name", &view.object.name)
            && filters.equals("names", &view.object.name)
            && filters.labels("label", &view.object.labels)
    };
    response::ok(&all.iter().filter(matches).map(object).collect::<Vec<_>>())
}

/// Looks up an object by id, name or id prefix.
pub async fn find(api: &Api, kind: ObjectKind, text: &str) -> Result<ObjectView, Failure> {
    among(&api.backend.objects(kind).await?, kind, text).cloned()
}

fn among<'a>(all: &'a [ObjectView], kind: ObjectKind, text: &str) -> Result<&'a ObjectView, Failure> {
    lookup::find(all, kind.as_str(), text, |view| view.object.id.to_string(), |view| view.object.name == text)
}

async fn create(api: &Api, kind: ObjectKind, call: &Call) -> Answer {
    let (spec, data) = read(kind, call)?;
    let data = sealed(api, kind, &spec, data.unwrap_or_default()).await?;
    let accepted = api.backend.request(CoreRequest::CreateObject { kind, spec_json: spec, data }).await?;
    response::created(&accepted)
}

/// Validates the content and returns it in its stored form. A secret's content is encrypted.
async fn sealed(api: &Api, kind: ObjectKind, spec: &str, data: Vec<u8>) -> Result<Vec<u8>, Failure> {
    if data.is_empty() || data.len() > kind.max_bytes() {
        let (what, most) = (kind.as_str(), kind.max_bytes());
        return Err(Failure::invalid(format!("{what} data must be larger than 0 and at most {most} bytes")));
    }
    check_template(spec, &data)?;
    if kind != ObjectKind::Secret {
        return Ok(data);
    }
    let cluster = api.backend.snapshot(Want::CLUSTER).await?.cluster.id;
    let name = heading(spec).map_err(Failure::invalid)?.name;
    let sealed = api.extra.vault.seal(ObjectId::of_name(cluster, kind, &name), &data);
    sealed.map_err(|error| Failure::unavailable(format!("cannot encrypt the secret: {error}")))
}

/// Validates a template now, so that errors do not first appear when a task starts.
fn check_template(spec: &str, data: &[u8]) -> Result<(), Failure> {
    let Some(driver) = template_driver(spec) else { return Ok(()) };
    if driver != "golang" {
        return Err(Failure::unsupported(format!("Templating: the driver {driver:?} is not supported: use golang")));
    }
    let text = std::str::from_utf8(data).map_err(|_| Failure::invalid("Data: a template must be text (UTF-8)"))?;
    template::check_content(text).map_err(|why| Failure::invalid(format!("Data: {why}")))
}

/// Label on a later version of a secret or config. Its value is the name of the first version.
const VERSION_OF: &str = "com.peer.version-of";

/// Stores new content as a new version with its own name, and updates the services that use an
/// older version. Older versions remain available for rollbacks. Docker's API has no equivalent.
pub async fn renew(api: &Api, kind: ObjectKind, text: &str, call: &Call) -> Answer {
    let (said, data) = read(kind, call)?;
    let mut said = Fields::parse(&said).unwrap_or_default();
    let all = api.backend.objects(kind).await?;
    // The first version may have been removed while later versions still exist.
    let is_later = |view: &&ObjectView| view.object.labels.get(VERSION_OF).is_some_and(|of| of == text);
    let view = match (among(&all, kind, text), all.iter().filter(is_later).max_by_key(|v| v.object.created)) {
        (Err(failure), Some(newest)) if failure.status == StatusCode::NOT_FOUND => newest,
        (found, _) => found?,
    };
    let first = view.object.labels.get(VERSION_OF).unwrap_or(&view.object.name).clone();
    let is_of = |object: &Object| match object.labels.get(VERSION_OF) {
        Some(of) => *of == first,
        None => object.name == first,
    };
    // `peer stack deploy` updates the services itself, together with its other changes.
    let moves = call.query.text("move") != Some("false");
    let old: BTreeSet<ObjectId> =
        all.iter().filter(|_| moves).filter(|v| is_of(&v.object)).map(|v| v.object.id).collect();
    let services = api.backend.snapshot(Want::SERVICES).await?.services;
    let uses = |view: &ServiceView, wanted: &dyn Fn(ObjectId) -> bool| {
        view.spec.task.container.files.iter().any(|file| file.kind == kind && wanted(file.object))
    };
    // Unchanged content creates no new version, unless a service still uses an older version.
    if let (Some(newest), Some(data)) =
        (all.iter().filter(|v| is_of(&v.object)).max_by_key(|v| v.object.created), &data)
        && said.get("Labels").is_none()
        && said.get("Templating").is_none()
        && is_its_content(api, newest, data)?
        && !services
            .iter()
            .any(|view| !view.spec.mode.is_job() && uses(view, &|id| id != newest.object.id && old.contains(&id)))
    {
        let (id, name) = (newest.object.id.to_string(), &newest.object.name);
        return response::ok(&json!({ "ID": id, "Name": name, "Services": [], "Warnings": [], "Unchanged": true }));
    }
    let taken = |name: &str| all.iter().any(|view| view.object.name == name);
    // Use a number above all existing ones. The highest number must identify the newest version,
    // even after older versions were removed.
    let number = |object: &Object| object.name.strip_prefix(&first)?.strip_prefix(".v")?.parse::<u32>().ok();
    let last = all.iter().filter(|v| is_of(&v.object)).filter_map(|v| number(&v.object)).max().unwrap_or(1);
    let later = |number| format!("{first}.v{number}");
    let name = (u64::from(last) + 1..).map(later).find(|name| !taken(name)).unwrap_or_default();
    // Labels in the request replace the labels of the previous version.
    let mut spec = Fields::parse(&view.object.spec_json).unwrap_or_default();
    let said_labels: Option<BTreeMap<String, String>> =
        said.get("Labels").and_then(|text| serde_json::from_str(text).ok());
    let mut labels = said_labels.unwrap_or_else(|| view.object.labels.clone());
    labels.insert(VERSION_OF.to_owned(), first);
    spec.set("Name", &name);
    spec.set("Labels", &labels);
    // Keep the previous value if the request omits the field. An explicit `null` clears it.
    if let Some(templating) = said.take("Templating") {
        spec.set_text("Templating", &templating);
    }
    let spec_json = serde_json::to_string(&spec).map_err(|error| Failure::invalid(error.to_string()))?;
    let data = sealed(api, kind, &spec_json, data.unwrap_or_default()).await?;
    let accepted = api.backend.request(CoreRequest::RenewObject { kind, old, spec_json, data }).await?;
    let services = api.backend.snapshot(Want::SERVICES).await?.services;
    let services: Vec<Value> = services
        .iter()
        .filter(|view| uses(view, &|id| id.to_string() == accepted.id))
        .map(|view| json!({ "ID": view.service.id.to_string(), "Name": view.service.name }))
        .collect();
    response::ok(&json!({ "ID": accepted.id, "Name": name, "Services": services, "Warnings": accepted.warnings }))
}

/// Reports whether the request's content equals the stored content. Clients need this because they
/// cannot read a secret back.
pub async fn compare(api: &Api, kind: ObjectKind, text: &str, call: &Call) -> Answer {
    let (_, data) = read(kind, call)?;
    let view = find(api, kind, text).await?;
    response::ok(&json!({ "Same": is_its_content(api, &view, &data.unwrap_or_default())? }))
}

/// Updates the labels, which is the only change that Docker allows. The request may repeat the
/// unchanged content.
async fn update(api: &Api, kind: ObjectKind, text: &str, call: &Call) -> Answer {
    let (spec_json, data) = read(kind, call)?;
    let view = find(api, kind, text).await?;
    let version = Some(call.query.version(kind.as_str(), view.index)?);
    let same_driver = template_driver(&spec_json) == template_driver(&view.object.spec_json);
    let same = match data.filter(|data| !data.is_empty()) {
        Some(data) => same_driver && is_its_content(api, &view, &data)?,
        None => same_driver,
    };
    if !same {
        let (what, name) = (kind.as_str(), &view.object.name);
        return Err(Failure::invalid(format!(
            "only updates to Labels are allowed: the content of {what} {name} cannot change; create one with another name and update the services to use it"
        )));
    }
    response::updated(
        &api.backend.request(CoreRequest::UpdateObject { kind, id: view.object.id, version, spec_json }).await?,
    )
}

fn is_its_content(api: &Api, view: &ObjectView, data: &[u8]) -> Result<bool, Failure> {
    if view.object.kind != ObjectKind::Secret {
        return Ok(view.object.data == data);
    }
    let plain = api.extra.vault.open(view.object.id, &view.object.data);
    let plain = plain.map_err(|error| Failure::unavailable(format!("secret {}: {error}", view.object.name)))?;
    Ok(ring::digest::digest(&ring::digest::SHA256, &plain).as_ref()
        == ring::digest::digest(&ring::digest::SHA256, data).as_ref())
}

async fn remove(api: &Api, kind: ObjectKind, text: &str) -> Answer {
    let id = find(api, kind, text).await?.object.id;
    api.backend.request(CoreRequest::RemoveObject { kind, id }).await?;
    Ok(no_content())
}

/// Returns an empty 204 response.
pub fn no_content() -> Response {
    let mut response = Response::new(Body::empty());
    *response.status_mut() = StatusCode::NO_CONTENT;
    response
}

/// Splits the request body into the spec without `Data` and the decoded `Data`.
fn read(kind: ObjectKind, call: &Call) -> Result<(String, Option<Vec<u8>>), Failure> {
    let text = call.json_object()?;
    let mut spec = Fields::parse(&text).ok_or_else(|| Failure::invalid("invalid JSON: expected an object"))?;
    if spec.get("Driver").is_some_and(|text| text != "{}") {
        return Err(Failure::unsupported(format!("Driver: drivers of {}s are not supported", kind.as_str())));
    }
    let data = match spec.take("Data").filter(|text| text != "null") {
        None => None,
        Some(text) => {
            let base64: String =
                serde_json::from_str(&text).map_err(|_| Failure::invalid("Data: expected a base64 string"))?;
            Some(STANDARD.decode(base64).map_err(|error| Failure::invalid(format!("Data: not base64: {error}")))?)
        }
    };
    let spec = serde_json::to_string(&spec).map_err(|error| Failure::invalid(error.to_string()))?;
    Ok((spec, data))
}
