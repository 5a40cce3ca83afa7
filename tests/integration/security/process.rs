//! Tests that other local users cannot get secrets or access from an agent's socket, files,
//! arguments or memory.

use super::harness::{AgentProcess, command, spawn};
use crate::support::net::DEADLINE;
use serde_json::json;
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};
use std::os::unix::net::UnixStream;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

/// The conventional uid and gid of the unprivileged account.
const UNPRIVILEGED_ID: u32 = 65_534;

fn is_root() -> bool {
    rustix::process::geteuid().is_root() || {
        println!("SKIPPED: switching to another user requires root");
        false
    }
}

/// Creates a world-readable directory, so that tests check the permissions of the files inside it.
fn world_readable_dir() -> tempfile::TempDir {
    let dir = tempfile::tempdir().unwrap();
    std::fs::set_permissions(dir.path(), PermissionsExt::from_mode(0o755)).unwrap();
    dir
}

/// Copies the binary to `dir` so that any user can run it. The checkout may be in a private home
/// directory.
fn copy_binary(dir: &Path) -> std::path::PathBuf {
    let copy = dir.join("peer");
    std::fs::copy(env!("CARGO_BIN_EXE_peer"), &copy).unwrap();
    copy
}

#[tokio::test(flavor = "multi_thread")]
async fn socket_and_data_directory_are_inaccessible_to_other_users() {
    if !is_root() {
        return;
    }
    let dir = world_readable_dir();
    let agent = spawn(command(dir.path(), 1, &["--dashboard", "none"]), dir.path().join("1.sock")).await;
    let peer = copy_binary(dir.path());
    let list_nodes_as = |uid: u32, gid: u32| {
        let mut command = Command::new(&peer);
        command.args(["-H", &format!("unix://{}", agent.socket.display()), "node", "ls"]).uid(uid).gid(gid);
        let output = command.current_dir("/").output().unwrap();
        (output.status.success(), String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned())
    };
    let (success, text) = list_nodes_as(UNPRIVILEGED_ID, UNPRIVILEGED_ID);
    assert!(!success && text.contains("permission denied while connecting to the agent"), "{text}");
    let socket = std::fs::metadata(&agent.socket).unwrap();
    assert_eq!((socket.uid(), socket.permissions().mode() & 0o777), (0, 0o660));
    // The same user has access as a member of the socket's group, so the file mode caused the
    // rejection.
    let (success, text) = list_nodes_as(UNPRIVILEGED_ID, socket.gid());
    assert!(success && text.contains("node1"), "{text}");

    let data = dir.path().join("data1");
    for path in std::iter::once(data.clone()).chain(std::fs::read_dir(&data).unwrap().map(|e| e.unwrap().path())) {
        let mode = std::fs::symlink_metadata(&path).unwrap().permissions().mode() & 0o777;
        assert_eq!(mode & 0o077, 0, "{} has the mode {mode:o}", path.display());
    }
    let read =
        Command::new("cat").arg(data.join("ca-key.pem")).uid(UNPRIVILEGED_ID).gid(UNPRIVILEGED_ID).output().unwrap();
    assert!(!read.status.success() && read.stdout.is_empty());
}

