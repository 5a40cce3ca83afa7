//! Tests that send plain HTTP requests to the API.

use super::{Server, views};
use axum::body::Body;
use axum::http::{HeaderMap, Request, StatusCode};
use hyper_util::rt::TokioIo;
use peer_core::io::{
    Request as CoreRequest, RequestError, ResourceKind, Warning, WarningCode, WriteReceipt,
};
use peer_model::limits::MAX_API_BODY_BYTES;
use peer_model::nodes::Availability;
use peer_model::record::Hlc;
use serde_json::{Value, json};
use std::path::Path;
use tokio::net::UnixStream;

pub struct TestResponse {
    pub status: StatusCode,
    pub headers: HeaderMap,
    pub body: Vec<u8>,
}

impl TestResponse {
    pub fn json(&self) -> Value {
        serde_json::from_slice(&self.body)
            .unwrap_or_else(|_| panic!("not JSON: {}", String::from_utf8_lossy(&self.body)))
    }

    pub fn message(&self) -> String {
        assert_eq!(
            self.headers["content-type"], "application/json",
            "otherwise the docker CLI prints the raw JSON"
        );
        self.json()["message"]
            .as_str()
            .expect("a message")
            .to_owned()
    }
}

pub async fn send(socket: &Path, request: Request<Body>) -> TestResponse {
    let stream = UnixStream::connect(socket).await.unwrap();
    let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream))
        .await
        .unwrap();
    tokio::spawn(connection);
    let (parts, body) = sender.send_request(request).await.unwrap().into_parts();
    let body = axum::body::to_bytes(Body::new(body), usize::MAX)
        .await
        .unwrap();
    TestResponse {
        status: parts.status,
        headers: parts.headers,
        body: body.into(),
    }
}

impl Server {
    pub async fn call(&self, method: &str, path: &str, body: impl Into<Body>) -> TestResponse {
        let request = Request::builder()
            .method(method)
            .uri(path)
            .header("host", "docker");
        send(&self.socket(), request.body(body.into()).unwrap()).await
    }

    pub async fn get(&self, path: &str) -> TestResponse {
        self.call("GET", path, Body::empty()).await
    }
}

pub fn filters(value: &Value) -> String {
    value
        .to_string()
        .bytes()
        .map(|byte| format!("%{byte:02X}"))
        .collect()
}

#[tokio::test]
async fn mesh_response_includes_names() {
    let server = Server::start(None).await;
    let mesh = server.get("/peer/mesh").await.json();
    let port = &mesh["Ports"][0];
    assert_eq!(
        (mesh["DataPlane"].as_str(), port["Service"].as_str()),
        (Some("userspace"), Some("web"))
    );
    assert_eq!(
        (port["Port"].as_u64(), port["Options"].as_str()),
        (Some(30000), Some("prefer=local"))
    );
    let replica_fields = |n: usize| {
        let replica = &port["Replicas"][n];
        ["Name", "Hostname", "State"].map(|key| replica[key].as_str().unwrap().to_owned())
    };
    assert_eq!(replica_fields(0), ["web.1", "node1", "routable"]);
    assert_eq!(replica_fields(1), ["web.2", "node2", "draining"]);
    server.stop().await;
}

#[tokio::test]
async fn ping_reports_api_version() {
    let server = Server::start(None).await;
    let log = server.cluster().core().query().log_status();
    for method in ["GET", "HEAD"] {
        let response = server.call(method, "/_ping", Body::empty()).await;
        assert_eq!(response.status, StatusCode::OK);
        assert_eq!(response.headers["api-version"], "1.50");
        assert_eq!(response.headers["ostype"], "linux");
        assert_eq!(response.headers["docker-experimental"], "false");
        assert_eq!(response.headers["swarm"], "active/manager");
        assert_eq!(
            response.headers["peer-log-index"],
            log.applied_index.to_string()
        );
    }
    server.stop().await;
}

