//! Tests of access to containers on other nodes, with fake engines.

use super::http::send;
use super::{Server, views};
use crate::passthrough::empty_request;
use axum::body::Body;
use axum::extract::Request;
use axum::http::{Method, StatusCode};
use axum::response::{IntoResponse, Redirect, Response};
use futures_util::future::{BoxFuture, ready};
use peer_core::io::{ContainerAccess, Request as CoreRequest, RequestError};
use peer_model::engine::ContainerOwner;
use peer_model::ids::NodeId;
use peer_model::nodes::Liveness;
use peer_operations::containers::{ConnectError, ContainerNodes, EngineConnection, TaskEngine};
use peer_operations::engine_proxy::{self, send_on};
use serde_json::json;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use tokio::net::UnixListener;
use tokio_util::sync::CancellationToken;

/// The containers of `web.2` on node 2: the current one, and that of a past attempt.
const CURRENT: &str = "76ef44724c03aa";
const PAST: &str = "76ef44724c0302";
/// Containers on node 2 that belong to no task, and to a task of another agent.
const STANDALONE: &str = "aaaaaaaaaaaa";
const FOREIGN: &str = "bbbbbbbbbbbb";

/// Node 2 has an engine in this directory. The other nodes close every stream.
pub struct FakeNodes(pub PathBuf);

impl ContainerNodes for FakeNodes {
    fn connect(
        &self,
        node: NodeId,
        _: SocketAddr,
    ) -> BoxFuture<'_, Result<EngineConnection, ConnectError>> {
        let connection = (node == views::node_id(2)).then(|| connect_to_node2(&self.0));
        Box::pin(ready(connection.ok_or(ConnectError::Closed)))
    }
}

fn connect_to_node2(dir: &Path) -> EngineConnection {
    let owner = ContainerOwner {
        cluster: views::CLUSTER,
        node: views::node_id(2),
    };
    TaskEngine::new(dir.join("node2.sock"), owner, CancellationToken::new()).connect()
}

/// Describes containers and exec instances, and returns the head of any other request.
async fn node2_engine(request: Request) -> Response {
    let segments = crate::request::segments(request.uri());
    let container = |node: u8| {
        let cluster = views::CLUSTER.to_string();
        let node = views::node_id(node).to_string();
        json!({ "Config": { "Labels": { "peer.cluster": cluster, "peer.node": node, "peer.task": "x" } } })
    };
    let body = match segments.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        ["containers", CURRENT | PAST, "json"] => container(2),
        ["containers", FOREIGN, "json"] => container(3),
        ["containers", STANDALONE, "json"] => json!({ "Config": { "Labels": null } }),
        ["containers", _, "json"] => return StatusCode::NOT_FOUND.into_response(),
        ["containers", _, "exec"] => json!({ "Id": "e1" }),
        ["containers", _, "top"] => return Redirect::temporary("/swarm/unlockkey").into_response(),
        ["exec", id, "json"] => {
            json!({ "ContainerID": if id == "e1" { CURRENT } else { STANDALONE } })
        }
        _ => {
            json!({ "Uri": request.uri().to_string(), "Headers": format!("{:?}", request.headers()) })
        }
    };
    ([("api-version", "1.41")], axum::Json(body)).into_response()
}

async fn start(local_engine: Option<PathBuf>) -> Server {
    let server = Server::start(local_engine).await;
    let listener = UnixListener::bind(server.dir.path().join("node2.sock")).unwrap();
    tokio::spawn(axum::serve(listener, axum::Router::new().fallback(node2_engine)).into_future());
    server.cluster().crash_containers(2, CURRENT);
    server
}

/// Returns the container whose logs node 2 returns for `reference`.
async fn resolve(server: &Server, reference: &str) -> Option<String> {
    let response = server.get(&format!("/containers/{reference}/logs")).await;
    Some(
        response.json()["Uri"]
            .as_str()?
            .split('/')
            .nth(2)?
            .to_owned(),
    )
}

