//! Tests that other local users cannot get secrets or access from an agent's socket, files,
//! arguments or memory.

use crate::support::agent_process::{AgentProcess, private_key_texts};
use crate::support::cli::{CliCommand, PEER, command};
use crate::support::{free_port, http, wait_until};
use serde_json::json;
use std::net::SocketAddr;
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::time::Duration;
use tokio::time::timeout;

/// The conventional uid and gid of the unprivileged account.
const UNPRIVILEGED_ID: u32 = 65_534;

#[track_caller]
fn require_root() {
    assert!(
        rustix::process::geteuid().is_root(),
        "this test needs root to switch to another user"
    );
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
    std::fs::copy(PEER, &copy).unwrap();
    copy
}

#[tokio::test(flavor = "multi_thread")]
async fn socket_and_data_directory_are_inaccessible_to_other_users() {
    require_root();
    let dir = world_readable_dir();
    let agent = AgentProcess::start(dir.path(), 1, "--dashboard none").await;
    let peer = copy_binary(dir.path());
    let list_nodes_as = async |uid: u32, gid: u32| {
        command(&peer, dir.path())
            .socket(&agent.socket)
            .words("node ls")
            .uid(uid)
            .gid(gid)
            .run()
            .await
    };

    let rejected = list_nodes_as(UNPRIVILEGED_ID, UNPRIVILEGED_ID).await;
    rejected.expect_error("permission denied while connecting to the agent");
    let socket = std::fs::metadata(&agent.socket).unwrap();
    assert_eq!(
        (socket.uid(), socket.permissions().mode() & 0o777),
        (0, 0o660)
    );

    // The same user has access as a member of the socket's group, so the file mode caused the
    // rejection.
    assert!(
        list_nodes_as(UNPRIVILEGED_ID, socket.gid())
            .await
            .expect_success()
            .contains("node1")
    );

    let data = dir.path().join("data1");
    for path in std::iter::once(data.clone())
        .chain(std::fs::read_dir(&data).unwrap().map(|e| e.unwrap().path()))
    {
        let mode = std::fs::symlink_metadata(&path)
            .unwrap()
            .permissions()
            .mode()
            & 0o777;
        assert_eq!(mode & 0o077, 0, "{} has the mode {mode:o}", path.display());
    }

    let mut cat = command("cat", dir.path());
    let read = cat
        .arg(data.join(peer_identity::data_dir::NODE_KEYS))
        .uid(UNPRIVILEGED_ID)
        .gid(UNPRIVILEGED_ID)
        .run()
        .await;
    assert!(!read.success() && read.stdout.is_empty());
}