#[tokio::test]
async fn objects_resolve_by_id_name_or_prefix() {
    let server = Server::start(None).await;
    let id = server
        .cluster()
        .service("web")
        .service
        .public_id()
        .to_string();
    for path in [
        "/services/web".to_owned(),
        format!("/v1.24/services/{id}"),
        format!("/v1.50/services/{}", &id[..12]),
    ] {
        assert_eq!(server.get(&path).await.json()["ID"], id, "{path}");
    }
    for path in ["/nodes/node2", "/nodes/self"] {
        assert_eq!(server.get(path).await.status, StatusCode::OK, "{path}");
    }
    let missing = server
        .get("/v1.41/services/missing?insertDefaults=true")
        .await;
    assert_eq!(
        (missing.status, missing.message()),
        (
            StatusCode::NOT_FOUND,
            "service missing not found".to_owned()
        )
    );
    server.stop().await;
}

#[tokio::test]
async fn service_status_is_included_only_on_request() {
    let server = Server::start(None).await;
    assert_eq!(
        server.get("/services").await.json()[0].get("ServiceStatus"),
        None
    );
    let path = format!(
        "/services?status=true&filters={}",
        filters(&json!({ "name": ["web"] }))
    );
    assert_eq!(
        server.get(&path).await.json()[0]["ServiceStatus"]["RunningTasks"],
        2
    );
    let with_defaults = server.get("/services/web?insertDefaults=true").await.json();
    assert_eq!(with_defaults["Spec"]["UpdateConfig"]["Parallelism"], 1);
    server.stop().await;
}

/// Without this filter rule, `docker service scale` waits forever while all nodes are drained,
/// although the requested number of tasks is running.
#[tokio::test]
async fn up_to_date_filter_hides_replacement_blocked_by_drain() {
    let server = Server::start(None).await;
    let old = server.cluster().task("web", 1).task;
    for (n, availability) in [(2, "pause"), (3, "pause"), (1, "drain")] {
        let node = server.get(&format!("/nodes/node{n}")).await.json();
        let path = format!("/nodes/node{n}/update?version={}", node["Version"]["Index"]);
        let spec = json!({ "Role": "manager", "Availability": availability });
        server.call("POST", &path, spec.to_string()).await;
    }

    let ids = async |filter: Value| {
        let response = server
            .get(&format!("/tasks?filters={}", filters(&filter)))
            .await;
        let tasks = response.json().as_array().unwrap().clone();
        tasks
            .iter()
            .map(|task| task["ID"].as_str().unwrap().to_owned())
            .collect::<Vec<_>>()
    };
    assert_eq!(ids(json!({})).await.len(), 4, "the replacement exists");

    let remaining = ids(json!({ "_up-to-date": ["true"] })).await;
    assert!(
        remaining.len() == 3 && remaining.contains(&old.id.to_string()),
        "{remaining:?}"
    );
    server.stop().await;
}

#[tokio::test]
async fn task_list_applies_docker_filters() {
    let server = Server::start(None).await;
    let web = server
        .cluster()
        .service("web")
        .service
        .public_id()
        .to_string();
    let count = async |filter: Value| {
        let response = server
            .get(&format!("/v1.41/tasks?filters={}", filters(&filter)))
            .await;
        response
            .json()
            .as_array()
            .unwrap_or_else(|| panic!("{filter}: {}", response.json()))
            .len()
    };
    assert_eq!(count(json!({ "service": { web.clone(): true } })).await, 2);
    assert_eq!(
        count(json!({ "service": ["db"], "desired-state": ["running"] })).await,
        1
    );
    assert_eq!(count(json!({ "node": ["node1"] })).await, 1);
    assert_eq!(
        count(json!({ "node": [&views::node_id(2).to_string()[..4]] })).await,
        1
    );
    assert_eq!(count(json!({ "name": ["web.2"] })).await, 1);
    assert_eq!(count(json!({ "label": ["tier=front"] })).await, 3);
    assert_eq!(count(json!({ "desired-state": ["shutdown"] })).await, 0);
    for (bad, status) in [
        (json!({ "colour": ["red"] }), 400),
        (json!({ "desired-state": ["happy"] }), 500),
    ] {
        let response = server
            .get(&format!("/tasks?filters={}", filters(&bad)))
            .await;
        assert_eq!(response.status, status, "{}", response.message());
    }
    let response = server
        .get(&format!(
            "/tasks?filters={}",
            filters(&json!({ "service": ["nope"] }))
        ))
        .await;
    assert_eq!(response.status, StatusCode::NOT_FOUND);

    // The update replaces one task, and then waits for an hour.
    let mut spec: Value = views::spec_json("web", 2, "greeter:2").parse().unwrap();
    spec["UpdateConfig"] = json!({ "Parallelism": 1, "Delay": 3_600_000_000_000_u64 });
    let version = server.cluster().service("web").index.0;
    let path = format!("/services/web/update?version={version}");
    server.call("POST", &path, spec.to_string()).await;
    assert_eq!(
        count(json!({ "service": { web.clone(): true }, "_up-to-date": { "true": true } })).await,
        1
    );
    server.stop().await;
}

