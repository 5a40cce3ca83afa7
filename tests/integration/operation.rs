//! Tests of daily operation: the logs and the usage of a stack, crashes, and waiting for a drain.

use crate::support::cli::{CliCommand, CliHarness, PEER, RunningCommand};
use crate::support::{http, wait_until};
use serde_json::{Value, json};

const IN_SHOP: &str = "--label com.docker.stack.namespace=shop";

/// Creates a service that prints `text` once, on the node `host`.
async fn print_once(cli: &CliHarness, name: &str, labels: &str, host: &str, text: &str) {
    let create = format!(
        "service create --name {name} {labels} --mode replicated-job \
         --constraint node.hostname=={host} -e GREETING={text} demo/job:1"
    );
    cli.run(0, &create).await;
}

/// Returns the first word of each line's text that one of [`print_once`]'s services has printed.
fn printed(logs: &str) -> Vec<&str> {
    let texts = logs.lines().map(|line| line.split_once("| ").unwrap().1);
    let texts = texts.filter(|text| !text.starts_with("greeter: "));
    Vec::from_iter(texts.map(|text| text.split([' ', ',']).next().unwrap()))
}

async fn start_shop() -> CliHarness {
    let cli = CliHarness::start(PEER, 3).await;
    print_once(&cli, "shop_c", IN_SHOP, "node3", "first").await;
    print_once(&cli, "shop_b", IN_SHOP, "node1", "second").await;
    print_once(&cli, "shop_other", "", "node2", "foreign").await;
    print_once(&cli, "shop_a", IN_SHOP, "node2", "third").await;
    cli
}