#[tokio::test(flavor = "multi_thread")]
async fn token_is_removed_from_command_line_of_running_agent() {
    let dir = tempfile::tempdir().unwrap();
    let first = AgentProcess::start(dir.path(), 1, "--dashboard none").await;
    let join_addr = first.join_addr().await;
    let token = first.join_token().await;
    let secret = token.rsplit('-').next().unwrap();

    for (number, token_args) in [
        (2, format!("--token {token}")),
        (3, format!("--token={token}")),
    ] {
        let extra_args =
            format!("--dashboard none --join {join_addr} {token_args} --label zone=east");
        let agent = AgentProcess::start(dir.path(), number, &extra_args).await;
        assert_eq!(
            agent.get("/peer/status").await["ClusterID"]
                .as_str()
                .unwrap(),
            first.get("/peer/status").await["ClusterID"]
        );

        let arguments = std::fs::read_to_string(agent.proc_path("cmdline")).unwrap();
        assert!(
            !arguments.contains(secret) && !arguments.contains("--token"),
            "{arguments}"
        );
        // The other arguments are unchanged.
        assert!(
            arguments.contains("--label\0zone=east")
                && arguments.contains(&format!("--join\0{join_addr}")),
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
    let mut command = AgentProcess::command(
        dir.path(),
        1,
        &format!("--dashboard 127.0.0.1:{}", free_port()),
    );
    let log = std::fs::File::create(&log_path).unwrap();
    command.stdout(log.try_clone().unwrap()).stderr(log);
    let agent = AgentProcess::spawn(&mut command, dir.path(), 1).await;
    let token = agent.join_token().await;
    let dashboard_token = agent.dashboard_token().await;

    let output = wait_until("the instructions to add a node", async || {
        let text = std::fs::read_to_string(&log_path).unwrap();
        if text.contains("peer token") {
            Ok(text)
        } else {
            Err(text)
        }
    })
    .await;
    for secret in [token.rsplit('-').next().unwrap(), dashboard_token.as_str()] {
        assert!(secret.len() > 10 && !output.contains(secret), "{output}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn agent_dumps_no_core_and_cannot_be_inspected() {
    require_root();
    let dir = world_readable_dir();
    let peer = copy_binary(dir.path());
    let home = dir.path().join("home");
    std::fs::create_dir(&home).unwrap();
    chown(&home, Some(UNPRIVILEGED_ID), Some(UNPRIVILEGED_ID)).unwrap();
    let shell = |script: &str| {
        // Any core file is written to the working directory.
        let mut command = command("sh", &home);
        command.args(["-c", script]);
        command.uid(UNPRIVILEGED_ID).gid(UNPRIVILEGED_ID);
        command
    };

    // For comparison, report whether this machine dumps core for an ordinary process.
    let baseline = shell("ulimit -c unlimited; kill -ABRT $$")
        .status()
        .await
        .unwrap();
    assert!(baseline.signal().is_some(), "{baseline}");
    println!(
        "an ordinary process dumps core on this machine: {}",
        baseline.core_dumped()
    );

    let start_command = AgentProcess::command(&home, 1, "--dashboard none");
    let args: Vec<_> = start_command
        .as_std()
        .get_args()
        .map(|arg| arg.to_string_lossy())
        .collect();
    let script = format!(
        "ulimit -c unlimited; exec {} {}",
        peer.display(),
        args.join(" ")
    );
    let mut agent = AgentProcess::spawn(&mut shell(&script), &home, 1).await;
    assert_eq!(agent.get("/peer/status").await["Nodes"]["Ready"], 1);

    let limits = std::fs::read_to_string(agent.proc_path("limits")).unwrap();
    let core = limits
        .lines()
        .find(|line| line.starts_with("Max core file size"))
        .unwrap();
    assert!(
        core.split_whitespace().filter(|word| *word == "0").count() == 2,
        "{core}"
    );

    // The kernel makes root the owner of the `/proc` files of a non-dumpable process.
    assert_eq!(
        std::fs::metadata(agent.proc_path("environ")).unwrap().uid(),
        0
    );
    let mut cat = command("cat", &home);
    cat.arg(agent.proc_path("environ"))
        .uid(UNPRIVILEGED_ID)
        .gid(UNPRIVILEGED_ID);
    assert!(
        !cat.run().await.success(),
        "the agent's own user must not be able to read its environment"
    );

    rustix::process::kill_process(
        rustix::process::Pid::from_child(&agent.child),
        rustix::process::Signal::ABORT,
    )
    .unwrap();
    let status = agent.wait_for_exit().await;
    assert!(
        status.signal().is_some() && !status.core_dumped(),
        "{status}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn metrics_and_dashboard_contain_no_secrets() {
    let dir = tempfile::tempdir().unwrap();
    let dashboard = SocketAddr::from(([127, 0, 0, 1], free_port()));
    let agent = AgentProcess::start(dir.path(), 1, &format!("--dashboard {dashboard}")).await;

    let secret = json!({"Name": "key", "Data": "aHVudGVyMi1pbi1hLXNlY3JldA=="});
    let id = http::post("/secrets/create", &secret)
        .send(&agent.socket)
        .await
        .expect_json(201)["ID"]
        .take();
    let file = json!({"Name": "key", "UID": "0", "GID": "0", "Mode": 292});
    let container = json!({
        "Image": "demo/greeter:1", "Env": ["PASSWORD=hunter2-of-the-environment"],
        "Secrets": [{"SecretID": id, "SecretName": "key", "File": file}],
    });
    let spec = json!({
        "Name": "web",
        "TaskTemplate": {"ContainerSpec": container},
        "Mode": {"Replicated": {"Replicas": 1}},
    });
    http::post("/services/create", &spec)
        .send(&agent.socket)
        .await
        .expect_json(201);
    wait_until("the task runs", async || {
        agent.get("/services?status=true").await[0]["ServiceStatus"]["RunningTasks"] == 1
    })
    .await;

    let token = agent.join_token().await;
    let dashboard_token = agent.dashboard_token().await;
    let keys = private_key_texts(&dir.path().join("data1"));
    let mut secrets = vec![
        "hunter2-in-a-secret",
        "aHVudGVyMi1pbi1hLXNlY3JldA==",
        "hunter2-of-the-environment",
        token.rsplit('-').next().unwrap(),
        dashboard_token.as_str(),
    ];
    secrets.extend(keys.iter().map(String::as_str));

    for path in [
        "/metrics",
        "/stream",
        "/history/web",
        "/logs/web/follow",
        "/network",
        "/js/main.js",
        "/",
    ] {
        let mut stream = http::get(path).stream(dashboard).await;
        let mut response = format!("{:?}", stream.headers).into_bytes();
        // An endless stream is read until it is idle.
        while let Ok(Some(chunk)) = timeout(Duration::from_secs(3), stream.next_chunk()).await {
            response.extend(chunk);
        }

        let response = String::from_utf8_lossy(&response);
        for secret in &secrets {
            assert!(
                secret.len() > 10 && !response.contains(secret),
                "{path} shows {secret}"
            );
        }
    }
}
