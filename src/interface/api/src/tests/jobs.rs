//! Tests of the endpoints for scheduled jobs, pre-start hooks and one-off commands.

use super::http::filters;
use super::{Server, views};
use crate::access::check_and_route;
use crate::caller::Caller;
use crate::passthrough::empty_request;
use axum::extract::ConnectInfo;
use axum::http::{Method, StatusCode};
use peer_core::io::{Request as CoreRequest, WriteReceipt};
use peer_model::audit::Actor;
use peer_model::jobs::{Run, RunCause};
use peer_model::record::Hlc;
use peer_model::spec::{Mode, OneOff};
use peer_model::trust::access::ClientRole;
use serde_json::json;
use std::sync::Arc;
use std::time::Duration;

fn reply_with_id(server: &Server, id: &str) {
    let receipt = WriteReceipt {
        id: id.to_owned(),
        index: Hlc(0),
        revision: None,
        warnings: Vec::new(),
    };
    *server.agent.next_reply.lock() = Some(Ok(receipt));
}

#[tokio::test]
async fn trigger_and_command_return_job_and_number() {
    let server = Server::start(None).await;
    let web = views::service("web", 1).service;

    reply_with_id(&server, "7");
    let triggered = server.call("POST", "/peer/services/web/trigger", "").await;
    let job_id = web.public_id().to_string();
    assert_eq!(triggered.json(), json!({"JobID": job_id, "Number": 7}));

    reply_with_id(&server, "job");
    let body = r#"{"Cmd": ["sh"], "OpenStdin": true}"#;
    let created = server.call("POST", "/peer/services/web/run", body).await;
    assert_eq!(created.json(), json!({"JobID": "job", "Number": 1}));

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
    assert_eq!(server.agent.last_request(), expected);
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

    assert!(server.agent.requests.lock().is_empty());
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
            role: ClientRole::Read,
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
    let mut job = views::service("web.run-1", 1);
    job.service.owner = Some(views::service("web", 1).service.id);
    let id = job.service.public_id().to_string();
    server.agent.state.lock().services = vec![job];

    for (filter, count) in [
        (json!({}), 0),
        (json!({"name": ["web"]}), 0),
        (json!({"label": ["tier"]}), 0),
        (json!({"name": ["web.run-1"]}), 1),
        (json!({"id": [id]}), 1),
    ] {
        let path = format!("/services?filters={}", filters(&filter));
        let listed = server.get(&path).await.json();
        assert_eq!(listed.as_array().unwrap().len(), count, "{filter}");
    }

    assert_eq!(
        server.get("/services/web.run-1").await.status,
        StatusCode::OK
    );
    server.stop().await;
}

#[tokio::test]
async fn job_iteration_matches_only_tasks_of_current_run() {
    let server = Server::start(None).await;
    let mut job = views::service("report", 1);
    Arc::make_mut(&mut job.spec).mode = Mode::ReplicatedJob {
        concurrent: 1,
        total: 1,
    };
    job.current_run = Some(Run {
        number: 2,
        ..Run::new(
            job.effective,
            RunCause::Schedule,
            views::NOW,
            Duration::ZERO,
        )
    });
    server.agent.state.lock().services = vec![job.clone()];
    let service = server.get("/services/report").await.json();

    for (number, is_current) in [(1, false), (2, true)] {
        let mut view = views::task(&job, 1, 1, views::node_id(1));
        view.task.run = Some(number);
        server.agent.state.lock().tasks = vec![view];

        let tasks = server.get("/tasks").await.json();
        let is_same = tasks[0]["JobIteration"] == service["JobStatus"]["JobIteration"];
        assert_eq!(is_same, is_current, "run {number}");
    }
    server.stop().await;
}
