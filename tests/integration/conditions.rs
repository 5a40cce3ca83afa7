//! Tests that `peer status`, `peer doctor` and alerts report the services that do not run.

use crate::support::cli::{CliHarness, PEER};
use crate::support::wait_until;
use http_body_util::BodyExt;
use hyper::body::Incoming;
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use serde_json::Value;
use std::sync::{Arc, Mutex};
use tokio::net::TcpListener;

/// Returns the kind and the subject's name of each condition that `peer status` lists.
async fn conditions(cli: &CliHarness, node: usize) -> Vec<String> {
    let status: Value = serde_json::from_str(&cli.run(node, "status --format json").await).unwrap();
    let describe = |condition: &Value| {
        let kind = condition["Kind"].as_str().unwrap();
        format!("{kind} {}", condition["Subject"]["Name"].as_str().unwrap())
    };

    status["Conditions"]
        .as_array()
        .unwrap()
        .iter()
        .map(describe)
        .collect()
}

async fn wait_for_conditions(cli: &CliHarness, node: usize, expected: &[&str]) {
    wait_until("the status has the expected conditions", async || {
        let actual = conditions(cli, node).await;
        if actual == expected {
            Ok(())
        } else {
            Err(format!("{actual:?}"))
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn port_of_another_process_is_reported_until_its_service_is_removed() {
    let cli = CliHarness::start(PEER, 1).await;
    let other_process = std::net::TcpListener::bind("0.0.0.0:0").unwrap();
    let port = other_process.local_addr().unwrap().port();

    let create = format!("service create -d --name web --publish {port}:5000 demo/greeter:1");
    cli.run(0, &create).await;
    wait_for_conditions(&cli, 0, &["port-blocked web"]).await;

    let warnings = cli.try_run(0, "service ps web").await.stderr;
    assert!(
        warnings.contains(&format!("port {port} cannot be opened on node1")),
        "{warnings}"
    );

    let doctor = cli.try_run(0, "doctor").await;
    assert_eq!(doctor.code, Some(1), "{}", doctor.text());
    assert!(
        doctor.stdout.contains("error [port-blocked]"),
        "{}",
        doctor.stdout
    );

    cli.run(0, "service rm web").await;
    wait_for_conditions(&cli, 0, &[]).await;
    cli.demo.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn periodic_task_counts_as_done_and_has_no_condition() {
    let cli = CliHarness::start(PEER, 1).await;

    let create = "service create --name hourly --restart-delay 1h demo/job:1";
    let output = cli.run(0, create).await;

    let mut overall = output.lines().filter(|line| line.contains(" out of "));
    let last = overall.next_back().unwrap_or_default();
    assert!(last.contains("1 out of 1"), "{output}");
    wait_for_conditions(&cli, 0, &[]).await;
    cli.demo.shutdown().await;
}

/// Accepts every request, and appends its target and its body to `log`.
async fn record_requests(listener: TcpListener, log: Arc<Mutex<Vec<String>>>) {
    while let Ok((stream, _)) = listener.accept().await {
        let service = hyper::service::service_fn(async |request: Request<Incoming>| {
            let target = request.uri().to_string();
            let body = request.collect().await?.to_bytes();

            let line = format!("{target} {}", String::from_utf8_lossy(&body));
            log.lock().unwrap().push(line);
            hyper::Result::Ok(Response::new(String::new()))
        });

        let server = hyper::server::conn::http1::Builder::new();
        let _ = server.serve_connection(TokioIo::new(stream), service).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn monitors_of_heartbeats_get_no_success_while_an_alert_fires() {
    const CHECK: &str = "/ping/0b0e3f4c-71d2-4a55-9c11-5d3f6e8a7b90";
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let server = format!("http://{}", listener.local_addr().unwrap());
    let log = Arc::new(Mutex::new(Vec::<String>::new()));
    tokio::spawn(record_requests(listener, log.clone()));
    let count = |start: &str| {
        let log = log.lock().unwrap();
        log.iter().filter(|line| line.starts_with(start)).count()
    };

    let cli = CliHarness::start(PEER, 1).await;
    for (name, path) in [("check", CHECK), ("other", "/other")] {
        let add = format!("alert add {name} --for 1s --heartbeat 1s --url {server}{path}");
        cli.run(0, &add).await;
    }
    // A blocked port has no grace period before it becomes an alert.
    let other_process = std::net::TcpListener::bind("0.0.0.0:0").unwrap();
    let port = other_process.local_addr().unwrap().port();
    let create = format!("service create -d --name web --publish {port}:5000 demo/greeter:1");
    cli.run(0, &create).await;

    let failure = format!("{CHECK}/fail ");
    let success = format!("{CHECK} ");
    // Each receiver starts its incident by itself.
    cli.demo
        .wait_until(0, "both receivers have the incident", |core| {
            let receivers = core.query().receivers();
            let mut incidents = receivers.values().map(|receiver| &receiver.incidents);
            incidents.all(|list| list.iter().any(|incident| incident.is_sent))
        })
        .await;
    let failures = count(&failure);
    let before = [count(&success), count("/other")];
    wait_until("it keeps failing", async || count(&failure) >= failures + 3).await;
    assert_eq!([count(&success), count("/other")], before);

    cli.run(0, "service rm web").await;
    wait_until("both get heartbeats again", async || {
        count(&success) > before[0] && count("/other") > before[1]
    })
    .await;

    let has_alert = |line: &String| line.starts_with("/other") && line.contains("Peer");
    assert!(!log.lock().unwrap().iter().any(has_alert));
}
