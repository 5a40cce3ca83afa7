//! Tests of standby volumes with the built-in engine, which cannot have their copies. The lab tests
//! conversions and failovers on real engines.

use crate::support::cli::{CliHarness, PEER};
use serde_json::Value;

const KEPT_COPY: &str = "peer-standby.00000000000000ab.data";

#[tokio::test(flavor = "multi_thread")]
async fn label_is_refused_if_it_would_protect_nothing() {
    let cli = CliHarness::start(PEER, 2).await;

    let create = "service create -d --name db --label peer.standby=manual --mount \
                  src=data,dst=/data demo/greeter:1";
    let output = cli.try_run(0, create).await;
    output.expect_error("a standby needs a second node");

    for (of_service, of_volume, expected) in [
        (
            "deploy: {labels: {peer.standby: auto}}",
            "",
            "needs a second node",
        ),
        (
            "deploy: {labels: {peer.standby: on}}",
            "",
            "expected manual or auto",
        ),
        (
            "labels: {peer.standby: auto}",
            "",
            "no effect as a container label",
        ),
        (
            "",
            "labels: {peer.standby: auto}",
            "no effect as a volume label",
        ),
    ] {
        let service = format!("image: 'demo/greeter:1', volumes: ['db:/db'], {of_service}");
        let file = format!("services:\n  db: {{{service}}}\nvolumes:\n  db: {{{of_volume}}}\n");
        cli.write_file("compose.yaml", &file);

        for command in ["deploy shop", "stack deploy -c compose.yaml shop"] {
            cli.try_run(0, command).await.expect_error(expected);
        }
    }

    assert_eq!(cli.run(0, "service ls -q").await, "");
    cli.demo.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn kept_copy_is_listed_with_its_volume() {
    let cli = CliHarness::start(PEER, 2).await;
    let create = "service create --name db --constraint node.hostname==node1 --mount \
                  src=data,dst=/data demo/greeter:1";
    cli.run(0, create).await;
    let engine = cli.demo.engine.on_host("node2");
    engine.set_volume(KEPT_COPY, b"last writes");

    let list = "volume ls --format {{.Name}}|{{.Standby}}|{{.OtherCopies}}";
    assert_eq!(cli.run(0, list).await, "data||node2 (kept)\n");

    let volumes: Value = serde_json::from_str(&cli.run(0, "volume inspect data").await).unwrap();
    assert_eq!(volumes[0]["Standby"], Value::Null);
    assert_eq!(volumes[0]["Copies"][1]["DockerVolume"], KEPT_COPY);

    let output = cli.try_run(0, "volume failover data").await;
    output.expect_error("peer.standby");

    // No task can start on the kept copy, so it does not prevent a release.
    cli.run(0, "service rm db").await;
    cli.run(0, "node update --availability drain node1").await;
    cli.run(0, "volume release data").await;

    let plan = cli.run_failing(0, "volume rm data").await;
    assert!(plan.contains("volume data   node2"), "{plan}");
    cli.demo.shutdown().await;
}
