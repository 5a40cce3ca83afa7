//! Tests of the requests and events that concern bridges, with a fake Docker Engine that can fail.

use super::Server;
use super::http::TestResponse;
use super::passthrough::read_head;
use super::views::CLUSTER;
use axum::body::Body;
use axum::http::StatusCode;
use peer_engine::docker::networks::Router;
use peer_model::ids::ObjectId;
use peer_model::secrets::ObjectKind;
use serde_json::json;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};
use tokio::io::AsyncWriteExt;
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::{Notify, mpsc};

/// An engine with the bridge of the network `front`.
#[derive(Default)]
struct FakeEngine {
    cannot_list: AtomicBool,
    /// The number of requests for the list of networks.
    lists: AtomicUsize,
    cannot_inspect: AtomicBool,
    cannot_kill: AtomicBool,
    /// Notified when a container has started. The response then waits for `may_respond`.
    has_started: Notify,
    may_respond: Notify,
}

impl FakeEngine {
    async fn serve(self: Arc<Self>, mut stream: UnixStream) {
        let head = read_head(&mut stream).await;
        let target = head.split(' ').nth(1).unwrap_or_default();
        let path = target.split('?').next().unwrap_or_default();

        let (status, body) = self.respond(path).await;
        let length = body.len();
        let response = format!(
            "HTTP/1.1 {status}\r\nConnection: close\r\nContent-Length: {length}\r\n\r\n{body}"
        );
        let _ = stream.write_all(response.as_bytes()).await;
    }

    async fn respond(&self, path: &str) -> (StatusCode, String) {
        let failure = json!({ "message": "out of order" }).to_string();

        match path.rsplit('/').next().unwrap_or_default() {
            "networks" if self.cannot_list.load(SeqCst) => {
                (StatusCode::INTERNAL_SERVER_ERROR, failure)
            }
            "networks" => {
                self.lists.fetch_add(1, SeqCst);
                let id = ObjectId::from_name(CLUSTER, ObjectKind::Network, "front");
                let labels = json!({ "peer.network": id.to_string() });
                let list = json!([{ "Name": "front", "Id": "f1", "Labels": labels }]);
                (StatusCode::OK, list.to_string())
            }
            "events" => {
                let event =
                    json!({ "Type": "network", "Action": "connect", "Actor": { "ID": "f1" } });
                (StatusCode::OK, format!("{event}\n").repeat(5))
            }
            "json" if self.cannot_inspect.load(SeqCst) => {
                (StatusCode::INTERNAL_SERVER_ERROR, failure)
            }
            "json" if path.ends_with("/user/json") => {
                let inspection = json!({ "NetworkSettings": { "Networks": { "front": {} } } });
                (StatusCode::OK, inspection.to_string())
            }
            "start" => {
                self.has_started.notify_one();
                self.may_respond.notified().await;
                (StatusCode::NO_CONTENT, String::new())
            }
            "kill" if self.cannot_kill.load(SeqCst) => (StatusCode::INTERNAL_SERVER_ERROR, failure),
            "kill" => (StatusCode::NO_CONTENT, String::new()),
            _ => (StatusCode::NOT_FOUND, failure),
        }
    }
}

struct Fixture {
    server: Server,
    engine: Arc<FakeEngine>,
    _dir: tempfile::TempDir,
}

impl Fixture {
    async fn start() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let socket = dir.path().join("docker.sock");
        let listener = UnixListener::bind(&socket).unwrap();
        let engine = Arc::new(FakeEngine::default());
        let serving = engine.clone();
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                tokio::spawn(serving.clone().serve(stream));
            }
        });

        let server = Server::start(Some(socket)).await;
        let spec = Body::from(r#"{"Name":"front","Driver":"overlay","Attachable":true}"#);
        let created = server.call("POST", "/networks/create", spec).await;
        assert_eq!(created.status, StatusCode::CREATED);

        Self {
            server,
            engine,
            _dir: dir,
        }
    }

    /// Makes the node take part in the cluster network.
    fn add_router(&self) {
        let router = Router {
            connect: Box::new(|_| Box::pin(async { Ok(()) })),
            resolv_conf_dir: self.server.dir.path().to_owned(),
        };
        let (reports, _) = mpsc::channel(1);

        let bridges = self.server.api.deps.bridges.as_ref().unwrap();
        bridges.start(Some(router), reports, self.server.stop.clone());
    }

    async fn start_container(&self) -> TestResponse {
        self.server
            .call("POST", "/containers/user/start", Body::empty())
            .await
    }

    async fn events(&self) -> String {
        let response = self.server.get("/events?since=1&until=2").await;
        String::from_utf8_lossy(&response.body).into_owned()
    }
}

#[tokio::test]
async fn events_of_a_bridge_need_one_list_and_never_show_its_id() {
    let fixture = Fixture::start().await;
    fixture.engine.cannot_list.store(true, SeqCst);
    assert_eq!(fixture.events().await, "");

    fixture.engine.cannot_list.store(false, SeqCst);
    fixture.engine.lists.store(0, SeqCst);
    let events = fixture.events().await;
    assert_eq!(events.lines().count(), 5, "{events}");
    assert!(!events.contains(r#""f1""#), "{events}");
    assert_eq!(fixture.engine.lists.load(SeqCst), 1);

    fixture.engine.cannot_list.store(true, SeqCst);
    assert_eq!(fixture.events().await, events);
    fixture.server.stop().await;
}

#[tokio::test]
async fn start_is_refused_if_the_bridges_are_unknown() {
    let fixture = Fixture::start().await;
    fixture.add_router();
    fixture.engine.may_respond.notify_one();

    fixture.engine.cannot_list.store(true, SeqCst);
    let refused = fixture.start_container().await;
    assert_eq!(refused.status, StatusCode::SERVICE_UNAVAILABLE);

    fixture.engine.cannot_list.store(false, SeqCst);
    let started = fixture.start_container().await;
    assert_eq!(started.status, StatusCode::NO_CONTENT);
    fixture.server.stop().await;
}

#[tokio::test]
async fn start_is_refused_if_the_inspection_fails() {
    let fixture = Fixture::start().await;
    fixture.add_router();
    fixture.engine.may_respond.notify_one();
    fixture.engine.cannot_inspect.store(true, SeqCst);

    let refused = fixture.start_container().await;

    assert_eq!(refused.status, StatusCode::SERVICE_UNAVAILABLE);
    fixture.server.stop().await;
}

#[tokio::test]
async fn start_on_a_network_that_is_removed_meanwhile_reports_a_failed_undo() {
    for cannot_kill in [false, true] {
        let fixture = Fixture::start().await;
        fixture.add_router();
        fixture.engine.cannot_kill.store(cannot_kill, SeqCst);

        let removal = async {
            fixture.engine.has_started.notified().await;
            let removed = fixture
                .server
                .call("DELETE", "/networks/front", Body::empty())
                .await;
            assert_eq!(removed.status, StatusCode::NO_CONTENT);
            fixture.engine.may_respond.notify_one();
        };
        let both = async { tokio::join!(fixture.start_container(), removal) };
        let limit = std::time::Duration::from_secs(30);
        let (response, ()) = tokio::time::timeout(limit, both).await.unwrap();

        let message = response.message();
        assert!(message.contains("network front not found"), "{message}");
        assert_eq!(message.contains("stop the container"), cannot_kill);
        fixture.server.stop().await;
    }
}
