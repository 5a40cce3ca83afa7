//! Tests that run the `peer` binary as a child process. They cover behaviour that depends on the
//! process environment and so cannot be tested inside a shared test process.

use crate::support::agent_process::AgentProcess;
use crate::support::cli::{CliCommand, Output, peer, wait_for_output};
use rustix::process::{Pid, Signal, kill_process};
use std::path::Path;
use std::process::Stdio;

/// `PEER_HOST= peer status` must use the default socket.
#[tokio::test]
async fn empty_environment_variable_is_treated_as_unset() {
    let dir = tempfile::tempdir().unwrap();
    let code = async |host: &str| {
        peer(dir.path())
            .arg("status")
            .env("PEER_HOST", host)
            .run()
            .await
            .code
    };
    assert_eq!(
        code("tcp://10.0.0.1:2375").await,
        Some(2),
        "expected a usage error"
    );
    assert_ne!(code("").await, Some(2));
}

fn missing_socket_url(dir: &Path) -> String {
    format!("unix://{}", dir.join("nowhere.sock").display())
}

/// On a machine without Docker, `peer start` must not create a cluster that cannot run containers.
#[tokio::test]
async fn first_start_without_engine_fails_and_leaves_no_files() {
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path().join("deep/data");
    let engine = missing_socket_url(dir.path());
    let data = data.to_str().unwrap();

    for standby in ["--standby=false", "--standby"] {
        let args = [
            "start",
            standby,
            "--data-dir",
            data,
            "--socket",
            "s",
            "--engine",
            &engine,
            "--dashboard",
            "none",
        ];
        let Output {
            code, stderr: err, ..
        } = peer(dir.path()).args(args).run().await;
        assert_eq!(code, Some(1), "{err}");
        assert!(
            err.contains(&format!(
                "error: --engine {engine}: cannot connect to the Docker Engine"
            )),
            "{err}"
        );
        assert_eq!(
            std::fs::read_dir(dir.path()).unwrap().count(),
            0,
            "{standby}"
        );
    }

    let Output {
        code,
        stderr: demo_err,
        ..
    } = peer(dir.path())
        .args(["demo", "--engine", &engine])
        .run()
        .await;
    assert_eq!(code, Some(1));
    assert!(
        demo_err.contains(&format!(
            "error: --engine {engine}: cannot connect to the Docker Engine"
        )),
        "{demo_err}"
    );
}

#[tokio::test]
async fn failed_join_leaves_no_files() {
    let dir = tempfile::tempdir().unwrap();
    let token = format!("PEERTKN-2-{0}-{0}-{0}", "0".repeat(25));
    // The port was free a moment ago, so no agent listens on it.
    let host = std::net::UdpSocket::bind("127.0.0.1:0")
        .unwrap()
        .local_addr()
        .unwrap()
        .to_string();
    let start = [
        "start",
        "--data-dir",
        "data",
        "--socket",
        "s",
        "--engine",
        "demo",
        "--dashboard",
        "none",
        "--join",
    ];

    let Output {
        code, stderr: err, ..
    } = peer(dir.path())
        .args([&start[..], &[&host, "--token", &token]].concat())
        .run()
        .await;
    assert_eq!(code, Some(1), "{err}");

    let Output {
        code, stderr: err, ..
    } = peer(dir.path())
        .args([&start[..], &[&host, "--token", &token[..40]]].concat())
        .run()
        .await;
    assert_eq!(code, Some(2), "{err}");
    assert!(
        err.contains("error: --token: the token is truncated") && err.contains("hint: "),
        "{err}"
    );
    assert!(err.contains("peer token"), "{err}");

    assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);
}