#[tokio::test]
async fn references_select_the_container_of_a_task() {
    let server = start(None).await;
    let task = server.cluster().task("web", 2).task.id.to_string();
    let name = format!("web.2.{task}");
    let short_name = format!("web.2.{}", &task[..12]);
    for reference in [
        "web.2",
        CURRENT,
        &CURRENT[..13],
        &task,
        &task[..12],
        &name,
        &short_name,
        &format!("{name}.1"),
    ] {
        assert_eq!(
            resolve(&server, reference).await.as_deref(),
            Some(CURRENT),
            "{reference}"
        );
    }
    assert_eq!(resolve(&server, PAST).await.as_deref(), Some(PAST));
    for reference in [
        "web",
        "web.9",
        "we.2",
        "web.2.",
        "web.node2",
        &task[..11],
        STANDALONE,
    ] {
        assert_eq!(resolve(&server, reference).await, None, "{reference}");
    }
    let ambiguous = server
        .get(&format!("/containers/{}/logs", &CURRENT[..12]))
        .await;
    assert!(ambiguous.message().contains("ambiguous"));
    assert_eq!(
        server.get("/containers/web.2/json").await.status,
        StatusCode::OK
    );
    let by_task = server.get(&format!("/containers/{task}/json")).await;
    assert_eq!(
        by_task.status,
        StatusCode::NOT_IMPLEMENTED,
        "docker inspect must go on to the task"
    );

    let on_node2 = |name: &str, mode: &str| {
        server.cluster().create_service(json!({
            "Name": name,
            "TaskTemplate": {
                "ContainerSpec": { "Image": "greeter:1" },
                "Placement": { "Constraints": ["node.hostname==node2"] },
            },
            "Mode": { mode: {} },
        }));
    };

    on_node2("web.1", "Replicated");
    assert_eq!(resolve(&server, "web.1.1").await.as_deref(), Some(CURRENT));
    assert_eq!(
        server
            .get("/containers/web.1/json")
            .await
            .message()
            .split(' ')
            .next(),
        Some("GET"),
        "a service's name"
    );

    on_node2("agent", "Global");
    for node in ["node2".to_owned(), views::node_id(2).to_string()] {
        assert_eq!(
            resolve(&server, &format!("agent.{node}")).await.as_deref(),
            Some(CURRENT)
        );
    }
    server.stop().await;
}

#[tokio::test]
async fn local_container_takes_precedence_over_a_task() {
    let dir = tempfile::tempdir().unwrap();
    let engine = dir.path().join("local.sock");
    let respond = async || axum::Json(json!({ "Config": {}, "Uri": "/containers/local" }));
    tokio::spawn(
        axum::serve(
            UnixListener::bind(&engine).unwrap(),
            axum::Router::new().fallback(respond),
        )
        .into_future(),
    );
    let server = start(Some(engine)).await;
    assert_eq!(resolve(&server, "web.2").await.as_deref(), Some("local"));
    assert!(
        server.cluster().requests.is_empty(),
        "only the containers of tasks are audited"
    );
    server.stop().await;
}

#[tokio::test]
async fn audit_has_program_and_path_but_no_arguments() {
    let server = start(None).await;

    for body in [
        r#"{"Cmd": ["psql", "hunter2"]}"#,
        r#"{"cmd": "mysql -phunter2"}"#,
        r#"{"Cmd": ["decoy"], "CMD": ["sh"]}"#,
        r#"{"Cmd": ["bash"]} trailing"#,
    ] {
        server.call("POST", "/containers/web.2/exec", body).await;
    }
    server
        .get("/containers/web.2/archive?path=/etc/a%0Ab&path=/other")
        .await;

    let mut details = Vec::new();
    for request in server.cluster().requests.iter() {
        if let CoreRequest::RecordContainerAccess { detail, .. } = request {
            details.push(detail.clone());
        }
    }
    assert_eq!(details, ["psql", "mysql", "sh", "bash", "/etc/a?b"]);
    server.stop().await;
}

#[tokio::test]
async fn every_exec_is_audited_and_repeated_reads_once() {
    let server = start(None).await;
    for _ in 0..2 {
        for action in ["json", "logs", "stats"] {
            assert_eq!(
                server
                    .get(&format!("/containers/web.2/{action}"))
                    .await
                    .status,
                StatusCode::OK
            );
        }
        let created = server
            .call("POST", "/containers/web.2/exec", "{}")
            .await
            .json();
        let resize = format!("/exec/{}/resize?h=1", created["Id"].as_str().unwrap());
        assert_eq!(
            server.call("POST", &resize, "").await.json()["Uri"],
            "/exec/e1/resize?h=1"
        );
    }
    let expected = [
        ContainerAccess::Inspect,
        ContainerAccess::Logs,
        ContainerAccess::Exec,
        ContainerAccess::Exec,
    ];
    let expected = expected.map(|access| CoreRequest::RecordContainerAccess {
        access,
        slot: "web.2".to_owned(),
        detail: String::new(),
    });
    assert_eq!(server.cluster().requests, expected);

    server.cluster().next_reply = Some(Err(RequestError::DiskFailing {
        reason: "full".to_owned(),
    }));
    assert!(
        server
            .call("POST", "/containers/web.2/exec", "{}")
            .await
            .message()
            .contains("audit log")
    );
    server.stop().await;
}

