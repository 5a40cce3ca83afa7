//! Tests of `peer top` and the CLI's tables in a real terminal (tmux).
//!
//! The snapshot test uses a fake agent with fixed responses, so every machine shows the same
//! screens. A second test uses real agents to check live updates and that the terminal is restored
//! on exit.
//!
//! The snapshots are the `.txt` files in this directory. Run with `INSTA_UPDATE=always` to
//! regenerate them.

use crate::support::cli::PEER;
use crate::support::cluster::{deploy, start_cluster};
use crate::support::{require_program, wait_until_blocking};
use serde_json::{Value, json};
use std::io::{BufRead, BufReader, Write};
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};
use std::process::Command;

/// A terminal on a private tmux server.
struct Terminal {
    socket: PathBuf,
    _dir: tempfile::TempDir,
}

impl Terminal {
    /// Opens a terminal with a shell.
    fn open(width: u32, height: u32) -> Self {
        require_program("tmux");
        let dir = tempfile::tempdir().unwrap();
        let size = [width.to_string(), height.to_string()];
        let working_dir = dir.path().display().to_string();
        let terminal = Self {
            socket: dir.path().join("tmux"),
            _dir: dir,
        };
        terminal.tmux(&[
            "-f",
            "/dev/null",
            "new-session",
            "-c",
            &working_dir,
            "-d",
            "-x",
            &size[0],
            "-y",
            &size[1],
            "env PS1='$ ' sh",
        ]);
        terminal.wait_until("a prompt", |screen| screen.starts_with('$'));
        terminal
    }

    fn tmux(&self, args: &[&str]) -> String {
        let mut command = Command::new("tmux");
        // `-u` enables UTF-8 regardless of the machine's locale.
        let output = command
            .arg("-u")
            .arg("-S")
            .arg(&self.socket)
            .args(args)
            .env("TERM", "xterm")
            .output()
            .unwrap();
        assert!(
            output.status.success(),
            "tmux {args:?}: {}",
            String::from_utf8_lossy(&output.stderr)
        );
        String::from_utf8(output.stdout).unwrap()
    }

    /// Types `line` and presses Enter.
    fn run(&self, line: &str) {
        self.tmux(&["send-keys", "-l", line]);
        self.press_key("Enter");
    }

    fn press_key(&self, name: &str) {
        self.tmux(&["send-keys", name]);
    }

    fn screen(&self) -> String {
        let text = self.tmux(&["capture-pane", "-p"]);
        let lines: Vec<&str> = text.lines().map(str::trim_end).collect();
        lines.join("\n").trim_end().to_owned()
    }

    fn wait_until(&self, description: &str, predicate: impl Fn(&str) -> bool) -> String {
        wait_until_blocking(description, || {
            let screen = self.screen();
            // The terminal draws line by line. Two equal captures show that drawing has finished.
            if predicate(&screen) && self.screen() == screen {
                Ok(screen)
            } else {
                Err(screen)
            }
        })
    }
}

impl Drop for Terminal {
    fn drop(&mut self) {
        let _ = Command::new("tmux")
            .arg("-S")
            .arg(&self.socket)
            .arg("kill-server")
            .output();
    }
}

/// Asserts that `screen` equals the snapshot called `name`.
fn assert_snapshot(name: &str, screen: &str) {
    let path = Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("tests/integration/top")
        .join(format!("{name}.txt"));
    if std::env::var("INSTA_UPDATE").is_ok_and(|mode| mode == "always") {
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(&path, format!("{screen}\n")).unwrap();
    }
    let expected = std::fs::read_to_string(&path).unwrap_or_default();
    assert_eq!(
        expected.trim_end(),
        screen.trim_end(),
        "{} differs (set INSTA_UPDATE=always to regenerate it)",
        path.display()
    );
}

fn timestamp_ago(seconds: i64) -> String {
    let now = jiff::Timestamp::now();
    format!("{:.9}", now - jiff::SignedDuration::from_secs(seconds))
}

