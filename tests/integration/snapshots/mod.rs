//! Snapshots of error messages.
//!
//! After an intended change, run the tests with `INSTA_UPDATE=always` and review the diff.

use crate::support::cli::{CliCommand, peer};
use crate::support::cluster::start_cluster;
use std::fmt::Write;
use std::path::Path;

/// Compares `text` with the file `{name}.snap` in this directory.
fn assert_snapshot(name: &str, text: &str) {
    insta::with_settings!({
        snapshot_path => ".",
        prepend_module_to_snapshot => false,
        omit_expression => true,
    }, {
        insta::assert_snapshot!(name, text);
    });
}

/// Runs `peer` with each of `commands`. Returns the commands with their output and exit code, with
/// the temporary paths replaced.
async fn transcript(dir: &Path, host: &str, commands: &[&str]) -> String {
    let mut text = String::new();
    for args in commands {
        let output = peer(dir)
            .words(args)
            .env_clear()
            .env("HOME", dir)
            .env("PEER_HOST", host)
            .run()
            .await;
        writeln!(
            text,
            "$ peer {args}\n{}[exit {}]\n",
            output.text(),
            output.code.unwrap()
        )
        .unwrap();
    }
    text.replace(host, "[host]")
        .replace(dir.to_str().unwrap(), "[dir]")
}

#[tokio::test]
async fn errors_without_agent_match_snapshot() {
    let dir = tempfile::tempdir().unwrap();

    let commands = [
        "status",
        "-H tcp://127.0.0.1:2375 status",
        "-H ftp://example status",
        "swarm init",
        "service create --replicas many nginx",
        "service create --update-delay 5 nginx",
        "service create --limit-memory lots nginx",
        "service create --limit-cpu all nginx",
        "service create --publish 99999:80 nginx",
        "service create --publish published=80 nginx",
        "service create --mount type=tape,target=/data nginx",
        "service create --mount source=data nginx",
        "service create --mode global --replicas 3 nginx",
        "service create --ulimit nofile nginx",
        "service create --env-file missing.env nginx",
        "service scale web",
        "service scale web=many",
        "stack deploy -c missing.yml app",
        "start --join 127.0.0.1 --data-dir data --engine demo",
        "start --join 127.0.0.1 --token nonsense --data-dir data --engine demo",
        "start --log-level loud",
        "demo --nodes 0",
    ];
    assert_snapshot(
        "errors_without_agent",
        &transcript(dir.path(), "unix:///nonexistent/peer.sock", &commands).await,
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn errors_from_agent_match_snapshot() {
    let demo = start_cluster(1).await;
    let dir = tempfile::tempdir().unwrap();
    let host = format!("unix://{}", demo.socket(0).display());
    std::fs::write(dir.path().join("password"), "secret").unwrap();
    std::fs::write(dir.path().join("empty"), "").unwrap();
    std::fs::write(
        dir.path().join("typo.yml"),
        "services:\n  web:\n    imag: nginx\n",
    )
    .unwrap();
    std::fs::write(dir.path().join("broken.yml"), "services:\n  web: [\n").unwrap();
    std::fs::write(
        dir.path().join("unset.yml"),
        "services:\n  web:\n    image: ${IMAGE:?set it}\n",
    )
    .unwrap();

    let commands = [
        "secret create password password",
        "secret create password password",
        "secret create empty empty",
        "secret create bad/name password",
        "secret rm missing",
        "config inspect missing",
        "service create -d -q --name web --replicas 0 --publish 18080:80 \
         --secret password greeter:1",
        "service create -d --name web greeter:1",
        "service create -d --name other --publish 18080:80 greeter:1",
        "service create -d --name bad.name! greeter:1",
        "service create -d --name other Greeter:1",
        "service create -d --name other --constraint node.colour=red greeter:1",
        "service create -d --name other --constraint node:colour==red greeter:1",
        "service create -d --name other --hostname {{.Missing}} greeter:1",
        "service create -d --name other --secret missing greeter:1",
        "service create -d --name other --network missing greeter:1",
        "service create -d --name other --mount type=bind,source=relative,target=/data greeter:1",
        "service create -d --name other --reserve-memory 2g --limit-memory 1g greeter:1",
        "service create -d --name other --update-max-failure-ratio 2 greeter:1",
        "service update -d --image greeter:2 missing",
        "service rollback -d web",
        "service rollback -d --to 9 web",
        "service logs missing",
        "service ls --filter colour=red",
        "service ls --format {{.Name",
        "service rm missing",
        "secret rm password",
        "node inspect missing",
        "node update --availability drain missing",
        "node rm missing",
        "stack deploy -c typo.yml app",
        "stack deploy -c broken.yml app",
        "stack deploy -c unset.yml app",
        "stack rm missing",
        "stack rollback missing",
        "cert revoke missing",
    ];

    let text = transcript(dir.path(), &host, &commands).await;
    insta::with_settings!({ filters => vec![(r"\b[0-9a-z]{25}\b", "[id]")] }, {
        assert_snapshot("errors_from_agent", &text);
    });
    demo.shutdown().await;
}
