//! Tests of the `peer` CLI without a quorum: refusals, stale reads, `--queue` and `--request-id`.

use crate::support::cli::{CliHarness, PEER};
use peer_model::ids::CommandId;
use serde_json::Value;

/// Returns the object and the state of each request in the queue of `node`.
async fn queue(cli: &CliHarness, node: usize) -> Vec<String> {
    let listing = cli.run(node, "queue ls --format json").await;

    let mut requests = Vec::new();
    for line in listing.lines() {
        let request: Value = serde_json::from_str(line).unwrap();
        let field = |name: &str| request[name].as_str().unwrap().to_owned();
        requests.push(format!("{} {}", field("Object"), field("State")));
    }
    requests
}

#[tokio::test(flavor = "multi_thread")]
async fn queued_changes_survive_restart_and_apply_when_quorum_returns() {
    let mut cli = CliHarness::start(PEER, 2).await;
    cli.write_file("content", "text");
    cli.run(1, "--queue config create early content").await;

    // The founder is the only voter.
    cli.demo.kill(0).await;
    let refused = cli.try_run(1, "config create refused content").await;
    assert_eq!(refused.code, Some(1), "{}", refused.text());
    assert!(refused.stderr.contains("no quorum"), "{}", refused.text());

    for args in ["secret create key content", "config rm early"] {
        let output = cli.try_run(1, &format!("--queue {args}")).await;
        assert_eq!(output.code, Some(4), "{}", output.text());
    }
    let ids = cli.run(1, "queue ls -q").await;
    cli.run(1, &format!("queue rm {}", ids.lines().last().unwrap()))
        .await;

    let secrets = cli.try_run(1, "secret ls -q").await;
    assert_eq!(secrets.stdout, "");
    assert_eq!(secrets.stderr.matches("out of date").count(), 1);
    let status = cli.try_run(1, "status").await;
    assert!(status.stderr.contains("peer queue ls"), "{}", status.text());

    cli.demo.kill(1).await;
    cli.demo.restart(1).await.unwrap();
    assert_eq!(queue(&cli, 1).await, ["key waiting"]);

    cli.demo.restart(0).await.unwrap();
    cli.wait_for_output(1, "queue ls", |listing| listing.contains("applied"))
        .await;
    assert_eq!(cli.run(0, "secret ls --format {{.Name}}").await, "key\n");
    assert_eq!(cli.run(0, "config ls --format {{.Name}}").await, "early\n");
    cli.demo.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn command_repeated_with_request_id_gets_first_result() {
    let cli = CliHarness::start(PEER, 1).await;
    cli.write_file("content", "text");
    let id = CommandId::from_u128(7);
    let create = format!("--request-id {id}-0 config create motd content");

    let first = cli.run(0, &create).await;
    cli.run(0, "config rm motd").await;

    assert_eq!(cli.run(0, &create).await, first);
    assert_eq!(cli.run(0, "config ls -q").await, "");
    cli.demo.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn request_id_with_other_arguments_is_refused() {
    let cli = CliHarness::start(PEER, 1).await;
    cli.run(0, "service create -d --name web demo/greeter:1")
        .await;

    let cases = [
        ("service scale -d web=2", "service scale -d web=3"),
        (
            "service update -d --label-add a=1 web",
            "service update -d --label-add a=2 web",
        ),
    ];
    for (number, (command, other)) in (1..).zip(cases) {
        let flag = format!("--request-id {}-0", CommandId::from_u128(number));
        cli.run(0, &format!("{flag} {command}")).await;

        // The repetition reads a later version of the service.
        cli.run(0, &format!("{flag} {command}")).await;

        let refused = cli.try_run(0, &format!("{flag} {other}")).await;
        assert_eq!(refused.code, Some(1), "{}", refused.text());
        assert!(
            refused.stderr.contains("different request"),
            "{}",
            refused.text()
        );
    }
    cli.demo.shutdown().await;
}
