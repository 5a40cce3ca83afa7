//! `/networks`: the cluster's own (driver `overlay`, scope `swarm`) are answered here, the others are the engine's.
//! A bridge that stands for one of the cluster's on this node shows as that one only.

use crate::backend::Want;
use crate::engine::Engine;
use crate::filters::Filters;
use crate::incoming::{self, Call, Query};
use crate::render::fields::Fields;
use crate::render::object::{host_network, network};
use crate::reply::{self, Answer, Failure};
use crate::{Api, dispatch, handle::object, lookup};
use axum::body::Body;
use axum::extract::Request;
use axum::http::{StatusCode, header};
use axum::response::Response;
use peer_core::face::Request as Ask;
use peer_core::view::{NodeView, ObjectView};
use peer_engine::docker::networks::{MTU, Used};
use peer_model::container::LABEL_NETWORK;
use peer_model::object::{ObjectKind, PlannedNetwork};
use peer_model::spec::{HOST_NETWORK, NETWORKS_ARE_LOCAL, is_within};
use serde::Serialize;
use serde_json::Value;
use std::collections::BTreeSet;

/// Of the engine's containers, all with their labels and ports.
const MAX_CONTAINERS_BYTES: usize = 64 * 1024 * 1024;
const FILTERS: &[&str] = &["dangling", "driver", "id", "label", "name", "scope", "type"];
/// What every engine has, and nothing of the cluster may be called.
const PREDEFINED: &[&str] = &["bridge", "default", "docker_gwbridge", "host", "ingress", "none"];

