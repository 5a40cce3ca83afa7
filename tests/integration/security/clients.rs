//! Attacks by API clients: revoked, unlisted and read-only certificates, and the socket of a
//! worker.

use crate::support::agent::{RunningAgent, config, start_on, start_with_config};
use crate::support::cli::{CliCommand, peer};
use crate::support::http::{self, Connection};
use crate::support::tls::Credentials;
use crate::support::{TIMEOUT, free_tcp_addr, wait_until};
use base64::prelude::{BASE64_STANDARD, Engine};
use peer_agent::{AgentConfig, DashboardChoice, JoinTarget};
use peer_engine::DemoEngine;
use peer_identity::certs;
use peer_io_util::clock::wall;
use peer_model::trust::Role;
use peer_model::wire::codec;
use peer_transport::stream::StreamKind;
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::Path;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::timeout;

const PASSWORD: &str = "hunter2-hunter2";
const DASHBOARD_NAME: &str = "dashboard.peer.internal";
/// Routes of the engine that change it or reveal the data of containers.
const ENGINE_ROUTES: &str = "/containers/create /containers/x /containers/x/start \
    /containers/x/exec /exec/x/start /exec/x/json /containers/x/logs /containers/x/attach \
    /containers/x/attach/ws /containers/x/archive /containers/x/export /containers/x/top \
    /containers/x/changes /images/create /images/get /images/x/get /images/x/json \
    /images/x/history /build /commit /session /grpc /auth /volumes /volumes/x /plugins /system/df \
    /distribution/x/json /containers/x%2Flogs%3F/json /containers/x/json/../logs \
    /networks/..%2Fvolumes";
/// The routes that a read-only client may `GET`. `x` stands for any name.
const READABLE: &str = "/_ping /version /info /swarm /nodes /nodes/x /services /services/x /tasks \
                        /tasks/x /networks /networks/x /secrets /secrets/x /configs /configs/x \
                        /peer/status /peer/mesh /peer/settings /peer/audit /peer/network/settings \
                        /peer/volumes /peer/volumes/x /peer/images /peer/services/x/history \
                        /peer/services/x/canary /peer/routes /peer/tls/certificates \
                        /peer/tls/settings /peer/services/x/runs /peer/alerts \
                        /peer/deletions /peer/stacks /peer/stacks/x /peer/stacks/x/stats /peer/stacks/x/releases \
                        /peer/whoami /peer/metrics";

/// Returns the configuration of a node with a TCP API and a dashboard that is not on loopback.
fn node_config(dir: &Path, number: usize, join: Option<JoinTarget>) -> AgentConfig {
    let dashboard = DashboardChoice::On(SocketAddr::from(([0, 0, 0, 0], 0)));
    AgentConfig {
        join,
        dashboard,
        api: Some(free_tcp_addr(number)),
        ..config(dir, number)
    }
}

async fn found(dir: &Path) -> RunningAgent {
    let node = start_with_config(node_config(dir, 1, None)).await;
    node.wait_until("the node leads", |core| {
        core.query().cluster().leader.is_some()
    })
    .await;
    node
}

fn api(node: &RunningAgent) -> SocketAddr {
    node.config.api.unwrap()
}

async fn wait_for_status(
    client: &Credentials,
    node: &RunningAgent,
    path: &str,
    status: u16,
) -> http::Response {
    wait_until(
        &format!("GET {path} returns {status}"),
        async || match client.send(api(node), http::get(path)).await {
            Ok(response) if response.status == status => Ok(response),
            other => Err(format!("{other:?}")),
        },
    )
    .await
}

/// Returns the path of every route in the API's table, with `x` for each parameter, except for
/// those of the engine.
fn agent_routes() -> BTreeSet<String> {
    let engine_prefixes = [
        "/containers",
        "/distribution",
        "/events",
        "/exec",
        "/images",
        "/volumes",
    ];
    let routes: BTreeSet<String> = peer_api::routes::examples()
        .into_iter()
        .map(|example| example.path)
        .filter(|path| {
            !engine_prefixes
                .iter()
                .any(|prefix| path.starts_with(prefix))
        })
        .collect();

    for known in [
        "/swarm/join",
        "/services/x/update",
        "/secrets/create",
        "/networks/prune",
        "/peer/volumes/x/import",
    ] {
        assert!(routes.contains(known), "{known} is missing: {routes:?}");
    }
    routes
}

