//! Test that an agent opens the data directory of an earlier build.
//!
//! The private keys in the archive are test fixtures, and protect nothing.
//!
//! Replacing the archive gives up compatibility with existing data directories. The command is:
//!
//! ```console
//! $ cargo nextest run --workspace --test integration --run-ignored only regenerate_data_dir
//! ```

use crate::support::cli::{CliHarness, PEER};
use crate::support::wait_until;
use flate2::Compression;
use flate2::read::GzDecoder;
use flate2::write::GzEncoder;
use std::fs::{self, File};
use std::path::Path;

const ARCHIVE: &str = "data-dir.tar.gz";
const SECRET: &str = "content of the secret";
const CONFIG: &str = "content of the config";
const SUBNET: &str = "10.9.0.0/24";

#[tokio::test(flavor = "multi_thread")]
async fn agent_on_golden_data_dir_runs_its_service() {
    let mut cli = CliHarness::start(PEER, 1).await;
    cli.demo.stop(0).await;

    let data_dir = cli.demo.configs[0].data_dir.clone();
    fs::remove_dir_all(&data_dir).unwrap();
    let archive = File::open(peer_golden::path(ARCHIVE)).unwrap();
    tar::Archive::new(GzDecoder::new(archive))
        .unpack(&data_dir)
        .unwrap();
    cli.demo
        .restart(0)
        .await
        .expect("the agent must open the data directory of an earlier build");

    // A record that cannot be decoded does not prevent the start.
    assert_eq!(
        cli.demo
            .query(0, |core| core.inspect().store().unknown_count())
            .await,
        0
    );

    for (kind, name) in [("service", "web"), ("secret", "token"), ("config", "motd")] {
        assert_eq!(
            cli.run(0, &format!("{kind} ls --format {{{{.Name}}}}"))
                .await
                .trim(),
            name
        );
    }
    assert!(cli.run(0, "network inspect back").await.contains(SUBNET));
    assert!(
        cli.run(0, "service inspect web")
            .await
            .contains("NAME=value")
    );

    // The engine starts empty, so the agent must decrypt the secret and create a new container.
    wait_for_containers(&cli, 1).await;
    // A write needs a leader, which needs the stored lease state.
    cli.run(0, "service scale -d web=2").await;
    wait_for_containers(&cli, 2).await;
    cli.demo.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "replaces the golden data directory"]
async fn regenerate_data_dir() {
    let mut cli = CliHarness::start(PEER, 1).await;
    cli.write_file("token", SECRET);
    cli.write_file("motd", CONFIG);

    cli.run(0, "secret create token token").await;
    cli.run(0, "config create motd motd").await;
    cli.run(0, &format!("network create --subnet {SUBNET} back"))
        .await;
    let flags = "--secret token --config motd --network back -e NAME=value --restart-delay 10ms";
    cli.run(
        0,
        &format!("service create -d --name web {flags} demo/greeter:1"),
    )
    .await;
    cli.demo.wait_for_running("web", 1).await;

    cli.demo.stop(0).await;
    fs::write(
        peer_golden::path(ARCHIVE),
        pack(&cli.demo.configs[0].data_dir),
    )
    .unwrap();
}

/// Waits until `count` live tasks have a container with the secret and the config.
async fn wait_for_containers(cli: &CliHarness, count: usize) {
    wait_until(
        &format!("{count} containers with the secret and the config"),
        async || {
            let tasks = cli.demo.query(0, |core| core.query().tasks()).await;
            let has_file = |task, target, content: &str| {
                cli.demo.engine.file(task, target) == Some(content.into())
            };
            let has_files = |task| {
                has_file(task, "/run/secrets/token", SECRET) && has_file(task, "/motd", CONFIG)
            };
            let found = tasks
                .iter()
                .filter(|view| view.task.desired.is_live() && has_files(view.task.id))
                .count();
            if found == count {
                Ok(())
            } else {
                Err(format!("{tasks:#?}"))
            }
        },
    )
    .await;
}

/// Returns a compressed archive of the regular files in `dir`, without their owners and times.
fn pack(dir: &Path) -> Vec<u8> {
    let mut paths: Vec<_> = fs::read_dir(dir)
        .unwrap()
        .map(|entry| entry.unwrap().path())
        .collect();
    paths.sort();

    let mut archive = tar::Builder::new(GzEncoder::new(Vec::new(), Compression::best()));
    for path in paths.iter().filter(|path| path.is_file()) {
        let content = fs::read(path).unwrap();
        let mut header = tar::Header::new_gnu();
        header.set_size(content.len() as u64);
        header.set_mode(0o600);
        archive
            .append_data(&mut header, path.file_name().unwrap(), content.as_slice())
            .unwrap();
    }
    archive.into_inner().unwrap().finish().unwrap()
}
