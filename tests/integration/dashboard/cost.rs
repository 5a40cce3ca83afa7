//! Benchmark of the CPU and memory that 20 dashboard clients cost an agent.
//!
//! The agent runs in its own process with the built-in engine, and a service changes twice per
//! second. One run measures without clients and then with them. Results are printed but not
//! asserted, because the machine may be busy.

use super::client::{DashboardStream, post_action};
use crate::support::agent_process::AgentProcess;
use crate::support::cli::CliCommand;
use crate::support::{free_port, http};
use serde_json::{Value, json};
use std::net::SocketAddr;
use std::time::Duration;
use tokio::time::{Instant, sleep_until};

const CLIENTS: usize = 20;
const TASKS: u32 = 50;
const MEASURE_DURATION: Duration = Duration::from_secs(6);
const CHANGE_INTERVAL: Duration = Duration::from_millis(500);

/// Returns the CPU seconds and resident bytes from the agent's own metrics.
async fn usage(addr: SocketAddr) -> (f64, f64) {
    let http::Response { status, body: text } = http::get("/metrics").send(addr).await;
    assert_eq!(status, 200);
    let value = |name: &str| {
        text.lines()
            .find_map(|line| line.strip_prefix(name)?.trim().parse::<f64>().ok())
            .unwrap()
    };
    (
        value("peer_process_cpu_seconds_total "),
        value("peer_process_resident_memory_bytes "),
    )
}

/// Repeatedly scales the service down and up. Returns the agent's usage as a fraction of one CPU,
/// and its resident bytes.
async fn measure_while_scaling(addr: SocketAddr, token: &str, service: &str) -> (f64, f64) {
    let (before, _) = usage(addr).await;
    let start = Instant::now();
    let mut next_change = start;
    let mut scale_up = false;
    while start.elapsed() < MEASURE_DURATION {
        let replicas = if scale_up { TASKS } else { TASKS - 1 };
        scale_up = !scale_up;
        let action = json!({"action": "scale", "service": service, "replicas": replicas});
        assert_eq!(post_action(addr, token, action).await.status, 200);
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
    let agent = AgentProcess::start(
        dir.path(),
        1,
        &format!("--dashboard 127.0.0.1:{}", free_port()),
    )
    .await;
    let link = agent.run("dashboard").await;
    let (addr, token) = link
        .trim()
        .strip_prefix("http://")
        .unwrap()
        .split_once("/#token=")
        .unwrap();
    let addr: SocketAddr = addr.parse().unwrap();

    let create = format!(
        "service create -d --name web --replicas {TASKS} --no-resolve-image demo/greeter:1"
    );
    agent.run(&create).await;

    let mut stream = DashboardStream::open(addr).await;
    let running = |stream: &DashboardStream| {
        stream
            .entries_with_prefix("task/")
            .filter(|task: &&Value| task["phase"] == "running")
            .count()
    };
    stream
        .read_until("all tasks run", |stream| running(stream) >= TASKS as usize)
        .await;
    let service = stream.entries_with_prefix("service/").next().unwrap()["id"]
        .as_str()
        .unwrap()
        .to_owned();
    drop(stream);

    let without_clients = measure_while_scaling(addr, token, &service).await;
    let clients: Vec<_> = (0..CLIENTS)
        .map(|_| {
            tokio::spawn(async move {
                let mut stream = DashboardStream::open(addr).await;
                while stream.next().await {}
            })
        })
        .collect();
    let with_clients = measure_while_scaling(addr, token, &service).await;
    for client in &clients {
        assert!(
            !client.is_finished(),
            "a client stopped during the measurement"
        );
        client.abort();
    }

    let mib = |bytes: f64| bytes / f64::from(1 << 20);
    println!(
        "{CLIENTS} clients, {TASKS} tasks, a change every {} ms: \
         {:.1} % of a CPU and {:.1} MiB with clients, {:.1} % and {:.1} MiB without",
        CHANGE_INTERVAL.as_millis(),
        100.0 * with_clients.0,
        mib(with_clients.1),
        100.0 * without_clients.0,
        mib(without_clients.1),
    );
    assert!(with_clients.1 > 0.0 && without_clients.1 > 0.0);
}
