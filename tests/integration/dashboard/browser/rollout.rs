//! Tests of the rollout view with real canary releases.

use super::{Browser, assert_accessible, dashboard_link};
use crate::dashboard::client::post_action;
use crate::support::cluster::start_cluster;
use crate::support::free_port;
use crate::support::http::{self, Connection};
use peer_core::io::Request;
use serde_json::json;
use std::net::SocketAddr;
use std::time::Duration;

/// Sends up to 100 requests a second until the task is aborted.
async fn send_requests(addr: SocketAddr) {
    loop {
        if let Ok(mut connection) = Connection::open(addr).await {
            let _ = connection.send(http::get("/")).await;
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn rollout_view_promotes_aborts_and_explains_a_rollback() {
    let browser = Browser::start(1280, 900).await;
    let demo = start_cluster(1).await;
    let port = free_port();

    let spec = json!({
        "Name": "web",
        // A busy machine must not make the good release look slow.
        "Labels": {
            "peer.canary": "20:manual,50:1h",
            "peer.canary.max-latency-ratio": "100",
            "peer.port.target.5000": "protocol=http",
        },
        "TaskTemplate": {"ContainerSpec": {"Image": "demo/greeter:1"}},
        "RollbackConfig": {"Monitor": 100_000_000},
        "EndpointSpec": {"Ports": [{"PublishedPort": port, "TargetPort": 5000}]},
    });
    let create = Request::CreateService {
        spec_json: spec.to_string(),
        auth: None,
        existing_volumes: Vec::new(),
    };
    let id = demo.request(0, create).await.unwrap().id;

    let load = tokio::spawn(send_requests(SocketAddr::new(
        demo.configs[0].publish_on,
        port,
    )));

    let (addr, token) = dashboard_link(&demo, 0);
    let release = async |image: &str| {
        post_action(
            addr,
            &token,
            json!({"action": "update-image", "service": id, "image": image}),
        )
        .await
        .expect_json(200)
    };

    browser.open(&format!("http://{addr}/#token={token}")).await;
    browser
        .open(&format!("http://{addr}/#/service/web/rollout"))
        .await;
    browser
        .wait_for_text("main", "Healthy[^]*No update yet")
        .await;

    release("demo/greeter:2").await;
    browser
        .wait_for_text(
            ".steps [aria-current]",
            r"20% of traffic\s+Awaiting promotion",
        )
        .await;
    browser
        .wait_for_text("[data-part=split]", r"Stable\s+80%\s+Canary\s+20%")
        .await;
    browser
        .wait_for_text(
            "[data-part=canary]",
            r"greeter:2\s+Requests\s+[1-9][^]*web\.2",
        )
        .await;
    browser
        .wait_until(
            "three charts",
            "document.querySelectorAll('time-chart canvas').length === 3",
        )
        .await;
    assert_accessible(&browser, "canary").await;

    // A full promotion that is not confirmed has no effect.
    browser.answer_questions(false).await;
    browser
        .click("button[title='peer service promote --full web']")
        .await;
    browser.wait_until("the question", "window.question").await;

    browser
        .click("button[title='peer service promote web']")
        .await;
    browser
        .wait_for_text(
            ".steps",
            r"(Passed|Not analyzed)\s+50% of traffic\s+59 min.* left",
        )
        .await;

    browser
        .click("button[title='peer service abort web']")
        .await;
    browser
        .wait_for_text(
            "main",
            r"Healthy[^]*Aborted by an operator[^]*Stable\s+100%",
        )
        .await;

    // The verdict, its numbers and the charts remain after an automatic rollback.
    release("demo/greeter:flaky").await;
    browser
        .wait_for_text(
            "main",
            "Healthy[^]*Rolled back automatically: the canary returns more errors",
        )
        .await;
    browser
        .wait_for_text(
            "[data-part=canary]",
            r"greeter:flaky[^]*Errors\s+[1-9][^]*No tasks",
        )
        .await;
    let description = "document.querySelector('[data-part=errors] [role=img]').ariaLabel";
    let shows_errors =
        format!("/Stable: .* highest 0%. Canary: .* highest [1-9]/.test({description})");
    browser
        .wait_until("the errors in the chart's description", &shows_errors)
        .await;

    load.abort();
    assert_eq!(
        browser
            .eval("return document.querySelectorAll('main button').length")
            .await,
        0
    );
    browser.screenshot("rolled-back").await;
    assert_accessible(&browser, "rolled-back").await;

    browser.click(".tabs a[href$=history]").await;
    let history = concat!(
        r"Revision 3\s+rolled back[^]*Canary rolled back: the canary failed",
        r"[^]*with revision 1[^]*Canary aborted"
    );
    browser.wait_for_text("[data-part=history]", history).await;
    assert_eq!(browser.console_errors(None).await, Vec::<String>::new());
    demo.shutdown().await;
}
