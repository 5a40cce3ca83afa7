//! In-process container engine for `peer demo` and tests. It needs neither Docker nor root.
//!
//! It has these images:
//!
//! - `demo/greeter:1` and `:2`: a small HTTP server that finishes its requests on SIGTERM.
//! - `demo/greeter:bad`: exits with code 1 shortly after it starts.
//! - `demo/greeter:sick`: serves requests, but its health check never passes.
//! - `demo/greeter:flaky`: is healthy, but responds to every fifth request with status 500.
//! - `demo/greeter:slow`: is healthy, but responds after 100 ms.
//! - `demo/greeter:volume`: declares the volume `/data/state`.
//! - `demo/job:1`: logs a greeting and exits with code 0.
//!
//! A container listens on `$PORT`, or on the target of its first host-mode port, or on 5000.
//! It also listens on `$LATE_PORT`, from one second after its start. `$GREETING` replaces the word
//! "Hello", and `$DELAY_MS` delays every response.
//!
//! On Linux, each container has its own loopback address (127.77.x.y). Other systems have only
//! 127.0.0.1, so a second container on the same port fails to start.
//!
//! Each node has two generic resources of kind `demo-slot`, and two named ones of kind `demo-unit`
//! (north and south). Clones of the engine share its containers and its volumes, so both survive an
//! agent restart.

mod containers;
mod files;
pub mod greeter;
mod log;
mod volumes;

pub use files::{FileSystem, image_volumes};

use super::readiness::{ProbeTarget, probe};
use super::{ChangeStream, Engine, refused};
use crate::logs::{LogItem, LogRequest};
use crate::usage::ContainerUsage;
use containers::{ContainerStore, Reachability};
use futures_util::{StreamExt, stream};
use peer_model::engine::{
    ContainerOwner, ContainerState, EngineInfo, EngineOp, ObservedContainer, OpError,
};
use peer_model::ids::TaskId;
use peer_model::images::ImageRef;
use peer_model::nodes::generic_resources;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::sleep;

// Slightly less than the latencies of a local Docker Engine.
const PULL_LATENCY: Duration = Duration::from_millis(60);
const CREATE_LATENCY: Duration = Duration::from_millis(20);
const START_LATENCY: Duration = Duration::from_millis(30);
const STOP_LATENCY: Duration = Duration::from_millis(10);
const REMOVE_LATENCY: Duration = Duration::from_millis(10);

/// The built-in engine. Clones share the same containers.
#[derive(Clone)]
pub struct DemoEngine {
    store: Arc<ContainerStore>,
    volumes: Arc<volumes::VolumeStore>,
    host: Host,
}

/// The machine that an engine simulates.
#[derive(Clone)]
struct Host {
    /// The hostname, which appears in greetings.
    name: String,
    /// The address on which host-mode ports listen.
    publish_on: IpAddr,
}

impl Default for DemoEngine {
    fn default() -> Self {
        Self::new()
    }
}

impl DemoEngine {
    /// Creates an engine without containers, on the host `localhost`.
    pub fn new() -> Self {
        Self {
            store: Arc::new(ContainerStore::new()),
            volumes: Arc::default(),
            host: Host {
                name: "localhost".to_owned(),
                publish_on: Ipv4Addr::LOCALHOST.into(),
            },
        }
    }

    /// Returns a clone that simulates the host with this name.
    pub fn on_host(&self, host: &str) -> Self {
        Self {
            host: Host {
                name: host.to_owned(),
                ..self.host.clone()
            },
            ..self.clone()
        }
    }

    /// Returns a clone that publishes host-mode ports on `ip`. Each simulated host needs its own
    /// address.
    pub fn publishing_on(&self, ip: IpAddr) -> Self {
        Self {
            host: Host {
                publish_on: ip,
                ..self.host.clone()
            },
            ..self.clone()
        }
    }

    /// Kills the task's running containers, like `kill -9`. Returns `false` if there are none.
    pub fn kill(&self, task: TaskId) -> bool {
        self.store.kill(task)
    }

