//! The demo's container engine: the choice between Docker and the built-in engine, and the
//! cleanup in Docker.

use super::{Docker, LocalCluster};
use crate::demo::EngineArg;
use crate::demo::image::DemoDocker;
use anyhow::Context;
use peer_agent::ping_engine;
use std::path::{Path, PathBuf};

const DOCKER_SOCKET: &str = "/var/run/docker.sock";

impl LocalCluster {
    pub(super) async fn choose_engine(&mut self, choice: &EngineArg) -> anyhow::Result<()> {
        match choice {
            EngineArg::BuiltIn => {
                outln!("Using the built-in demo engine: containers are simulated.")?
            }
            EngineArg::Docker(socket) => {
                ping_engine(socket).await?;
                self.use_docker(socket)
                    .await
                    .with_context(|| format!("--engine {}", socket.display()))?;
            }
            EngineArg::Auto => self.use_docker_if_possible().await?,
        }
        Ok(())
    }

    /// Uses the local Docker Engine, or falls back to the built-in engine and prints the reason.
    async fn use_docker_if_possible(&mut self) -> anyhow::Result<()> {
        let socket = default_docker_socket();
        let Err(error) = self.use_docker(&socket).await else {
            return Ok(());
        };

        outln!("Using the built-in demo engine: containers are simulated.")?;
        outln!("(Docker at {} cannot be used: {error:#})", socket.display())?;

        if let Err(error) = self.clean_up_docker().await {
            outln!("(Cleanup failed, so demo resources may remain in Docker: {error:#})")?;
            self.docker = None;
        }
        Ok(())
    }

    async fn use_docker(&mut self, socket: &Path) -> anyhow::Result<()> {
        let engine = DemoDocker::connect(socket).await?;
        outln!(
            "Using the Docker Engine at {}: loading the greeter images ...",
            socket.display()
        )?;

        // Store the engine first, so that a failed preparation is cleaned up too.
        let docker = self.docker.insert(Docker {
            socket: socket.to_owned(),
            engine,
        });
        docker.engine.prepare().await
    }

    pub(super) async fn clean_up_docker(&mut self) -> anyhow::Result<()> {
        let Some(docker) = &self.docker else {
            return Ok(());
        };

        let cluster = self.cluster_id.as_deref();
        docker
            .engine
            .clean_up(cluster)
            .await
            .context("cleaning up in Docker")?;
        self.docker = None;
        Ok(())
    }
}

/// Returns the path in `DOCKER_HOST` if that is a unix socket, otherwise Docker's default socket.
fn default_docker_socket() -> PathBuf {
    let docker_host = std::env::var("DOCKER_HOST").ok();
    docker_host
        .as_deref()
        .and_then(|host| host.strip_prefix("unix://"))
        .unwrap_or(DOCKER_SOCKET)
        .into()
}
