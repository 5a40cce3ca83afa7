//! Tests that other local users cannot get access from an agent's socket, files or memory.
//!
//! They need root, to run programs as another user.

use crate::support::agent_process::AgentProcess;
use crate::support::cli::{CliCommand, PEER, command};
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};
use std::os::unix::process::ExitStatusExt;
use std::path::Path;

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