fn service_spec(name: &str, container: &Value) -> Value {
    json!({ "Name": name, "TaskTemplate": { "ContainerSpec": container } })
}

#[tokio::test(flavor = "multi_thread")]
async fn revoked_client_loses_requests_and_open_streams() {
    let dir = tempfile::tempdir().unwrap();
    let node = found(dir.path()).await;
    let ann = Credentials::issue(&node.config.socket, "ann", "admin").await;
    let bob = Credentials::issue(&node.config.socket, "bob", "admin").await;

    let mut open = ann.open(api(&node)).await.unwrap();
    assert_eq!(open.send(http::get("/nodes")).await.unwrap().status, 200);

    let mut events = ann.connect(api(&node), "localhost").await.unwrap();
    events
        .write_all(b"GET /events HTTP/1.1\r\nHost: peer\r\n\r\n")
        .await
        .unwrap();
    let mut status = [0; 12];
    events.read_exact(&mut status).await.unwrap();
    assert_eq!(&status, b"HTTP/1.1 200");

    bob.send(api(&node), http::post("/peer/certs/ann/revoke", &json!({})))
        .await
        .unwrap()
        .expect_json(200);
    assert!(
        !open
            .send(http::get("/nodes"))
            .await
            .is_ok_and(|response| response.status != 403)
    );
    let refused = ann.send(api(&node), http::get("/nodes")).await.unwrap();
    assert!(
        refused.status == 403 && refused.body.contains("was revoked"),
        "{refused:?}"
    );

    let _ = timeout(TIMEOUT, events.read_to_end(&mut Vec::new()))
        .await
        .expect("the event stream is closed");

    let audit = bob
        .send(api(&node), http::get("/peer/audit"))
        .await
        .unwrap()
        .body;
    assert!(
        audit.contains("\"bob\"") && audit.contains("\"socket\""),
        "{audit}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn certificate_signed_with_stolen_ca_key_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let node = found(dir.path()).await;
    let ann = Credentials::issue(&node.config.socket, "ann", "admin").await;
    let ca = node.query(|core| core.query().api_ca()).await.unwrap();

    for name in ["ann", "mallory"] {
        let minted = certs::issue_client(&ca, name, certs::LEAF_LIFETIME, wall())
            .unwrap()
            .certified;
        let minted = Credentials {
            ca: ca.cert_pem.clone(),
            cert: minted.chain_pem,
            key: minted.key_pem,
        };
        assert_eq!(
            minted
                .send(api(&node), http::get("/_ping"))
                .await
                .unwrap()
                .status,
            403,
            "{name}"
        );
    }
    assert_eq!(
        ann.send(api(&node), http::get("/_ping"))
            .await
            .unwrap()
            .status,
        200
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn read_only_client_changes_nothing_and_reads_no_secret() {
    let dir = tempfile::tempdir().unwrap();
    let node = found(dir.path()).await;
    let socket = &node.config.socket;
    let encoded = BASE64_STANDARD.encode(PASSWORD);
    for kind in ["secrets", "configs"] {
        let object = json!({ "Name": "x", "Data": encoded });
        http::post(&format!("/{kind}/create"), &object)
            .send(socket)
            .await
            .expect_json(201);
    }

    let spec = |tag: u32| {
        service_spec(
            "x",
            &json!({
                "Image": format!("demo/greeter:{tag}"),
                "Env": [format!("PASSWORD={PASSWORD}")],
            }),
        )
    };
    http::post("/services/create", &spec(1))
        .send(socket)
        .await
        .expect_json(201);
    let version = http::get("/services/x").send(socket).await.json()["Version"]["Index"].clone();
    http::post(&format!("/services/x/update?version={version}"), &spec(2))
        .send(socket)
        .await
        .expect_json(200);

    let task = wait_until("the service has a task", async || {
        http::get("/tasks").send(socket).await.json()[0]["ID"]
            .as_str()
            .map(str::to_owned)
            .ok_or("no task")
    })
    .await;

    let swarm = http::get("/swarm").send(socket).await.json();
    let version = &swarm["Version"]["Index"];
    let create_token = format!("/swarm/update?version={version}&rotateManagerToken=true");
    http::post(&create_token, &swarm["Spec"])
        .send(socket)
        .await
        .expect_json(200);

    for (path, secret) in [
        ("/services/x", PASSWORD),
        ("/configs/x", &encoded),
        ("/swarm", "PEERTKN"),
    ] {
        assert!(
            http::get(path).send(socket).await.body.contains(secret),
            "an administrator reads {path}"
        );
    }

    let reader = Credentials::issue(socket, "monitor", "read").await;
    let mut connection = reader.open(api(&node)).await.unwrap();
    let readable: BTreeSet<&str> = READABLE.split_whitespace().collect();
    // The tests of credentials cover the dashboard's routes, of which some are streams.
    let routes = agent_routes()
        .into_iter()
        .filter(|path| !path.starts_with("/peer/ui"))
        .chain(ENGINE_ROUTES.split_whitespace().map(str::to_owned));
    for path in routes.chain([
        format!("/tasks/{task}"),
        "/events?since=0&until=1".to_owned(),
    ]) {
        for method in ["POST", "PUT", "PATCH", "DELETE"] {
            let response = connection
                .send(http::request(
                    method,
                    &format!("/v1.47{path}"),
                    Some(&spec(3)),
                ))
                .await;
            assert_eq!(response.unwrap().status, 403, "{method} {path}");
        }

        let response = connection.send(http::get(&path)).await.unwrap();
        // A path such as `/services/create` names an object when it is read.
        let as_object = path
            .rsplit_once('/')
            .map(|(parent, _)| format!("{parent}/x"))
            .unwrap();
        let is_readable = readable.contains(&*path)
            || readable.contains(&*as_object)
            || path.starts_with("/events");
        let expected: &[u16] = if path.ends_with("/releases/x") {
            // The caller may read it, but `x` is no number.
            &[400]
        } else if is_readable && !path.contains('%') {
            &[200, 404]
        } else {
            &[403]
        };
        assert!(
            expected.contains(&response.status),
            "GET {path}: {response:?}"
        );

        for secret in [PASSWORD, &encoded, "PEERTKN", "PRIVATE KEY", "#token="] {
            assert!(!response.body.contains(secret), "GET {path}: {response:?}");
        }
    }

    let service = connection
        .send(http::get("/services/x"))
        .await
        .unwrap()
        .expect_json(200);
    let container = &service["Spec"]["TaskTemplate"]["ContainerSpec"];
    assert_eq!(
        (&container["Image"], &container["Env"]),
        (&json!("demo/greeter:2"), &json!(["PASSWORD=<redacted>"]))
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn key_rotation_fails_no_request_of_an_old_client() {
    let dir = tempfile::tempdir().unwrap();
    let first = found(dir.path()).await;
    let second =
        start_with_config(node_config(dir.path(), 2, Some(first.join_target().await))).await;
    let old = Credentials::issue(&first.config.socket, "ann", "admin").await;
    wait_for_status(&old, &second, "/nodes", 200).await;

    let load = async {
        for round in 0.. {
            for node in [&first, &second] {
                assert_eq!(
                    old.send(api(node), http::get("/nodes"))
                        .await
                        .unwrap()
                        .status,
                    200,
                    "round {round}"
                );
            }
        }
    };

    let rotating = async {
        let mut roots = BTreeSet::from([old.ca.clone()]);
        for node in [&first, &second] {
            peer(dir.path())
                .socket(&node.config.socket)
                .words("cluster rotate-keys")
                .run()
                .await
                .expect_success();
            let ca = node.query(|core| core.query().cluster().trust_root).await;
            assert!(roots.insert(ca.clone()), "the CA has changed");
            // The old certificate also works with only the new CA.
            let updated = Credentials { ca, ..old.clone() };
            for node in [&first, &second] {
                wait_for_status(&updated, node, "/nodes", 200).await;
            }
        }
    };

    tokio::select! {
        () = load => {}
        () = rotating => {}
    }

    let create = http::post("/secrets/create", &json!({ "Name": "x", "Data": "eA==" }));
    old.send(api(&second), create)
        .await
        .unwrap()
        .expect_json(201);
}

/// A full node and a worker, each with a TCP API.
struct Pair {
    dir: tempfile::TempDir,
    full: RunningAgent,
    worker: RunningAgent,
    worker_engine: DemoEngine,
    admin: Credentials,
}

impl Pair {
    async fn start() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let full = found(dir.path()).await;
        let config = node_config(dir.path(), 2, Some(full.join_target_as(Role::Worker).await));
        let worker_engine = DemoEngine::new().on_host(&config.hostname);
        let worker = start_on(&worker_engine, config).await;
        let admin = Credentials::issue(&full.config.socket, "ann", "admin").await;
        wait_for_status(&admin, &worker, "/nodes/node2", 200).await;
        Self {
            dir,
            full,
            worker,
            worker_engine,
            admin,
        }
    }

    /// Runs a `peer` command on the full node.
    async fn run(&self, args: &str) -> String {
        peer(self.dir.path())
            .socket(&self.full.config.socket)
            .words(args)
            .run()
            .await
            .expect_success()
    }

    async fn wait_for_socket_status(&self, status: u16) {
        let has_status = async || {
            http::get("/services")
                .send(&self.worker.config.socket)
                .await
                .status
                == status
        };
        wait_until("the worker's socket follows its role", has_status).await;
    }
}

/// Sends `GET path` with the token to a node's dashboard, whose certificate must have `name`.
async fn get_dashboard(
    client: &Credentials,
    node: &RunningAgent,
    name: &str,
    path: &str,
) -> anyhow::Result<u16> {
    let link = node.agent.dashboard_url.as_deref().unwrap();
    let (addr, token) = link
        .strip_prefix("https://")
        .unwrap()
        .split_once("/#token=")
        .unwrap();
    let addr: SocketAddr = addr.parse()?;
    assert_eq!(
        http::get(path).token(token).send(addr).await.status,
        400,
        "plain HTTP is refused"
    );
    let mut connection = Connection::over(client.connect(addr, name).await?, name).await?;
    Ok(connection.send(http::get(path).token(token)).await?.status)
}

#[tokio::test(flavor = "multi_thread")]
async fn worker_relays_cluster_commands_of_listed_clients() {
    let pair = Pair::start().await;
    let Pair {
        full,
        worker,
        admin,
        ..
    } = &pair;
    let create = || {
        http::post(
            "/services/create",
            &service_spec("web", &json!({ "Image": "demo/greeter:1" })),
        )
    };

    let reader = Credentials::issue(&full.config.socket, "monitor", "read").await;
    assert_eq!(
        reader.send(api(worker), create()).await.unwrap().status,
        403
    );

    admin
        .send(api(worker), create())
        .await
        .unwrap()
        .expect_json(201);
    assert!(pair.run("audit").await.contains("via worker"));

    let info = admin
        .send(api(worker), http::get("/info"))
        .await
        .unwrap()
        .expect_json(200);
    assert_eq!(info["Swarm"]["NodeID"], worker.id().to_string());
    assert_eq!(info["Swarm"]["ControlAvailable"], true);
    let local_node = admin
        .send(api(worker), http::get("/nodes/self"))
        .await
        .unwrap()
        .expect_json(200);
    assert_eq!(local_node["ID"], worker.id().to_string());

    for path in ["/peer/stop", "/swarm/leave?force=1", "/containers/create"] {
        let refused = admin
            .send(api(worker), http::post(path, &json!({})))
            .await
            .unwrap();
        assert!(
            refused.status == 501 && refused.body.contains("TCP API of a worker"),
            "{path}: {refused:?}"
        );
    }

    pair.run("cert revoke ann").await;
    assert_eq!(
        admin
            .send(api(worker), http::get("/nodes"))
            .await
            .unwrap()
            .status,
        403
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn worker_socket_and_dashboard_grant_nothing_until_promotion() {
    let pair = Pair::start().await;
    let Pair {
        full,
        worker,
        admin,
        ..
    } = &pair;
    let local = "/_ping /version /info /peer/status /peer/dashboard /peer/stop /swarm/init \
                 /swarm/join /swarm/leave /swarm/unlock /peer/doctor /peer/identity/proof \
                 /peer/whoami";
    let is_local = |path: &String| {
        local.split_whitespace().any(|local| local == path) || path.starts_with("/networks")
    };

    for path in agent_routes().into_iter().filter(|path| !is_local(path)) {
        for method in ["GET", "POST", "DELETE"] {
            let response = http::request(method, &path, Some(&json!({})))
                .send(&worker.config.socket)
                .await;
            assert!(
                response.status == 503 && response.body.contains("not a swarm manager"),
                "{path}: {response:?}"
            );
        }
    }

    let overlay = http::post(
        "/networks/create",
        &json!({ "Name": "net", "Driver": "overlay" }),
    );
    assert_eq!(
        overlay.send(&worker.config.socket).await.status,
        501,
        "only the engine gets the request"
    );

    for path in ["/_ping", "/version", "/info", "/peer/status"] {
        assert_eq!(
            http::get(path).send(&worker.config.socket).await.status,
            200,
            "{path}"
        );
    }

    for (node, checked_nodes) in [(worker, 1), (full, 2)] {
        let diagnosis = http::get("/peer/doctor")
            .send(&node.config.socket)
            .await
            .expect_json(200);
        assert_eq!(diagnosis["CheckedNodes"], checked_nodes, "{diagnosis}");
    }

    assert_eq!(
        get_dashboard(admin, full, "127.0.0.1", "/").await.unwrap(),
        200
    );
    for node in [full, worker] {
        assert_eq!(
            get_dashboard(admin, node, DASHBOARD_NAME, "/metrics")
                .await
                .unwrap(),
            200
        );
    }

    assert_eq!(
        get_dashboard(admin, worker, DASHBOARD_NAME, "/stream")
            .await
            .unwrap(),
        503
    );
    let impersonation =
        get_dashboard(admin, worker, &api(worker).ip().to_string(), "/metrics").await;
    assert!(
        impersonation.is_err(),
        "a worker must not have a certificate that is valid for the API"
    );

    pair.run("node promote node2").await;
    pair.wait_for_socket_status(200).await;
    wait_for_status(admin, worker, "/peer/mesh", 200).await;
    pair.run("node demote node2").await;
    pair.wait_for_socket_status(503).await;
    wait_for_status(admin, worker, "/peer/mesh", 501).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn full_node_reads_logs_and_moves_volumes_of_a_worker() {
    let pair = Pair::start().await;
    let wait_for_task_on = async |node: &RunningAgent| {
        let id = node.id();
        let is_running = move |task: &peer_core::view::TaskView| {
            let phase = task.status.as_ref().map(|status| status.phase.as_str());
            task.task.node == Some(id) && task.task.desired.is_live() && phase == Some("running")
        };
        pair.full
            .wait_until("the task runs", move |core| {
                core.query().tasks().iter().any(is_running)
            })
            .await;
    };

    pair.run(
        "service create -d --name db --constraint node.hostname==node2 \
         --mount src=data,dst=/data demo/greeter:1",
    )
    .await;
    wait_for_task_on(&pair.worker).await;
    wait_until("the task's logs arrive", async || {
        pair.run("service logs db").await.contains("node2")
    })
    .await;

    pair.run("service update -d --constraint-rm node.hostname==node2 db")
        .await;
    let mut builder = tar::Builder::new(Vec::new());
    let mut header = tar::Header::new_gnu();
    header.set_size(3 << 20);
    builder
        .append_data(&mut header, "rows", vec![1; 3 << 20].as_slice())
        .unwrap();
    let archive = builder.into_inner().unwrap();
    pair.worker_engine.set_volume("data", &archive);

    pair.run("volume move data node1").await;
    wait_for_task_on(&pair.full).await;
    pair.worker_engine.set_volume("data", &[0; 1024]);
    pair.run("volume move --replace data node2").await;
    wait_for_task_on(&pair.worker).await;
    assert!(pair.worker_engine.volume("data") == Some(archive));
}

#[tokio::test(flavor = "multi_thread")]
async fn worker_cannot_open_stats_volume_or_container_streams() {
    let dir = tempfile::tempdir().unwrap();
    let node = found(dir.path()).await;
    // The requests for the checks of `peer doctor`, a node's resource usage, its list of volumes,
    // its containers and a port of a task.
    let requests = [
        (StreamKind::Doctor, codec::encode(&())),
        (StreamKind::Stats, codec::encode(&0u32)),
        (StreamKind::Volumes, codec::encode(&0u32)),
        (StreamKind::Containers, codec::encode(&())),
        (
            StreamKind::Forward,
            codec::encode(&(peer_model::ids::TaskId::from_u128(1), 80u16)),
        ),
    ];

    for (role, is_served) in [(Role::Worker, false), (Role::Full, true)] {
        let hostile = node.start_hostile(role).await;
        for (kind, request) in &requests {
            let (mut send, mut recv) = hostile
                .net
                .open_tunnel(node.id(), node.agent.addr)
                .await
                .unwrap();
            let length = (request.len() as u32).to_be_bytes();
            let bytes = [&[*kind as u8][..], &length, request].concat();
            let _ = AsyncWriteExt::write_all(&mut send, &bytes).await;
            let _ = send.finish();
            let response = timeout(TIMEOUT, recv.read_u8()).await.unwrap();
            assert_eq!(response.is_ok(), is_served, "{role:?} with {kind:?}");
        }
    }
}