#[tokio::test]
async fn service_create_passes_canonical_spec_and_warns_of_unknown_field() {
    let server = Server::start(None).await;
    let text = "{ \"name\":\"new\",\n\"Unheard\": 1.10, \"TaskTemplate\": {\"ContainerSpec\": {\"Image\": \"a\"}} }";
    let request = Request::post("/v1.47/services/create")
        .header("host", "docker")
        .header("x-registry-auth", "e30=");
    let response = send(&server.socket(), request.body(Body::from(text)).unwrap()).await;
    assert_eq!(response.status, StatusCode::CREATED);
    let id = server
        .cluster()
        .service("new")
        .service
        .public_id()
        .to_string();
    assert_eq!(response.json()["ID"], id);
    assert_eq!(
        response.json()["Warnings"],
        json!(["Unheard: ignored: unknown field"])
    );
    let canonical = r#"{"Name":"new","Labels":{},"TaskTemplate":{"ContainerSpec":{"Image":"a","Isolation":"default"},"ForceUpdate":0,"Runtime":"container"},"Mode":{"Replicated":{"Replicas":1}}}"#;
    let expected = CoreRequest::CreateService {
        spec_json: canonical.to_owned(),
        auth: Some("e30=".to_owned()),
        existing_volumes: Vec::new(),
    };
    assert_eq!(server.last_request(), expected);
    server.stop().await;
}

#[tokio::test]
async fn malformed_requests_do_not_reach_agent() {
    let server = Server::start(None).await;
    let bad = server
        .call("POST", "/services/create", "{\n\"Name\": }")
        .await;
    assert_eq!(bad.status, StatusCode::BAD_REQUEST);
    assert!(
        bad.message().contains("line 2 column 9"),
        "{}",
        bad.message()
    );
    let list = server.call("POST", "/services/create", "[]").await;
    assert_eq!(list.status, StatusCode::BAD_REQUEST);
    let binary = server
        .call("POST", "/services/create", vec![b'{', 0xff, b'}'])
        .await;
    assert!(binary.message().contains("UTF-8"));
    let huge = server
        .call(
            "POST",
            "/services/create",
            vec![b' '; MAX_API_BODY_BYTES + 1],
        )
        .await;
    assert_eq!(huge.status, StatusCode::PAYLOAD_TOO_LARGE);
    assert!(huge.message().contains("MAX_API_BODY_BYTES"));
    let version = server
        .call("POST", "/services/web/update?version=x", "{}")
        .await;
    assert_eq!(version.status, StatusCode::BAD_REQUEST);
    assert!(server.cluster().requests.is_empty());
    server.stop().await;
}

