//! Handlers for `/networks`.
//!
//! The agent handles cluster networks (driver `overlay`, scope `swarm`) and forwards all other
//! requests to the engine. On each node, a local bridge implements a cluster network. Lists show
//! the cluster network and hide its bridge.

use crate::backend::Want;
use crate::passthrough::Engine;
use crate::filters::Filters;
use crate::request::{self, Call, Query};
use crate::render::raw_object::Fields;
use crate::render::object::{host_network, network};
use crate::response::{self, Answer, Failure};
use crate::{Api, router, handlers::object, lookup};
use axum::body::Body;
use axum::extract::Request;
use axum::http::{StatusCode, header};
use axum::response::Response;
use peer_core::io::Request as CoreRequest;
use peer_core::view::{NodeView, ObjectView};
use peer_engine::docker::networks::{MTU, Used};
use peer_model::engine::LABEL_NETWORK;
use peer_model::object::{ObjectKind, PlannedNetwork};
use peer_model::spec::{HOST_NETWORK, NETWORKS_ARE_LOCAL, is_within};
use serde::Serialize;
use serde_json::Value;
use std::collections::BTreeSet;

/// Maximum size of the engine's container list, which includes all labels and ports.
const MAX_CONTAINERS_BYTES: usize = 64 * 1024 * 1024;
const FILTERS: &[&str] = &["dangling", "driver", "id", "label", "name", "scope", "type"];
/// Docker's predefined network names. A cluster network cannot use them.
const PREDEFINED: &[&str] = &["bridge", "default", "docker_gwbridge", "host", "ingress", "none"];

/// Handles or forwards a request under `/networks`.
pub async fn route(api: &Api, segments: &[&str], request: Request) -> Answer {
    let method = request.method().clone();
    match (method.as_str(), segments) {
        ("GET", ["networks"]) => list(api, request).await,
        ("GET", ["networks", text]) => inspect(api, segments, text, request).await,
        ("POST", ["networks", "create"]) => create(api, segments, request).await,
        ("DELETE", ["networks", text]) => match find(api, text).await? {
            Some(view) => {
                let id = view.object.id;
                api.backend
                    .request(CoreRequest::RemoveObject { kind: ObjectKind::Network, id })
                    .await
                    .map_err(in_use)?;
                if let Some(bridges) = &api.extra.bridges {
                    bridges.tidy(&view.object.name).await;
                }
                Ok(object::no_content())
            }
            None => pass(api, segments, request).await,
        },
        ("POST", ["networks", text, "connect"]) => {
            let (parts, body) = request.into_parts();
            // Read the body before `ensure_bridges`, so that a slow client does not block other
            // users of the bridges.
            let call = Call::read(Request::from_parts(parts.clone(), body)).await?;
            let name = name(&networks(api).await?, text);
            let _kept = attach(api, BTreeSet::from([&*name])).await?;
            pass(api, segments, called(Request::from_parts(parts, Body::from(call.body)), text, &name)).await
        }
        ("POST", ["networks", text, "disconnect"]) => {
            let name = name(&networks(api).await?, text);
            pass(api, segments, called(request, text, &name)).await
        }
        _ => pass(api, segments, request).await,
    }
}

/// Converts a cluster network's id to its name. The engine gives the bridge a different id but the
/// same name.
fn name(all: &[ObjectView], text: &str) -> String {
    let named = all.iter().find(|view| view.object.id.to_string() == text);
    named.map_or(text, |view| &view.object.name).to_owned()
}

/// Replaces `reference` with `name` in the request path.
fn called(mut request: Request, text: &str, name: &str) -> Request {
    if text != name
        && let Ok(uri) = request.uri().to_string().replacen(text, name, 1).parse()
    {
        *request.uri_mut() = uri;
    }
    request
}

/// Maps a "network is in use" error to 403, as the engine does.
fn in_use(refused: peer_core::io::Refused) -> Failure {
    match refused {
        peer_core::io::Refused::Invalid(why) => Failure::new(StatusCode::FORBIDDEN, why),
        other => other.into(),
    }
}

async fn pass(api: &Api, segments: &[&str], request: Request) -> Answer {
    match &api.engine {
        Some(engine) => engine.pass(request).await,
        None => {
            let method = request.method().clone();
            request::discard(request.into_body()).await;
            match segments {
                ["networks", text] if method != "POST" => Err(Failure::not_found(format!("network {text} not found"))),
                _ => router::without_engine(&method, segments),
            }
        }
    }
}

