//! Tests of the endpoints for scheduled jobs, pre-start hooks and one-off commands.

use super::Server;
use super::http::filters;
use crate::access::check_and_route;
use crate::caller::Caller;
use crate::passthrough::empty_request;
use axum::extract::ConnectInfo;
use axum::http::{Method, StatusCode};
use peer_core::io::Request as CoreRequest;
use peer_model::audit::Actor;
use peer_model::services::Service;
use peer_model::spec::OneOff;
use peer_model::trust::access::ClientRole;
use serde_json::json;
use std::time::Duration;

/// Creates the scheduled job `report`.
fn create_job(server: &Server) {
    server.cluster().create_service(json!({
        "Name": "report",
        "Labels": { "peer.schedule": "@yearly" },
        "TaskTemplate": { "ContainerSpec": { "Image": "greeter:1" } },
        "Mode": { "ReplicatedJob": {} },
    }));
}

/// Returns the job of the one-off command that runs in `web`.
fn command_job(server: &Server) -> Service {
    let services = server.cluster().core().query().services();
    let job = services
        .into_iter()
        .find(|view| view.service.owner.is_some());
    job.unwrap().service
}

#[tokio::test]
async fn trigger_and_command_return_job_and_number() {
    let server = Server::start(None).await;
    let web = server.cluster().service("web").service;

    create_job(&server);

    let job_id = server
        .cluster()
        .service("report")
        .service
        .public_id()
        .to_string();
    for number in [1, 2] {
        let triggered = server
            .call("POST", "/peer/services/report/trigger", "")
            .await;
        assert_eq!(triggered.json(), json!({"JobID": job_id, "Number": number}));

        let cancel = format!("/peer/services/report/runs/{number}/cancel");
        server.call("POST", &cancel, "").await;
    }

    let body = r#"{"Cmd": ["sh"], "OpenStdin": true}"#;
    let created = server.call("POST", "/peer/services/web/run", body).await;
    let job_id = command_job(&server).public_id().to_string();
    assert_eq!(created.json(), json!({"JobID": job_id, "Number": 1}));

    let command = OneOff {
        command: vec!["sh".to_owned()],
        open_stdin: true,
        ..OneOff::default()
    };
    let expected = CoreRequest::RunCommand {
        id: web.id,
        command: Box::new(command),
        timeout: Duration::from_secs(3_600),
        is_detached: false,
    };
    assert_eq!(server.last_request(), expected);
    server.stop().await;
}

#[tokio::test]
async fn invalid_image_or_signal_sends_no_request() {
    let server = Server::start(None).await;

    for (action, body) in [
        ("run", r#"{"Cmd": ["sh"], "Image": "Two Words"}"#),
        ("signal", r#"{"Signal": "kill"}"#),
        ("runs/last/cancel", ""),
    ] {
        let path = format!("/peer/services/web/{action}");
        let response = server.call("POST", &path, body).await;
        assert_eq!(response.status, StatusCode::BAD_REQUEST, "{body}");
    }

    assert!(server.cluster().requests.is_empty());
    server.stop().await;
}

#[tokio::test]
async fn read_only_client_only_lists_runs() {
    let server = Server::start(None).await;

    for (method, path, status) in [
        (Method::GET, "/peer/services/web/runs", 200),
        (Method::POST, "/peer/services/web/trigger", 403),
        (Method::POST, "/peer/services/web/run", 403),
        (Method::POST, "/peer/services/web/signal", 403),
        (Method::POST, "/peer/services/web/runs/1/cancel", 403),
        (Method::POST, "/containers/web.2/attach", 403),
    ] {
        let caller = Caller {
            actor: Actor::agent(),
            grant: peer_model::trust::grant::Grant::of_role(ClientRole::Read),
            relay: None,
            certificate: None,
        };
        let mut request = empty_request(method, path);
        request.extensions_mut().insert(ConnectInfo(caller));

        let response = check_and_route(server.api.clone(), request, crate::router::respond).await;
        assert_eq!(response.status(), status, "{path}");
    }
    server.stop().await;
}

#[tokio::test]
async fn owned_job_is_listed_only_by_whole_name_or_id() {
    let server = Server::start(None).await;
    server
        .call("POST", "/peer/services/web/run", r#"{"Cmd": ["sh"]}"#)
        .await;
    let job = command_job(&server);
    let id = job.public_id().to_string();

    for (filter, is_listed) in [
        (json!({}), false),
        (json!({"name": ["web"]}), false),
        (json!({"label": ["tier"]}), false),
        (json!({"name": [job.name]}), true),
        (json!({"id": [id]}), true),
    ] {
        let path = format!("/services?filters={}", filters(&filter));
        let listed = server.get(&path).await.json();
        let mut services = listed.as_array().unwrap().iter();
        assert_eq!(
            services.any(|service| service["ID"] == id),
            is_listed,
            "{filter}"
        );
    }

    let inspected = server.get(&format!("/services/{}", job.name)).await;
    assert_eq!(inspected.status, StatusCode::OK);
    server.stop().await;
}

#[tokio::test]
async fn job_iteration_matches_only_tasks_of_current_run() {
    let server = Server::start(None).await;
    create_job(&server);
    for action in ["trigger", "runs/1/cancel", "trigger"] {
        let path = format!("/peer/services/report/{action}");
        assert!(server.call("POST", &path, "").await.status.is_success());
    }
    let service = server.get("/services/report").await.json();

    let tasks = server.cluster().core().query().tasks();
    for (number, is_current) in [(1, false), (2, true)] {
        let view = tasks.iter().find(|view| view.task.run == Some(number));
        let path = format!("/tasks/{}", view.unwrap().task.id);

        let task = server.get(&path).await.json();
        assert!(task["JobIteration"].is_object(), "{task}");
        let is_same = task["JobIteration"] == service["JobStatus"]["JobIteration"];
        assert_eq!(is_same, is_current, "run {number}");
    }
    server.stop().await;
}