/// Regression test: the docker CLI reported "broken pipe" when an error arrived before it had sent
/// the body.
#[tokio::test]
async fn unused_body_is_read_before_responding() {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    let server = Server::start(None).await;
    for path in [
        "/swarm/join",
        "/containers/create",
        "/nonsense",
        "/services/web/update?rollback=previous&version=1",
    ] {
        let mut client = UnixStream::connect(server.socket()).await.unwrap();
        let head = format!(
            "POST {path} HTTP/1.1\r\nHost: docker\r\nConnection: close\r\nContent-Length: 4\r\n\r\n"
        );
        client.write_all(head.as_bytes()).await.unwrap();
        let early =
            tokio::time::timeout(std::time::Duration::from_millis(50), client.read_u8()).await;
        assert!(early.is_err(), "{path} responded before the body was sent");
        client.write_all(b"{  }").await.unwrap();
        let mut response = String::new();
        client.read_to_string(&mut response).await.unwrap();
        assert!(response.starts_with("HTTP/1.1 "), "{path}: {response}");
    }
    server.stop().await;
}

#[tokio::test]
async fn service_update_requires_current_version() {
    let server = Server::start(None).await;
    let view = server.cluster().service("web");
    let path = format!(
        "/services/web/update?registryAuthFrom=spec&version={}",
        view.index.0
    );
    let spec = peer_model::spec::CanonicalSpec::parse(&views::spec_json("web", 4, "greeter:2"))
        .unwrap()
        .to_string();
    let response = server.call("POST", &path, spec.clone()).await;
    assert_eq!(
        (response.status, response.json()),
        (
            StatusCode::OK,
            json!({ "PeerRevision": 2, "Warnings": null })
        )
    );
    let id = view.service.id;
    let expected = CoreRequest::UpdateService {
        id,
        version: Some(view.index),
        spec_json: spec.clone(),
        auth: None,
    };
    assert_eq!(server.last_request(), expected);

    let stale = server.call("POST", &path, spec).await;
    assert_eq!(stale.status, StatusCode::INTERNAL_SERVER_ERROR);
    assert_eq!(
        stale.message(),
        "rpc error: code = Unknown desc = update out of sequence"
    );

    let index = server.cluster().service("web").index.0;
    server
        .call(
            "POST",
            &format!("/services/web/update?rollback=previous&version={index}"),
            "{}",
        )
        .await;
    assert_eq!(
        server.last_request(),
        CoreRequest::RollbackService {
            id,
            version: Some(Hlc(index)),
            to: Some(view.service.current)
        }
    );
    let invalid = server
        .call(
            "POST",
            &format!("/services/web/update?rollback=next&version={index}"),
            "{}",
        )
        .await;
    assert_eq!(invalid.message(), "unrecognized rollback option next");
    server.stop().await;
}

#[tokio::test]
async fn agent_errors_and_warnings_reach_client() {
    let server = Server::start(None).await;
    for (error, status, body) in [
        (
            RequestError::not_found(ResourceKind::Node, "a"),
            StatusCode::NOT_FOUND,
            json!({ "message": "node a not found", "PeerCode": "not_found",
                "PeerResource": { "Kind": "node", "Name": "a" } }),
        ),
        (
            RequestError::already_exists(ResourceKind::Secret, "b"),
            StatusCode::CONFLICT,
            json!({ "message": "rpc error: code = AlreadyExists desc = secret b already exists",
                "PeerCode": "already_exists", "PeerResource": { "Kind": "secret", "Name": "b" },
                "PeerDetail": "secret b already exists" }),
        ),
        (
            RequestError::invalid_field("Mode", "c"),
            StatusCode::BAD_REQUEST,
            json!({ "message": "Mode: c", "PeerCode": "invalid_argument", "PeerField": "Mode" }),
        ),
        (
            RequestError::Stopping,
            StatusCode::SERVICE_UNAVAILABLE,
            json!({ "message": "the agent is stopping", "PeerCode": "unavailable" }),
        ),
    ] {
        server.cluster().next_reply = Some(Err(error));
        let response = server.call("POST", "/peer/stop", Body::empty()).await;
        assert_eq!((response.status, response.json()), (status, body));
    }
    let text = "a warning of the core";
    let warnings = vec![Warning::new(WarningCode::General, text)];
    server.cluster().next_reply = Some(Ok(WriteReceipt {
        id: "x".to_owned(),
        index: Hlc(1),
        revision: None,
        warnings,
    }));
    let response = server.call("POST", "/services/create", "{}").await;
    assert_eq!(
        response.json(),
        json!({ "ID": "x", "Warnings": [text], "PeerWarnings": [{ "Code": "general", "Message": text }] })
    );
    server.stop().await;
}

