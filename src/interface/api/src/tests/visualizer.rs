//! Compatibility test for dockersamples/docker-swarm-visualizer.
//!
//! The visualizer polls unversioned, unfiltered list endpoints every second. This test checks every
//! field that its server.js and src/data-provider.js read.

use super::Server;
use axum::http::StatusCode;
use serde_json::{Value, json};

fn text<'a>(object: &'a Value, pointer: &str) -> &'a str {
    object
        .pointer(pointer)
        .and_then(Value::as_str)
        .unwrap_or_else(|| panic!("no text at {pointer} of {object}"))
}

#[tokio::test]
async fn responses_have_all_fields_visualizer_reads() {
    let server = Server::start(None).await;
    // Add a task without a container. A missing `ContainerStatus` used to crash the visualizer.
    server.cluster().create_service(json!({
        "Name": "waiting",
        "TaskTemplate": {
            "ContainerSpec": { "Image": "greeter:1" },
            "Placement": { "Constraints": ["node.hostname==none"] },
        },
    }));
    assert_eq!(server.cluster().task("waiting", 1).task.node, None);
    assert!(server.cluster().task("web", 1).is_running());

    let list = async |path: &str| {
        let response = server.get(path).await;
        assert_eq!(response.status, StatusCode::OK, "{path}");
        assert!(
            response.headers["content-type"]
                .to_str()
                .unwrap()
                .starts_with("application/json")
        );
        response
            .json()
            .as_array()
            .unwrap_or_else(|| panic!("{path} is not a list"))
            .clone()
    };
    let nodes = list("/nodes").await;
    let services = list("/services").await;
    let tasks = list("/tasks").await;
    assert!(!nodes.is_empty() && !services.is_empty() && tasks.len() > 1);
    for node in &nodes {
        for pointer in [
            "/ID",
            "/Description/Hostname",
            "/Description/Platform/Architecture",
            "/Spec/Role",
            "/Status/State",
        ] {
            assert!(!text(node, pointer).is_empty(), "{pointer} of {node}");
        }
        text(node, "/Description/Platform/OS");
        assert!(
            node.pointer("/Description/Resources/MemoryBytes")
                .is_some_and(Value::is_u64)
        );
        assert!(node.pointer("/Spec/Labels").is_some_and(Value::is_object));
        // The visualizer recognizes only these values.
        assert!(["manager", "worker"].contains(&text(node, "/Spec/Role")));
        assert!(
            ["ready", "down", "disconnected", "unknown"].contains(&text(node, "/Status/State"))
        );
    }
    for service in &services {
        assert!(!text(service, "/ID").is_empty() && !text(service, "/Spec/Name").is_empty());
    }
    for task in &tasks {
        for pointer in [
            "/ID",
            "/ServiceID",
            "/UpdatedAt",
            "/Spec/ContainerSpec/Image",
            "/Status/State",
        ] {
            assert!(!text(task, pointer).is_empty(), "{pointer} of {task}");
        }
        text(task, "/Status/ContainerStatus/ContainerID");
        assert!(text(task, "/UpdatedAt").parse::<jiff::Timestamp>().is_ok());
        assert!(
            services
                .iter()
                .any(|service| service["ID"] == task["ServiceID"]),
            "every task belongs to a listed service"
        );
        // The visualizer does not draw unassigned tasks.
        if let Some(node) = task.get("NodeID") {
            assert!(
                nodes.iter().any(|known| known["ID"] == *node),
                "every assigned task is on a listed node"
            );
        }
    }
    server.stop().await;
}
