//! Tests of `peer volume` with the built-in engine, whose volumes are tar archives in memory.
//!
//! The lab test covers ownership, modes and links on real engines.

use crate::support::cli::{CliCommand, CliHarness, PEER};
use crate::support::{http, wait_until};
use peer_engine::DemoEngine;
use peer_model::problem::{ConditionKind, Severity};
use serde_json::Value;
use std::process::Stdio;
use tokio::process::Child;

/// Builds an archive that is larger than a frame, and than the buffers of a connection.
fn archive(content: u8) -> Vec<u8> {
    let data = vec![content; 3 << 20];
    let mut header = tar::Header::new_gnu();
    header.set_size(data.len() as u64);
    let mut builder = tar::Builder::new(Vec::new());
    builder
        .append_data(&mut header, "rows", data.as_slice())
        .unwrap();
    builder.into_inner().unwrap()
}

fn engine(cli: &CliHarness, node: usize) -> DemoEngine {
    cli.demo.engine.on_host(&format!("node{}", node + 1))
}

fn has_archive(cli: &CliHarness, node: usize, volume: &str, content: u8) -> bool {
    engine(cli, node).volume(volume) == Some(archive(content))
}

/// Starts the service `db` on node2, with `archive(1)` in each of its volumes.
async fn start_with_db(nodes: usize, volumes: &[&str]) -> CliHarness {
    let cli = CliHarness::start(PEER, nodes).await;
    let mounts: String = volumes
        .iter()
        .map(|name| format!(" --mount src={name},dst=/{name}"))
        .collect();
    cli.run(
        0,
        &format!(
            "service create -d --name db --constraint node.hostname==node2{mounts} demo/greeter:1"
        ),
    )
    .await;
    wait_for_db(&cli, 0, "node2").await;

    cli.run(
        0,
        "service update -d --constraint-rm node.hostname==node2 db",
    )
    .await;
    for node in 0..nodes {
        cli.wait_for_output(node, "service inspect db", |text| {
            text.contains("PreviousSpec")
        })
        .await;
        wait_for_db(&cli, node, "node2").await;
    }

    for name in volumes {
        engine(&cli, 1).set_volume(name, &archive(1));
    }
    cli
}

/// Waits until `node` reports that `data` is bound to `host`, and mounted there and nowhere else.
async fn wait_for_db(cli: &CliHarness, node: usize, host: &str) {
    cli.wait_for_output(node, "volume inspect data", |text| {
        let volume = &serde_json::from_str::<Value>(text).unwrap()[0];
        let in_use = volume["Copies"]
            .as_array()
            .unwrap()
            .iter()
            .filter(|copy| copy["InUse"] == true);
        volume["State"] == "bound"
            && volume["Hostname"] == host
            && in_use.map(|copy| &copy["Hostname"]).eq([host])
    })
    .await;
}

/// Starts a move to node3 through node1, and returns when it has copied half of the volume.
async fn start_paused_move(cli: &CliHarness) -> Child {
    cli.demo.engine.set_volume_reads_paused(true);
    let moving = cli
        .command(0, "volume move data node3")
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    cli.wait_for_output(0, "volume ls", |text| {
        text.contains("Held (being moved)") && text.contains("node3 (incomplete)")
    })
    .await;
    moving
}

/// Checks that an interrupted move has left the original in use, and that it can be repeated.
async fn assert_move_can_be_repeated(cli: &CliHarness) {
    cli.demo.engine.set_volume_reads_paused(false);
    wait_for_db(cli, 0, "node2").await;
    assert!(has_archive(cli, 1, "data", 1));

    let is_ready = |text: &str| text.matches(" Ready ").count() == 3;
    cli.wait_for_output(0, "node ls", is_ready).await;
    engine(cli, 1).set_volume("data", &archive(2));
    cli.run(0, "volume move data node3").await;
    wait_for_db(cli, 0, "node3").await;
    assert!(has_archive(cli, 2, "data", 2));
}