#[tokio::test]
async fn node_can_be_updated_demoted_and_removed() {
    let server = Server::start(None).await;
    let index = server
        .cluster()
        .core()
        .query()
        .node(views::node_id(2))
        .unwrap()
        .index;
    let path = format!("/v1.41/nodes/node2/update?version={}", index.0);
    let drain = r#"{"Labels":{"zone":"a"},"Role":"manager","Availability":"drain"}"#;
    assert_eq!(
        server.call("POST", &path, drain).await.status,
        StatusCode::OK
    );
    let CoreRequest::UpdateNode {
        id,
        version,
        availability,
        labels,
        ..
    } = server.last_request()
    else {
        panic!("an update")
    };
    assert_eq!(
        (id, version, availability),
        (views::node_id(2), Some(index), Some(Availability::Drain))
    );
    assert_eq!(labels.unwrap()["zone"], "a");

    let index = server.get("/nodes/node2").await.json()["Version"]["Index"].clone();
    let path = format!("/v1.41/nodes/node2/update?version={index}");
    let demote = server
        .call(
            "POST",
            &path,
            r#"{"Role":"worker","Availability":"active"}"#,
        )
        .await;
    assert_eq!(demote.status, StatusCode::OK);
    let workers = server
        .get("/nodes?filters=%7B%22role%22:%5B%22worker%22%5D%7D")
        .await
        .json();
    assert_eq!(workers.as_array().unwrap().len(), 1);
    assert!(workers[0]["Spec"]["Role"] == "worker" && workers[0].get("ManagerStatus").is_none());
    let info = server.get("/info").await.json();
    assert_eq!(
        (
            info["Swarm"]["Nodes"].as_u64(),
            info["Swarm"]["Managers"].as_u64()
        ),
        (Some(3), Some(2))
    );
    let typo = server
        .call(
            "POST",
            &path,
            r#"{"Role":"manager","Availability":"drian"}"#,
        )
        .await;
    assert!(typo.message().contains("drian"));

    let refused = server.call("DELETE", "/nodes/node3", Body::empty()).await;
    assert!(refused.message().contains("is not down"));
    assert_eq!(
        server
            .call("DELETE", "/nodes/node3?force=1", Body::empty())
            .await
            .status,
        StatusCode::OK
    );
    assert_eq!(
        server.get("/nodes").await.json().as_array().unwrap().len(),
        2
    );
    server.stop().await;
}

#[tokio::test]
async fn api_versions_1_24_to_1_50_are_accepted() {
    let server = Server::start(None).await;
    for path in ["/v1.24/nodes", "/v1.41/nodes", "/v1.50/nodes", "/nodes"] {
        assert_eq!(server.get(path).await.status, StatusCode::OK, "{path}");
    }
    for (path, expected) in [
        ("/v1.51/nodes", "is too new. Maximum"),
        ("/v1.23/nodes", "is too old. Minimum"),
    ] {
        let refused = server.get(path).await;
        assert_eq!(refused.status, StatusCode::BAD_REQUEST);
        assert!(
            refused.message().contains(expected),
            "{}",
            refused.message()
        );
    }
    server.stop().await;
}

