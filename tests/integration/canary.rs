//! Tests of canary releases through the CLI, against in-process agents with the built-in engine.

use crate::support::cli::{CliCommand, CliHarness, PEER, RunningCommand, docker};
use crate::support::http::{self, Connection};
use crate::support::{free_port, wait_until};
use serde_json::Value;
use std::net::SocketAddr;

const FAST: &str = "--update-monitor 100ms --rollback-monitor 100ms --update-parallelism 0 \
                    --update-order start-first";

/// The service `web`, which has two replicas and an HTTP port in its own cluster.
struct Web {
    cli: CliHarness,
    port: u16,
}

impl Web {
    async fn start() -> Self {
        let cli = CliHarness::start(PEER, 2).await;
        let port = free_port();
        let publish = format!("--publish published={port},target=5000,protocol=http");
        cli.run(
            0,
            &format!("service create -q --name web --replicas 2 {FAST} {publish} demo/greeter:1"),
        )
        .await;
        Self { cli, port }
    }

    /// Sends one request to a published port of the second node, and returns the body.
    async fn get(&self, port: u16) -> String {
        let address = SocketAddr::new(self.cli.demo.configs[1].publish_on, port);
        let send = async { Connection::open(address).await?.send(http::get("/")).await };
        send.await
            .map_or_else(|error| format!("{error:#}"), |response| response.body)
    }

    /// Waits until `expected` of 20 successive requests reach version 2, and all others version 1.
    async fn wait_for_split(&self, port: u16, expected: usize) {
        wait_until(
            &format!("{expected} of 20 responses from version 2"),
            async || {
                let mut bodies = Vec::new();
                for _ in 0..20 {
                    bodies.push(self.get(port).await);
                }
                let count = |text: &str| bodies.iter().filter(|body| body.contains(text)).count();
                let is_split =
                    (count("greeter 1"), count("greeter 2")) == (20 - expected, expected);
                if is_split {
                    Ok(())
                } else {
                    Err(format!("{bodies:?}"))
                }
            },
        )
        .await;
    }

    /// Runs the CLI while requests are sent to the service.
    async fn run_under_load(&self, args: &str) -> crate::support::cli::Output {
        let load = wait_until("the end of the command", async || {
            futures_util::future::join_all((0..8).map(|_| self.get(self.port))).await;
            false
        });
        tokio::select! {
            output = self.cli.try_run(0, args) => output,
            () = load => unreachable!("the load never ends"),
        }
    }

    async fn release(&self, node: usize) -> Value {
        http::get("/peer/services/web/canary")
            .send(&self.cli.demo.socket(node))
            .await
            .expect_json(200)
    }
}

