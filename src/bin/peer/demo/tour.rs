//! `peer demo --tour`: a scripted tour that explains and runs ordinary `peer` commands.

use super::cluster::{LocalCluster, SERVICE};
use anyhow::{Context, ensure};
use peer_api_types::Node;
use peer_cli::{CliError, Client};
use std::net::{IpAddr, SocketAddr};
use std::process::Stdio;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::process::Command;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout};

/// A request that takes longer than this counts as failed.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
const REQUEST_INTERVAL: Duration = Duration::from_millis(20);

/// The tour's inputs. They are copied from the cluster, so that it can supervise its nodes while
/// the tour runs.
pub struct Tour {
    host: String,
    client: Client,
    pace: Duration,
    /// The working image, the one that crashes and the one that returns errors, in that order.
    images: [String; 3],
    /// Name of the last node, which the tour drains.
    last_node: String,
    /// Name of the node to kill. The cluster owns the process and kills it on request.
    victim: Option<String>,
    kill_requests: mpsc::UnboundedSender<()>,
    restart_delay: Duration,
    /// Address of the sample service on the first node, which is never killed.
    service_addr: SocketAddr,
}

impl Tour {
    /// Creates a tour of the cluster. A message on `kill_requests` makes the cluster kill the
    /// victim node.
    pub fn new(
        cluster: &LocalCluster,
        pace: Duration,
        kill_requests: mpsc::UnboundedSender<()>,
    ) -> anyhow::Result<Self> {
        let [first_node, last_node] = cluster.first_and_last_node()?;
        Ok(Self {
            host: cluster.host()?,
            client: cluster.client()?,
            pace,
            images: ["2", "bad", "flaky"].map(|tag| cluster.image(tag)),
            last_node: last_node.0,
            victim: cluster.victim(),
            kill_requests,
            restart_delay: cluster.restart_delay(),
            service_addr: SocketAddr::new(first_node.1, cluster.port()),
        })
    }

    /// Runs all steps. Fails if a step has an unexpected result.
    pub async fn run(self) -> anyhow::Result<()> {
        self.narrate("The tour begins.").await?;
        self.narrate("Three replicas are spread over the nodes. First, scale to five.")
            .await?;
        self.run_peer(&["service", "scale", &format!("{SERVICE}=5")])
            .await?;
        self.narrate("Update to version 2, one replica at a time. Each new task starts before the old one stops. A client sends requests throughout:").await?;
        let load = LoadGenerator::start(self.service_addr);
        self.update(&self.images[0]).await?;
        let (sent, failed) = load.stop().await;
        outln!("{sent} requests were sent during the update; {failed} failed.")?;
        self.narrate(
            "Update to a version that crashes. The update pauses at the first failure, and the other replicas keep running:",
        )
        .await?;
        ensure!(
            self.update(&self.images[1]).await.is_err(),
            "the update to the bad version unexpectedly succeeded"
        );
        self.run_peer(&["service", "ps", SERVICE]).await?;
        self.narrate("Roll back to the previous version:").await?;
        self.run_peer(&["service", "rollback", SERVICE]).await?;
        self.release_flaky_version().await?;
        self.narrate(&format!(
            "Drain {} for maintenance. Its tasks move to other nodes.",
            self.last_node
        ))
        .await?;
        self.run_peer(&["node", "update", "--availability", "drain", &self.last_node])
            .await?;
        self.pause().await;
        self.narrate("Make the node active again. Running tasks do not move back automatically.")
            .await?;
        self.run_peer(&[
            "node",
            "update",
            "--availability",
            "active",
            &self.last_node,
        ])
        .await?;
        if let Some(name) = &self.victim {
            let restart_delay = self.restart_delay;
            self.narrate(&format!(
                "Now {name} crashes. Its tasks move to other nodes within seconds, and it restarts after {restart_delay:?}."
            ))
            .await?;
            self.kill_requests
                .send(())
                .context("the demo cluster has stopped")?;
            self.wait_until_down(name).await?;
            self.pause().await;
            self.run_peer(&["node", "ls"]).await?;
            sleep(restart_delay).await;
        }
        self.run_peer(&["service", "ls"]).await?;
        outln!(
            "\nThe tour is complete. The cluster keeps running, so you can try it yourself. Ctrl-C ends the demo and cleans up."
        )?;
        Ok(())
    }