#[tokio::test]
async fn swarm_endpoints_work_or_suggest_alternative() {
    let server = Server::start(None).await;
    let update_path = || {
        let version = server.cluster().core().query().cluster().index.0;
        format!("/swarm/update?version={version}")
    };

    // A role has no token before its first rotation.
    let rotate = update_path() + "&rotateWorkerToken=true&rotateManagerToken=true";
    server.call("POST", &rotate, "{}").await;
    let swarm = server.get("/swarm").await.json();
    assert!(
        swarm["JoinTokens"]["Worker"]
            .as_str()
            .unwrap()
            .starts_with("PEERTKN-2-")
    );
    assert_ne!(
        swarm["JoinTokens"]["Worker"],
        swarm["JoinTokens"]["Manager"]
    );
    let join = server.call("POST", "/swarm/join", "{}").await;
    assert_eq!(join.status, StatusCode::SERVICE_UNAVAILABLE);
    assert!(join.message().contains("peer start --join"));
    let leave = server.call("POST", "/swarm/leave", Body::empty()).await;
    assert_eq!(leave.status, StatusCode::SERVICE_UNAVAILABLE);
    assert!(leave.message().contains("peer leave"));

    let rotate = update_path() + "&rotateWorkerToken=true&rotateManagerToken=false";
    assert_eq!(
        server.call("POST", &rotate, "{}").await.status,
        StatusCode::OK
    );
    let tokens = server.get("/swarm").await.json()["JoinTokens"].take();
    assert_ne!(tokens["Worker"], swarm["JoinTokens"]["Worker"]);
    assert_eq!(tokens["Manager"], swarm["JoinTokens"]["Manager"]);
    let mut spec = server.get("/swarm").await.json()["Spec"].clone();
    spec["Orchestration"]["TaskHistoryRetentionLimit"] = 3.into();
    assert_eq!(
        server
            .call("POST", &update_path(), spec.to_string())
            .await
            .status,
        StatusCode::OK
    );
    assert!(matches!(
        server.last_request(),
        CoreRequest::UpdateSwarm {
            task_history: 2,
            ..
        }
    ));
    assert_eq!(server.get("/swarm").await.json()["Spec"], spec);
    spec["Dispatcher"]["HeartbeatPeriod"] = 7.into();
    let tuned = server
        .call("POST", &update_path(), spec.to_string())
        .await
        .json();
    assert_eq!(
        tuned["PeerWarnings"][0]["Field"],
        "Dispatcher.HeartbeatPeriod"
    );
    assert_eq!(
        server.get("/info").await.json()["Warnings"][0],
        format!("WARNING: {}", tuned["Warnings"][0].as_str().unwrap())
    );

    assert_eq!(
        server
            .call("POST", "/swarm/leave?force=1", Body::empty())
            .await
            .status,
        StatusCode::OK
    );
    assert_eq!(server.last_request(), CoreRequest::Leave);
    server.stop().await;
}