/// Returns the fake agent's response for an API path. The cluster has three nodes, one of them
/// down, an updating service and a service with a paused update.
fn fake_response(path: &str) -> Value {
    let node = |n: u32, state: &str, leader: bool| {
        json!({
            "ID": format!("node{n}000000000000000000000"), "Version": {"Index": n},
            "Spec": {"Role": "manager", "Availability": if n == 2 { "drain" } else { "active" }, "Labels": {}},
            "Description": {"Hostname": format!("node{n}"), "Engine": {"EngineVersion": "28.0.1"}},
            "Status": {"State": state, "Addr": format!("10.0.0.{n}"),
                "Message": if state == "down" { "down: not responding" } else { "" }},
            "ManagerStatus": {"Leader": leader, "Reachability": "reachable", "Addr": format!("10.0.0.{n}:7373")},
            "PeerStatus": {"Liveness": if state == "down" { "down" } else { "alive" }, "Voter": true, "Self": n == 1},
        })
    };
    let service = |id: &str, name: &str, image: &str, running: u64, desired: u64, update: Value| {
        json!({
            "ID": id, "Version": {"Index": 1}, "UpdateStatus": update,
            "Spec": {"Name": name, "Mode": {"Replicated": {"Replicas": desired}},
                "TaskTemplate": {"ContainerSpec": {"Image": image}}},
            "ServiceStatus": {"RunningTasks": running, "DesiredTasks": desired},
            "Endpoint": {"Ports": []},
        })
    };
    let task = |n: u32,
                service: &str,
                slot: u32,
                node: u32,
                image: &str,
                desired: &str,
                state: &str,
                error: &str| {
        json!({
            "ID": format!("task{n}00000000000000000000"), "ServiceID": service, "Slot": slot, "CreatedAt": timestamp_ago(600),
            "NodeID": format!("node{node}000000000000000000000"), "Spec": {"ContainerSpec": {"Image": image}},
            "DesiredState": desired, "Status": {"State": state, "Timestamp": timestamp_ago(300), "Err": error},
        })
    };
    let tasks = vec![
        task(1, "web", 1, 1, "shop:2", "running", "running", ""),
        task(2, "web", 2, 3, "shop:2", "running", "starting", ""),
        task(3, "web", 3, 1, "shop:1", "running", "running", ""),
        task(4, "web", 1, 3, "shop:1", "shutdown", "shutdown", ""),
        task(
            5,
            "api",
            1,
            1,
            "api:bad",
            "running",
            "failed",
            "task: non-zero exit (3)",
        ),
    ];
    match path {
        _ if path.contains("_up-to-date") => json!([tasks[0], tasks[1], tasks[4]]),
        _ if path.starts_with("/tasks") => json!(tasks),
        _ if path.starts_with("/nodes") => {
            json!([
                node(1, "ready", true),
                node(2, "ready", false),
                node(3, "down", false)
            ])
        }
        _ if path.starts_with("/services/api") => fake_response("/services")[0].take(),
        _ if path.starts_with("/services/web") => fake_response("/services")[1].take(),
        _ if path.starts_with("/services") => json!([
            service(
                "api",
                "api",
                "api:bad",
                0,
                1,
                json!({"State": "paused", "StartedAt": timestamp_ago(200),
                "Message": "update paused due to failure or early termination of task task5"})
            ),
            service(
                "web",
                "web",
                "shop:2",
                2,
                3,
                json!({"State": "updating", "StartedAt": timestamp_ago(130),
                "Message": "update in progress"})
            ),
        ]),
        _ if path.starts_with("/peer/status") => json!({
            "ClusterID": "c", "Quorum": true, "Node": {"Hostname": "node1", "Addr": "10.0.0.1:7373"},
            "Leader": {"Hostname": "node1", "Term": 4}, "Nodes": {"Total": 3, "Ready": 2, "Away": 0, "Down": 1},
            "Warnings": ["published port 80 cannot be opened on node2: address in use"],
        }),
        _ => json!({}),
    }
}

/// Serves fake API responses until the process exits. Returns the socket's path.
fn spawn_fake_agent(dir: &Path) -> PathBuf {
    let path = dir.join("peer.sock");
    let listener = UnixListener::bind(&path).unwrap();
    std::thread::spawn(move || {
        for stream in listener.incoming() {
            let mut stream = stream.unwrap();
            std::thread::spawn(move || {
                let mut lines = BufReader::new(stream.try_clone().unwrap()).lines();
                let Some(Ok(request_line)) = lines.next() else {
                    return;
                };
                while lines
                    .next()
                    .is_some_and(|line| line.is_ok_and(|line| !line.is_empty()))
                {}
                let path = request_line.split(' ').nth(1).unwrap();
                if path.starts_with("/events") {
                    // 2026-01-01 09:00:00 UTC.
                    let event = json!({
                        "Type": "task", "Action": "update", "scope": "swarm", "timeNano": 1_767_258_000_000_000_000u64,
                        "Actor": {"ID": "t", "Attributes": {"name": "web.2", "state.old": "preparing", "state.new": "starting"}},
                    });
                    let text = format!(
                        "HTTP/1.1 200 OK\r\nContent-Type: application/json\r\n\r\n{event}\n"
                    );
                    let _ = stream.write_all(text.as_bytes());
                    // Keep the stream open, without more events, until the client disconnects.
                    let _ = lines.next();
                    return;
                }
                let body = fake_response(path).to_string();
                let head = format!(
                    "HTTP/1.1 200 OK\r\nContent-Type: application/json\r\nContent-Length: {}\r\n\r\n",
                    body.len()
                );
                let _ = stream.write_all(format!("{head}{body}").as_bytes());
            });
        }
    });
    path
}