async fn networks(api: &Api) -> Result<Vec<ObjectView>, Failure> {
    Ok(api.backend.objects(ObjectKind::Network).await?)
}

async fn find(api: &Api, text: &str) -> Result<Option<ObjectView>, Failure> {
    let all = networks(api).await?;
    let id = |view: &ObjectView| view.object.id.to_string();
    match lookup::find(&all, "network", text, id, |view| view.object.name == text) {
        Ok(view) if id(view) != text && view.object.name != text && is_the_engines(api, text).await => Ok(None),
        Ok(view) => Ok(Some(view.clone())),
        Err(failure) if failure.status == StatusCode::NOT_FOUND => Ok(None),
        Err(failure) => Err(failure),
    }
}

/// Returns whether the engine has a network with exactly this name. Such a name takes priority over
/// an id prefix.
async fn is_the_engines(api: &Api, text: &str) -> bool {
    let Some(engine) = &api.engine else { return false };
    let theirs = engine.json::<Value>(&format!("/networks/{text}")).await;
    theirs.is_ok_and(|network| network.get("Name").and_then(Value::as_str) == Some(text))
}

async fn list(api: &Api, request: Request) -> Answer {
    let query = Query::of(request.uri())?;
    let filters = Filters::of(&query, FILTERS)?;
    let all = networks(api).await?;
    let ids: BTreeSet<String> = all.iter().map(|view| view.object.id.to_string()).collect();
    let mut shown = Vec::new();
    for view in all.iter().filter(|view| matches(&filters, view)) {
        shown.push(network(view));
    }
    if let Some(engine) = &api.engine {
        let path = request.uri().path_and_query().map_or("/networks", |path| path.as_str()).to_owned();
        let theirs: Vec<Fields> = engine.json(&path).await.map_err(|why| {
            Failure::unavailable(format!("the Docker Engine of this node can't list its networks: {why}"))
        })?;
        let stands_for_ours = |network: &Fields| {
            let labels = network.object("Labels").unwrap_or_default();
            let id: Option<String> = labels.get(LABEL_NETWORK).and_then(|text| serde_json::from_str(text).ok());
            id.is_some_and(|id| ids.contains(&id))
        };
        shown.extend(theirs.into_iter().filter(|network| !stands_for_ours(network)));
    }
    response::ok(&shown)
}

/// Applies the filters as the engine does: names and ids match by substring.
fn matches(filters: &Filters, view: &ObjectView) -> bool {
    let id = view.object.id.to_string();
    filters.contains("name", &view.object.name)
        && filters.contains("id", &id)
        && filters.equals("driver", "overlay")
        && filters.equals("scope", "swarm")
        && filters.equals("type", "custom")
        && filters.labels("label", &view.object.labels)
        && !filters.values("dangling").is_some_and(|values| values.iter().any(|v| v == "true" || v == "1"))
}

async fn inspect(api: &Api, segments: &[&str], text: &str, request: Request) -> Answer {
    let query = Query::of(request.uri())?;
    let scope = query.text("scope");
    if scope != Some("local")
        && let Some(view) = find(api, text).await?
    {
        return response::ok(&network(&view));
    }
    if scope == Some("swarm") {
        let more = match text {
            HOST_NETWORK => return response::ok(&host_network()),
            "bridge" | "none" => ": services cannot use the bridge or none network; the host network is supported",
            _ => "",
        };
        return Err(Failure::not_found(format!("network {text} not found{more}")));
    }
    pass(api, segments, request).await
}

/// Handles the creation of a standalone container (`docker run --network front`). Creates the
/// bridges for the cluster networks that it uses, then forwards the request.
pub async fn create_container(api: &Api, engine: &Engine, request: Request) -> Answer {
    let (parts, body) = request.into_parts();
    let call = Call::read(Request::from_parts(parts.clone(), body)).await?;
    // Let the engine report an invalid body.
    let Some(mut asked) = Fields::parse(&call.body) else {
        return engine.pass(Request::from_parts(parts, Body::from(call.body))).await;
    };
    for view in networks(api).await? {
        let (id, name) = (view.object.id.to_string(), &view.object.name);
        if !call.body.contains(&id) {
            continue;
        }
        asked.within("HostConfig", |host| {
            if host.get("NetworkMode") == Some(&format!("\"{id}\"")) {
                host.set("NetworkMode", name);
            }
        });
        asked.within("NetworkingConfig", |config| {
            config.within("EndpointsConfig", |endpoints| {
                if let Some(endpoint) = endpoints.take(&id) {
                    endpoints.set_text(name, &endpoint);
                }
            });
        });
    }
    let body = serde_json::to_string(&asked).unwrap_or(call.body);
    let asked: Value = serde_json::from_str(&body).unwrap_or_default();
    let mode = asked.pointer("/HostConfig/NetworkMode").and_then(Value::as_str);
    let endpoints = asked.pointer("/NetworkingConfig/EndpointsConfig").and_then(Value::as_object);
    let names = mode.into_iter().chain(endpoints.into_iter().flat_map(|all| all.keys().map(String::as_str)));
    let _kept = attach(api, names.filter(|name| !PREDEFINED.contains(name)).collect()).await?;
    let mut request = Request::from_parts(parts, Body::from(body));
    request.headers_mut().remove(header::CONTENT_LENGTH);
    engine.pass(request).await
}

