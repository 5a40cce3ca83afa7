//! Tests that run the `peer` binary as a child process. They cover behaviour that depends on the
//! process environment and so cannot be tested inside a shared test process.

use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

/// `PEER_HOST= peer status` must use the default socket.
#[test]
fn empty_environment_variable_is_treated_as_unset() {
    let code = |host: &str| {
        let output = Command::new(env!("CARGO_BIN_EXE_peer")).arg("status").env("PEER_HOST", host).output().unwrap();
        output.status.code()
    };
    assert_eq!(code("tcp://10.0.0.1:2375"), Some(2), "expected a usage error");
    assert_ne!(code(""), Some(2));
}

/// Runs `peer` in `dir` and returns its exit code and stderr.
fn run_peer(args: &[&str], dir: &Path) -> (Option<i32>, String) {
    let mut command = Command::new(env!("CARGO_BIN_EXE_peer"));
    for variable in ["PEER_HOST", "PEER_TOKEN", "DOCKER_HOST"] {
        command.env_remove(variable);
    }
    let output = command.args(args).current_dir(dir).output().unwrap();
    (output.status.code(), String::from_utf8(output.stderr).unwrap())
}

fn missing_socket_url(dir: &Path) -> String {
    format!("unix://{}", dir.join("nowhere.sock").display())
}

/// On a machine without Docker, `peer start` must not create a cluster that cannot run containers.
#[test]
fn first_start_without_engine_fails_and_leaves_no_files() {
    let dir = tempfile::tempdir().unwrap();
    let (data, engine) = (dir.path().join("deep/data"), missing_socket_url(dir.path()));
    let data = data.to_str().unwrap();
    for standby in ["--standby=false", "--standby"] {
        let args = ["start", standby, "--data-dir", data, "--socket", "s", "--engine", &engine, "--dashboard", "none"];
        let (code, err) = run_peer(&args, dir.path());
        assert_eq!(code, Some(1), "{err}");
        assert!(err.contains(&format!("error: --engine {engine}: no Docker Engine answers there")), "{err}");
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0, "{standby}");
    }
    let (code, demo_err) = run_peer(&["demo", "--engine", &engine], dir.path());
    assert_eq!(code, Some(1));
    assert!(demo_err.contains(&format!("error: --engine {engine}: no Docker Engine answers there")), "{demo_err}");
}

#[test]
fn failed_join_leaves_no_files() {
    let dir = tempfile::tempdir().unwrap();
    let token = format!("PEERTKN-1-{}-{}", "0".repeat(50), "0".repeat(25));
    // The port was free a moment ago, so no agent listens on it.
    let host = std::net::UdpSocket::bind("127.0.0.1:0").unwrap().local_addr().unwrap().to_string();
    let start = ["start", "--data-dir", "data", "--socket", "s", "--engine", "demo", "--dashboard", "none", "--join"];
    let (code, err) = run_peer(&[&start[..], &[&host, "--token", &token]].concat(), dir.path());
    assert_eq!(code, Some(1), "{err}");
    let (code, err) = run_peer(&[&start[..], &[&host, "--token", &token[..40]]].concat(), dir.path());
    assert_eq!(code, Some(2), "{err}");
    assert!(err.contains("error: --token: the token is cut short") && err.contains("hint: "), "{err}");
    assert!(err.contains("peer token"), "{err}");
    assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);
}

#[test]
fn errors_name_the_invalid_argument() {
    let dir = tempfile::tempdir().unwrap();
    let host = missing_socket_url(dir.path());
    for (args, code, expected) in [
        (&["--host", host.as_str(), "service", "ls"][..], 1, format!("error: --host {host}: no agent found")),
        (&["-H", "tcp://x", "service", "ls"], 2, "error: --host tcp://x: ".to_owned()),
        (&["start", "--data-dir", "/proc/x", "--engine", "demo"], 1, "error: --data-dir: /proc/x".to_owned()),
        (&["node", "promote", "node1"], 2, "there are no managers to promote or demote".to_owned()),
        (&["demo", "--nodes", "x"], 2, "expected an integer from 1 to 50".to_owned()),
        (&["demo", "--dashboard", "somewhere:x"], 2, "error: --dashboard somewhere:x: ".to_owned()),
        (&["service", "create", "-p", "0:80", "x"], 2, "expected a number from 1 to 65535".to_owned()),
        (&["stack", "deploy", "-c", "none.yml", "s"], 1, "error: --compose-file none.yml: ".to_owned()),
        (&["service", "create", "--link", "db", "x"], 2, "error: --link: ".to_owned()),
        (&["node", "update", "--role", "worker", "n"], 2, "error: --role: there are no roles".to_owned()),
        (&["-H", "unix:///etc/passwd", "node", "ls"], 1, "/etc/passwd is not a socket\nhint: ".to_owned()),
        (
            &["node", "update", "node1"],
            2,
            "hint: use one or more of --availability active|pause|drain, --label-add".to_owned(),
        ),
    ] {
        let (exit, err) = run_peer(args, dir.path());
        assert!(exit == Some(code) && err.contains(&expected), "{args:?}: {exit:?}: {err}");
    }
}

