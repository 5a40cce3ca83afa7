//! Path traversal tests for names. Bind mounts are exempt by design: as in Docker, they can refer
//! to any path on the node.

use crate::support::agent_process::AgentProcess;
use crate::support::cli::CliCommand;
use crate::support::{http, wait_until};
use serde_json::{Value, json};

const UNSAFE_NAMES: [&str; 7] = [
    "../up",
    "..",
    "/etc/passwd",
    "a/../../b",
    "a/b",
    "a\\..\\b",
    "a\u{0}b",
];

fn service(name: &str, mut container: Value) -> Value {
    container["Image"] = json!("demo/greeter:1");
    json!({
        "Name": name,
        "TaskTemplate": {"ContainerSpec": container},
        "Mode": {"Replicated": {"Replicas": 0}},
    })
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
            (
                "/networks/create",
                json!({"Name": name, "Driver": "overlay", "Scope": "swarm"}),
            ),
        ] {
            let response = post(path, &body).await;
            assert_eq!(response.status, 400, "{path} {body}: {response:?}");
        }
    }

    // Swarm stores any volume name, and rejects the task.
    for (number, name) in UNSAFE_NAMES.into_iter().enumerate() {
        let service_name = format!("volume{number}");
        let mut spec = service(
            &service_name,
            json!({"Mounts": [{"Type": "volume", "Source": name, "Target": "/data"}]}),
        );
        spec["Mode"]["Replicated"]["Replicas"] = json!(1);
        let id = post("/services/create", &spec).await.expect_json(201)["ID"].take();
        wait_until(
            &format!("the task with volume {name:?} is rejected"),
            async || {
                let tasks = agent.get("/tasks").await;
                tasks
                    .as_array()
                    .unwrap()
                    .iter()
                    .any(|task| task["ServiceID"] == id && task["Status"]["State"] == "rejected")
            },
        )
        .await;
    }
    assert_eq!(agent.get("/peer/volumes").await["Volumes"], json!([]));

    // As in Docker, a secret's target is resolved inside the container. It is never a path on the
    // node.
    let id = post("/secrets/create", &json!({"Name": "key", "Data": "eA=="}))
        .await
        .expect_json(201)["ID"]
        .take();
    for (target, expected) in [
        ("../key", "/run/key"),
        ("a/../../../../key", "/key"),
        ("/run/../etc/key", "/etc/key"),
    ] {
        let file = json!({"Name": target, "UID": "0", "GID": "0", "Mode": 292});
        let spec = service(
            "web",
            json!({"Secrets": [{"SecretID": id, "SecretName": "key", "File": file}]}),
        );
        assert_eq!(
            peer_model::spec::parse(&spec.to_string())
                .unwrap()
                .task
                .container
                .files[0]
                .target,
            expected
        );
    }

    let bind = service(
        "binds",
        json!({"Mounts": [{"Type": "bind", "Source": "/", "Target": "/host"}]}),
    );
    assert_eq!(
        post("/services/create", &bind).await.status,
        201,
        "a bind mount may use any path, as in Docker"
    );

    for stack in ["../x", "a/b", ".."] {
        agent
            .peer("stack ps")
            .arg(stack)
            .run()
            .await
            .expect_error("invalid value");
    }

    for client in ["../x", "a/b", "a.b"] {
        agent
            .peer("cert issue --role admin --out certs --client")
            .arg(client)
            .run()
            .await
            .expect_error("not a valid client name");
    }
}