#[track_caller]
fn assert_contains(text: &str, expected: &[&str]) {
    for part in expected {
        assert!(text.contains(part), "expected {part:?} in:\n{text}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn release_with_errors_is_rolled_back_and_fails_the_command() {
    let web = Web::start().await;
    let output = web
        .run_under_load("service update --canary 50:10m --image demo/greeter:flaky web")
        .await;
    assert_eq!(output.code, Some(1));
    assert_contains(
        &output.stdout,
        &[
            "canary: step 1 of 1, 50% of the traffic for 10m0s",
            "stable revision: 0 of ",
        ],
    );

    let release = web.release(0).await;
    assert_eq!(
        (&release["State"], &release["Verdict"]),
        (&"rolled_back".into(), &"more_errors".into())
    );
    let summary = release["Summary"].as_str().unwrap();
    assert_contains(
        &output.stderr,
        &[&format!(
            "error: the canary release of web was rolled back: {summary}"
        )],
    );

    let note = format!("canary rolled back: {summary}");
    web.cli
        .wait_for_output(1, "service history web", |text| text.contains(&note))
        .await;
    assert_eq!(
        web.cli.demo.running_images("web", 2).await,
        ["demo/greeter:1"; 2]
    );

    let (dashboard, _) = crate::dashboard::client::dashboard_link(&web.cli.demo, 0);
    let errors = format!(
        r#"canary_errors{{service="web",revision="canary"}} {}"#,
        release["Canary"]["Failed"]
    );
    let state = r#"canary_info{service="web",state="rolled_back",verdict="more_errors"} 1"#;
    let outcomes = r#"peer_canary_releases_total{outcome="rolled_back"} 1"#;
    assert_contains(
        &http::get("/metrics").send(dashboard).await.body,
        &[&errors, state, outcomes],
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn result_names_a_task_error_and_a_missing_verdict() {
    let web = Web::start().await;
    let cli = &web.cli;
    let output = cli
        .try_run(
            0,
            "service update --canary 50:1h --image demo/greeter:bad web",
        )
        .await;
    output.expect_error("failure (non-zero exit (1)) of canary task");

    let args = "service update --canary 50:1s --image demo/greeter:2 web";
    let mut update = RunningCommand::spawn(&mut cli.command(0, args));
    update
        .wait_for_line("the held step", |line| {
            line.ends_with("to continue now: peer service promote web")
        })
        .await;

    let output = cli.try_run(0, "service promote web").await;
    assert!(update.child.wait().await.unwrap().success());
    assert_contains(
        &output.stderr,
        &["warning: the canary release of web was promoted, but not analyzed: "],
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn manual_steps_advance_once_for_each_promotion() {
    let web = Web::start().await;
    let cli = &web.cli;

    let output = cli
        .try_run(
            0,
            "service update --canary 10:manual,50:manual,75:1h --image demo/greeter:2 web",
        )
        .await;
    assert_contains(
        &output.stderr,
        &["peer service promote web", "peer service abort web"],
    );
    assert_contains(
        &output.expect_success(),
        &["step 1 of 3, 10% of the traffic, waiting for promotion"],
    );

    web.wait_for_split(web.port, 2).await;
    assert_contains(&cli.run(0, "service ls").await, &["3/2 (canary 10%)"]);
    assert_contains(
        &cli.run(0, "status --format json").await,
        &["canary-waiting"],
    );
    assert_eq!(
        cli.run(0, "service ps web")
            .await
            .matches("(canary)")
            .count(),
        1
    );
    assert_contains(
        &cli.run(0, "service inspect --pretty web").await,
        &["10% until promoted, 50% until promoted"],
    );

    cli.run(0, "service scale web=3").await;
    cli.demo.wait_for_running("web", 4).await;

    // Two operators promote the first step at once, and one of them repeats the request.
    let path = format!(
        "/peer/services/web/promote?step=0&change={}",
        web.release(0).await["Change"].as_str().unwrap()
    );
    let promote = async |node| {
        http::request("POST", &path, None)
            .send(&cli.demo.socket(node))
            .await
            .expect_json(200)
    };
    tokio::join!(promote(0), promote(1));
    web.wait_for_split(web.port, 10).await;
    promote(1).await;
    assert_contains(
        &cli.run(1, "service update web").await,
        &["step 2 of 3, 50% of the traffic, waiting"],
    );

    assert_contains(
        &cli.run(1, "service promote --full web").await,
        &["canary: promoted", "converged"],
    );
    assert_eq!(
        cli.demo.running_images("web", 3).await,
        ["demo/greeter:2"; 3]
    );

    cli.try_run(1, "service promote web")
        .await
        .expect_error("web has no canary release in progress");
    cli.try_run(1, "service abort web")
        .await
        .expect_error("peer service rollback web");
    assert_contains(&cli.run(1, "audit").await, &["service.promote"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn abort_returns_the_traffic_and_fails_the_waiting_update() {
    let web = Web::start().await;
    let cli = &web.cli;

    let mut update = RunningCommand::spawn(&mut cli.command(
        0,
        "service update --canary 50:1h --image demo/greeter:2 web",
    ));
    update
        .wait_for_line("the first step", |line| {
            line.contains("50% of the traffic for")
        })
        .await;
    web.wait_for_split(web.port, 10).await;

    cli.run(1, "service abort web").await;
    web.wait_for_split(web.port, 0).await;
    update
        .wait_for_line("the abort", |line| line == "canary: aborted")
        .await;
    assert_eq!(update.child.wait().await.unwrap().code(), Some(1));
    assert_eq!(
        cli.demo.running_images("web", 2).await,
        ["demo/greeter:1"; 2]
    );

    cli.try_run(1, "service promote web")
        .await
        .expect_error("already aborted");
}

#[tokio::test(flavor = "multi_thread")]
async fn second_update_fails_the_first_command_and_stable_secret_stays_in_use() {
    let web = Web::start().await;
    let cli = &web.cli;
    cli.write_file("key", "one");
    cli.run(0, "secret create key key").await;
    cli.run(0, "service update -q --secret-add key web").await;

    let args = "service update --canary 50:1h --secret-rm key --image demo/greeter:2 web";
    let mut update = RunningCommand::spawn(&mut cli.command(0, args));
    update
        .wait_for_line("the first step", |line| {
            line.contains("50% of the traffic for")
        })
        .await;

    cli.try_run(0, "secret rm key")
        .await
        .expect_error("in use by the following service: web");
    cli.write_file("key", "two");
    assert_contains(
        &cli.try_run(0, "secret update -q key key").await.stderr,
        &["its stable revision does not use key.v2"],
    );

    cli.run(
        0,
        "service update -q --canary off --image demo/greeter:1 web",
    )
    .await;
    assert_eq!(update.child.wait().await.unwrap().code(), Some(1));
    assert!(
        !cli.run(0, "service inspect --pretty web")
            .await
            .contains("Canary:")
    );
    cli.run(0, "secret rm key").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn blue_green_serves_new_revision_only_on_preview_port_until_promoted() {
    let web = Web::start().await;
    let preview = free_port();
    let cli = &web.cli;
    cli.run(
        0,
        &format!("service update --blue-green --preview-port {preview} --image demo/greeter:2 web"),
    )
    .await;
    cli.demo.wait_for_running("web", 4).await;
    web.wait_for_split(preview, 20).await;
    web.wait_for_split(web.port, 0).await;

    let promotion = cli.try_run(0, "service promote web").await;
    assert!(
        promotion.stderr.contains("is not analyzed"),
        "{}",
        promotion.stderr
    );
    promotion.expect_success();

    web.wait_for_split(web.port, 20).await;
    assert_eq!(
        cli.demo.running_images("web", 2).await,
        ["demo/greeter:2"; 2]
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn docker_cli_waits_until_blue_green_release_is_promoted() {
    let web = Web::start().await;
    let cli = &web.cli;
    cli.run(0, "service update --blue-green --image demo/greeter:2 web")
        .await;
    cli.demo.wait_for_running("web", 4).await;

    // The docker CLI stops waiting as soon as it lists two running tasks that are up to date.
    let filters =
        peer_api_types::percent_encode(r#"{"_up-to-date":{"true":true},"service":{"web":true}}"#);
    let tasks = http::get(&format!("/tasks?filters={filters}"))
        .send(&cli.demo.socket(0))
        .await
        .expect_json(200);
    assert_eq!(tasks.as_array().unwrap().len(), 1);

    let mut waiting = RunningCommand::spawn(
        docker(cli.dir.path())
            .socket(&cli.demo.socket(0))
            .words("service update web"),
    );
    waiting
        .wait_for_line("the held progress", |line| {
            line.contains("1 out of 2 tasks")
        })
        .await;

    cli.run(0, "service promote web").await;
    assert!(waiting.child.wait().await.unwrap().success());
}

#[tokio::test(flavor = "multi_thread")]
async fn stack_file_label_sets_the_policy() {
    let cli = CliHarness::start(PEER, 1).await;
    let deploy_with_analysis = async |image: &str, steps: &str, analysis: &str| {
        let labels = format!("{{peer.canary: '{steps}', peer.canary.analysis: '{analysis}'}}");
        let deploy = format!("{{labels: {labels}, update_config: {{monitor: 100ms}}}}");
        cli.write_file(
            "compose.yaml",
            &format!("services: {{web: {{image: '{image}', deploy: {deploy}}}}}"),
        );
        cli.try_run(0, "stack deploy shop").await
    };
    let deploy = async |image: &str, steps: &str| deploy_with_analysis(image, steps, "off").await;

    assert_contains(
        &deploy_with_analysis("demo/greeter:1", "50:1s", "on")
            .await
            .text(),
        &["has no HTTP port", "shop_web: converged"],
    );
    assert_contains(
        &deploy("demo/greeter:2", "50:1s").await.expect_success(),
        &["shop_web: converged"],
    );
    assert_contains(
        &cli.run(0, "service history shop_web").await,
        &["canary promoted"],
    );

    let output = deploy("demo/greeter:1", "50:manual").await;
    assert_contains(&output.stderr, &["peer service promote shop_web"]);
    assert_contains(&output.expect_success(), &["waiting for promotion"]);

    // A second update supersedes the release. Its task fails, which always causes a rollback.
    deploy("demo/missing:1", "50:manual")
        .await
        .expect_error("shop_web was rolled back: failure");
    assert_eq!(
        cli.demo.running_images("shop_web", 1).await,
        ["demo/greeter:2"]
    );
    deploy("demo/greeter:1", "50,10")
        .await
        .expect_error("10% follows 50%");
}

#[tokio::test(flavor = "multi_thread")]
async fn service_that_cannot_run_twice_is_refused() {
    let cli = CliHarness::start(PEER, 1).await;
    let refused = async |args: &str, expected: &str| {
        let output = cli.try_run(0, args).await;
        assert_eq!(output.code, Some(2));
        output.expect_error(expected);
    };

    refused(
        "service create --canary 110 demo/greeter:1",
        "from 0 to 100",
    )
    .await;
    refused(
        "service create --canary 10 --stop-after-disconnect 30s demo/greeter:1",
        "runs at most once",
    )
    .await;

    cli.run(
        0,
        &format!(
            "service create -q --name db {FAST} --mount source=data,target=/data demo/greeter:1"
        ),
    )
    .await;
    refused(
        "service update --canary 10 db",
        "this service writes to a volume",
    )
    .await;

    // A mount can be dropped while another service keeps the data.
    let other = "service create -d --name other --label peer.volume.shared=true \
                 --mount source=data,target=/data demo/greeter:1";
    cli.run(0, other).await;
    refused(
        "service update --canary 10 --mount-rm /data db",
        "the running revision writes to a volume",
    )
    .await;

    cli.try_run(0, "service abort db")
        .await
        .expect_error("db has no canary release in progress");
}
