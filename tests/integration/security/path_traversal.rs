//! Path traversal tests for names. Bind mounts are exempt by design: as in Docker, they can refer
//! to any path on the node.

use crate::support::agent_process::AgentProcess;
use crate::support::cli::CliCommand;
use crate::support::http;
use serde_json::{Value, json};

const UNSAFE_NAMES: [&str; 7] = ["../up", "..", "/etc/passwd", "a/../../b", "a/b", "a\\..\\b", "a\u{0}b"];

fn service(name: &str, mut container: Value) -> Value {
    container["Image"] = json!("demo/greeter:1");
    json!({"Name": name, "TaskTemplate": {"ContainerSpec": container}, "Mode": {"Replicated": {"Replicas": 0}}})
}

#[tokio::test(flavor = "multi_thread")]
async fn names_with_path_traversal_are_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let agent = AgentProcess::start(dir.path(), 1, "--dashboard none").await;
    let post = |path: &str, body: &Value| http::post(path, body).send(&agent.socket);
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
            let response = post(path, &body).await;
            assert_eq!(response.status, 400, "{path} {body}: {response:?}");
        }
    }
    let id = post("/secrets/create", &json!({"Name": "key", "Data": "eA=="})).await.expect_json(201)["ID"].take();
    let service_with_secret_at = |target: &str| {
        let file = json!({"Name": target, "UID": "0", "GID": "0", "Mode": 292});
        service("web", json!({"Secrets": [{"SecretID": id, "SecretName": "key", "File": file}]}))
    };
    for target in ["../key", "a/../../key", "..", "/run/../etc/key", "key/"] {
        let response = post("/services/create", &service_with_secret_at(target)).await;
        assert!(response.status == 400 && response.body.contains(".."), "{target}: {response:?}");
    }
    // Docker allows an absolute target inside the container.
    assert_eq!(post("/services/create", &service_with_secret_at("/etc/app/key")).await.status, 201);
    let bind = service("binds", json!({"Mounts": [{"Type": "bind", "Source": "/", "Target": "/host"}]}));
    assert_eq!(post("/services/create", &bind).await.status, 201, "a bind mount may use any path, as in Docker");
    for stack in ["../x", "a/b", ".."] {
        agent.peer("stack ps").arg(stack).run().await.expect_error("invalid value");
    }
    for client in ["../x", "a/b", "a.b"] {
        agent.peer("cert issue --out certs --client").arg(client).run().await.expect_error("not a valid client name");
    }
}
