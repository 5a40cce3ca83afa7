//! Benchmark of the CPU and memory that 20 dashboard clients cost an agent.
//!
//! The agent runs in its own process with the built-in engine, and a service changes twice per
//! second. One run measures without clients and then with them. Results are printed but not
//! asserted, because the machine may be busy.

use crate::support::dashboard::{DashboardStream, WAIT_TIMEOUT, http};
use serde_json::{Value, json};
use std::net::SocketAddr;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;
use tokio::time::{Instant, sleep, sleep_until};

const CLIENTS: usize = 20;
const TASKS: u32 = 50;
const MEASURE_DURATION: Duration = Duration::from_secs(6);
const CHANGE_INTERVAL: Duration = Duration::from_millis(500);

struct AgentProcess(Child);

impl Drop for AgentProcess {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn run_peer(socket: &Path, args: &[&str]) -> String {
    let host = format!("unix://{}", socket.display());
    let output = Command::new(env!("CARGO_BIN_EXE_peer")).args(["-H", &host]).args(args).output().unwrap();
    assert!(output.status.success(), "peer {args:?}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap()
}

/// Returns the CPU seconds and resident bytes from the agent's own metrics.
async fn usage(addr: SocketAddr) -> (f64, f64) {
    let (status, text) = http(addr, "GET", "/metrics", None, None).await;
    assert_eq!(status, 200);
    let value = |name: &str| text.lines().find_map(|line| line.strip_prefix(name)?.trim().parse::<f64>().ok()).unwrap();
    (value("peer_process_cpu_seconds_total "), value("peer_process_resident_memory_bytes "))
}

/// Repeatedly scales the service down and up. Returns the agent's usage as a fraction of one CPU,
/// and its resident bytes.
async fn measure_while_scaling(addr: SocketAddr, token: &str, service: &str) -> (f64, f64) {
    let (before, _) = usage(addr).await;
    let start = Instant::now();
    let (mut next_change, mut scale_up) = (start, false);
    while start.elapsed() < MEASURE_DURATION {
        let replicas = if scale_up { TASKS } else { TASKS - 1 };
        scale_up = !scale_up;
        let action = json!({"action": "scale", "service": service, "replicas": replicas});
        assert_eq!(http(addr, "POST", "/actions", Some(token), Some(action)).await.0, 200);
        next_change += CHANGE_INTERVAL;
        sleep_until(next_change).await;
    }
    let elapsed_secs = start.elapsed().as_secs_f64();
    let (after, memory) = usage(addr).await;
    ((after - before) / elapsed_secs, memory)
}

#[tokio::test(flavor = "multi_thread")]
async fn cpu_and_memory_are_reported_for_twenty_dashboard_clients() {
    let dir = tempfile::tempdir().unwrap();
    let socket = dir.path().join("peer.sock");
    let listen_addr = std::net::UdpSocket::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
    let dashboard_addr = std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
    let agent = Command::new(env!("CARGO_BIN_EXE_peer"))
        .args([
            "start",
            "--engine",
            "demo",
            "--advertise-addr",
            "127.0.0.1",
            "--dashboard",
            &dashboard_addr.to_string(),
        ])
        .args(["--listen-addr", &listen_addr.to_string()])
        .arg("--data-dir")
        .arg(dir.path().join("data"))
        .arg("--socket")
        .arg(&socket)
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()
        .unwrap();
    let _agent = AgentProcess(agent);
    let deadline = Instant::now() + WAIT_TIMEOUT;
    while std::os::unix::net::UnixStream::connect(&socket).is_err() {
        assert!(Instant::now() < deadline, "timed out waiting for the agent's socket");
        sleep(Duration::from_millis(20)).await;
    }
    let (tasks, link) = (TASKS.to_string(), run_peer(&socket, &["dashboard"]));
    let (addr, token) = link.trim().strip_prefix("http://").unwrap().split_once("/#token=").unwrap();
    let (addr, token): (SocketAddr, _) = (addr.parse().unwrap(), token.to_owned());
    run_peer(
        &socket,
        &["service", "create", "-d", "--name", "web", "--replicas", &tasks, "--no-resolve-image", "demo/greeter:1"],
    );
    let mut stream = DashboardStream::open(addr, None).await;
    let running = |stream: &DashboardStream| {
        stream.entries_with_prefix("task/").filter(|task: &&Value| task["phase"] == "running").count()
    };
    while running(&stream) < TASKS as usize {
        assert!(stream.next().await, "the stream should stay open");
    }
    let service = stream.entries_with_prefix("service/").next().unwrap()["id"].as_str().unwrap().to_owned();
    drop(stream);

    let without_clients = measure_while_scaling(addr, &token, &service).await;
    let clients: Vec<_> = (0..CLIENTS)
        .map(|_| {
            tokio::spawn(async move {
                let mut stream = DashboardStream::open(addr, None).await;
                while stream.next().await {}
            })
        })
        .collect();
    let with_clients = measure_while_scaling(addr, &token, &service).await;
    clients.iter().for_each(|client| client.abort());
    let mib = |bytes: f64| bytes / f64::from(1 << 20);
    println!(
        "{CLIENTS} clients, {TASKS} tasks, a change every {} ms: {:.1} % of a CPU and {:.1} MiB with clients, {:.1} % and {:.1} MiB without",
        CHANGE_INTERVAL.as_millis(),
        100.0 * with_clients.0,
        mib(with_clients.1),
        100.0 * without_clients.0,
        mib(without_clients.1),
    );
    assert!(with_clients.1 > 0.0 && without_clients.1 > 0.0);
}
