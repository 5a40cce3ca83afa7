//! Tests of a stack's state and releases.

use super::accessibility::assert_accessible;
use super::{Browser, dashboard_link};
use crate::support::cli::{CliHarness, PEER};
use crate::support::{free_port, http, wait_until};
use serde_json::json;

const SECOND_NANOS: u64 = 1_000_000_000;

/// Submits a release of the preview `shop`, and waits until it has the state `expected`.
async fn release(cli: &CliHarness, images: [&str; 2], commit: &str, expected: &str) {
    let service = |key: &str, image: &str| {
        let spec = json!({
            "Name": format!("shop_{key}"),
            "Labels": {
                "com.docker.stack.namespace": "shop",
                "peer.route.main": format!("host={key}.example.com,redirect=a.example,tls=off"),
            },
            "TaskTemplate": {"ContainerSpec": {"Image": image}},
            "UpdateConfig": {"Monitor": SECOND_NANOS},
        });
        json!({"Key": key, "Spec": spec})
    };
    let request = json!({
        "Cause": "deploy",
        "Manifest": {"Services": [service("api", images[0]), service("web", images[1])]},
        "Files": ["compose.yaml"],
        "Commit": commit,
        "HasLocalChanges": expected == "failed",
        "TTL": 3_600 * SECOND_NANOS,
    });

    let socket = cli.demo.socket(0);
    let submission = http::post("/peer/stacks/shop/releases", &request);
    let number = submission.send(&socket).await.expect_json(200)["Number"].take();

    let path = format!("/peer/stacks/shop/releases/{number}");
    wait_until("the end of the release", async || {
        let status = http::get(&path).send(&socket).await.expect_json(200);
        if status["State"] != expected {
            return Err(status.to_string());
        }
        Ok(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn stack_shows_its_state_urls_expiry_and_releases_as_text() {
    let cli = CliHarness::start(PEER, 1).await;

    // The routes must not open the machine's ports 80 and 443.
    let http_port = free_port();
    let https_port = std::iter::repeat_with(free_port).find(|port| *port != http_port);
    let ports = format!(
        "--http-port {http_port} --https-port {}",
        https_port.unwrap()
    );
    cli.run(0, &format!("tls settings {ports}")).await;

    let first = ["demo/greeter:1", "demo/greeter:1"];
    release(&cli, first, "0123456789abcdef", "succeeded").await;
    let second = ["demo/greeter:2", "demo/greeter:bad"];
    release(&cli, second, "<img>", "failed").await;

    let browser = Browser::start(1280, 1100).await;
    let (addr, _) = dashboard_link(&cli.demo, 0);
    browser.open(&format!("http://{addr}/#/stacks")).await;
    let card = r"shop\s+Running[^]*#2\s+failed[^]*Expires[^]*http://api\.example\.com";
    browser.wait_for_text(".stacks", card).await;
    assert_accessible(&browser, "stacks-with-releases").await;

    browser.click(".stacks h2 a").await;
    let rows = concat!(
        r"#2\s+failed\s+deploy[^]*\S+\s+<img>\s+local changes\s+Service shop_web did not",
        r"[^]*#1\s+succeeded\s+deploy[^]*0123456\s*$",
    );
    browser.wait_for_text("[data-part=releases]", rows).await;
    browser
        .wait_for_text(
            "[data-condition=release-incomplete]",
            "peer stack rollback shop",
        )
        .await;
    assert_accessible(&browser, "stack-with-releases").await;

    cli.run(0, "stack rm shop").await;
    browser.wait_for_text("main", "Stack not found").await;
    assert_eq!(browser.console_errors(None).await, Vec::<String>::new());
}
