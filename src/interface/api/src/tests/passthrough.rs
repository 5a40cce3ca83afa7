//! Tests of request forwarding, with a fake Docker Engine.

use super::Server;
use super::http::send;
use super::views::CLUSTER;
use crate::tls_listener::serve_client;
use axum::body::Body;
use axum::http::{Request, StatusCode};
use peer_model::ids::ObjectId;
use peer_model::secrets::ObjectKind;
use peer_model::time::WallTime;
use peer_model::trust::access::{ClientCertificate, ClientIdentity, ClientRole};
use serde_json::json;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{UnixListener, UnixStream};

/// Starts a fake engine that chooses its response by the request line.
async fn fake_engine(dir: &Path) -> PathBuf {
    let path = dir.join("docker.sock");
    let listener = UnixListener::bind(&path).unwrap();
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            tokio::spawn(serve_connection(stream));
        }
    });
    path
}

async fn serve_connection(mut stream: UnixStream) {
    let head = read_head(&mut stream).await;
    let line = head.lines().next().unwrap_or_default().to_owned();
    // `NETWORK` in a body is replaced with the id of the network `front`.
    let json = |body: &str| {
        let body = &body.replace("NETWORK", &front_network_id().to_string());
        format!(
            "HTTP/1.1 200 OK\r\nApi-Version: 1.41\r\nContent-Type: application/json\r\nContent-Length: {}\r\n\r\n{body}",
            body.len()
        )
    };
    let reply = if line.contains("/_ping") {
        "HTTP/1.1 200 OK\r\nApi-Version: 1.41\r\nBuilder-Version: 2\r\nContent-Length: 0\r\n\r\n"
            .to_owned()
    } else if line.contains("/version") {
        json(r#"{"Version":"20.10.24","ApiVersion":"1.41","MinAPIVersion":"1.12","Components":[]}"#)
    } else if line.contains("/info") {
        json(r#"{"ServerVersion":"20.10.24","Images":36,"Swarm":{"LocalNodeState":"inactive"}}"#)
    } else if line.starts_with("POST /networks/create ") {
        json(r#"{"Id":"f1","Warning":""}"#)
    } else if line.starts_with("GET /networks/old ") {
        json(r#"{"Name":"old","Id":"o1","Labels":{"peer.network":"NETWORK"}}"#)
    } else if line.contains("/networks/prune") {
        json(r#"{"NetworksDeleted":["old","own"]}"#)
    } else if line.contains("/events") {
        let event = |action: &str, id: &str| {
            let actor = json!({ "ID": id, "Attributes": { "type": "bridge" } });
            json!({ "Type": "network", "Action": action, "Actor": actor }).to_string()
        };
        let events = [
            event("create", "f1"),
            event("connect", "f1"),
            event("connect", "b1"),
        ];
        json(&events.join("\n"))
    } else if line.contains("/networks?") || line.contains("/networks ") {
        json(
            r#"[{"Name":"bridge","Id":"b1","Driver":"bridge","Scope":"local","Labels":{}},
            {"Name":"old","Id":"o1","Driver":"bridge","Scope":"local","Labels":{"peer.network":"x"}},
            {"Name":"front","Id":"f1","Driver":"bridge","Scope":"local","Labels":{"peer.network":"NETWORK"}}]"#,
        )
    } else if line.contains("/attach") {
        assert!(head.to_ascii_lowercase().contains("upgrade: tcp"), "{head}");
        "HTTP/1.1 101 UPGRADED\r\nContent-Type: application/vnd.docker.raw-stream\r\nConnection: Upgrade\r\nUpgrade: tcp\r\n\r\n".to_owned()
    } else {
        format!(
            "HTTP/1.1 404 Not Found\r\nX-Seen: {line}\r\nTransfer-Encoding: chunked\r\n\r\n4\r\ngone\r\n0\r\n\r\n"
        )
    };
    stream.write_all(reply.as_bytes()).await.unwrap();
    if line.contains("/attach") {
        echo(stream).await;
    }
}

/// Echoes the input in upper case, and sends "bye" when the input ends.
async fn echo(mut stream: UnixStream) {
    let mut buffer = [0; 1024];
    loop {
        match stream.read(&mut buffer).await.unwrap() {
            0 => break,
            n => stream
                .write_all(&buffer[..n].to_ascii_uppercase())
                .await
                .unwrap(),
        }
    }
    stream.write_all(b"bye").await.unwrap();
}

pub(super) async fn read_head(stream: &mut UnixStream) -> String {
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        match stream.read_u8().await {
            Ok(byte) => head.push(byte),
            Err(_) => break,
        }
    }
    String::from_utf8(head).unwrap()
}

#[tokio::test]
async fn engine_requests_are_forwarded_unmodified() {
    let dir = tempfile::tempdir().unwrap();
    let server = Server::start(Some(fake_engine(dir.path()).await)).await;
    let request = Request::get("/v1.41/images/json?all=1")
        .header("host", "docker")
        .body(Body::empty())
        .unwrap();
    let response = send(&server.socket(), request).await;
    assert_eq!(response.status, StatusCode::NOT_FOUND);
    assert_eq!(
        response.headers["x-seen"],
        "GET /v1.41/images/json?all=1 HTTP/1.1"
    );
    assert_eq!(response.body, b"gone");
    server.stop().await;
}

#[tokio::test]
async fn advertised_version_is_capped_by_engine() {
    let dir = tempfile::tempdir().unwrap();
    let server = Server::start(Some(fake_engine(dir.path()).await)).await;
    let ping = server.get("/_ping").await;
    assert_eq!(ping.headers["api-version"], "1.41");
    assert_eq!(ping.headers["builder-version"], "2");
    let version = server.get("/version").await.json();
    assert_eq!(
        (&version["Version"], &version["ApiVersion"]),
        (&json!("20.10.24"), &json!("1.41"))
    );
    assert_eq!(version["Components"][0]["Name"], "peer");
    server.stop().await;
}

#[tokio::test]
async fn info_merges_engine_and_swarm_fields() {
    let dir = tempfile::tempdir().unwrap();
    let server = Server::start(Some(fake_engine(dir.path()).await)).await;
    let info = server.get("/v1.41/info").await.json();
    assert_eq!(info["Images"], 36);
    assert_eq!(info["Swarm"]["LocalNodeState"], "active");
    server.stop().await;
}

#[tokio::test]
async fn stopped_engine_keeps_its_description() {
    let dir = tempfile::tempdir().unwrap();
    let socket = fake_engine(dir.path()).await;
    let server = Server::start(Some(socket.clone())).await;
    server.get("/_ping").await;
    server.get("/info").await;
    let version = server.get("/version").await.json();

    std::fs::remove_file(socket).unwrap();

    assert_eq!(server.get("/version").await.json(), version);
    assert_eq!(server.get("/_ping").await.headers["builder-version"], "2");
    let info = server.get("/info").await.json();
    assert_eq!(info["ServerVersion"], "20.10.24");
    assert!(info["Warnings"][0].to_string().contains("unreachable"));
    server.stop().await;
}

#[tokio::test]
async fn silent_engine_gets_one_api_version_and_no_invented_release() {
    let dir = tempfile::tempdir().unwrap();
    let socket = dir.path().join("docker.sock");
    let _never_accepts = UnixListener::bind(&socket).unwrap();
    let server = Server::start(Some(socket)).await;

    let (ping, version, info) = tokio::join!(
        server.get("/_ping"),
        server.get("/version"),
        server.get("/info")
    );

    assert_eq!(ping.headers["api-version"], "1.41");
    assert_eq!(version.json()["ApiVersion"], "1.41");
    assert_eq!(version.json()["Version"], "");
    assert_eq!(info.json()["ServerVersion"], "");
    server.stop().await;
}

fn front_network_id() -> ObjectId {
    ObjectId::from_name(CLUSTER, ObjectKind::Network, "front")
}

#[tokio::test]
async fn network_list_hides_cluster_bridges() {
    let dir = tempfile::tempdir().unwrap();
    let server = Server::start(Some(fake_engine(dir.path()).await)).await;
    let created = server
        .call(
            "POST",
            "/v1.41/networks/create",
            Body::from(r#"{"Name":"front","Driver":"overlay"}"#),
        )
        .await;
    assert_eq!(created.status, StatusCode::CREATED);
    let listed = server.get("/v1.41/networks?filters={}").await.json();
    let names: Vec<_> = listed
        .as_array()
        .unwrap()
        .iter()
        .map(|n| (&n["Name"], &n["Scope"]))
        .collect();
    assert_eq!(
        json!(names),
        json!([
            ["ingress", "swarm"],
            ["front", "swarm"],
            ["bridge", "local"]
        ])
    );
    // Requests for the engine's local networks are forwarded.
    assert_eq!(
        server.get("/v1.41/networks/bridge").await.headers["x-seen"],
        "GET /v1.41/networks/bridge HTTP/1.1"
    );

    let events = server.get("/events?since=1&until=2").await;
    let actors: Vec<_> = String::from_utf8_lossy(&events.body)
        .lines()
        .map(|line| serde_json::from_str::<serde_json::Value>(line).unwrap()["Actor"].take())
        .collect();
    assert_eq!(
        json!(actors),
        json!([
            { "ID": created.json()["Id"], "Attributes": { "name": "front", "type": "overlay" } },
            { "ID": "b1", "Attributes": { "type": "bridge" } },
        ])
    );

    let local = server
        .call(
            "POST",
            "/v1.41/networks/create",
            Body::from(r#"{"Name":"x","Driver":"bridge"}"#),
        )
        .await;
    assert_eq!(
        local.headers["x-seen"],
        "POST /v1.41/networks/create HTTP/1.1"
    );
    server.stop().await;
}

/// The engine has the bridge `old`, but the cluster has no such network.
#[tokio::test]
async fn bridge_of_removed_network_is_hidden() {
    let dir = tempfile::tempdir().unwrap();
    let server = Server::start(Some(fake_engine(dir.path()).await)).await;

    let listed = server.get("/v1.41/networks?filters={}").await.json();
    assert!(!listed.to_string().contains("old"), "{listed}");

    for method in ["GET", "DELETE"] {
        let response = server.call(method, "/networks/old", Body::empty()).await;
        assert_eq!(response.status, StatusCode::NOT_FOUND, "{method}");
        assert_eq!(response.message(), "network old not found");
    }

    let pruned = server.call("POST", "/networks/prune", Body::empty()).await;
    assert_eq!(pruned.json()["NetworksDeleted"], json!(["own"]));
    server.stop().await;
}

/// Simulates `docker run --network front` on a node that runs no task on that network.
#[tokio::test]
async fn standalone_container_requires_attachable_network() {
    let dir = tempfile::tempdir().unwrap();
    let server = Server::start(Some(fake_engine(dir.path()).await)).await;
    let post =
        async |path: &str, body: &'static str| server.call("POST", path, Body::from(body)).await;
    post(
        "/v1.41/networks/create",
        r#"{"Name":"front","Driver":"overlay","Attachable":true}"#,
    )
    .await;
    post(
        "/v1.41/networks/create",
        r#"{"Name":"back","Driver":"overlay"}"#,
    )
    .await;
    let created = post(
        "/v1.41/containers/create",
        r#"{"HostConfig":{"NetworkMode":"front"}}"#,
    )
    .await;
    assert_eq!(
        created.headers["x-seen"],
        "POST /v1.41/containers/create HTTP/1.1"
    );
    let body = r#"{"NetworkingConfig":{"EndpointsConfig":{"back":{}}}}"#;
    for (path, body) in [
        ("/v1.41/containers/create", body),
        ("/v1.41/networks/back/connect", "{}"),
    ] {
        let refused = post(path, body).await;
        assert_eq!(refused.status, StatusCode::FORBIDDEN);
        assert!(
            refused
                .message()
                .starts_with("network back not manually attachable"),
            "{}",
            refused.message()
        );
    }
    for (body, expected) in [
        (r#"{"Name":"a","Scope":"swarm"}"#, "Driver: expected a name"),
        (
            r#"{"Name":"a","Driver":"overlay","Options":{"encrypted":"","mtu":1400}}"#,
            "Options: the value has the wrong JSON type",
        ),
    ] {
        assert!(
            post("/v1.41/networks/create", body)
                .await
                .message()
                .contains(expected),
            "{expected}"
        );
    }
    let created = post(
        "/v1.41/networks/create",
        r#"{"Name":"b","Driver":"overlay","Options":{"encrypted":""}}"#,
    )
    .await;
    assert_eq!(created.json()["Warning"], "");
    let body = r#"{"Name":"d","Driver":"overlay","IPAM":{"Driver":"foo","Config":[{"Subnet":"10.8.0.0/24"},{"Subnet":"10.9.0.0/24"}]}}"#;
    let warning = post("/v1.41/networks/create", body).await.json()["Warning"].to_string();
    assert!(
        warning.contains("IPAM driver foo has no effect")
            && warning.contains("uses only 10.8.0.0/24"),
        "{warning}"
    );
    let ipam = &server.get("/v1.41/networks/d").await.json()["IPAM"];
    assert_eq!(
        (&ipam["Driver"], &ipam["Config"][1]),
        (&json!("foo"), &json!({ "Subnet": "10.9.0.0/24" }))
    );
    let body = r#"{"Name":"c","Driver":"overlay","EnableIPv6":true}"#;
    let warning = post("/v1.41/networks/create", body).await.json()["Warning"].to_string();
    assert!(warning.contains("IPv6 works only"), "{warning}");
    server.stop().await;
}

#[tokio::test]
async fn unreachable_engine_fails_only_engine_paths() {
    let dir = tempfile::tempdir().unwrap();
    let server = Server::start(Some(dir.path().join("missing.sock"))).await;
    assert_eq!(server.get("/_ping").await.headers["api-version"], "1.41");
    let images = server.get("/images/json").await;
    assert_eq!(images.status, StatusCode::SERVICE_UNAVAILABLE);
    assert!(images.message().contains("is not responding"));
    let info = server.get("/info").await.json();
    assert!(
        info["Warnings"][0]
            .as_str()
            .unwrap()
            .contains("unreachable")
    );
    assert_eq!(info["Swarm"]["ControlAvailable"], true);
    assert_eq!(server.get("/nodes").await.status, StatusCode::OK);
    server.stop().await;
}

#[tokio::test]
async fn attach_relays_both_directions_until_closed() {
    let dir = tempfile::tempdir().unwrap();
    let server = Server::start(Some(fake_engine(dir.path()).await)).await;
    let mut client = UnixStream::connect(server.socket()).await.unwrap();
    let request = "POST /v1.41/containers/x/attach?stream=1 HTTP/1.1\r\nHost: docker\r\nConnection: Upgrade\r\nUpgrade: tcp\r\nContent-Length: 0\r\n\r\n";
    client.write_all(request.as_bytes()).await.unwrap();
    let head = read_head(&mut client).await;
    assert!(head.starts_with("HTTP/1.1 101"), "{head}");
    assert!(
        head.to_ascii_lowercase()
            .contains("application/vnd.docker.raw-stream"),
        "{head}"
    );
    client.write_all(b"hello").await.unwrap();
    let mut echoed = [0; 5];
    client.read_exact(&mut echoed).await.unwrap();
    assert_eq!(&echoed, b"HELLO");
    client.shutdown().await.unwrap();
    let mut rest = String::new();
    client.read_to_string(&mut rest).await.unwrap();
    assert_eq!(rest, "bye");
    server.stop().await;
}

const NEVER: WallTime = WallTime(u64::MAX);
const SOURCE: crate::tls_listener::Source = crate::tls_listener::Source {
    addr: std::net::SocketAddr::new(std::net::IpAddr::V4(std::net::Ipv4Addr::LOCALHOST), 1),
    relay: None,
};

async fn add_client(server: &Server, name: &str, expires: WallTime) -> ClientIdentity {
    let certificate = ClientCertificate {
        fingerprint: [1; 32],
        role: ClientRole::Admin,
        expires,
    };
    let request = peer_core::io::Request::AddClientCertificate {
        name: name.to_owned(),
        certificate,
    };
    server.api.agent.request(request).await.unwrap();
    ClientIdentity {
        name: name.to_owned(),
        fingerprint: certificate.fingerprint,
    }
}

#[tokio::test]
async fn attach_ends_when_certificate_is_revoked() {
    let dir = tempfile::tempdir().unwrap();
    let server = Server::start(Some(fake_engine(dir.path()).await)).await;
    let (mut client, server_end) = tokio::io::duplex(4096);
    let ann = add_client(&server, "ann", NEVER).await;
    let serving = tokio::spawn(serve_client(
        server.api.clone(),
        server_end,
        ann,
        SOURCE,
        Duration::from_millis(10),
    ));
    let request = "POST /v1.41/containers/x/attach?stream=1 HTTP/1.1\r\nHost: docker\r\nConnection: Upgrade\r\nUpgrade: tcp\r\nContent-Length: 0\r\n\r\n";
    client.write_all(request.as_bytes()).await.unwrap();
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        head.push(client.read_u8().await.unwrap());
    }
    assert!(
        head.starts_with(b"HTTP/1.1 101"),
        "{}",
        String::from_utf8_lossy(&head)
    );
    client.write_all(b"hello").await.unwrap();
    let mut echoed = [0; 5];
    client.read_exact(&mut echoed).await.unwrap();
    assert_eq!(&echoed, b"HELLO");
    assert!(
        !serving.is_finished(),
        "the upgraded connection is still monitored"
    );

    let revoked = server
        .call("POST", "/peer/certs/ann/revoke", Body::empty())
        .await;
    assert_eq!(revoked.status, StatusCode::OK, "{}", revoked.message());
    let mut rest = Vec::new();
    let ended = tokio::time::timeout(Duration::from_secs(10), client.read_to_end(&mut rest)).await;
    let _ = ended.expect("the terminal is ended within 10 s");
    serving.await.unwrap();
    server.stop().await;
}

#[tokio::test]
async fn client_is_refused_with_another_key_or_after_expiry() {
    let server = Server::start(None).await;
    let check = async |client| {
        crate::handlers::trust::clients::grant_of(&server.api, &client)
            .await
            .map(|it| it.role)
    };
    let ann = add_client(&server, "ann", NEVER).await;
    assert_eq!(check(ann.clone()).await, Ok(ClientRole::Admin));
    let other_key = ClientIdentity {
        fingerprint: [2; 32],
        ..ann
    };
    assert_eq!(
        check(other_key).await.unwrap_err().status,
        StatusCode::FORBIDDEN
    );
    let expired = check(add_client(&server, "bob", WallTime(1)).await)
        .await
        .unwrap_err();
    assert!(
        expired.status == StatusCode::FORBIDDEN && expired.body.message.contains("has expired"),
        "{expired:?}"
    );
    server.stop().await;
}

/// The connection slot must be held until the last upgraded stream ends.
#[tokio::test]
async fn upgraded_connection_ends_with_its_stream() {
    let dir = tempfile::tempdir().unwrap();
    let server = Server::start(Some(fake_engine(dir.path()).await)).await;
    let (mut client, server_end) = tokio::io::duplex(4096);
    let ann = add_client(&server, "ann", NEVER).await;
    let serving = tokio::spawn(serve_client(
        server.api.clone(),
        server_end,
        ann,
        SOURCE,
        Duration::from_secs(60),
    ));
    let request = "POST /v1.41/containers/x/attach HTTP/1.1\r\nHost: docker\r\nConnection: Upgrade\r\nUpgrade: tcp\r\nContent-Length: 0\r\n\r\n";
    client.write_all(request.as_bytes()).await.unwrap();
    let mut received = Vec::new();
    while !received.ends_with(b"\r\n\r\n") {
        received.push(client.read_u8().await.unwrap());
    }
    client.shutdown().await.unwrap();
    tokio::time::timeout(Duration::from_secs(10), client.read_to_end(&mut received))
        .await
        .unwrap()
        .unwrap();
    assert!(
        received.ends_with(b"bye"),
        "{}",
        String::from_utf8_lossy(&received)
    );
    tokio::time::timeout(Duration::from_secs(10), serving)
        .await
        .expect("the connection ends")
        .unwrap();
    server.stop().await;
}