#[tokio::test]
async fn peer_endpoints_work() {
    let server = Server::start(None).await;
    assert_eq!(
        server.get("/peer/status").await.json()["Nodes"],
        json!({ "Total": 3, "Ready": 3, "Away": 0, "Down": 0 })
    );
    let issued = server
        .call("POST", "/peer/tokens", Body::empty())
        .await
        .json();
    assert!(
        issued["Token"].as_str().unwrap().starts_with("PEERTKN-2-") && issued["Role"] == "full",
        "{issued}"
    );
    for body in [
        r#"{"Role":"boss"}"#,
        r#"{"ExpiresIn":5}"#,
        r#"{"MaxUses":0}"#,
    ] {
        assert_eq!(
            server
                .call("POST", "/peer/tokens/rotate", body)
                .await
                .status,
            StatusCode::BAD_REQUEST
        );
    }
    assert!(matches!(
        server.last_request(),
        CoreRequest::CreateToken { max_uses: None, .. }
    ));

    let first = server.cluster().service("web");
    let update = Request::post(format!("/services/web/update?version={}", first.index.0))
        .header("host", "docker")
        .header("x-registry-auth", "c2VjcmV0");
    let spec = Body::from(views::spec_json("web", 2, "greeter:2"));
    let updated = send(&server.socket(), update.body(spec).unwrap()).await;
    assert_eq!(updated.status, StatusCode::OK);

    let history = server.get("/peer/services/web/history").await;
    assert_eq!(
        history.json()[1]["Spec"]["TaskTemplate"]["ContainerSpec"]["Image"],
        "greeter:2"
    );
    assert_eq!(
        (&history.json()[1]["Number"], &history.json()[1]["Current"]),
        (&json!(2), &json!(true))
    );
    assert!(
        !String::from_utf8_lossy(&history.body).contains("c2VjcmV0"),
        "credentials are never shown"
    );

    let missing = server
        .call("POST", "/peer/services/web/rollback?to=9", Body::empty())
        .await;
    assert_eq!(
        missing.message(),
        "service web has no revision 9 (available revisions: 1, 2)"
    );
    assert_eq!(
        server
            .call("POST", "/peer/services/web/rollback?to=1", Body::empty())
            .await
            .status,
        StatusCode::OK
    );
    let id = server.cluster().service("web").service.id;
    assert_eq!(
        server.last_request(),
        CoreRequest::RollbackService {
            id,
            version: None,
            to: Some(first.service.current)
        }
    );
    let change = history.json()[1]["Change"].as_str().unwrap().to_owned();
    let by_change = format!("/peer/services/web/rollback?to={change}");
    assert_eq!(
        server.call("POST", &by_change, Body::empty()).await.status,
        StatusCode::OK
    );

    server.call("POST", "/peer/recover", Body::empty()).await;
    assert_eq!(server.last_request(), CoreRequest::Recover);
    assert_eq!(
        server.get("/peer/nonsense").await.status,
        StatusCode::NOT_FOUND
    );
    server.call("POST", "/peer/stop", Body::empty()).await;
    assert_eq!(server.last_request(), CoreRequest::Stop);
    server.stop().await;
}

#[tokio::test]
async fn engine_paths_fail_without_engine() {
    let server = Server::start(None).await;
    let containers = server.get("/v1.47/containers/json").await;
    assert_eq!(containers.status, StatusCode::NOT_IMPLEMENTED);
    assert!(containers.message().contains("Docker Engine"));
    assert_eq!(
        server
            .get("/v1.47/distribution/reg:5000/a/b:1/json")
            .await
            .status,
        StatusCode::NOT_FOUND
    );
    assert_eq!(server.get("/version").await.json()["ApiVersion"], "1.50");
    let info = server.get("/info").await.json();
    assert_eq!(
        (&info["Name"], &info["Swarm"]["Nodes"]),
        (&json!("node1"), &json!(3))
    );
    server.stop().await;
}

#[tokio::test]
async fn event_stream_ends_when_agent_stops() {
    let server = Server::start(None).await;
    let socket = server.socket();
    let stop = server.stop.clone();
    let request = Request::get("/events")
        .header("host", "docker")
        .body(Body::empty())
        .unwrap();
    let stream = UnixStream::connect(&socket).await.unwrap();
    let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream))
        .await
        .unwrap();
    tokio::spawn(connection);
    let response = sender.send_request(request).await.unwrap();
    assert_eq!(response.status(), StatusCode::OK);
    stop.cancel();
    let body = axum::body::to_bytes(Body::new(response.into_body()), 1024)
        .await
        .unwrap();
    assert!(body.is_empty());
    server.stop().await;
}

#[tokio::test]
async fn invalid_template_is_accepted_with_a_warning() {
    let server = Server::start(None).await;
    let body = r#"{"Name":"broken","Data":"e3suTm9wZX19","Templating":{"Name":"golang"}}"#;
    let created = server.call("POST", "/configs/create", body).await;
    assert_eq!(created.status, StatusCode::CREATED);
    assert!(
        created.json()["Warnings"][0]
            .as_str()
            .unwrap()
            .contains("unknown template")
    );
    server.stop().await;
}

#[tokio::test]
async fn force_new_cluster_on_member_names_recovery_command() {
    let server = Server::start(None).await;

    let body = r#"{"ForceNewCluster": true}"#;
    let response = server.call("POST", "/swarm/init", body).await;

    assert!(response.message().contains("peer cluster recover"));
    server.stop().await;
}