    /// Returns the containers of `owner`.
    pub fn containers(&self, owner: ContainerOwner) -> Vec<ObservedContainer> {
        self.store.list(owner)
    }

    /// Returns the contents of the secret or config mounted at `target` in the task's container.
    pub fn file(&self, task: TaskId, target: &str) -> Option<Vec<u8>> {
        self.store.file(task, target)
    }

    /// Returns the file system of the container `id`, if it runs.
    pub fn file_system(&self, id: &str) -> Option<FileSystem> {
        self.store.file_system(id, self)
    }

    /// Returns simulated counters of the container `id`.
    pub(crate) fn container_usage(&self, id: &str) -> ContainerUsage {
        self.store.usage(id).unwrap_or_default()
    }

    /// Sends the container's log lines that match `query` to `out`.
    pub async fn container_logs(
        &self,
        owner: ContainerOwner,
        container: &ObservedContainer,
        query: &LogRequest,
        out: &mpsc::Sender<LogItem>,
    ) -> Result<(), OpError> {
        self.store.check_reachable().await?;

        // A container that was removed in the meantime has no log.
        if let Some(log) = self.store.log(owner, &container.name)? {
            log.read(query, out).await;
        }
        Ok(())
    }

    /// Makes the engine unreachable, or reachable again. Its containers keep running.
    pub fn set_down(&self, down: bool) {
        self.store.set_reachability(if down {
            Reachability::Down
        } else {
            Reachability::Up
        });
    }

    /// Makes all calls hang, or lets them complete again.
    pub fn set_hung(&self, hung: bool) {
        self.store.set_reachability(if hung {
            Reachability::Hung
        } else {
            Reachability::Up
        });
    }

    /// Returns whether the named container is configured to listen on `port`.
    pub(crate) fn has_port(&self, owner: ContainerOwner, name: &str, port: u16) -> bool {
        self.store.has_port(owner, name, port)
    }

    async fn probe(
        &self,
        owner: ContainerOwner,
        name: &str,
        ports: &BTreeSet<u16>,
        max_wait: Duration,
    ) -> Result<(), OpError> {
        probe(ports, max_wait, || async move {
            self.store.check_reachable().await?;
            let Some(container) = self.store.find(owner, name)? else {
                return Ok(ProbeTarget::Failed(format!("No such container: {name}")));
            };

            Ok(match (container.state, container.address) {
                (ContainerState::Exited { code, .. }, _) => {
                    ProbeTarget::Failed(format!("the container exited with {code}"))
                }
                (ContainerState::Running { .. }, Some(ip)) => {
                    ProbeTarget::Running { ip, sandbox: None }
                }
                _ => ProbeTarget::NotStarted,
            })
        })
        .await
    }
}

impl Engine for DemoEngine {
    async fn ping(&self) -> Result<(), OpError> {
        self.store.check_reachable().await
    }

    async fn info(&self) -> Result<EngineInfo, OpError> {
        self.store.check_reachable().await?;

        let cpus = std::thread::available_parallelism().map_or(1, |n| n.get() as u64);
        Ok(EngineInfo {
            version: format!("demo-{}", env!("CARGO_PKG_VERSION")),
            os: std::env::consts::OS.to_owned(),
            arch: std::env::consts::ARCH.to_owned(),
            nano_cpus: cpus.saturating_mul(1_000_000_000),
            memory_bytes: 8 << 30,
            has_live_restore: false,
            labels: BTreeMap::from([
                (
                    generic_resources::RESOURCE_COUNTS_LABEL.to_owned(),
                    "demo-slot=2,demo-unit=2".to_owned(),
                ),
                (
                    generic_resources::RESOURCE_NAMES_LABEL.to_owned(),
                    "demo-unit=north,demo-unit=south".to_owned(),
                ),
            ]),
        })
    }

