//! Snapshots of the text that users read: help pages and error messages.
//!
//! After an intended change, run the tests with `INSTA_UPDATE=always` and review the diff.

use peer_demo::DemoCluster;
use std::fmt::Write;
use std::path::Path;
use std::process::{Command, Stdio};

/// Compares `text` with the file `{name}.snap` in this directory.
fn assert_snapshot(name: &str, text: &str) {
    insta::with_settings!({ snapshot_path => ".", prepend_module_to_snapshot => false, omit_expression => true }, {
        insta::assert_snapshot!(name, text);
    });
}

/// Runs `peer` with the space-separated `args` and returns the command, its output and exit code.
fn transcript(dir: &Path, host: &str, args: &str) -> String {
    let output = Command::new(env!("CARGO_BIN_EXE_peer"))
        .args(args.split_whitespace())
        .env_clear()
        .env("HOME", dir)
        .env("PEER_HOST", host)
        .current_dir(dir)
        .stdin(Stdio::null())
        .output()
        .unwrap();
    let (stdout, stderr) = (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    format!("$ peer {args}\n{stdout}{stderr}[exit {}]\n\n", output.status.code().unwrap())
}

/// Returns one transcript for all `commands`, with the temporary paths replaced.
fn transcripts(dir: &Path, host: &str, commands: &[&str]) -> String {
    let text: String = commands.iter().map(|args| transcript(dir, host, args)).collect();
    text.replace(host, "[host]").replace(dir.to_str().unwrap(), "[dir]")
}

/// Appends the help of `command` and of all its subcommands to `out`.
fn collect_help(command: &str, out: &mut String) {
    let mut peer = Command::new(env!("CARGO_BIN_EXE_peer"));
    let output = peer.args(command.split_whitespace()).arg("--help").env_clear().output().unwrap();
    let help = String::from_utf8(output.stdout).unwrap();
    writeln!(out, "$ peer {command} --help\n{help}").unwrap();
    let listing = help.lines().skip_while(|line| *line != "Commands:").skip(1).take_while(|line| !line.is_empty());
    for name in listing.filter(|line| !line.starts_with("   ")).filter_map(|line| line.split_whitespace().next()) {
        if name != "help" {
            collect_help(format!("{command} {name}").trim(), out);
        }
    }
}

#[test]
fn help_matches_snapshot() {
    let mut help = String::new();
    collect_help("", &mut help);
    assert_snapshot("help", &help);
}

#[test]
fn errors_without_agent_match_snapshot() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("typo.yml"), "services:\n  web:\n    imag: nginx\n").unwrap();
    std::fs::write(dir.path().join("broken.yml"), "services:\n  web: [\n").unwrap();
    std::fs::write(dir.path().join("unset.yml"), "services:\n  web:\n    image: ${IMAGE:?set it}\n").unwrap();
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
        "stack deploy -c typo.yml app",
        "stack deploy -c broken.yml app",
        "stack deploy -c unset.yml app",
        "start --join 127.0.0.1 --data-dir data --engine demo",
        "start --join 127.0.0.1 --token nonsense --data-dir data --engine demo",
        "start --log-level loud",
        "demo --nodes 0",
    ];
    assert_snapshot("errors_without_agent", &transcripts(dir.path(), "unix:///nonexistent/peer.sock", &commands));
}

#[tokio::test(flavor = "multi_thread")]
async fn errors_from_agent_match_snapshot() {
    let demo = DemoCluster::start(1).await.unwrap();
    demo.wait_formed(1).await.unwrap();
    let (dir, host) = (tempfile::tempdir().unwrap(), format!("unix://{}", demo.socket(0).display()));
    std::fs::write(dir.path().join("password"), "secret").unwrap();
    std::fs::write(dir.path().join("empty"), "").unwrap();
    let commands = [
        "secret create password password",
        "secret create password password",
        "secret create empty empty",
        "secret create bad/name password",
        "secret rm missing",
        "config inspect missing",
        "service create -d -q --name web --replicas 0 --publish 18080:80 --secret password greeter:1",
        "service create -d --name web greeter:1",
        "service create -d --name other --publish 18080:80 greeter:1",
        "service create -d --name bad.name! greeter:1",
        "service create -d --name other Greeter:1",
        "service create -d --name other --constraint node.colour=red greeter:1",
        "service create -d --name other --constraint node.colour==red greeter:1",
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
        "stack rm missing",
        "stack rollback missing",
        "cert revoke missing",
    ];
    let text = tokio::task::block_in_place(|| transcripts(dir.path(), &host, &commands));
    insta::with_settings!({ filters => vec![(r"\b[0-9a-z]{25}\b", "[id]")] }, {
        assert_snapshot("errors_from_agent", &text);
    });
    demo.shutdown().await;
}