#[test]
fn top_and_tables_match_snapshots() {
    let terminal = Terminal::open(110, 40);
    let dir = tempfile::tempdir().unwrap();
    let host = format!("unix://{}", spawn_fake_agent(dir.path()).display());
    terminal.run(&format!(
        "clear; export PEER_HOST={host}; alias p={PEER}; clear"
    ));
    terminal.run("p top");
    let screen = terminal.wait_until("the whole screen", |screen| screen.contains("task update"));
    assert_snapshot("screen", &screen);
    terminal.press_key("Tab");
    terminal.wait_until("the services pane to be selected", |screen| {
        screen.contains(">Services")
    });
    terminal.press_key("Enter");
    assert_snapshot(
        "services-alone",
        &terminal.wait_until("only the services pane", |screen| !screen.contains("Nodes")),
    );
    terminal.tmux(&["resize-window", "-x", "60", "-y", "14"]);
    terminal.press_key("Enter");
    terminal.press_key("Tab");
    terminal.press_key("Tab");
    assert_snapshot(
        "small",
        &terminal.wait_until("all panes in a small window", |screen| {
            screen.contains(">Tasks")
        }),
    );
    terminal.press_key("q");
    terminal.wait_until("the prompt again", |screen| {
        screen.trim_end().ends_with('$')
    });
    terminal.tmux(&["resize-window", "-x", "160", "-y", "40"]);
    for (name, line) in [
        ("once", "p top --once"),
        ("node-ls", "p node ls"),
        ("service-ls", "p service ls"),
        ("service-ps", "p service ps web"),
    ] {
        let end_marker = format!("end of {name}");
        terminal.run(&format!("clear; {line} 2>&1 | cat; echo {end_marker}"));
        let screen = terminal.wait_until("the table", |screen| {
            screen.lines().any(|line| line == end_marker)
        });
        assert_snapshot(name, screen.split(&end_marker).next().unwrap());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn top_shows_live_cluster_and_restores_terminal_on_exit() {
    let terminal = Terminal::open(120, 40);
    let demo = start_cluster(2).await;
    let host = format!("unix://{}", demo.socket(1).display());
    tokio::task::block_in_place(|| {
        terminal.run(&format!(
            "clear; export PEER_HOST={host}; alias p={PEER}; stty -a > before; clear"
        ));
        terminal.run("p top");
        terminal.wait_until("both nodes", |screen| screen.contains("2 of 2 nodes ready"));
        terminal.wait_until("the hint for an empty cluster", |screen| {
            screen.contains("peer service create")
        });
    });
    deploy(&demo, 2).await;
    tokio::task::block_in_place(|| {
        terminal.wait_until("the tasks", |screen| {
            screen.contains("2 tasks running") && screen.contains("greeters.2")
        });
        terminal.wait_until("the creation event", |screen| {
            screen.contains("service create")
        });
        // Every way of exiting must restore the terminal.
        let before = terminal.tmux(&["display-message", "-p", "#{alternate_on} #{cursor_flag}"]);
        assert_eq!(before.trim(), "1 0", "top should use the alternate screen");
        let exit_methods: [(&str, &dyn Fn()); 3] = [
            ("q", &|| terminal.press_key("q")),
            ("Ctrl-C", &|| terminal.press_key("C-c")),
            ("SIGTERM", &|| {
                let shell_pid = terminal.tmux(&["display-message", "-p", "#{pane_pid}"]);
                let ps_output = Command::new("ps")
                    .args(["-o", "pid=", "--ppid", shell_pid.trim()])
                    .output()
                    .unwrap();
                let pid = String::from_utf8(ps_output.stdout).unwrap();
                assert!(
                    Command::new("kill")
                        .arg(pid.trim())
                        .status()
                        .unwrap()
                        .success()
                );
            }),
        ];
        for (name, exit) in exit_methods {
            terminal.wait_until("top to be drawn", |screen| screen.contains("q quit"));
            exit();
            terminal.wait_until(name, |screen| {
                !screen.contains("q quit") && screen.trim_end().ends_with('$')
            });
            let flags = terminal.tmux(&["display-message", "-p", "#{alternate_on} #{cursor_flag}"]);
            assert_eq!(flags.trim(), "0 1", "after {name}");
            terminal.run("clear; stty -a > after; cmp before after && echo same");
            terminal.wait_until("the same settings", |screen| screen.contains("same"));
            terminal.run("clear; p top");
        }
        terminal.press_key("q");
    });
    demo.shutdown().await;
}