    async fn execute(&self, owner: ContainerOwner, op: EngineOp) -> Result<(), OpError> {
        self.store.check_reachable().await?;

        match op {
            EngineOp::Pull { image, .. } => {
                sleep(PULL_LATENCY).await;
                Image::find(&image).map(drop).map_err(refused)
            }
            EngineOp::Create(mut plan) => {
                sleep(CREATE_LATENCY).await;
                files::name_image_volumes(&mut plan);
                self.prepare_volumes(&plan)?;
                self.store.create(owner, &plan, &self.host)
            }
            EngineOp::Start { name } => {
                sleep(START_LATENCY).await;
                ContainerStore::start(&self.store, owner, &name).await
            }
            EngineOp::Stop {
                name,
                signal,
                grace,
            } => {
                sleep(STOP_LATENCY).await;
                self.store
                    .stop(owner, &name, signal.as_deref(), grace)
                    .await
            }
            EngineOp::Remove { name } => {
                sleep(REMOVE_LATENCY).await;
                self.store.remove(owner, &name).await
            }
            EngineOp::Probe {
                name,
                ports,
                timeout: max_wait,
            } => self.probe(owner, &name, &ports, max_wait).await,
            EngineOp::List => Ok(()),
        }?;

        // If the engine went down in the meantime, the operation took effect but the caller gets an
        // error.
        self.store.check_reachable().await
    }

    async fn list(&self, owner: ContainerOwner) -> Result<Vec<ObservedContainer>, OpError> {
        self.store.check_reachable().await?;
        Ok(self.store.list(owner))
    }

    fn changes(&self, _: ContainerOwner) -> ChangeStream {
        let status = self.store.subscribe();
        stream::unfold(status, |mut status| async {
            let down = status.borrow().reachability == Reachability::Down;
            if down {
                return Some((Err(engine_down_error()), status));
            }

            // Fails only if the container store was dropped, so no more changes can occur.
            status.changed().await.ok()?;
            Some((Ok(()), status))
        })
        .boxed()
    }
}

fn engine_down_error() -> OpError {
    OpError::Unreachable("the demo engine is down".to_owned())
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Image {
    Greeter(u8),
    Bad,
    Sick,
    Flaky,
    Slow,
    Volume,
    Job,
}

const AVAILABLE_IMAGES: &str = "(the demo engine has only demo/greeter:1, :2, :bad, :sick, :flaky, \
     :slow, :volume and demo/job:1)";

/// The reason why an image does not exist, with the same text as the Docker Engine's error.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
enum PullError {
    #[error("manifest for {name} not found: manifest unknown {AVAILABLE_IMAGES}")]
    UnknownTag { name: String },
    #[error(
        "pull access denied for {repository}, repository does not exist or may require 'docker \
         login' {AVAILABLE_IMAGES}"
    )]
    UnknownRepository { repository: String },
}

impl Image {
    fn find(reference: &str) -> Result<Self, PullError> {
        let image = ImageRef {
            digest: None,
            ..ImageRef::parse(reference)
        }
        .familiar();
        let name = image.to_string();
        let repository = image.name;

        match name.as_str() {
            "demo/greeter:1" => Ok(Self::Greeter(1)),
            "demo/greeter:2" => Ok(Self::Greeter(2)),
            "demo/greeter:bad" => Ok(Self::Bad),
            "demo/greeter:sick" => Ok(Self::Sick),
            "demo/greeter:flaky" => Ok(Self::Flaky),
            "demo/greeter:slow" => Ok(Self::Slow),
            "demo/greeter:volume" => Ok(Self::Volume),
            "demo/job:1" => Ok(Self::Job),
            _ if repository == "demo/greeter" => Err(PullError::UnknownTag { name }),
            _ => Err(PullError::UnknownRepository {
                repository: repository.to_owned(),
            }),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn image_lookup_uses_docker_error_messages() {
        assert_eq!(Image::find("demo/greeter:2"), Ok(Image::Greeter(2)));
        assert_eq!(
            Image::find("docker.io/demo/greeter:1@sha256:ab"),
            Ok(Image::Greeter(1))
        );
        assert!(
            Image::find("nginx:1")
                .unwrap_err()
                .to_string()
                .starts_with("pull access denied for nginx, repository")
        );
        assert!(
            Image::find("demo/greeter")
                .unwrap_err()
                .to_string()
                .contains("manifest unknown")
        );
    }
}
