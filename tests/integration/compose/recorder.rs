//! An API server that stores the objects of a deploy exactly as the client sent them.
//!
//! It stores the parts of a release like separate requests, so that they can be compared with those
//! of the docker CLI.

use http_body_util::{BodyExt, Full};
use hyper::body::{Bytes, Incoming};
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use peer_api_types::{
    ChangeAction, Manifest, PlannedChange, ReleasePlan, ReleaseRequest, ResourceKind, ServiceSpec,
};
use peer_model::spec::differences;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use tokio_util::task::AbortOnDropHandle;

/// The networks, secrets and configs that exist before a deploy.
const EXTERNAL_NAMES: [&str; 3] = ["outside", "existing", "another"];

/// Request bodies by collection, such as `services`, and then by name.
type Objects = BTreeMap<String, BTreeMap<String, Value>>;

/// A running server.
pub struct Recorder {
    pub socket: PathBuf,
    objects: Arc<Mutex<Objects>>,
    _server: AbortOnDropHandle<()>,
}

impl Recorder {
    /// Starts a server on a new Unix socket.
    pub fn start(socket: &Path) -> Self {
        let listener = tokio::net::UnixListener::bind(socket).unwrap();
        let objects = Arc::new(Mutex::new(Objects::new()));

        let shared = objects.clone();
        let server = tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let objects = shared.clone();
                let service =
                    hyper::service::service_fn(move |request| handle(request, objects.clone()));
                let builder = hyper::server::conn::http1::Builder::new();
                tokio::spawn(builder.serve_connection(TokioIo::new(stream), service));
            }
        });

        Self {
            socket: socket.to_owned(),
            objects,
            _server: AbortOnDropHandle::new(server),
        }
    }

    /// Returns the created objects, by collection and then by name.
    pub fn objects(&self) -> Value {
        json!(*self.objects.lock().unwrap())
    }
}

async fn handle(
    request: Request<Incoming>,
    objects: Arc<Mutex<Objects>>,
) -> hyper::Result<Response<Full<Bytes>>> {
    let (head, body) = request.into_parts();
    let body = serde_json::from_slice(&body.collect().await?.to_bytes()).unwrap_or_default();
    let path: Vec<&str> = head
        .uri
        .path()
        .split('/')
        .skip(1)
        .skip_while(|part| part.starts_with("v1."))
        .collect();

    let (status, body) = match respond(&path, body, &mut objects.lock().unwrap()) {
        Some(body) => (200, body),
        None => (404, json!({ "message": "not found" })),
    };

    let response = Response::builder()
        .status(status)
        .header("api-version", "1.47")
        .header("content-type", "application/json");
    Ok(response.body(Full::from(body.to_string())).unwrap())
}

/// Returns the body of the response to a request, or `None` for the status 404.
fn respond(path: &[&str], body: Value, objects: &mut Objects) -> Option<Value> {
    let response = match *path {
        ["_ping"] => json!({}),
        ["info"] => json!({ "Swarm": { "ControlAvailable": true } }),
        ["peer", "volumes"] => json!({ "Volumes": [] }),
        [kind, "create"] => {
            let name = body["Name"].as_str()?.to_owned();
            let id_field = if kind == "networks" { "Id" } else { "ID" };
            let response = json!({ id_field: format!("id-{name}") });
            store(objects, kind, &name, body);
            response
        }
        [kind] => existing(objects, kind)
            .iter()
            .map(|(name, spec)| describe(kind, name, spec))
            .collect(),
        [kind, name] => describe(kind, name, existing(objects, kind).get(name)?),
        ["peer", "network", "settings"] => json!({ "Encrypted": true }),
        ["peer", "stacks", _, "variables"] => json!({}),
        ["peer", "stacks", _, "plan"] => json!(plan(manifest_in(body), objects)),
        ["peer", "stacks", _, "releases"] => {
            store_manifest(manifest_in(body), objects);
            json!({ "Number": 1 })
        }
        ["peer", "stacks", _, "releases", _] => json!({ "Number": 1, "State": "applied" }),
        _ => return None,
    };
    Some(response)
}

fn store(objects: &mut Objects, kind: &str, name: &str, mut spec: Value) {
    spec["Name"] = json!(name);
    let collection = objects.entry(kind.to_owned()).or_default();
    collection.insert(name.to_owned(), spec);
}

/// Returns the manifest in the body of a request, with the ids that the cluster would add.
fn manifest_in(body: Value) -> Manifest {
    let ReleaseRequest { mut manifest, .. } = serde_json::from_value(body).unwrap();
    for service in &mut manifest.services {
        add_ids(&mut service.spec);
    }
    manifest
}

/// Makes a spec refer to its secrets and configs by their ids.
fn add_ids(spec: &mut ServiceSpec) {
    let container = spec.container_mut();
    for secret in container.secrets.iter_mut().flatten() {
        secret.id = secret.name.as_ref().map(|name| format!("id-{name}"));
    }
    for config in container.configs.iter_mut().flatten() {
        config.id = config.name.as_ref().map(|name| format!("id-{name}"));
    }

    if let Some(privileges) = &mut container.privileges
        && let Some(credentials) = &mut privileges.credential_spec
        && let Some(name) = credentials.get_mut("Config")
        && !name.is_empty()
    {
        name.insert_str(0, "id-");
    }
}

/// Stores all parts of a manifest that are not external.
fn store_manifest(manifest: Manifest, objects: &mut Objects) {
    for network in manifest.networks {
        if let Some(spec) = network.spec {
            store(objects, "networks", &network.name, json!(spec));
        }
    }
    for object in manifest.objects {
        if let Some(spec) = object.spec {
            store(objects, object.kind.plural(), &object.name, json!(spec));
        }
    }
    for service in manifest.services {
        store(objects, "services", service.name(), json!(service.spec));
    }
}

/// Compares the services of a manifest with the stored ones, with the cluster's own function.
fn plan(manifest: Manifest, objects: &Objects) -> ReleasePlan {
    let stored = existing(objects, "services");

    let mut plan = ReleasePlan::default();
    for service in manifest.services {
        let old = stored.get(service.name()).cloned().unwrap_or(json!({}));
        let old = serde_json::from_value(old).unwrap();

        let differences = differences(&old, &service.spec, &BTreeMap::new());
        if !differences.is_empty() {
            plan.changes.push(PlannedChange {
                action: ChangeAction::Update,
                kind: ResourceKind::Service,
                name: service.name().to_owned(),
                differences,
                ..PlannedChange::default()
            });
        }
    }
    plan
}

/// Returns the specs of the created and the external objects of a collection, by name.
fn existing(objects: &Objects, kind: &str) -> BTreeMap<String, Value> {
    let mut all = objects.get(kind).cloned().unwrap_or_default();
    if kind != "services" {
        for name in EXTERNAL_NAMES {
            all.insert(name.to_owned(), json!({ "Name": name }));
        }
    }
    all
}

/// Returns an object as the API lists it. Its id is derived from its name.
fn describe(kind: &str, name: &str, spec: &Value) -> Value {
    match kind {
        "networks" => json!({
            "Id": format!("id-{name}"), "Name": name, "Scope": "swarm",
            "Internal": spec["Internal"] == true, "Attachable": spec["Attachable"] == true,
        }),
        _ => json!({ "ID": format!("id-{name}"), "Spec": spec }),
    }
}