#[tokio::test(flavor = "multi_thread")]
async fn token_is_removed_from_command_line_of_running_agent() {
    let dir = tempfile::tempdir().unwrap();
    let first = spawn(command(dir.path(), 1, &["--dashboard", "none"]), dir.path().join("1.sock")).await;
    let join_addr = first.get("/peer/status")["Node"]["Addr"].as_str().unwrap().to_owned();
    let token = first.get("/peer/token")["Token"].as_str().unwrap().to_owned();
    let secret = token.rsplit('-').next().unwrap();
    let inline_flag = format!("--token={token}");
    for (number, token_args) in [(2, vec!["--token", &token]), (3, vec![&inline_flag])] {
        let extra_args =
            [&["--dashboard", "none", "--join", &join_addr][..], &token_args, &["--label", "zone=east"]].concat();
        let agent = spawn(command(dir.path(), number, &extra_args), dir.path().join(format!("{number}.sock"))).await;
        assert_eq!(agent.get("/peer/status")["Cluster"]["ID"], first.get("/peer/status")["Cluster"]["ID"]);
        let arguments = std::fs::read_to_string(agent.proc_path("cmdline")).unwrap();
        assert!(!arguments.contains(secret) && !arguments.contains("--token"), "{arguments}");
        // The other arguments are unchanged.
        assert!(
            arguments.contains("--label\0zone=east") && arguments.contains(&format!("--join\0{join_addr}")),
            "{arguments}"
        );
        let environment = std::fs::metadata(agent.proc_path("environ")).unwrap();
        assert_eq!(environment.permissions().mode() & 0o077, 0);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn redirected_agent_output_contains_no_tokens() {
    let dir = tempfile::tempdir().unwrap();
    let log_path = dir.path().join("output.log");
    let dashboard = TcpListener::bind(("127.0.0.1", 0)).unwrap().local_addr().unwrap();
    let mut command = command(dir.path(), 1, &["--dashboard", &dashboard.to_string()]);
    let log = std::fs::File::create(&log_path).unwrap();
    command.stdout(log.try_clone().unwrap()).stderr(log);
    let agent = spawn(command, dir.path().join("1.sock")).await;
    let token = agent.get("/peer/token")["Token"].as_str().unwrap().to_owned();
    let link = agent.get("/peer/dashboard")["Link"].as_str().unwrap().to_owned();
    let deadline = Instant::now() + DEADLINE;
    let output = loop {
        let text = std::fs::read_to_string(&log_path).unwrap();
        if text.contains("peer token") {
            break text;
        }
        assert!(Instant::now() < deadline, "timed out waiting for the instructions to add a node: {text}");
        std::thread::sleep(Duration::from_millis(10));
    };
    for secret in [token.rsplit('-').next().unwrap(), link.split("token=").nth(1).unwrap()] {
        assert!(secret.len() > 10 && !output.contains(secret), "{output}");
    }
}

/// Runs a command that must be killed by a signal. Returns whether it dumped core.
fn dumps_core(mut command: Command) -> bool {
    // Any core file is written to the command's working directory.
    let status = command.status().unwrap();
    assert!(status.signal().is_some(), "{status}");
    status.core_dumped()
}

#[tokio::test(flavor = "multi_thread")]
async fn agent_dumps_no_core_and_cannot_be_inspected() {
    let dir = world_readable_dir();
    let drop_privileges = is_root();
    let peer = copy_binary(dir.path());
    let home = dir.path().join("home");
    std::fs::create_dir(&home).unwrap();
    if drop_privileges {
        chown(&home, Some(UNPRIVILEGED_ID), Some(UNPRIVILEGED_ID)).unwrap();
    }
    let shell = |script: &str| {
        let mut command = Command::new("sh");
        command.args(["-c", script]).current_dir(&home);
        if drop_privileges {
            command.uid(UNPRIVILEGED_ID).gid(UNPRIVILEGED_ID);
        }
        command
    };
    // For comparison, report whether this machine dumps core for an ordinary process.
    let baseline_dumps_core = dumps_core(shell("ulimit -c unlimited; kill -ABRT $$"));
    println!("an ordinary process dumps core on this machine: {baseline_dumps_core}");

    let start_command = command(&home, 1, &["--dashboard", "none"]);
    let args: Vec<String> = start_command.get_args().map(|arg| arg.to_string_lossy().into_owned()).collect();
    let mut agent =
        spawn(shell(&format!("ulimit -c unlimited; exec {} {}", peer.display(), args.join(" "))), home.join("1.sock"))
            .await;
    assert_eq!(agent.get("/peer/status")["Nodes"]["Ready"], 1);
    let limits = std::fs::read_to_string(agent.proc_path("limits")).unwrap();
    let core = limits.lines().find(|line| line.starts_with("Max core file size")).unwrap();
    assert!(core.split_whitespace().filter(|word| *word == "0").count() == 2, "{core}");
    // The kernel makes root the owner of the `/proc` files of a non-dumpable process.
    assert_eq!(std::fs::metadata(agent.proc_path("environ")).unwrap().uid(), 0);
    if drop_privileges {
        let mut cat = Command::new("cat");
        cat.arg(agent.proc_path("environ")).uid(UNPRIVILEGED_ID).gid(UNPRIVILEGED_ID);
        assert!(
            !cat.output().unwrap().status.success(),
            "the agent's own user must not be able to read its environment"
        );
    }
    rustix::process::kill_process(rustix::process::Pid::from_child(&agent.child), rustix::process::Signal::ABORT)
        .unwrap();
    let deadline = Instant::now() + DEADLINE;
    let status = loop {
        match agent.child.try_wait().unwrap() {
            Some(status) => break status,
            None => std::thread::sleep(Duration::from_millis(10)),
        }
        assert!(Instant::now() < deadline, "timed out waiting for the agent to exit");
    };
    assert!(status.signal().is_some() && !status.core_dumped(), "{status}");
}

fn post(agent: &AgentProcess, path: &str, body: &serde_json::Value) -> String {
    let body = body.to_string();
    let mut stream = UnixStream::connect(&agent.socket).unwrap();
    let head =
        format!("POST {path} HTTP/1.1\r\nHost: peer\r\nConnection: close\r\nContent-Length: {}\r\n\r\n", body.len());
    stream.write_all(format!("{head}{body}").as_bytes()).unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).unwrap();
    assert!(response.starts_with("HTTP/1.1 201"), "{path}: {response}");
    response
}

#[tokio::test(flavor = "multi_thread")]
async fn metrics_and_dashboard_contain_no_secrets() {
    let dir = tempfile::tempdir().unwrap();
    let dashboard = TcpListener::bind(("127.0.0.1", 0)).unwrap().local_addr().unwrap();
    let agent =
        spawn(command(dir.path(), 1, &["--dashboard", &dashboard.to_string()]), dir.path().join("1.sock")).await;
    let id = post(&agent, "/secrets/create", &json!({"Name": "key", "Data": "aHVudGVyMi1pbi1hLXNlY3JldA=="}));
    let id: serde_json::Value = serde_json::from_str(id.split_once("\r\n\r\n").unwrap().1.trim()).unwrap();
    let file = json!({"Name": "key", "UID": "0", "GID": "0", "Mode": 292});
    let container = json!({
        "Image": "demo/greeter:1", "Env": ["PASSWORD=hunter2-of-the-environment"],
        "Secrets": [{"SecretID": id["ID"], "SecretName": "key", "File": file}],
    });
    let spec =
        json!({"Name": "web", "TaskTemplate": {"ContainerSpec": container}, "Mode": {"Replicated": {"Replicas": 1}}});
    post(&agent, "/services/create", &spec);
    let deadline = Instant::now() + DEADLINE;
    while agent.get("/services?status=true")[0]["ServiceStatus"]["RunningTasks"] != 1 {
        assert!(Instant::now() < deadline, "timed out waiting for the task to run");
        std::thread::sleep(Duration::from_millis(20));
    }
    let token = agent.get("/peer/token")["Token"].as_str().unwrap().to_owned();
    let link = agent.get("/peer/dashboard")["Link"].as_str().unwrap().to_owned();
    let key = std::fs::read_to_string(dir.path().join("data1/ca-key.pem")).unwrap();
    let secrets = [
        "hunter2-in-a-secret",
        "aHVudGVyMi1pbi1hLXNlY3JldA==",
        "hunter2-of-the-environment",
        token.rsplit('-').next().unwrap(),
        link.split("token=").nth(1).unwrap(),
        key.lines().nth(1).unwrap(),
    ];
    for path in ["/metrics", "/stream", "/history/web", "/logs/web", "/network", "/page.js", "/"] {
        let mut stream = TcpStream::connect(dashboard).unwrap();
        stream.set_read_timeout(Some(Duration::from_secs(3))).unwrap();
        write!(stream, "GET {path} HTTP/1.1\r\nHost: {dashboard}\r\nConnection: close\r\n\r\n").unwrap();
        let mut response = Vec::new();
        // An endless stream is read until the read timeout expires.
        let _ = stream.read_to_end(&mut response);
        let response = String::from_utf8_lossy(&response);
        assert!(response.starts_with("HTTP/1.1 "), "{path}: {response}");
        for secret in secrets {
            assert!(secret.len() > 10 && !response.contains(secret), "{path} shows {secret}");
        }
    }
}
