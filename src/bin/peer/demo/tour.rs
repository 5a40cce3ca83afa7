//! `peer demo --tour`: a scripted tour that explains and runs ordinary `peer` commands.

mod load;

use super::cluster::{LocalCluster, SERVICE};
use anyhow::{Context, ensure};
use load::{LoadGenerator, RequestCounts};
use peer_api_types::Node;
use peer_cli::{CliError, Client};
use std::net::SocketAddr;
use std::process::Stdio;
use std::time::Duration;
use tokio::process::Command;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};

const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The tour's inputs. They are copied from the cluster, so that it can supervise its nodes while
/// the tour runs.
pub struct Tour {
    host: String,
    client: Client,
    pace: Duration,
    working_image: String,
    /// The image that crashes.
    bad_image: String,
    /// The image that returns errors.
    flaky_image: String,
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
        let first_node = cluster.first_node()?;

        Ok(Self {
            host: cluster.host()?,
            client: first_node.client(),
            pace,
            working_image: cluster.image("2"),
            bad_image: cluster.image("bad"),
            flaky_image: cluster.image("flaky"),
            last_node: cluster.last_node()?.name.clone(),
            victim: cluster.victim().map(|node| node.name.clone()),
            kill_requests,
            restart_delay: cluster.restart_delay(),
            service_addr: SocketAddr::new(first_node.ip, cluster.port()),
        })
    }

    /// Runs all steps. Fails if a step has an unexpected result.
    pub async fn run(self) -> anyhow::Result<()> {
        self.narrate("The tour begins.").await?;

        self.scale_up().await?;
        self.update_to_working_version().await?;
        self.update_to_bad_version_and_roll_back().await?;
        self.release_flaky_version().await?;
        self.drain_and_reactivate_node().await?;
        if let Some(name) = &self.victim {
            self.crash_node(name).await?;
        }

        self.run_peer(&["service", "ls"]).await?;
        outln!(
            "\nThe tour is complete. The cluster keeps running, so you can try it yourself. Ctrl-C \
             ends the demo and cleans up."
        )?;
        Ok(())
    }

    async fn scale_up(&self) -> anyhow::Result<()> {
        self.narrate("Three replicas are spread over the nodes. First, scale to five.")
            .await?;
        self.run_peer(&["service", "scale", &format!("{SERVICE}=5")])
            .await
    }

    async fn update_to_working_version(&self) -> anyhow::Result<()> {
        self.narrate(
            "Update to version 2, one replica at a time. Each new task starts before the old one \
             stops. A client sends requests throughout:",
        )
        .await?;

        let load = LoadGenerator::start(self.service_addr);
        self.update(&self.working_image).await?;

        let RequestCounts { sent, failed } = load.stop().await;
        outln!("{sent} requests were sent during the update; {failed} failed.")?;
        Ok(())
    }

    async fn update_to_bad_version_and_roll_back(&self) -> anyhow::Result<()> {
        self.narrate(
            "Update to a version that crashes. The update pauses at the first failure, and the \
             other replicas keep running:",
        )
        .await?;

        let result = self.update(&self.bad_image).await;
        ensure!(
            result.is_err(),
            "the update to the bad version unexpectedly succeeded"
        );
        self.run_peer(&["service", "ps", SERVICE]).await?;

        self.narrate("Roll back to the previous version:").await?;
        self.run_peer(&["service", "rollback", SERVICE]).await
    }

    /// Shows that a canary release rejects a version whose only symptom is failed requests.
    async fn release_flaky_version(&self) -> anyhow::Result<()> {
        let load = LoadGenerator::start(self.service_addr);
        self.narrate(
            "The next version stays up, but fails every fifth request. As a canary, it first \
             receives 10% of the traffic. peer compares its errors with those of the stable \
             version, and rolls it back:",
        )
        .await?;

        let update = [
            "service",
            "update",
            "--no-resolve-image",
            "--canary",
            "10,50",
            "--image",
            &self.flaky_image,
            SERVICE,
        ];
        let result = self.run_peer(&update).await;
        ensure!(
            result.is_err(),
            "the release of the flaky version unexpectedly succeeded"
        );
        self.pause().await;

        let RequestCounts { sent, failed } = load.stop().await;
        outln!("{sent} requests were sent around the release; {failed} failed.")?;
        self.run_peer(&["service", "history", SERVICE]).await
    }

    async fn drain_and_reactivate_node(&self) -> anyhow::Result<()> {
        let name = &self.last_node;

        self.narrate(&format!(
            "Drain {name} for maintenance. Its tasks move to other nodes."
        ))
        .await?;
        self.run_peer(&["node", "update", "--availability", "drain", name])
            .await?;
        self.pause().await;

        self.narrate("Make the node active again. Running tasks do not move back automatically.")
            .await?;
        self.run_peer(&["node", "update", "--availability", "active", name])
            .await
    }

    async fn crash_node(&self, name: &str) -> anyhow::Result<()> {
        self.narrate(&format!(
            "Now {name} crashes. Its tasks move to other nodes within seconds, and it restarts \
             after {:?}.",
            self.restart_delay
        ))
        .await?;
        self.kill_requests
            .send(())
            .context("the demo cluster has stopped")?;

        self.wait_until_down(name).await?;
        self.pause().await;
        self.run_peer(&["node", "ls"]).await?;

        sleep(self.restart_delay).await;
        Ok(())
    }

    /// Waits until the node is marked down, so that the next output shows it. Stops waiting when
    /// the node is due to restart.
    async fn wait_until_down(&self, name: &str) -> anyhow::Result<()> {
        let deadline = Instant::now() + self.restart_delay;
        loop {
            let nodes: Vec<Node> = self.client.get("/nodes").await.map_err(CliError::from)?;
            let is_down = nodes
                .iter()
                .any(|node| node.hostname() == name && node.is_down());
            if is_down || Instant::now() >= deadline {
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

    /// Prints and runs a `peer` command.
    async fn run_peer(&self, args: &[&str]) -> anyhow::Result<()> {
        outln!("\n$ peer {}", args.join(" "))?;

        let status = Command::new(std::env::current_exe()?)
            .args(args)
            .env("PEER_HOST", &self.host)
            .stdin(Stdio::null())
            .kill_on_drop(true)
            .status()
            .await?;
        ensure!(status.success(), "peer {} failed", args.join(" "));
        Ok(())
    }
}