/// Regression test: with `PEER_HOST` set, the output listed commands that are hidden from the help.
#[test]
fn missing_command_prints_help_regardless_of_environment() {
    let run_without_command = |host: Option<&str>| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_peer"));
        command.env_remove("PEER_HOST").envs(host.map(|host| ("PEER_HOST", host)));
        let output = command.output().unwrap();
        assert_eq!(output.status.code(), Some(2));
        String::from_utf8(output.stderr).unwrap()
    };
    let help = run_without_command(Some("unix:///a"));
    assert!(help.contains("Usage: peer ") && !help.contains("greeter"), "{help}");
    assert_eq!(help, run_without_command(None));
}

/// This happens when a second demo or a tour starts while a demo is running.
#[test]
fn demo_on_busy_port_names_the_flag() {
    let dir = tempfile::tempdir().unwrap();
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let port = listener.local_addr().unwrap().port().to_string();
    let (code, err) = run_peer(&["demo", "--tour", "--engine", "demo", "--port", &port], dir.path());
    assert_eq!(code, Some(1), "{err}");
    assert!(err.contains(&format!("error: --port {port}: ")) && err.contains("hint: "), "{err}");
    assert!(err.lines().last().unwrap().contains("--port 9100"), "{err}");
}

#[test]
fn missing_file_error_describes_the_expected_file() {
    let dir = tempfile::tempdir().unwrap();
    for (args, error, hint) in [
        (
            &["secret", "create", "x", "none"][..],
            "error: can't read none: ",
            "hint: specify the file that contains the content",
        ),
        (
            &["config", "update", "x", "none"],
            "error: can't read none: ",
            "hint: specify the file that contains the content",
        ),
        (
            &["service", "create", "--env-file", "none", "x"],
            "error: --env-file none: ",
            "hint: expected a file with one KEY=VALUE",
        ),
    ] {
        let (exit, err) = run_peer(args, dir.path());
        assert!(exit == Some(1) && err.contains(error) && err.contains(hint), "{args:?}: {exit:?}: {err}");
    }
}

/// The agent must keep managing its containers after `peer start | head -1` or after its terminal
/// is closed.
#[test]
fn agent_keeps_running_when_stdout_and_stderr_are_closed() {
    let dir = tempfile::tempdir().unwrap();
    let listen_addr = std::net::UdpSocket::bind("127.0.0.1:0").unwrap().local_addr().unwrap().to_string();
    let mut start = Command::new(env!("CARGO_BIN_EXE_peer"));
    start.args(["start", "--data-dir", "data", "--socket", "s", "--engine", "demo", "--dashboard", "none"]);
    start.args(["--mesh", "userspace", "--listen-addr", &listen_addr]).current_dir(dir.path());
    let mut agent = start.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    drop((agent.stdout.take(), agent.stderr.take()));
    let host = format!("unix://{}", dir.path().join("s").display());
    let deadline = Instant::now() + Duration::from_secs(30);
    while run_peer(&["-H", &host, "node", "ls"], dir.path()).0 != Some(0) {
        assert_eq!(agent.try_wait().unwrap(), None, "the agent exited");
        assert!(Instant::now() < deadline, "the agent does not respond");
        std::thread::sleep(Duration::from_millis(50));
    }
    let kill_status = Command::new("kill").args(["-TERM", &agent.id().to_string()]).status().unwrap();
    assert!(kill_status.success());
    assert_eq!(agent.wait().unwrap().code(), Some(0));
}
