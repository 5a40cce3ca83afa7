//! An API server that stores the objects of a deploy exactly as the client sent them.

use http_body_util::{BodyExt, Full};
use hyper::body::{Bytes, Incoming};
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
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
            objects
                .entry(kind.to_owned())
                .or_default()
                .insert(name, body);
            response
        }
        [kind] => existing(objects, kind)
            .iter()
            .map(|(name, spec)| describe(kind, name, spec))
            .collect(),
        [kind, name] => describe(kind, name, existing(objects, kind).get(name)?),
        ["peer", "network", "settings"] => json!({ "Encrypted": true }),
        ["peer", "secrets", id, "compare"] => {
            let name = id.strip_prefix("id-")?;
            let secret = objects.get("secrets")?.get(name)?;
            json!({ "Same": secret["Data"] == body["Data"] })
        }
        _ => return None,
    };
    Some(response)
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