#[tokio::test(flavor = "multi_thread")]
async fn stack_logs_are_merged_in_time_order_and_filtered() {
    let cli = start_shop().await;
    assert_eq!(
        printed(&cli.run(0, "stack logs shop").await),
        ["first", "second", "third"]
    );

    let stamped = cli.run(0, "stack logs -t --grep second shop").await;
    let time = stamped.split(' ').next().unwrap();
    for (options, expected) in [
        ("--grep (?i)FIRST|third".to_owned(), vec!["first", "third"]),
        ("--grep first --tail 1".to_owned(), vec!["first"]),
        ("--tail 1".to_owned(), vec![]),
        ("--until 1d".to_owned(), vec![]),
        (format!("--since {time}"), vec!["second", "third"]),
        (format!("--until {time}"), vec!["first"]),
    ] {
        let logs = cli.run(0, &format!("stack logs {options} shop")).await;
        assert_eq!(printed(&logs), expected, "{options}");
    }

    assert_eq!(cli.run(0, "service logs --grep second shop_a").await, "");
    let invalid = cli.try_run(0, "stack logs --grep ( shop").await;
    assert_eq!(invalid.code, Some(2));
    invalid.expect_error("unclosed group");
    cli.try_run(0, "stack logs sho").await.expect_error("sho");

    let mut following = RunningCommand::spawn(&mut cli.command(0, "stack logs -f --grep th shop"));
    following
        .wait_for_line("an old line", |line| line.contains("third"))
        .await;
    print_once(&cli, "shop_new", IN_SHOP, "node3", "fourth").await;
    following
        .wait_for_line("a line of a new service", |line| line.contains("fourth"))
        .await;
    cli.demo.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn stack_logs_name_an_unreachable_node_and_fail() {
    let mut cli = start_shop().await;
    cli.demo.kill(2).await;

    let output = cli.try_run(0, "stack logs shop").await;
    assert_eq!(printed(&output.stdout), ["second", "third"]);
    output.expect_error("node3");
    cli.demo.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn crash_outlasts_updates_and_a_restart_of_its_agent() {
    let mut cli = CliHarness::start(PEER, 2).await;
    let create = "service create -d --name web --constraint node.hostname==node2 \
                  --update-monitor 10ms demo/greeter:bad";
    cli.run(0, create).await;
    cli.wait_for_output(0, "service crashes web", |text| text.contains("node2"))
        .await;

    for round in 0..7 {
        let update = format!("service update --image demo/greeter:1 --env-add ROUND={round} web");
        cli.run(0, &update).await;
    }
    cli.wait_for_output(0, "service ps web", |text| !text.contains("greeter:bad"))
        .await;
    cli.demo.stop(1).await;
    cli.try_run(0, "service crashes web")
        .await
        .expect_error("node2");
    cli.demo.restart(1).await.unwrap();

    let list = cli
        .wait_for_output(0, "service crashes --format json web", |_| true)
        .await;
    let crash: Value = serde_json::from_str(list.lines().next().unwrap()).unwrap();
    let fields = [
        "Node",
        "Task",
        "Revision",
        "ExitCode",
        "OutOfMemory",
        "Lines",
    ];
    assert_eq!(
        json!(fields.map(|name| &crash[name])),
        json!([
            "node2",
            "web.1",
            1,
            1,
            false,
            ["greeter: this version is broken", "greeter: exits with 1"]
        ])
    );

    // The tasks that the updates have stopped are no crashes.
    assert!(!list.contains("greeter:1"), "{list}");
    cli.try_run(0, "service crashes other")
        .await
        .expect_error("no such service");
    cli.demo.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn stack_stats_and_metrics_sum_the_tasks_of_all_nodes() {
    let cli = CliHarness::start(PEER, 2).await;
    let limits = "--limit-memory 256M --limit-cpu 0.5";
    let create =
        format!("service create --name shop_web {IN_SHOP} --replicas 2 {limits} demo/greeter:1");
    cli.run(0, &create).await;

    let stats = wait_until("both nodes have measured", async || {
        let stats: Value =
            serde_json::from_str(&cli.run(0, "stack stats --format json shop").await).unwrap();
        let is_complete = stats["Tasks"] == 2 && stats["Memory"].as_u64() > Some(0);
        if is_complete {
            Ok(stats)
        } else {
            Err(stats.to_string())
        }
    })
    .await;
    assert_eq!(stats["MemoryLimit"], 512 << 20);
    assert_eq!(stats["MillicoreLimit"], 1_000);

    // Each node exports its own part.
    for node in 0..2 {
        let request = crate::support::http::get("/peer/metrics");
        let metrics = cli.demo.send(node, request).await.body;
        let line = metrics
            .lines()
            .find(|line| line.starts_with("peer_service_memory_limit_bytes{"));
        assert!(
            line.unwrap().ends_with(&format!(" {}", 256 << 20)),
            "{line:?}"
        );
    }
    cli.try_run(0, "stack stats other")
        .await
        .expect_error("other");
    cli.demo.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn drain_with_wait_checks_first_and_returns_when_tasks_have_moved() {
    let cli = CliHarness::start(PEER, 2).await;
    cli.run(0, "service create --name web --replicas 4 demo/greeter:1")
        .await;
    let create = "service create --name pinned --constraint node.hostname==node2 demo/greeter:1";
    cli.run(0, create).await;

    let drain = "node update --availability drain --wait node2";
    cli.try_run(0, drain)
        .await
        .expect_error("cannot finish\n  pinned: ");
    cli.try_run(0, "node update --availability drain node2")
        .await
        .expect_error("cannot finish\n  pinned: ");
    assert!(!cli.run(0, "node ls").await.contains("Drain"));

    // A job that may start again is stopped by a drain, and needs another node too.
    cli.run(0, "service rm pinned").await;
    let job = "service create -d --name job --mode replicated-job \
               --constraint node.hostname==node2 demo/greeter:1";
    cli.run(0, job).await;
    cli.wait_for_output(0, "service ps job", |text| text.contains("Running "))
        .await;
    cli.try_run(0, drain)
        .await
        .expect_error("cannot finish\n  job: ");

    cli.run(0, "service rm job").await;
    cli.run(0, drain).await;
    let list = "service ps -f desired-state=running --format {{.Node}}/{{.CurrentState}} web";
    let tasks = cli.command(0, list).run().await.expect_success();
    assert_eq!(tasks.matches("node1/Running").count(), 4, "{tasks}");

    assert!(cli.run(0, "service logs web.2").await.starts_with("web.2."));

    let last = "node update --availability drain --wait node1";
    cli.try_run(0, last)
        .await
        .expect_error("cannot finish\n  web: ");
    cli.demo.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn drain_is_refused_for_a_task_that_never_restarts() {
    let cli = CliHarness::start(PEER, 2).await;
    cli.run(0, "node update --availability pause node2").await;
    let create = "service create --name web --restart-condition none demo/greeter:1";
    cli.run(0, create).await;
    cli.run(0, "node update --availability active node2").await;

    for flags in ["", "--wait"] {
        let drain = format!("node update --availability drain {flags} node1");
        cli.try_run(0, &drain)
            .await
            .expect_error("--restart-condition on-failure web");
    }

    // Docker's client has no check of its own.
    let socket = cli.demo.socket(0);
    let mut node = http::get("/nodes/node1")
        .send(&socket)
        .await
        .expect_json(200);
    node["Spec"]["Availability"] = "drain".into();
    let path = format!("/nodes/node1/update?version={}", node["Version"]["Index"]);
    let refused = http::post(&path, &node["Spec"]).send(&socket).await;
    assert!(refused.body.contains("would stop web"), "{}", refused.body);

    assert!(!cli.run(0, "node ls").await.contains("Drain"));
    cli.run(0, "node update --availability drain --force node1")
        .await;
    cli.demo.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn drain_with_wait_fails_if_the_replacement_keeps_crashing() {
    let cli = CliHarness::start(PEER, 2).await;
    cli.run(0, "node update --availability pause node2").await;
    cli.run(
        0,
        "service create -d --name web --restart-delay 1s demo/greeter:bad",
    )
    .await;
    cli.wait_for_output(0, "service ps web", |text| text.contains("node1"))
        .await;
    cli.run(0, "node update --availability active node2").await;

    let drain = "node update --availability drain --wait --timeout 8s node1";
    cli.try_run(0, drain).await.expect_error("timed out");

    // The node is empty by now, and its task has left the history. The drain has still not succeeded.
    for _ in 0..=peer_model::limits::DEFAULT_TASK_HISTORY {
        cli.run(0, "service update -d --force web").await;
    }
    cli.wait_for_output(0, "service ps web", |text| !text.contains("node1"))
        .await;
    cli.try_run(0, drain).await.expect_error("web");
    cli.demo.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn drain_cannot_move_the_volumes_of_a_node_that_is_down() {
    let mut cli = CliHarness::start(PEER, 3).await;
    let create = "service create --name db --constraint node.hostname==node3 \
                  --mount type=volume,source=data,target=/data demo/greeter:1";
    cli.run(0, create).await;

    cli.demo.kill(2).await;
    cli.wait_for_output(0, "node ls", |text| text.contains("Down"))
        .await;

    let drain = "node update --availability drain --move-volumes node3";
    cli.try_run(0, drain).await.expect_error("it is down");
    cli.demo.shutdown().await;
}
