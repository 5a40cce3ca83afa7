//! `peer demo --tour`: a scripted tour that explains and runs ordinary `peer` commands.

use super::cluster::{SERVICE, Stage};
use anyhow::{Context, ensure};
use peer_cli::CliError;
use peer_cli::client::Client;
use peer_cli::json::{items, text};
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
const GREETING_LIMIT: Duration = Duration::from_secs(5);
const LOOK_AGAIN: Duration = Duration::from_millis(50);
const BETWEEN_GREETINGS: Duration = Duration::from_millis(20);

/// The tour's inputs. They are copied from the cluster, so that it can supervise its nodes while
/// the tour runs.
pub struct Tour {
    host: String,
    client: Client,
    pace: Duration,
    images: [String; 2],
    /// Name of the last node, which the tour drains.
    last: String,
    /// Name of the node to kill. The cluster owns the process and kills it on request.
    victim: Option<String>,
    kills: mpsc::UnboundedSender<()>,
    away: Duration,
    /// Address of the sample service on the first node, which is never killed.
    greeters: SocketAddr,
}

impl Tour {
    /// Creates a tour of the cluster. A message on `kill_requests` makes the cluster kill the
    /// victim node.
    pub fn of(stage: &Stage, pace: Duration, kills: mpsc::UnboundedSender<()>) -> anyhow::Result<Self> {
        let [first, last] = stage.ends()?;
        Ok(Self {
            host: stage.host()?,
            client: stage.client()?,
            pace,
            images: [stage.image("2"), stage.image("bad")],
            last: last.0,
            victim: stage.victim(),
            kills,
            away: stage.away(),
            greeters: SocketAddr::new(first.1, stage.port()),
        })
    }

    /// Runs all steps. Fails if a step has an unexpected result.
    pub async fn play(self) -> anyhow::Result<()> {
        self.say("The tour begins.").await?;
        self.say("Three replicas are spread over the nodes. First, scale to five.").await?;
        self.peer(&["service", "scale", &format!("{SERVICE}=5")]).await?;
        self.say("Update to version 2, one replica at a time. Each new task starts before the old one stops. A client sends requests throughout:").await?;
        let load = Load::start(self.greeters);
        self.update(&self.images[0]).await?;
        let (asked, failed) = load.end().await;
        outln!("{asked} requests were sent during the update; {failed} failed.")?;
        self.say(
            "Update to a version that crashes. The update pauses at the first failure, and the other replicas keep running:",
        )
        .await?;
        ensure!(self.update(&self.images[1]).await.is_err(), "the update to the bad version unexpectedly succeeded");
        self.peer(&["service", "ps", SERVICE]).await?;
        self.say("Roll back to the previous version:").await?;
        self.peer(&["service", "rollback", SERVICE]).await?;
        self.say(&format!("Drain {} for maintenance. Its tasks move to other nodes.", self.last)).await?;
        self.peer(&["node", "update", "--availability", "drain", &self.last]).await?;
        self.rest().await;
        self.say("Make the node active again. Running tasks do not move back automatically.").await?;
        self.peer(&["node", "update", "--availability", "active", &self.last]).await?;
        if let Some(name) = &self.victim {
            let away = self.away;
            self.say(&format!(
                "Now {name} crashes. Its tasks move to other nodes within seconds, and it restarts after {away:?}."
            ))
            .await?;
            self.kills.send(()).context("the demo cluster has stopped")?;
            self.down(name).await?;
            self.rest().await;
            self.peer(&["node", "ls"]).await?;
            sleep(away).await;
        }
        self.peer(&["service", "ls"]).await?;
        outln!(
            "\nThe tour is complete. The cluster keeps running, so you can try it yourself. Ctrl-C ends the demo and cleans up."
        )?;
        Ok(())
    }

    /// Waits until the node is marked down, so that the next output shows it. Stops waiting when
    /// the node is due to restart.
    async fn down(&self, name: &str) -> anyhow::Result<()> {
        let deadline = Instant::now() + self.away;
        loop {
            let nodes = self.client.get("/nodes").await.map_err(CliError::from)?;
            let mut nodes = items(&nodes).iter().filter(|node| text(node, "/Description/Hostname") == name);
            if nodes.any(|node| text(node, "/Status/State") == "down") || Instant::now() >= deadline {
                return Ok(());
            }
            sleep(LOOK_AGAIN).await;
        }
    }

    async fn rest(&self) {
        sleep(self.pace).await;
    }

    async fn say(&self, text: &str) -> anyhow::Result<()> {
        self.rest().await;
        outln!("\n# {text}")?;
        self.rest().await;
        Ok(())
    }

    async fn update(&self, image: &str) -> anyhow::Result<()> {
        self.peer(&["service", "update", "--no-resolve-image", "--image", image, SERVICE]).await
    }

    async fn peer(&self, args: &[&str]) -> anyhow::Result<()> {
        outln!("\n$ peer {}", args.join(" "))?;
        let mut command = Command::new(std::env::current_exe()?);
        command.args(args).env("PEER_HOST", &self.host).stdin(Stdio::null()).kill_on_drop(true);
        ensure!(command.status().await?.success(), "peer {} failed", args.join(" "));
        Ok(())
    }
}

/// Sends SIGKILL to a process.
pub fn kill(pid: u32) -> anyhow::Result<()> {
    signal(pid, rustix::process::Signal::KILL)
}

/// Sends a signal to a process.
pub fn signal(pid: u32, signal: rustix::process::Signal) -> anyhow::Result<()> {
    let pid = i32::try_from(pid).ok().and_then(rustix::process::Pid::from_raw).context("invalid process id")?;
    Ok(rustix::process::kill_process(pid, signal)?)
}

/// Sends requests to the sample service in a loop, each over a new connection.
struct Load {
    over: Arc<AtomicBool>,
    counts: Arc<[AtomicU64; 2]>,
    asking: tokio::task::JoinHandle<()>,
}

impl Load {
    fn start(addr: SocketAddr) -> Self {
        let (over, counts) = (Arc::new(AtomicBool::new(false)), Arc::new([AtomicU64::new(0), AtomicU64::new(0)]));
        let (told, counted) = (over.clone(), counts.clone());
        let asking = tokio::spawn(async move {
            while !told.load(Ordering::Relaxed) {
                let greeted = timeout(GREETING_LIMIT, greeting(addr)).await;
                counted[0].fetch_add(1, Ordering::Relaxed);
                counted[1].fetch_add(u64::from(!matches!(greeted, Ok(Ok(true)))), Ordering::Relaxed);
                sleep(BETWEEN_GREETINGS).await;
            }
        });
        Self { over, counts, asking }
    }

    /// Stops sending. Returns the total number of requests and the number that failed.
    async fn end(self) -> (u64, u64) {
        self.over.store(true, Ordering::Relaxed);
        // The task cannot fail.
        let _ = self.asking.await;
        (self.counts[0].load(Ordering::Relaxed), self.counts[1].load(Ordering::Relaxed))
    }
}

async fn greeting(addr: SocketAddr) -> std::io::Result<bool> {
    let mut stream = TcpStream::connect(addr).await?;
    let host = match addr.ip() {
        IpAddr::V4(ip) => ip.to_string(),
        IpAddr::V6(ip) => format!("[{ip}]"),
    };
    stream.write_all(format!("GET / HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n\r\n").as_bytes()).await?;
    let mut answer = Vec::new();
    stream.take(64 * 1024).read_to_end(&mut answer).await?;
    Ok(answer.starts_with(b"HTTP/1.1 200"))
}