pub async fn route(api: &Api, segments: &[&str], request: Request) -> Answer {
    let method = request.method().clone();
    match (method.as_str(), segments) {
        ("GET", ["networks"]) => list(api, request).await,
        ("GET", ["networks", text]) => inspect(api, segments, text, request).await,
        ("POST", ["networks", "create"]) => create(api, segments, request).await,
        ("DELETE", ["networks", text]) => match find(api, text).await? {
            Some(view) => {
                let id = view.object.id;
                api.backend.request(Ask::RemoveObject { kind: ObjectKind::Network, id }).await.map_err(in_use)?;
                if let Some(bridges) = &api.extra.bridges {
                    bridges.tidy(&view.object.name).await;
                }
                Ok(object::no_content())
            }
            None => pass(api, segments, request).await,
        },
        ("POST", ["networks", text, "connect"]) => {
            let (parts, body) = request.into_parts();
            // Others wait meanwhile, but not for the client.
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

/// What the engine knows it by: the ids of the cluster's networks are ours, those of their bridges its own.
fn name(all: &[ObjectView], text: &str) -> String {
    let named = all.iter().find(|view| view.object.id.to_string() == text);
    named.map_or(text, |view| &view.object.name).to_owned()
}

/// The request with another name in its path.
fn called(mut request: Request, text: &str, name: &str) -> Request {
    if text != name
        && let Ok(uri) = request.uri().to_string().replacen(text, name, 1).parse()
    {
        *request.uri_mut() = uri;
    }
    request
}

/// The engine's status for a network that can't go yet.
fn in_use(refused: peer_core::face::Refused) -> Failure {
    match refused {
        peer_core::face::Refused::Invalid(why) => Failure::new(StatusCode::FORBIDDEN, why),
        other => other.into(),
    }
}

async fn pass(api: &Api, segments: &[&str], request: Request) -> Answer {
    match &api.engine {
        Some(engine) => engine.pass(request).await,
        None => {
            let method = request.method().clone();
            incoming::discard(request.into_body()).await;
            match segments {
                ["networks", text] if method != "POST" => Err(Failure::not_found(format!("network {text} not found"))),
                _ => dispatch::without_engine(&method, segments),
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

/// It has one of exactly this name, which goes before the beginning of another's id.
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
    reply::ok(&shown)
}

/// As the engine filters its own: names and ids by any part of them.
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
        return reply::ok(&network(&view));
    }
    if scope == Some("swarm") {
        let more = match text {
            HOST_NETWORK => return reply::ok(&host_network()),
            "bridge" | "none" => ": services on a node's bridge or on none are not supported; host is",
            _ => "",
        };
        return Err(Failure::not_found(format!("network {text} not found{more}")));
    }
    pass(api, segments, request).await
}

/// A container made by hand (`docker run --network front`): the engine makes it, once this node has the cluster's networks that it
/// asks for.
pub async fn create_container(api: &Api, engine: &Engine, request: Request) -> Answer {
    let (parts, body) = request.into_parts();
    let call = Call::read(Request::from_parts(parts.clone(), body)).await?;
    // The engine says what is wrong with one that can't be read.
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

/// The engine's containers, on the cluster's networks by the ids that those have here: Compose compares them, and makes anew what is
/// on another than it thinks.
pub async fn containers(api: &Api, engine: &Engine, request: Request) -> Answer {
    let all = networks(api).await?;
    let response = engine.pass(request).await?;
    if all.is_empty() || response.status() != StatusCode::OK {
        return Ok(response);
    }
    let (mut parts, body) = response.into_parts();
    let bytes = axum::body::to_bytes(body, MAX_CONTAINERS_BYTES).await;
    let bytes =
        bytes.map_err(|error| Failure::unavailable(format!("the Docker Engine's answer broke off: {error}")))?;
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
    // Both would no longer be true.
    parts.headers.remove(header::CONTENT_LENGTH);
    parts.headers.remove(header::TRANSFER_ENCODING);
    Ok(Response::from_parts(parts, named.map_or(Body::from(bytes), Body::from)))
}

/// Makes the bridges that stand here for those of these networks that are the cluster's. They stay while the caller holds
/// what this returns.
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
    kept.map(Some).map_err(|error| Failure::unavailable(format!("the cluster's network can't be made here: {error}")))
}

/// What would only fail once a task needs the network; and what is left out of it.
fn check(spec: &Value, nodes: &[NodeView]) -> Result<Vec<String>, Failure> {
    let driver = spec.pointer("/IPAM/Driver").and_then(Value::as_str).unwrap_or_default();
    if !["", "default"].contains(&driver) {
        return Err(Failure::unsupported(format!("IPAM.Driver: {driver:?}: only the engine's own is supported")));
    }
    let subnets = spec.pointer("/IPAM/Config").and_then(Value::as_array).into_iter().flatten();
    for subnet in subnets.filter_map(|config| config.get("Subnet")?.as_str()).filter(|subnet| !subnet.is_empty()) {
        if subnet.split_once('/').is_none_or(|(base, _)| !base.parse().is_ok_and(|base| is_within(base, subnet))) {
            return Err(Failure::invalid(format!("invalid subnet {subnet}: want ADDRESS/BITS, as 10.9.0.0/24")));
        }
        let mut addresses = nodes.iter().filter_map(|node| Some(node.fact.as_ref()?.addr.ip()));
        if let Some(node) = addresses.find(|at| is_within(*at, subnet)) {
            let why = "a bridge there would cut the nodes off from each other; take another subnet";
            return Err(Failure::invalid(format!("subnet {subnet} has node {node} in it: {why}")));
        }
    }
    let options = spec.get("Options").and_then(Value::as_object).into_iter().flat_map(|options| options.keys());
    Ok(options.filter(|key| *key != MTU).map(|key| format!("option {key} has no effect")).collect())
}

async fn create(api: &Api, segments: &[&str], request: Request) -> Answer {
    let (parts, body) = request.into_parts();
    // The engine checks what is its own.
    let call = Call::read(Request::from_parts(parts.clone(), body)).await?;
    let spec: Value = incoming::json(&call.body)?;
    let text = |key: &str| spec.get(key).and_then(Value::as_str).unwrap_or_default();
    if text("Driver") != "overlay" && text("Scope") != "swarm" {
        if networks(api).await?.iter().any(|view| view.object.name == text("Name")) {
            let why = format!("network with name {} already exists: it is the cluster's", text("Name"));
            return Err(Failure::new(StatusCode::CONFLICT, why));
        }
        return pass(api, segments, Request::from_parts(parts, Body::from(call.body))).await;
    }
    if text("Driver") != "overlay" {
        return Err(Failure::unsupported(format!(
            "Driver: {:?} networks of the whole cluster are not supported: want overlay",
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
    let ask = Ask::CreateObject { kind: ObjectKind::Network, spec_json: call.json_object()?, data: Vec::new() };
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
    Ok(reply::json(StatusCode::CREATED, &Created { id: accepted.id, warning: warning.join("; ") }))
}

/// A service's spec with the networks that it names by their ids, as Docker's daemon stores them.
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
        // One that isn't there is refused, by its name, when the spec is taken.
        if let Some(view) = target.and_then(|name| all.iter().find(|view| view.object.name == name)) {
            network.set("Target", &view.object.id.to_string());
        }
    }
    spec.within("TaskTemplate", |task| task.set("Networks", &wanted));
    serde_json::to_string(&spec).map_err(|error| Failure::invalid(error.to_string()))
}