#[tokio::test]
async fn attach_keeps_upgrade_and_is_audited() {
    let server = start(None).await;

    let request = Request::post("/containers/web.2/attach?stream=1").header("upgrade", "tcp");
    let response = send(&server.socket(), request.body(Body::empty()).unwrap()).await;
    let seen = response.json();
    assert_eq!(
        seen["Uri"],
        format!("/containers/{CURRENT}/attach?stream=1")
    );
    assert!(
        seen["Headers"]
            .as_str()
            .unwrap()
            .contains(r#""upgrade": "tcp""#)
    );

    let resized = server
        .call("POST", "/containers/web.2/resize?h=1", "")
        .await;
    assert_eq!(
        resized.json()["Uri"],
        format!("/containers/{CURRENT}/resize?h=1")
    );

    let expected = CoreRequest::RecordContainerAccess {
        access: ContainerAccess::Attach,
        slot: "web.2".to_owned(),
        detail: String::new(),
    };
    assert_eq!(server.cluster().requests, [expected]);
    server.stop().await;
}

#[tokio::test]
async fn unavailable_node_is_named_in_the_error() {
    let server = start(None).await;
    let message = server.get("/containers/db.1/logs").await.message();
    assert!(
        message.contains("db.1 is on node node3") && message.contains("without a response"),
        "{message}"
    );

    server.cluster().power_off(2);
    server.cluster().run_until(|core| {
        let node = core.query().node(views::node_id(2));
        node.is_some_and(|node| node.liveness == Liveness::Down)
    });
    assert!(
        server
            .get(&format!("/containers/{CURRENT}/logs"))
            .await
            .message()
            .contains("node2, which is down")
    );
    server.stop().await;
}

#[tokio::test]
async fn hostile_node_gets_no_credentials_and_cannot_redirect() {
    let server = start(None).await;
    let request =
        Request::get("/v1.50/containers/web.2/logs?tail=1").header("authorization", "hunter2");
    let seen = send(
        &server.socket(),
        request
            .header("upgrade", "h2c")
            .body(Body::empty())
            .unwrap(),
    )
    .await
    .json();
    assert_eq!(
        seen["Uri"],
        format!("/v1.41/containers/{CURRENT}/logs?tail=1"),
        "the version is the engine's"
    );
    assert_eq!(seen["Headers"], r#"{"host": "docker"}"#);
    assert_eq!(
        server.get("/containers/web.2/top").await.status,
        StatusCode::SERVICE_UNAVAILABLE
    );

    let forged = format!("{CURRENT}/logs?");
    server.cluster().crash_containers(2, &forged);
    assert_eq!(
        server.get("/containers/web.2/stats").await.status,
        StatusCode::NOT_FOUND
    );
    server.stop().await;
}

#[tokio::test]
async fn stream_reaches_only_listed_routes_of_own_tasks() {
    let server = start(None).await;
    for (method, path, status) in [
        (Method::GET, format!("/containers/{CURRENT}/archive"), 200),
        (
            Method::GET,
            format!("/containers/{STANDALONE}/archive"),
            404,
        ),
        (Method::POST, format!("/containers/{FOREIGN}/exec"), 404),
        (Method::POST, "/exec/e2/start".to_owned(), 404),
        (Method::POST, "/containers/create".to_owned(), 403),
        (Method::GET, "/containers/json".to_owned(), 403),
        (Method::POST, format!("/containers/{CURRENT}/kill"), 403),
        (
            Method::DELETE,
            format!("/containers/{CURRENT}/archive"),
            403,
        ),
        (
            Method::GET,
            format!("/containers/{CURRENT}%2Fjson%3F/logs"),
            403,
        ),
        (
            Method::GET,
            format!("/containers/{CURRENT}/logs/../../{STANDALONE}/logs"),
            403,
        ),
        (Method::GET, "/containers/../json".to_owned(), 403),
    ] {
        let response = send_on(
            connect_to_node2(server.dir.path()),
            engine_proxy::empty_request(method, &path),
        )
        .await
        .unwrap();
        assert_eq!(response.status(), status, "{path}");
    }
    server.stop().await;
}

#[tokio::test]
async fn read_only_client_reaches_no_other_node() {
    use crate::access::check_and_route;
    use crate::caller::Caller;
    let server = start(None).await;
    for (action, status) in [
        ("json", 501),
        ("stats", 501),
        ("logs", 403),
        ("archive", 403),
    ] {
        let actor = peer_model::audit::Actor::agent();
        let role = peer_model::trust::access::ClientRole::Read;
        let mut request = empty_request(Method::GET, &format!("/containers/web.2/{action}"));
        request
            .extensions_mut()
            .insert(axum::extract::ConnectInfo(Caller {
                actor,
                grant: peer_model::trust::grant::Grant::of_role(role),
                relay: None,
                certificate: None,
            }));
        assert_eq!(
            check_and_route(server.api.clone(), request, crate::router::respond)
                .await
                .status(),
            status,
            "{action}"
        );
    }
    server.stop().await;
}