#[tokio::test]
async fn errors_name_the_invalid_argument() {
    let dir = tempfile::tempdir().unwrap();
    let host = missing_socket_url(dir.path());
    for (args, code, expected) in [
        (
            &["--host", host.as_str(), "service", "ls"][..],
            1,
            format!("error: --host {host}: no agent found"),
        ),
        (
            &["-H", "tcp://x", "service", "ls"],
            2,
            "error: --host tcp://x: ".to_owned(),
        ),
        (
            &["start", "--data-dir", "/proc/x", "--engine", "demo"],
            1,
            "error: --data-dir: /proc/x".to_owned(),
        ),
        (
            &["demo", "--nodes", "x"],
            2,
            "expected an integer from 1 to 50".to_owned(),
        ),
        (
            &["demo", "--dashboard", "somewhere:x"],
            2,
            "error: --dashboard somewhere:x: ".to_owned(),
        ),
        (
            &["service", "create", "-p", "0:80", "x"],
            2,
            "expected a number from 1 to 65535".to_owned(),
        ),
        (
            &["stack", "deploy", "-c", "none.yml", "s"],
            1,
            "error: --compose-file none.yml: ".to_owned(),
        ),
        (
            &["service", "create", "--link", "db", "x"],
            2,
            "error: --link: ".to_owned(),
        ),
        (
            &["node", "update", "--role", "leader", "n"],
            2,
            "--role".to_owned(),
        ),
        (
            &["-H", "unix:///etc/passwd", "node", "ls"],
            1,
            "/etc/passwd is not a socket\nhint: ".to_owned(),
        ),
        (
            &["node", "update", "node1"],
            2,
            "hint: use one or more of --availability active|pause|drain, --label-add".to_owned(),
        ),
    ] {
        let Output {
            code: exit,
            stderr: err,
            ..
        } = peer(dir.path()).args(args).run().await;
        assert!(
            exit == Some(code) && err.contains(&expected),
            "{args:?}: {exit:?}: {err}"
        );
    }
}

/// Regression test: with `PEER_HOST` set, the output listed commands that are hidden from the help.
#[tokio::test]
async fn missing_command_prints_help_regardless_of_environment() {
    let dir = tempfile::tempdir().unwrap();
    let run_without_command = async |host: Option<&str>| {
        let output = peer(dir.path())
            .envs(host.map(|host| ("PEER_HOST", host)))
            .run()
            .await;
        assert_eq!(output.code, Some(2));
        output.stderr
    };

    let help = run_without_command(Some("unix:///a")).await;
    assert!(
        help.contains("Usage: peer ") && !help.contains("greeter"),
        "{help}"
    );
    assert_eq!(help, run_without_command(None).await);
}

/// This happens when a second demo or a tour starts while a demo is running.
#[tokio::test]
async fn demo_on_busy_port_names_the_flag() {
    let dir = tempfile::tempdir().unwrap();
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let port = listener.local_addr().unwrap().port().to_string();

    let Output {
        code, stderr: err, ..
    } = peer(dir.path())
        .args(["demo", "--tour", "--engine", "demo", "--port", &port])
        .run()
        .await;
    assert_eq!(code, Some(1), "{err}");
    assert!(
        err.contains(&format!("error: --port {port}: ")) && err.contains("hint: "),
        "{err}"
    );
    assert!(err.lines().last().unwrap().contains("--port 9100"), "{err}");
}

#[tokio::test]
async fn missing_file_error_describes_the_expected_file() {
    let dir = tempfile::tempdir().unwrap();
    for (args, error, hint) in [
        (
            &["secret", "create", "x", "none"][..],
            "error: cannot read none: ",
            "hint: specify the file that contains the content",
        ),
        (
            &["config", "update", "x", "none"],
            "error: cannot read none: ",
            "hint: specify the file that contains the content",
        ),
        (
            &["service", "create", "--env-file", "none", "x"],
            "error: --env-file none: ",
            "hint: expected a file with one KEY=VALUE",
        ),
    ] {
        let Output {
            code: exit,
            stderr: err,
            ..
        } = peer(dir.path()).args(args).run().await;
        assert!(
            exit == Some(1) && err.contains(error) && err.contains(hint),
            "{args:?}: {exit:?}: {err}"
        );
    }
}

/// The agent must keep managing its containers after `peer start | head -1` or after its terminal
/// is closed.
#[tokio::test]
async fn agent_keeps_running_when_stdout_and_stderr_are_closed() {
    let dir = tempfile::tempdir().unwrap();
    let mut command = AgentProcess::command(dir.path(), 1, "--dashboard none");
    let mut agent = AgentProcess::spawn(
        command.stdout(Stdio::piped()).stderr(Stdio::piped()),
        dir.path(),
        1,
    )
    .await;

    wait_for_output(&mut agent.peer("node ls"), |nodes| nodes.contains("node1")).await;
    kill_process(Pid::from_child(&agent.child), Signal::TERM).unwrap();
    assert_eq!(agent.child.wait().unwrap().code(), Some(0));
}