#[tokio::test(flavor = "multi_thread")]
async fn move_copies_all_volumes_of_task_and_overwrites_only_on_request() {
    let cli = start_with_db(3, &["data", "wal"]).await;

    let output = cli.try_run(0, "volume move data node3").await;
    let reason = "for the whole copy, because on node2, the built-in engine has no files";
    assert!(output.stderr.contains(reason), "{output:?}");
    assert!(
        output.stderr.contains("wal: copied 3.001MiB to node3"),
        "{output:?}"
    );
    assert_eq!(output.expect_success(), "data\n");
    wait_for_db(&cli, 2, "node3").await;
    assert!(
        has_archive(&cli, 2, "data", 1)
            && has_archive(&cli, 2, "wal", 1)
            && has_archive(&cli, 1, "data", 1)
    );

    let list = cli.run(0, "volume ls").await;
    let rows: Vec<String> = list
        .lines()
        .skip(1)
        .map(|line| Vec::from_iter(line.split_whitespace()).join(" "))
        .collect();
    assert_eq!(
        rows,
        ["data node3 Bound db node2", "wal node3 Bound db node2"]
    );
    cli.run(0, "volume move data node3").await;

    // Data of unknown origin blocks a move. The copy that the first move has left does not.
    engine(&cli, 2).set_volume("data", &archive(2));
    engine(&cli, 0).set_volume("data", &archive(3));
    cli.try_run(2, "volume move data node1")
        .await
        .expect_error("node1 already has data in volume data");
    assert!(has_archive(&cli, 0, "data", 3));
    cli.run(2, "volume move --replace data node1").await;
    wait_for_db(&cli, 0, "node1").await;
    cli.run(2, "volume move data node2").await;
    wait_for_db(&cli, 0, "node2").await;
    assert!(has_archive(&cli, 1, "data", 2));

    cli.run(
        0,
        "service update -d --constraint-add node.hostname!=node1 db",
    )
    .await;

    cli.try_run(0, "volume move data node1")
        .await
        .expect_error("node1 cannot run the tasks of volume data");
    cli.try_run(0, "volume move data node1")
        .await
        .expect_error("`peer deploy --detach`");
    cli.try_run(0, "volume move data node9")
        .await
        .expect_error("no such node: node9");
    cli.try_run(0, "volume move other node9")
        .await
        .expect_error("no such volume: other");

    for (args, expected) in [
        ("volume move --replace data", "a value is required"),
        ("volume release", "expected the name of a volume"),
        ("volume export", "expected the name of a volume"),
        ("volume import data - --node", "a value is required"),
    ] {
        cli.command(0, args)
            .arg("")
            .run()
            .await
            .expect_error(expected);
    }

    cli.try_run(0, "volume release data")
        .await
        .expect_error("is on node2, which is available");
    cli.run(0, "volume release --force data").await;
    cli.try_run(0, "volume inspect other")
        .await
        .expect_error("no such volume: other");
    cli.demo.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn doctor_names_sources_and_destinations_without_pre_copy() {
    let cli = start_with_db(3, &["data"]).await;

    let report = cli.try_run(0, "doctor --format json").await.stdout;
    let report: serde_json::Value = serde_json::from_str(&report).unwrap();

    let mut notes = report["Notes"].as_array().unwrap().iter();
    let note = notes.find(|note| note["Check"] == "volume-move").unwrap();
    assert_eq!(
        note["Nodes"],
        serde_json::json!(["node1", "node2", "node3"])
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn move_fails_and_resumes_task_when_destination_is_drained_during_copy() {
    let cli = start_with_db(3, &["data"]).await;
    let moving = start_paused_move(&cli).await;

    cli.run(0, "node update --availability drain node3").await;
    cli.demo.engine.set_volume_reads_paused(false);

    let output = moving.wait_with_output().await.unwrap();
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success(), "{errors}");
    assert!(errors.contains("node3 cannot run the tasks"), "{errors}");
    assert!(!errors.contains("--detach"), "{errors}");

    cli.run(0, "node update --availability active node3").await;
    assert_move_can_be_repeated(&cli).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn move_with_killed_client_resumes_task_and_removes_partial_copy() {
    let cli = start_with_db(3, &["data"]).await;
    start_paused_move(&cli).await.kill().await.unwrap();
    wait_until("the partial copy is removed", async || {
        engine(&cli, 2).volume("data").is_none()
    })
    .await;
    assert_move_can_be_repeated(&cli).await;
    cli.demo.shutdown().await;
}

async fn kill_agent_during_move(node: usize) {
    let mut cli = start_with_db(3, &["data"]).await;
    let moving = start_paused_move(&cli).await;

    cli.demo.kill(node).await;
    if node == 0 {
        // The task resumes although the coordinator stays down.
        wait_for_db(&cli, 1, "node2").await;
    }
    cli.demo.restart(node).await.unwrap();
    assert!(!moving.wait_with_output().await.unwrap().status.success());
    assert_move_can_be_repeated(&cli).await;
    cli.demo.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn move_with_killed_coordinator_can_be_repeated() {
    kill_agent_during_move(0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn move_with_killed_source_can_be_repeated() {
    kill_agent_during_move(1).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn move_with_killed_destination_can_be_repeated() {
    kill_agent_during_move(2).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn task_does_not_start_on_incomplete_copy_even_after_prune() {
    let cli = start_with_db(3, &["data"]).await;
    let _moving = start_paused_move(&cli).await;
    engine(&cli, 2).prune_copy_states();
    cli.run(
        0,
        "service create -d --name all --mode global --mount src=data,dst=/data,ro demo/greeter:1",
    )
    .await;
    cli.wait_for_output(0, "service ps --no-trunc all", |text| {
        text.contains("volume data on node3 is an incomplete copy")
    })
    .await;
    cli.demo.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn imported_volume_attracts_task_and_exports_same_archive() {
    let cli = CliHarness::start(PEER, 3).await;
    let path = |name: &str| cli.dir.path().join(name);
    std::fs::write(path("one.tar"), archive(1)).unwrap();
    cli.run(0, "volume import --node node3 data one.tar").await;

    cli.run(
        0,
        "service create -d --name db --mount src=data,dst=/data demo/greeter:1",
    )
    .await;
    wait_for_db(&cli, 0, "node3").await;

    let first_task = cli.demo.wait_for_running("db", 1).await[0].task.id;
    assert!(cli.run(0, "volume export --live data").await.as_bytes() == archive(1));
    assert_eq!(
        cli.demo.wait_for_running("db", 1).await[0].task.id,
        first_task
    );

    cli.run(0, "volume export -o out.tar data").await;
    assert!(std::fs::read(path("out.tar")).unwrap() == archive(1));
    assert_ne!(
        cli.demo.wait_for_running("db", 1).await[0].task.id,
        first_task
    );

    // Failed imports keep the data, and a failed export keeps the earlier file.
    cli.try_run(0, "volume import data one.tar")
        .await
        .expect_error("add --replace");
    std::fs::write(path("cut.tar"), &archive(2)[..(3 << 20) + 512]).unwrap();
    cli.try_run(0, "volume import --replace data cut.tar")
        .await
        .expect_error("the tar archive is incomplete");
    std::fs::write(path("image"), [vec![0; 3 << 20], vec![7]].concat()).unwrap();
    cli.try_run(0, "volume import --replace data image")
        .await
        .expect_error("other data follows the end marker");
    cli.try_run(0, "volume import ../data one.tar")
        .await
        .expect_error("volume name");
    wait_for_db(&cli, 0, "node3").await;

    // A file with a wrong start does not stop the task.
    let task = cli.demo.wait_for_running("db", 1).await[0].task.id;
    for (start, expected) in [
        ([7].as_slice(), "not an uncompressed tar archive"),
        (&[0; 1024], "other data follows the end marker"),
        (
            &[0x1f, 0x8b],
            "decompress it first: gzip -dc FILE | peer volume import --replace --node node3 data -",
        ),
    ] {
        std::fs::write(path("other"), [start, &vec![7; 3 << 20]].concat()).unwrap();
        cli.try_run(0, "volume import --replace data other")
            .await
            .expect_error(expected);
    }

    cli.try_run(0, "volume import --replace data .")
        .await
        .expect_error("is a directory");
    assert_eq!(cli.demo.wait_for_running("db", 1).await[0].task.id, task);
    assert!(has_archive(&cli, 2, "data", 1));

    engine(&cli, 2).set_volume("data", &archive(2)[..2 << 20]);
    cli.try_run(0, "volume export -o out.tar data")
        .await
        .expect_error("the tar archive is incomplete");
    assert!(
        std::fs::read(path("out.tar")).unwrap() == archive(1) && !path("out.tar.partial").exists()
    );

    std::fs::write(path("two.tar"), archive(2)).unwrap();
    let stdin = std::fs::File::open(path("two.tar")).unwrap();
    cli.command(2, "volume import --replace data -")
        .stdin(stdin)
        .run()
        .await
        .expect_success();
    wait_for_db(&cli, 0, "node3").await;
    assert!(
        has_archive(&cli, 2, "data", 2) && engine(&cli, 2).volume("peer-import.data").is_none()
    );
    cli.demo.shutdown().await;
}

/// Starts `db`, and kills the agent of node2 while an import replaces the data with `two.tar`.
async fn start_after_killed_import() -> CliHarness {
    let mut cli = start_with_db(3, &["data"]).await;
    std::fs::write(cli.dir.path().join("two.tar"), archive(2)).unwrap();

    cli.demo.engine.set_volume_reads_paused(true);
    let importing = cli
        .command(0, "volume import --replace data two.tar")
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    wait_until("the old volume is removed", async || {
        engine(&cli, 1)
            .volume("data")
            .is_none_or(|data| data.len() < 1 << 20)
    })
    .await;

    cli.demo.kill(1).await;
    // This is the state after a crash between removing the old volume and creating the new one.
    engine(&cli, 1).delete_volume("data");
    cli.demo.engine.set_volume_reads_paused(false);

    cli.demo.restart(1).await.unwrap();
    assert!(!importing.wait_with_output().await.unwrap().status.success());
    cli.wait_for_output(0, "service ps --no-trunc db", |text| {
        text.contains("on node2, the volume is an incomplete copy")
    })
    .await;
    cli
}

#[tokio::test(flavor = "multi_thread")]
async fn release_after_killed_import_starts_task_on_new_volume() {
    let cli = start_after_killed_import().await;
    cli.run(
        0,
        "service update -d --constraint-add node.hostname==node2 db",
    )
    .await;

    cli.run(0, "volume release data").await;

    wait_for_db(&cli, 0, "node2").await;
    cli.demo.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn task_does_not_start_without_volume_after_killed_import() {
    let cli = start_after_killed_import().await;

    std::fs::write(cli.dir.path().join("cut.tar"), &archive(2)[..1 << 20]).unwrap();
    cli.try_run(0, "volume import --replace data cut.tar")
        .await
        .expect_error("the tar archive is incomplete");
    cli.try_run(0, "volume move data node3")
        .await
        .expect_error("is an incomplete copy");
    assert_eq!(engine(&cli, 1).volume("data"), None);

    cli.run(0, "volume import --replace data two.tar").await;
    wait_for_db(&cli, 0, "node2").await;
    assert!(has_archive(&cli, 1, "data", 2));
    cli.demo.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn old_copy_is_used_only_on_request_after_volume_node_is_lost() {
    let mut cli = start_with_db(3, &["data", "wal"]).await;
    engine(&cli, 2).set_volume("data", &archive(2));
    cli.try_run(0, "volume move data node3")
        .await
        .expect_error("`peer volume move --no-copy data node3`");

    cli.demo.kill(1).await;
    cli.wait_for_output(0, "status --format json", |text| {
        text.contains("on node2, which is unavailable")
    })
    .await;

    cli.try_run(0, "volume release data")
        .await
        .expect_error("volume data also exists on node3");
    cli.try_run(0, "volume move --no-copy data node3")
        .await
        .expect_error("node3 has no complete copy of volume wal");

    let removal = cli.try_run(0, "node rm --force node2").await;
    assert!(
        removal.success()
            && removal
                .stderr
                .contains("volume wal is on node2, which was removed"),
        "{removal:?}"
    );

    cli.try_run(0, "volume move data node1")
        .await
        .expect_error("which was removed from the cluster");

    engine(&cli, 2).set_volume("wal", &archive(3));
    cli.run(0, "volume move --no-copy data node3").await;
    wait_for_db(&cli, 0, "node3").await;
    assert!(has_archive(&cli, 2, "data", 2) && has_archive(&cli, 2, "wal", 3));
    assert!(
        !cli.run(0, "status --format json")
            .await
            .contains("volume-unavailable")
    );
    cli.demo.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn backup_can_be_restored_elsewhere_while_volume_node_is_down() {
    let mut cli = start_with_db(3, &["data"]).await;
    cli.run(0, "volume export -o backup.tar data").await;
    wait_for_db(&cli, 0, "node2").await;

    cli.demo.kill(1).await;
    cli.wait_for_output(0, "volume ls", |text| text.contains("Unavailable"))
        .await;

    let link = cli.run(0, "dashboard").await;
    let addr: std::net::SocketAddr = link.split('/').nth(2).unwrap().parse().unwrap();
    let metrics = http::get("/metrics").send(addr).await.body;
    assert!(
        metrics.contains("peer_volume_unavailable{volume=\"data\",node=\"node2\"} 1\n"),
        "{metrics}"
    );

    let status = cli.try_run(0, "status").await.text();
    let restore = "restore a backup with `peer volume restore data` or `peer volume import";
    assert_eq!(status.matches(restore).count(), 2, "{status}");

    cli.try_run(0, "volume move data node3")
        .await
        .expect_error("node2");
    cli.try_run(0, "volume import --replace data backup.tar")
        .await
        .expect_error("with --node NODE");

    cli.run(0, "volume import --replace --node node3 data backup.tar")
        .await;
    wait_for_db(&cli, 0, "node3").await;
    assert!(has_archive(&cli, 2, "data", 1));
    cli.demo.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn drain_names_bound_volume_and_release_starts_task_empty() {
    let cli = start_with_db(2, &["data"]).await;
    let drain = cli
        .try_run(0, "node update --availability drain --force node2")
        .await;
    assert!(
        drain.success()
            && drain
                .stderr
                .contains("volume data is bound to node2, so db cannot run"),
        "{drain:?}"
    );

    cli.wait_for_output(0, "service ps --no-trunc db", |text| {
        text.contains("peer volume move data")
    })
    .await;
    assert!(cli.try_run(0, "status").await.text().contains(
        "keeps running there; run `peer node update --availability drain --move-volumes node2`"
    ));

    // The export stops the task, which must then resume on the drained node.
    cli.run(0, "volume export -o data.tar data").await;
    wait_for_db(&cli, 0, "node2").await;

    let release = cli.try_run(0, "volume release data").await;
    let undo = "`peer volume move --no-copy data node2`";
    assert!(release.stderr.contains(undo), "{release:?}");
    assert_eq!(release.expect_success(), "data\n");
    wait_for_db(&cli, 0, "node1").await;
    assert!(has_archive(&cli, 1, "data", 1) && !has_archive(&cli, 0, "data", 1));

    cli.run(0, "node update --availability active node2").await;
    cli.run(0, "volume move --no-copy data node2").await;
    wait_for_db(&cli, 0, "node2").await;
    assert!(has_archive(&cli, 1, "data", 1));
    cli.demo.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn drain_with_move_volumes_moves_data_to_suitable_node() {
    let cli = start_with_db(3, &["data", "wal"]).await;
    cli.try_run(0, "node update --label-add a=b --move-volumes node2")
        .await
        .expect_error("requires --availability drain");

    cli.run(0, "node update --availability pause node1").await;
    engine(&cli, 2).set_volume("wal", &archive(2));
    let drain = "node update --availability drain --move-volumes node2";
    let error = cli.try_run(0, drain).await.expect_failure();
    assert!(
        error.contains("node2 was not drained")
            && error.contains("`peer volume move --replace wal node3`"),
        "{error}"
    );
    assert!(!cli.run(0, "node ls").await.contains("Drain") && has_archive(&cli, 2, "wal", 2));

    cli.run(0, "node update --availability active node1").await;
    cli.run(0, drain).await;
    wait_for_db(&cli, 0, "node1").await;
    assert!(has_archive(&cli, 0, "data", 1) && has_archive(&cli, 0, "wal", 1));
    assert!(cli.run(0, "node ls").await.contains("Drain"));
    cli.demo.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn drains_move_volume_away_and_back() {
    let cli = start_with_db(2, &["data"]).await;
    cli.try_run(0, "node update --availability drain --wait node2")
        .await
        .expect_error("--move-volumes --wait node2");

    let drain = "node update --availability drain --move-volumes --wait";
    cli.run(0, &format!("{drain} node2")).await;
    assert!(cli.run(0, "service ls").await.contains("1/1"));
    cli.run(0, "node update --availability active node2").await;

    engine(&cli, 0).set_volume("data", &archive(2));
    cli.run(0, &format!("{drain} node1")).await;
    wait_for_db(&cli, 0, "node2").await;
    assert!(has_archive(&cli, 1, "data", 2));
    cli.demo.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn move_does_not_overwrite_copy_whose_data_was_released() {
    let cli = start_with_db(3, &["data"]).await;
    cli.run(0, "volume move data node1").await;
    wait_for_db(&cli, 0, "node1").await;

    // The service starts again without its data, which the copy on node2 still has.
    cli.run(0, "node update --availability pause node2").await;
    cli.run(0, "node update --availability drain --force node1")
        .await;
    cli.run(0, "volume release --force data").await;
    wait_for_db(&cli, 0, "node3").await;
    cli.run(0, "node update --availability active node2").await;

    cli.try_run(0, "volume move data node2")
        .await
        .expect_error("node2 already has data in volume data");
    assert!(has_archive(&cli, 1, "data", 1));
    cli.demo.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn copy_is_refused_while_job_without_restarts_is_running() {
    let cli = CliHarness::start(PEER, 1).await;
    let create = "service create -d --name once --mode replicated-job --restart-condition none";
    cli.run(
        0,
        &format!("{create} --no-resolve-image --mount src=data,dst=/data demo/greeter:1"),
    )
    .await;
    cli.wait_for_output(0, "service ps once", |text| text.contains("Running"))
        .await;

    for command in [
        "volume export -o out.tar data",
        "node update --availability drain --move-volumes node1",
    ] {
        cli.try_run(0, command)
            .await
            .expect_error("job once is running on volume data");
    }

    assert_eq!(cli.run(0, "service ps -q once").await.lines().count(), 1);
    cli.demo.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn changed_volume_options_fail_deploy_and_name_node_and_volume() {
    let cli = CliHarness::start(PEER, 2).await;
    let deploy = async |options: &str| {
        let service = "db: {image: 'demo/greeter:1', volumes: ['data:/data'], deploy: {placement: \
                       {constraints: [node.hostname==node2]}, update_config: {monitor: 100ms}}}";
        let volume = format!("data: {{driver_opts: {{type: none, {options}}}}}");
        cli.write_file(
            "stack.yml",
            &format!("services: {{{service}}}\nvolumes: {{{volume}}}\n"),
        );
        cli.try_run(0, "stack deploy --resolve-image never -c stack.yml st")
            .await
    };

    deploy("o: bind, device: /srv/old").await.expect_success();
    deploy("o: bind, device: /srv/new")
        .await
        .expect_error("its new options lead to other files");

    let output = deploy("o: rbind, device: /srv/old").await;
    let expected = "volume st_data already exists on node2 with other options (o)";
    assert!(
        !output.success() && output.text().contains(expected),
        "{output:?}"
    );
    cli.demo.shutdown().await;
}

/// Scales `db` to zero, and waits until no container uses its volume on node2.
async fn stop_db(cli: &CliHarness) {
    cli.run(0, "service scale -d db=0").await;
    cli.wait_for_output(0, "volume inspect data", |text| {
        !text.contains("\"InUse\": true")
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn removed_volume_is_reported_and_task_waits_for_release() {
    let mut cli = start_with_db(2, &["data"]).await;
    stop_db(&cli).await;

    // The node must remember the volume across a restart.
    cli.demo.stop(1).await;
    engine(&cli, 1).delete_volume("data");
    cli.demo.restart(1).await.unwrap();
    cli.wait_for_output(0, "volume ls", |text| text.contains("Missing"))
        .await;
    wait_until("the status names the volume", async || {
        let status = cli.try_run(0, "status").await.text();
        status.contains("volume data: on node2, the data is missing")
    })
    .await;

    let link = cli.run(0, "dashboard").await;
    let addr: std::net::SocketAddr = link.split('/').nth(2).unwrap().parse().unwrap();
    wait_until("the metric reports the volume", async || {
        let metrics = http::get("/metrics").send(addr).await.body;
        metrics.contains("peer_volume_unavailable{volume=\"data\",node=\"node2\"} 1\n")
    })
    .await;

    cli.run(0, "service scale -d db=1").await;
    cli.wait_for_output(0, "service ps --no-trunc db", |text| {
        text.contains("`peer volume release data`") && text.contains("--no-copy data")
    })
    .await;
    cli.try_run(0, "volume move data node1")
        .await
        .expect_error("the data is missing");
    assert_eq!(engine(&cli, 1).volume("data"), None);

    cli.run(0, "volume release data").await;
    cli.demo.wait_for_running("db", 1).await;
    cli.wait_for_output(0, "volume ls", |text| text.contains("Bound"))
        .await;
    cli.demo.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn removed_volume_is_reported_although_node_has_lost_its_ledger() {
    let mut cli = start_with_db(2, &["data"]).await;
    stop_db(&cli).await;

    cli.demo.stop(1).await;
    std::fs::remove_file(cli.demo.dir().join("node2/volumes.json")).unwrap();
    engine(&cli, 1).delete_volume("data");
    cli.demo.restart(1).await.unwrap();

    cli.wait_for_output(0, "volume ls", |text| text.contains("Missing"))
        .await;
    cli.demo.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn recreated_volume_is_used_only_on_request() {
    let cli = start_with_db(2, &["data"]).await;
    stop_db(&cli).await;

    // The task is created before a regular check can notice the change.
    engine(&cli, 1).delete_volume("data");
    engine(&cli, 1).set_volume("data", &archive(2));
    cli.run(0, "service scale -d db=1").await;
    let advice = "`peer volume move --no-copy data node2`";
    cli.wait_for_output(0, "service ps --no-trunc db", |text| text.contains(advice))
        .await;
    assert!(!cli.run(0, "volume inspect data").await.contains("true"));
    cli.try_run(0, "volume export -o out.tar data")
        .await
        .expect_error(advice);
    cli.try_run(0, "volume export --live -o out.tar data")
        .await
        .expect_error(advice);

    cli.run(0, "volume move --no-copy data node2").await;
    wait_for_db(&cli, 0, "node2").await;
    assert!(has_archive(&cli, 1, "data", 2));
    cli.demo.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn transfer_without_space_stops_no_task_and_leaves_no_copy() {
    let cli = start_with_db(3, &["data", "wal"]).await;
    let task = cli.demo.wait_for_running("db", 1).await[0].task.id;

    // Each volume fits alone.
    engine(&cli, 2).set_volume_disk(5 << 20);
    cli.try_run(0, "volume move data node3")
        .await
        .expect_error("node3 lacks disk space for volume wal");

    // A replacement needs space for a temporary copy.
    engine(&cli, 1).set_volume_disk(8 << 20);
    std::fs::write(cli.dir.path().join("two.tar"), archive(2)).unwrap();
    cli.try_run(0, "volume import --replace data two.tar")
        .await
        .expect_error("node2 lacks disk space for volume data");
    assert_eq!(cli.demo.wait_for_running("db", 1).await[0].task.id, task);
    assert_eq!(engine(&cli, 2).volume("data"), None);
    cli.demo.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn drain_moves_no_volume_unless_all_of_them_can_move() {
    let cli = start_with_db(3, &["data"]).await;
    let task = cli.demo.wait_for_running("db", 1).await[0].task.id;
    cli.run(
        0,
        "service create -d --name pinned --constraint node.hostname==node2 \
         --mount src=pinned,dst=/data demo/greeter:1",
    )
    .await;
    cli.demo.wait_for_running("pinned", 1).await;
    engine(&cli, 1).set_volume("pinned", &archive(2));

    let drain = "node update --availability drain --move-volumes node2";
    cli.try_run(0, drain)
        .await
        .expect_error("no other node can run the tasks of volume pinned");

    // node3 has space for one of the volumes, and node1 for none.
    cli.run(
        0,
        "service update -d --constraint-rm node.hostname==node2 pinned",
    )
    .await;
    engine(&cli, 0).set_volume_disk(1 << 20);
    engine(&cli, 2).set_volume_disk(5 << 20);
    cli.try_run(0, drain).await.expect_error("lacks disk space");
    assert_eq!(cli.demo.wait_for_running("db", 1).await[0].task.id, task);

    engine(&cli, 0).set_volume_disk(5 << 20);
    cli.try_run(0, &format!("{drain} --label-rm none"))
        .await
        .expect_error("has no such label");
    assert_eq!(cli.demo.wait_for_running("db", 1).await[0].task.id, task);

    cli.run(0, drain).await;
    let has_data = |node| has_archive(&cli, node, "data", 1);
    let has_pinned = |node| has_archive(&cli, node, "pinned", 2);
    assert!(has_data(0) && has_pinned(2) || has_data(2) && has_pinned(0));
    cli.demo.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn task_does_not_start_beside_writer_of_earlier_node() {
    let mut cli = CliHarness::start(PEER, 1).await;
    let create =
        "service create -d --name db --restart-delay 100ms --mount src=data,dst=/d demo/greeter:1";
    cli.run(0, create).await;
    let old_task = cli.demo.wait_for_running("db", 1).await[0].task.id;

    // Without its data directory, the machine founds a new cluster.
    cli.demo.kill(0).await;
    std::fs::remove_dir_all(cli.demo.dir().join("node1")).unwrap();
    cli.demo.restart(0).await.unwrap();
    cli.demo.node(0).wait_formed(1).await;

    cli.run(0, create).await;
    cli.wait_for_output(0, "service ps --no-trunc db", |text| {
        text.contains("an earlier node still writes to volume data")
    })
    .await;

    assert!(cli.demo.engine.kill(old_task));
    cli.demo.wait_for_running("db", 1).await;
    cli.demo.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn removed_volume_of_host_path_is_created_again() {
    let cli = CliHarness::start(PEER, 1).await;
    cli.run(
        0,
        "service create -d --name db --mount src=data,dst=/d,volume-opt=type=none,\
         volume-opt=o=bind,volume-opt=device=/srv demo/greeter:1",
    )
    .await;
    cli.demo.wait_for_running("db", 1).await;
    stop_db(&cli).await;

    engine(&cli, 0).delete_volume("data");
    assert!(!cli.run(0, "volume ls").await.contains("Missing"));
    cli.run(0, "service scale -d db=1").await;
    wait_for_db(&cli, 0, "node1").await;
    cli.demo.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn removed_volume_is_error_only_while_service_uses_it() {
    let cli = CliHarness::start(PEER, 1).await;
    let create = "service create -d --name db --mount src=data,dst=/d demo/greeter:1";
    cli.run(0, create).await;
    cli.demo.wait_for_running("db", 1).await;

    let has_severity = async |severity: Severity| {
        let conditions = cli.demo.query(0, |core| core.query().conditions()).await;
        conditions.iter().any(|condition| {
            condition.kind == ConditionKind::VolumeMissing && condition.severity == severity
        })
    };

    stop_db(&cli).await;
    cli.run(0, "service rm db").await;
    engine(&cli, 0).delete_volume("data");
    wait_until("the loss is a warning", async || {
        has_severity(Severity::Warning).await
    })
    .await;

    cli.run(0, create).await;
    wait_until("the loss is an error", async || {
        has_severity(Severity::Error).await
    })
    .await;
    cli.demo.shutdown().await;
}

/// Deploys a stack whose services run one program on the path `/srv/a`, each on its own node.
async fn deploy_pinned_pair(cli: &CliHarness, first: &str, second: &str) {
    let service = |host: &str| {
        format!(
            "{{image: 'demo/greeter:1', volumes: ['/srv/a:/data'], deploy: {{placement: \
             {{constraints: [node.hostname=={host}]}}}}}}"
        )
    };
    let services = format!("a: {}, b: {}", service(first), service(second));
    cli.write_file("stack.yml", &format!("services: {{{services}}}"));
    cli.run(0, "stack deploy -d --resolve-image never -c stack.yml st")
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn services_pinned_to_different_nodes_have_a_directory_each_but_no_volume() {
    let cli = CliHarness::start(PEER, 3).await;
    deploy_pinned_pair(&cli, "node1", "node2").await;
    cli.demo.wait_for_running("st_a", 1).await;
    cli.demo.wait_for_running("st_b", 1).await;

    // A writer in no stack is accepted too.
    let create = "service create -d --name third --constraint node.hostname==node3 \
                  --mount type=bind,src=/srv/a,dst=/data demo/greeter:1";
    cli.run(0, create).await;
    let task = cli.demo.wait_for_running("third", 1).await[0].task.id;
    cli.try_run(
        0,
        "service update -d --constraint-rm node.hostname==node3 third",
    )
    .await
    .expect_error("/srv/a has the data of stack st");

    // The other services do not affect it, and they may swap their nodes.
    cli.run(0, "stack rm st").await;
    deploy_pinned_pair(&cli, "node2", "node1").await;
    cli.demo.wait_for_running("st_a", 1).await;
    cli.demo.wait_for_running("st_b", 1).await;
    assert_eq!(cli.demo.wait_for_running("third", 1).await[0].task.id, task);

    // A volume's name means the same data on every node.
    let add_volume = "service update -d --mount-add src=data,dst=/other";
    cli.run(0, &format!("{add_volume} st_a")).await;
    cli.try_run(0, &format!("{add_volume} st_b"))
        .await
        .expect_error("each would see other data");
    cli.demo.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn service_that_shared_a_volume_waits_for_it_when_pinned_elsewhere() {
    let cli = CliHarness::start(PEER, 2).await;
    for name in ["app", "worker"] {
        let create = format!(
            "service create -d --name {name} --constraint node.hostname==node1 \
             --label peer.volume.shared=true --mount src=data,dst=/{name} demo/greeter:1"
        );
        cli.run(0, &create).await;
        cli.demo.wait_for_running(name, 1).await;
    }

    cli.run(
        0,
        "service update -d --constraint-rm node.hostname==node1 \
         --constraint-add node.hostname==node2 worker",
    )
    .await;
    cli.wait_for_output(0, "service ps --no-trunc worker", |text| {
        text.contains("peer volume move data")
    })
    .await;

    // This write follows any change that the leader has planned for the binding.
    cli.run(0, "node update --label-add a=b node2").await;
    let volumes = cli.demo.query(0, |core| core.query().volumes()).await;
    assert!(volumes[0].binding.separate.is_empty());
    cli.demo.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn new_service_starts_on_the_only_node_that_has_its_volume() {
    let cli = CliHarness::start(PEER, 3).await;
    let port = crate::support::free_port();
    let create = |name: &str, options: &str| {
        format!("service create -d --name {name} {options} demo/greeter:1")
    };

    // The scheduler would avoid the node that has a task.
    cli.run(
        0,
        &create(
            "other",
            &format!("--constraint node.hostname==node3 -p {port}:5000"),
        ),
    )
    .await;
    cli.wait_for_output(0, "service ls", |text| text.contains("1/1"))
        .await;
    engine(&cli, 2).set_volume("data", &archive(1));

    let refused = cli
        .try_run(
            0,
            &create("db", &format!("--mount src=data,dst=/d -p {port}:5000")),
        )
        .await;
    assert!(refused.stderr.contains("in use"), "{refused:?}");
    assert_eq!(cli.run(0, "volume ls -q").await, "");

    cli.run(0, &create("db", "--mount src=data,dst=/d")).await;
    wait_for_db(&cli, 0, "node3").await;
    assert!(has_archive(&cli, 2, "data", 1));
}

#[tokio::test(flavor = "multi_thread")]
async fn new_service_that_may_miss_its_data_waits_for_a_selection() {
    let mut cli = CliHarness::start(PEER, 3).await;
    let wait_for_selection = async |cli: &CliHarness, service: &str| {
        let args = format!("service ps --no-trunc {service}");
        cli.wait_for_output(0, &args, |text| text.contains("has no node yet"))
            .await;
    };

    engine(&cli, 0).set_volume("data", &archive(1));
    engine(&cli, 1).set_volume("data", &archive(2));
    let create = "service create -d --name db --mount src=data,dst=/d demo/greeter:1";
    cli.run(0, create).await;
    wait_for_selection(&cli, "db").await;
    cli.run(0, "volume move --no-copy data node2").await;
    wait_for_db(&cli, 0, "node2").await;

    cli.demo.kill(2).await;
    cli.wait_for_output(0, "node ls", |text| text.contains("Down"))
        .await;

    let create = "service create -d --name new --mount type=bind,src=/srv/a,dst=/d demo/greeter:1";
    cli.run(0, create).await;
    wait_for_selection(&cli, "new").await;
    cli.run(0, "volume release /srv/a").await;
    cli.demo.wait_for_running("new", 1).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn update_that_adds_a_mount_finds_its_data() {
    let cli = CliHarness::start(PEER, 3).await;
    let create = "service create -d --name db --constraint node.hostname==node1 demo/greeter:1";
    cli.run(0, create).await;
    cli.demo.wait_for_running("db", 1).await;
    engine(&cli, 2).set_volume("data", &archive(1));

    let update = "--constraint-rm node.hostname==node1 --mount-add src=data,dst=/d";
    cli.run(0, &format!("service update -d {update} db")).await;
    wait_for_db(&cli, 0, "node3").await;
}
