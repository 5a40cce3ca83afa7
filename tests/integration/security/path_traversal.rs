//! Path traversal tests for names. Bind mounts are exempt by design: as in Docker, they can refer
//! to any path on the node.

use super::harness::{command, spawn};
use serde_json::{Value, json};
use std::io::{Read, Write};
use std::os::unix::net::UnixStream;
use std::path::Path;

const UNSAFE_NAMES: [&str; 7] = ["../up", "..", "/etc/passwd", "a/../../b", "a/b", "a\\..\\b", "a\u{0}b"];

fn post(socket: &Path, path: &str, body: &Value) -> (u16, String) {
    let body = body.to_string();
    let mut stream = UnixStream::connect(socket).unwrap();
    let head =
        format!("POST {path} HTTP/1.1\r\nHost: peer\r\nConnection: close\r\nContent-Length: {}\r\n\r\n", body.len());
    stream.write_all(format!("{head}{body}").as_bytes()).unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).unwrap();
    (response[9..12].parse().unwrap(), response.split_once("\r\n\r\n").unwrap().1.to_owned())
}

fn service(name: &str, container: Value) -> Value {
    let mut container = container;
    container["Image"] = json!("demo/greeter:1");
    json!({"Name": name, "TaskTemplate": {"ContainerSpec": container}, "Mode": {"Replicated": {"Replicas": 0}}})
}

#[tokio::test(flavor = "multi_thread")]
async fn names_with_path_traversal_are_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let agent = spawn(command(dir.path(), 1, &["--dashboard", "none"]), dir.path().join("1.sock")).await;
    let socket = &agent.socket;
    for name in UNSAFE_NAMES {
        for (path, body) in [
            ("/services/create", service(name, json!({}))),
            ("/secrets/create", json!({"Name": name, "Data": "eA=="})),
            ("/configs/create", json!({"Name": name, "Data": "eA=="})),
            ("/networks/create", json!({"Name": name, "Driver": "overlay", "Scope": "swarm"})),
            (
                "/services/create",
                service("web", json!({"Mounts": [{"Type": "volume", "Source": name, "Target": "/data"}]})),
            ),
        ] {
            let (status, text) = post(socket, path, &body);
            assert_eq!(status, 400, "{path} {body}: {text}");
        }
    }
    let (status, created) = post(socket, "/secrets/create", &json!({"Name": "key", "Data": "eA=="}));
    assert_eq!(status, 201, "{created}");
    let id = serde_json::from_str::<Value>(&created).unwrap()["ID"].clone();
    let service_with_secret_at = |target: &str| {
        let file = json!({"Name": target, "UID": "0", "GID": "0", "Mode": 292});
        service("web", json!({"Secrets": [{"SecretID": id, "SecretName": "key", "File": file}]}))
    };
    for target in ["../key", "a/../../key", "..", "/run/../etc/key", "key/"] {
        let (status, text) = post(socket, "/services/create", &service_with_secret_at(target));
        assert!(status == 400 && text.contains(".."), "{target}: {status} {text}");
    }
    // Docker allows an absolute target inside the container.
    assert_eq!(post(socket, "/services/create", &service_with_secret_at("/etc/app/key")).0, 201);
    let bind = service("binds", json!({"Mounts": [{"Type": "bind", "Source": "/", "Target": "/host"}]}));
    assert_eq!(post(socket, "/services/create", &bind).0, 201, "a bind mount may use any path, as in Docker");
    for stack in ["../x", "a/b", ".."] {
        let (success, text) = agent.peer(&["stack", "ps", stack]);
        assert!(!success && text.contains("invalid value"), "{stack}: {text}");
    }
    for client in ["../x", "a/b", "a.b"] {
        let (success, text) = agent.peer(&["cert", "issue", "--client", client, "--out", "certs"]);
        assert!(!success && text.contains("not a valid client name"), "{client}: {text}");
    }
}
