//! Tests of `peer volume rm`, `peer stack rm --volumes` and the expiry of a preview's volumes, with
//! the built-in engine.

use crate::support::cli::{CliHarness, PEER};
use crate::support::wait_until;
use peer_engine::DemoEngine;

const COMPOSE_FILE: &str = r#"
services:
  db:
    image: demo/greeter:1
    volumes: ["db:/db", "/scratch", "outside:/outside"]
    deploy:
      placement:
        constraints: ["node.hostname==node2"]
      update_config:
        monitor: 100ms
volumes:
  db:
  outside:
    external: true
"#;

fn engine(cli: &CliHarness, host: &str) -> DemoEngine {
    cli.demo.engine.on_host(host)
}

fn has_volume(cli: &CliHarness, host: &str, volume: &str) -> bool {
    engine(cli, host).volume(volume).is_some()
}

async fn start_with_file() -> CliHarness {
    let cli = CliHarness::start(PEER, 3).await;
    cli.write_file("compose.yaml", COMPOSE_FILE);
    engine(&cli, "node2").set_volume("outside", b"rows");
    cli
}

#[tokio::test(flavor = "multi_thread")]
async fn volume_rm_deletes_every_copy_once_its_node_returns() {
    let mut cli = CliHarness::start(PEER, 3).await;
    let create = "service create -d --name db --constraint node.hostname==node2 --mount \
                  src=data,dst=/data demo/greeter:1";
    cli.run(0, create).await;
    cli.demo.wait_for_running("db", 1).await;
    engine(&cli, "node3").set_volume("data", b"outdated");

    let output = cli.try_run(0, "volume rm --yes data").await;
    output.expect_error("service db mounts volume data");
    let output = cli.try_run(0, "volume rm --yes typo").await;
    output.expect_error("no such volume: typo");

    cli.run(0, "service rm db").await;
    let error = cli.run_failing(0, "volume rm data").await;
    for expected in ["volume data   node2", "volume data   node3", "add --yes"] {
        assert!(error.contains(expected), "{error}");
    }
    assert!(has_volume(&cli, "node2", "data"));

    cli.demo.stop(2).await;
    let output = cli.try_run(0, "volume rm --yes data").await;
    output.expect_error("the deletion has not ended on node3 (the node is down)");
    assert!(!has_volume(&cli, "node2", "data"));

    let output = cli.try_run(0, create).await;
    output.expect_error("volume data is still being deleted on node3");

    cli.demo.restart(2).await.unwrap();
    wait_until("the deletion has ended", async || {
        cli.demo.get(0, "/peer/deletions").await == serde_json::json!([])
    })
    .await;
    assert!(!has_volume(&cli, "node3", "data"));

    cli.run(0, create).await;
    cli.demo.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn stack_rm_with_volumes_has_deleted_them_when_it_returns() {
    let cli = start_with_file().await;

    for is_removed_first in [false, true] {
        cli.run(0, "stack deploy --detach=false -c compose.yaml shop")
            .await;
        let volumes = ["shop_db", "shop_db.anonymous.scratch"];
        if is_removed_first {
            cli.run(0, "stack rm shop").await;
        }

        cli.try_run(0, "stack rm --volumes shop")
            .await
            .expect_error("add --yes");
        assert!(volumes.iter().all(|name| has_volume(&cli, "node2", name)));

        cli.run(0, "stack rm --volumes --yes shop").await;
        assert!(!volumes.iter().any(|name| has_volume(&cli, "node2", name)));
        assert!(has_volume(&cli, "node2", "outside"));
        assert!(!cli.run(0, "volume ls").await.contains("shop_db"));
    }
    cli.demo.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn expired_preview_loses_its_volumes_without_a_client() {
    let cli = start_with_file().await;
    cli.run(0, "deploy --ttl 5s pr-42").await;

    wait_until("the volume is deleted", async || {
        !has_volume(&cli, "node2", "pr-42_db")
    })
    .await;
    assert!(has_volume(&cli, "node2", "outside"));
    cli.demo.shutdown().await;
}