/// Forwards a container list or inspect request and replaces bridge ids with cluster network ids.
/// Compose compares these ids and recreates a container if they differ.
pub async fn containers(api: &Api, engine: &Engine, request: Request) -> Answer {
    let all = networks(api).await?;
    let response = engine.pass(request).await?;
    if all.is_empty() || response.status() != StatusCode::OK {
        return Ok(response);
    }
    let (mut parts, body) = response.into_parts();
    let bytes = axum::body::to_bytes(body, MAX_CONTAINERS_BYTES).await;
    let bytes =
        bytes.map_err(|error| Failure::unavailable(format!("cannot read the Docker Engine's response: {error}")))?;
    let name = |container: &mut Fields| {
        container.within("NetworkSettings", |settings| {
            settings.within("Networks", |networks| {
                for ObjectView { object, .. } in &all {
                    networks.within(&object.name, |network| network.set("NetworkID", &object.id.to_string()));
                }
            });
        });
    };
    let named = match serde_json::from_slice::<Vec<Fields>>(&bytes) {
        Ok(mut many) => {
            many.iter_mut().for_each(name);
            serde_json::to_vec(&many)
        }
        Err(_) => serde_json::from_slice::<Fields>(&bytes).and_then(|mut one| {
            name(&mut one);
            serde_json::to_vec(&one)
        }),
    };
    // The body has changed, so these headers are no longer valid.
    parts.headers.remove(header::CONTENT_LENGTH);
    parts.headers.remove(header::TRANSFER_ENCODING);
    Ok(Response::from_parts(parts, named.map_or(Body::from(bytes), Body::from)))
}

/// Creates local bridges for the cluster networks among `names`. The bridges are not removed while
/// the caller holds the returned guard.
async fn attach(api: &Api, names: BTreeSet<&str>) -> Result<Option<Used>, Failure> {
    let Some(bridges) = api.extra.bridges.as_ref().filter(|_| !names.is_empty()) else { return Ok(None) };
    let mut wanted = Vec::new();
    for ObjectView { object, .. } in networks(api).await?.into_iter().filter(|v| names.contains(&*v.object.name)) {
        let spec: Value = serde_json::from_str(&object.spec_json).unwrap_or_default();
        if spec.get("Attachable") != Some(&Value::Bool(true)) {
            let why = format!("network {} not manually attachable: create it with --attachable", object.name);
            return Err(Failure::new(StatusCode::FORBIDDEN, why));
        }
        let (id, name, spec_json) = (object.id, object.name, Some(object.spec_json));
        wanted.push(PlannedNetwork { id, name, spec_json, aliases: Vec::new() });
    }
    if wanted.is_empty() {
        return Ok(None);
    }
    let kept = bridges.ensure(&wanted).await;
    kept.map(Some)
        .map_err(|error| Failure::unavailable(format!("cannot create the cluster network on this node: {error}")))
}