    /// Shows that the analysis of a canary release rejects a version that only its responses reveal.
    async fn release_flaky_version(&self) -> anyhow::Result<()> {
        let load = LoadGenerator::start(self.service_addr);
        self.narrate("The next version stays up, but fails every fifth request. As a canary, it first receives 10% of the traffic. peer compares its errors with those of the stable version, and rolls it back:").await?;
        let update = [
            "service",
            "update",
            "--no-resolve-image",
            "--canary",
            "10,50",
            "--image",
            &self.images[2],
            SERVICE,
        ];
        ensure!(
            self.run_peer(&update).await.is_err(),
            "the release of the flaky version unexpectedly succeeded"
        );
        self.pause().await;
        let (sent, failed) = load.stop().await;
        outln!("{sent} requests were sent around the release; {failed} failed.")?;
        self.run_peer(&["service", "history", SERVICE]).await
    }

    /// Waits until the node is marked down, so that the next output shows it. Stops waiting when
    /// the node is due to restart.
    async fn wait_until_down(&self, name: &str) -> anyhow::Result<()> {
        let deadline = Instant::now() + self.restart_delay;
        loop {
            let nodes: Vec<Node> = self.client.get("/nodes").await.map_err(CliError::from)?;
            if nodes
                .iter()
                .any(|node| node.hostname() == name && node.is_down())
                || Instant::now() >= deadline
            {
                return Ok(());
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    async fn pause(&self) {
        sleep(self.pace).await;
    }

    async fn narrate(&self, text: &str) -> anyhow::Result<()> {
        self.pause().await;
        outln!("\n# {text}")?;
        self.pause().await;
        Ok(())
    }

    async fn update(&self, image: &str) -> anyhow::Result<()> {
        self.run_peer(&[
            "service",
            "update",
            "--no-resolve-image",
            "--image",
            image,
            SERVICE,
        ])
        .await
    }

    async fn run_peer(&self, args: &[&str]) -> anyhow::Result<()> {
        outln!("\n$ peer {}", args.join(" "))?;
        let mut command = Command::new(std::env::current_exe()?);
        command
            .args(args)
            .env("PEER_HOST", &self.host)
            .stdin(Stdio::null())
            .kill_on_drop(true);
        ensure!(
            command.status().await?.success(),
            "peer {} failed",
            args.join(" ")
        );
        Ok(())
    }
}

/// Sends SIGKILL to a process.
pub fn kill(pid: u32) -> anyhow::Result<()> {
    signal(pid, rustix::process::Signal::KILL)
}

/// Sends a signal to a process.
pub fn signal(pid: u32, signal: rustix::process::Signal) -> anyhow::Result<()> {
    let pid = i32::try_from(pid)
        .ok()
        .and_then(rustix::process::Pid::from_raw)
        .context("invalid process id")?;
    Ok(rustix::process::kill_process(pid, signal)?)
}

/// Sends requests to the sample service in a loop, each over a new connection.
struct LoadGenerator {
    stop_flag: Arc<AtomicBool>,
    /// The number of requests sent and the number that failed, in that order.
    counts: Arc<[AtomicU64; 2]>,
    task: tokio::task::JoinHandle<()>,
}

impl LoadGenerator {
    fn start(addr: SocketAddr) -> Self {
        let (stop_flag, counts) = (
            Arc::new(AtomicBool::new(false)),
            Arc::new([AtomicU64::new(0), AtomicU64::new(0)]),
        );
        let (should_stop, task_counts) = (stop_flag.clone(), counts.clone());
        let task = tokio::spawn(async move {
            while !should_stop.load(Ordering::Relaxed) {
                let result = timeout(REQUEST_TIMEOUT, send_request(addr)).await;
                task_counts[0].fetch_add(1, Ordering::Relaxed);
                task_counts[1].fetch_add(
                    u64::from(!matches!(result, Ok(Ok(true)))),
                    Ordering::Relaxed,
                );
                sleep(REQUEST_INTERVAL).await;
            }
        });
        Self {
            stop_flag,
            counts,
            task,
        }
    }

    /// Stops sending. Returns the total number of requests and the number that failed.
    async fn stop(self) -> (u64, u64) {
        self.stop_flag.store(true, Ordering::Relaxed);
        // The task cannot fail.
        let _ = self.task.await;
        (
            self.counts[0].load(Ordering::Relaxed),
            self.counts[1].load(Ordering::Relaxed),
        )
    }
}

async fn send_request(addr: SocketAddr) -> std::io::Result<bool> {
    let mut stream = TcpStream::connect(addr).await?;
    let host = match addr.ip() {
        IpAddr::V4(ip) => ip.to_string(),
        IpAddr::V6(ip) => format!("[{ip}]"),
    };
    stream
        .write_all(
            format!("GET / HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n\r\n").as_bytes(),
        )
        .await?;
    let mut response = Vec::new();
    stream.take(64 * 1024).read_to_end(&mut response).await?;
    Ok(response.starts_with(b"HTTP/1.1 200"))
}
