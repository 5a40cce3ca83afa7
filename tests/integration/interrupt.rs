//! Tests of how the CLI handles Ctrl-C.
#![cfg(target_os = "linux")]

use crate::releases::PROJECT;
use crate::support::cli::{CliCommand, CliHarness, PEER, RunningCommand, command};
use crate::support::{TIMEOUT, require_program, wait_until};
use rustix::process::{Pid, Signal, kill_process};
use rustix::pty::{OpenptFlags, ioctl_tiocgptpeer, openpt, unlockpt};
use rustix::termios::{LocalModes, tcgetattr};
use tokio::process::Child;
use tokio::time::timeout;

const EXIT_INTERRUPTED: i32 = 130;

/// Waits until `child` exits. Returns its exit code, or `None` if a signal ended it.
async fn exit_code(child: &mut Child) -> Option<i32> {
    let exit = timeout(TIMEOUT, child.wait()).await;
    exit.expect("the command did not exit").unwrap().code()
}

fn interrupt(child: &Child) {
    let pid = Pid::from_raw(child.id().unwrap() as i32).unwrap();
    kill_process(pid, Signal::INT).unwrap();
}

#[tokio::test]
async fn ctrl_c_at_passphrase_prompt_restores_echo() {
    require_program("setsid");
    let dir = tempfile::tempdir().unwrap();

    let flags = OpenptFlags::RDWR | OpenptFlags::NOCTTY | OpenptFlags::CLOEXEC;
    let keyboard = openpt(flags).unwrap();
    unlockpt(&keyboard).unwrap();
    let terminal = ioctl_tiocgptpeer(&keyboard, flags).unwrap();
    let has_echo = || {
        let settings = tcgetattr(&terminal).unwrap();
        settings.local_modes.contains(LocalModes::ECHO)
    };

    // Only a controlling terminal turns Ctrl-C into a signal. The prompt precedes the first
    // request, so the command needs no agent.
    let mut child = command("setsid", dir.path())
        .args(["--ctty", PEER])
        .socket(&dir.path().join("peer.sock"))
        .words("cluster backup -o backup.age")
        .stdin(terminal.try_clone().unwrap())
        .spawn()
        .unwrap();
    wait_until("the prompt hides the input", async || !has_echo()).await;

    rustix::io::write(&keyboard, b"secret\x03").unwrap();
    let code = exit_code(&mut child).await;
    assert!(has_echo());
    assert_eq!(code, Some(EXIT_INTERRUPTED));
}

#[tokio::test(flavor = "multi_thread")]
async fn ctrl_c_during_scale_ends_the_waits_for_all_services() {
    let cli = CliHarness::start(PEER, 1).await;

    // No node satisfies the constraint, so neither service converges.
    for name in ["a", "b"] {
        let create = format!(
            "service create -d --name {name} --constraint node.labels.zone==none demo/greeter:1"
        );
        cli.run(0, &create).await;
    }

    let mut scale = RunningCommand::spawn(&mut cli.command(0, "service scale a=2 b=2"));
    scale
        .wait_for_line("the progress", |line| line.starts_with("overall progress"))
        .await;

    interrupt(&scale.child);
    assert_eq!(exit_code(&mut scale.child).await, Some(EXIT_INTERRUPTED));
}

#[tokio::test(flavor = "multi_thread")]
async fn ctrl_c_during_deploy_leaves_the_release_running() {
    let cli = CliHarness::start(PEER, 1).await;
    cli.write_file("compose.yaml", PROJECT);
    cli.write_file(".env", "NODE=absent");

    let mut deploy = RunningCommand::spawn(&mut cli.command(0, "deploy"));
    deploy
        .wait_for_line("the first write", |line| line.starts_with("Creating"))
        .await;

    interrupt(&deploy.child);
    deploy
        .wait_for_line("the way to cancel", |line| {
            line.ends_with("peer stack cancel shop --release 1")
        })
        .await;
    assert_eq!(exit_code(&mut deploy.child).await, Some(EXIT_INTERRUPTED));

    let states = cli.run(0, "stack history --format {{.State}} shop").await;
    assert_eq!(states, "running\n");
}