/// Rejects settings that would otherwise fail only when a task uses the network. Returns warnings
/// for ignored options.
fn check(spec: &Value, nodes: &[NodeView]) -> Result<Vec<String>, Failure> {
    let driver = spec.pointer("/IPAM/Driver").and_then(Value::as_str).unwrap_or_default();
    if !["", "default"].contains(&driver) {
        return Err(Failure::unsupported(format!("IPAM.Driver: {driver:?}: only the default driver is supported")));
    }
    let subnets = spec.pointer("/IPAM/Config").and_then(Value::as_array).into_iter().flatten();
    for subnet in subnets.filter_map(|config| config.get("Subnet")?.as_str()).filter(|subnet| !subnet.is_empty()) {
        if subnet.split_once('/').is_none_or(|(base, _)| !base.parse().is_ok_and(|base| is_within(base, subnet))) {
            return Err(Failure::invalid(format!(
                "invalid subnet {subnet}: expected ADDRESS/BITS, such as 10.9.0.0/24"
            )));
        }
        let mut addresses = nodes.iter().filter_map(|node| Some(node.fact.as_ref()?.addr.ip()));
        if let Some(node) = addresses.find(|at| is_within(*at, subnet)) {
            let why = "a bridge with this subnet would disconnect the nodes from each other; choose another subnet";
            return Err(Failure::invalid(format!("subnet {subnet} contains the node address {node}: {why}")));
        }
    }
    let options = spec.get("Options").and_then(Value::as_object).into_iter().flat_map(|options| options.keys());
    Ok(options.filter(|key| *key != MTU).map(|key| format!("option {key} has no effect")).collect())
}

async fn create(api: &Api, segments: &[&str], request: Request) -> Answer {
    let (parts, body) = request.into_parts();
    // The API version is not checked here. The engine checks it for forwarded requests.
    let call = Call::read(Request::from_parts(parts.clone(), body)).await?;
    let spec: Value = request::json(&call.body)?;
    let text = |key: &str| spec.get(key).and_then(Value::as_str).unwrap_or_default();
    if text("Driver") != "overlay" && text("Scope") != "swarm" {
        if networks(api).await?.iter().any(|view| view.object.name == text("Name")) {
            let why = format!("network with name {} already exists: it is a cluster network", text("Name"));
            return Err(Failure::new(StatusCode::CONFLICT, why));
        }
        return pass(api, segments, Request::from_parts(parts, Body::from(call.body))).await;
    }
    if text("Driver") != "overlay" {
        return Err(Failure::unsupported(format!(
            "Driver: {:?} is not supported for cluster networks: use overlay",
            text("Driver")
        )));
    }
    let on = |key: &str| spec.get(key).and_then(Value::as_bool).unwrap_or(false);
    if on("Ingress") {
        return Err(Failure::unsupported("Ingress: a peer cluster has no ingress network; published ports need none"));
    }
    if on("ConfigOnly") || spec.pointer("/ConfigFrom/Network").and_then(Value::as_str).is_some_and(|n| !n.is_empty()) {
        return Err(Failure::unsupported("ConfigOnly: not supported for networks of the cluster"));
    }
    let name = text("Name");
    if PREDEFINED.contains(&name) {
        let why = format!("operation is not permitted on predefined {name} network");
        return Err(Failure::new(StatusCode::FORBIDDEN, why));
    }
    let ignored = check(&spec, &api.backend.snapshot(Want::NODES).await?.nodes)?;
    let ask = CoreRequest::CreateObject { kind: ObjectKind::Network, spec_json: call.json_object()?, data: Vec::new() };
    let accepted = api.backend.request(ask).await?;
    let mut warning = accepted.warnings;
    warning.extend(ignored);
    warning.push(NETWORKS_ARE_LOCAL.to_owned());
    #[derive(Serialize)]
    #[serde(rename_all = "PascalCase")]
    struct Created {
        id: String,
        warning: String,
    }
    Ok(response::json(StatusCode::CREATED, &Created { id: accepted.id, warning: warning.join("; ") }))
}

/// Replaces network names in a service spec with network ids, as the Docker daemon does.
pub async fn by_id(api: &Api, spec_json: String) -> Result<String, Failure> {
    let Some(mut spec) = Fields::parse(&spec_json) else { return Ok(spec_json) };
    let listed = spec.object("TaskTemplate").and_then(|task| task.get("Networks").map(str::to_owned));
    let Some(mut wanted) = listed.and_then(|text| serde_json::from_str::<Vec<Fields>>(&text).ok()) else {
        return Ok(spec_json);
    };
    if wanted.is_empty() {
        return Ok(spec_json);
    }
    let all = networks(api).await?;
    for network in &mut wanted {
        let target: Option<String> = network.get("Target").and_then(|text| serde_json::from_str(text).ok());
        // An unknown name is left as it is. The core rejects it when it validates the spec.
        if let Some(view) = target.and_then(|name| all.iter().find(|view| view.object.name == name)) {
            network.set("Target", &view.object.id.to_string());
        }
    }
    spec.within("TaskTemplate", |task| task.set("Networks", &wanted));
    serde_json::to_string(&spec).map_err(|error| Failure::invalid(error.to_string()))
}
