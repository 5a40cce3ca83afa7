//! Tests of the lab's own guarantees.
//!
//! The lab must leave nothing behind, however its creating process exits, and must not affect
//! another lab or a directory that it did not create.

use crate::support::{KillOnDrop, assert_nothing_left, engine_without_agent, lab_dir, output_text};
use netsim_lab::{Lab, LabConfig, address, image, wait_until};
use std::fs;
use std::path::Path;
use std::process::{Command, Output, Stdio};
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(60);

/// Runs the `lab` program as a separate process.
fn lab(dir: &Path, args: &[&str]) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_lab"));
    command
        .arg("--dir")
        .arg(dir)
        .args(args)
        .stdin(Stdio::null())
        .output()
        .unwrap()
}

pub fn lab_ok(dir: &Path, args: &[&str]) -> String {
    let output = lab(dir, args);
    assert!(output.status.success(), "lab {args:?}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

pub fn assert_lab_fails(dir: &Path, args: &[&str], reason: &str) {
    let output = lab(dir, args);
    let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(
        !output.status.success() && stderr.contains(reason),
        "lab {args:?}: {output:?}"
    );
}

fn sh(command: &str) -> String {
    let path = format!("{}:/usr/sbin:/sbin", std::env::var("PATH").unwrap());
    let output = Command::new("bash")
        .args(["-c", command])
        .env("PATH", path)
        .output()
        .unwrap();
    output_text(&output)
}

#[test]
fn detached_lab_can_be_controlled_and_removed_by_another_process() {
    let dir = lab_dir();
    Lab::up(LabConfig {
        nodes: 2,
        dir: dir.clone(),
        peer: None,
    })
    .unwrap()
    .detach();

    assert_lab_fails(&dir, &["up", "--no-agents"], "exists: is a lab up already?");
    assert_lab_fails(
        &dir,
        &["kill", "3"],
        "there is no node 3: this lab has 1 to 2",
    );
    assert_lab_fails(&dir, &["start", "1"], "no agents");
    assert_lab_fails(&dir, &["engine-start", "1"], "is already running");
    assert_eq!(
        lab(&dir, &["exec", "1", "--", "sh", "-c", "exit 7"])
            .status
            .code(),
        Some(7)
    );

    // Each node has its own engine and pulls images from the registry.
    let run = ["exec", "2", "--", "docker", "run", "-d", "--name", "one"];
    lab_ok(&dir, &[&run[..], &[&image("1")]].concat());
    assert!(lab_ok(&dir, &["exec", "2", "docker", "ps"]).contains("greeter:1"));
    assert!(!lab_ok(&dir, &["exec", "1", "docker", "ps"]).contains("greeter:1"));
    assert_eq!(
        lab_ok(&dir, &["exec", "2", "hostname", "-I"])
            .split_whitespace()
            .next(),
        Some(address(2).as_str())
    );

    // A cut silently drops packets, only between the two nodes. `heal` removes it.
    let ping = |from: &str, to: usize| {
        lab(
            &dir,
            &[
                "exec",
                from,
                "curl",
                "-s",
                "-m",
                "1",
                &format!("http://{}:1/", address(to)),
            ],
        )
        .status
        .code()
    };
    let refused = Some(7);
    let timed_out = Some(28);
    assert_eq!(
        (ping("1", 2), ping("2", 1), ping("1", 254)),
        (refused, refused, refused)
    );

    lab_ok(&dir, &["cut", "1", "2"]);
    assert_eq!(
        (ping("1", 2), ping("2", 1), ping("1", 254)),
        (timed_out, timed_out, refused)
    );

    lab_ok(&dir, &["heal"]);
    assert_eq!((ping("1", 2), ping("2", 1)), (refused, refused));

    // A power cut stops everything. The data on disk survives.
    lab_ok(&dir, &["power-off", "2"]);
    let status = lab_ok(&dir, &["status"]);
    let line = |n: usize| status.lines().nth(n).unwrap();
    assert!(
        line(0).contains("engine is running") && line(0).contains("link up"),
        "{status}"
    );
    assert!(
        line(1).contains("engine is not running") && line(1).contains("link down"),
        "{status}"
    );

    lab_ok(&dir, &["power-on", "2"]);
    assert!(
        lab_ok(&dir, &["exec", "2", "docker", "ps", "-a"]).contains("Exited"),
        "the killed container should still exist"
    );

    lab_ok(&dir, &["down"]);
    assert_nothing_left(&dir);
    assert_lab_fails(&dir, &["down"], "no lab in");
}

#[test]
fn nothing_is_left_when_creator_is_killed() {
    // Send the signal either immediately or while the engines are starting.
    for (signal, late) in [("INT", false), ("INT", true), ("KILL", true)] {
        println!("SIG{signal}, late: {late}");
        let dir = lab_dir();
        let mut creator = Command::new(env!("CARGO_BIN_EXE_lab"))
            .arg("--dir")
            .arg(&dir)
            .args(["up", "--nodes", "2", "--no-agents"])
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .spawn()
            .unwrap();

        let progress_file = if late {
            dir.join("1/docker.sock")
        } else {
            dir.join("anchor.pid")
        };
        wait_until("the lab is coming up", TIMEOUT, || progress_file.exists()).unwrap();

        sh(&format!("kill -{signal} {}", creator.id()));
        assert!(!creator.wait().unwrap().success());
        wait_until(&format!("{} is gone", dir.display()), TIMEOUT, || {
            !dir.exists()
        })
        .unwrap();
        assert_nothing_left(&dir);
    }
}

#[test]
fn labs_with_the_same_addresses_do_not_affect_each_other() {
    let start = || {
        let lab = engine_without_agent();
        let dir = lab.config.dir.clone();
        lab.end_with_process(std::process::id()).unwrap();
        lab.detach();
        dir
    };
    let first = start();
    let second = start();
    let pull = ["exec", "1", "docker", "pull", &image("1")];
    assert_eq!(
        sh("ip link | grep peerlab; ip netns list | grep peerlab"),
        ""
    );

    lab_ok(&first, &["power-off", "1"]);
    lab_ok(&second, &pull);

    lab_ok(&first, &["down"]);
    assert_nothing_left(&first);
    lab_ok(&second, &pull);
    lab_ok(&second, &["down"]);
}

#[test]
fn detached_lab_ends_with_the_chosen_process() {
    let runner = KillOnDrop(Command::new("sleep").arg("600").spawn().unwrap());
    let lab = engine_without_agent();
    let dir = lab.config.dir.clone();
    lab.end_with_process(runner.0.id()).unwrap();
    lab.detach();

    drop(runner);

    // The process that removes the lab is its last one.
    let processes = format!(
        "grep -lzsx PEERLAB_DIR={} /proc/[0-9]*/environ",
        dir.display()
    );
    wait_until("the lab has ended", TIMEOUT, || {
        !dir.exists() && sh(&processes).is_empty()
    })
    .unwrap();
    assert_nothing_left(&dir);
}

#[test]
fn nothing_is_left_when_up_fails() {
    let dir = lab_dir();
    let Err(error) = Lab::up(LabConfig {
        nodes: 1,
        dir: dir.clone(),
        peer: Some("/bin/false".into()),
    }) else {
        panic!()
    };
    assert!(
        format!("{error:#}").contains("the agent of node 1 exited"),
        "{error:#}"
    );
    assert_nothing_left(&dir);
}

#[test]
fn foreign_directory_is_not_removed() {
    let dir = lab_dir();
    fs::create_dir(&dir).unwrap();
    fs::write(dir.join("precious"), "").unwrap();

    assert_lab_fails(&dir, &["up", "--no-agents"], "exists");
    assert_lab_fails(&dir, &["down"], "no lab in");
    assert!(dir.join("precious").exists());
    fs::remove_dir_all(&dir).unwrap();
}
