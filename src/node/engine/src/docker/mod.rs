//! Driver for the local Docker Engine, over its Unix socket.
//!
//! - Every call opens its own connection, so an engine restart fails only the calls in progress.
//! - bollard omits the API version from the path, so each engine responds in its newest format.
//!   Only fields that exist since Docker 20.10 are read.
//! - Container lists are authoritative. Docker's events produce change notifications, which trigger
//!   a new list.
//! - A container is looked up by name, checked for the ownership labels, and then modified by id.
//!
//! This file has the client and the `Engine` trait, which shows the module behind each operation.
//! `op_create` and `op_stop` have the two long operations, and `observe` has the list.

mod anonymous_volumes;
mod api_socket;
mod attachments;
mod bridge_spec;
mod check_output;
mod cleanup;
mod container_rules;
mod content;
mod create;
mod destination;
mod directories;
pub mod dns;
mod drift;
mod early_checks;
mod errors;
mod events;
#[cfg(test)]
mod fake;
mod fencing;
mod files;
mod id_mapping;
mod image_ledger;
mod images;
mod inherited_dns;
mod labels;
mod layers;
mod leftovers;
mod links;
mod logs;
pub mod networks;
mod observe;
mod op_create;
mod op_stop;
mod ping;
mod pull;
mod relocation;
mod remount;
mod routes;
mod stale_bridges;
mod stats;
mod volumes;

pub(crate) use anonymous_volumes::UsedVolumes;
pub use anonymous_volumes::is_random_name;
pub use api_socket::TaskConnection;
pub use attachments::{NetworkClaim, NetworkRequest};
pub use cleanup::{DiskSpaceError, EngineRoot, measure_file_system};
pub(crate) use image_ledger::replace_file;
pub(crate) use volumes::{BindAccess, bind_settings};

use super::connect::Sandbox;
use super::readiness::{ProbeTarget, probe};
use super::{ChangeStream, Engine, LiveRestoreStream, not_owned_error, owned_task, refused};
use bollard::Docker;
use bollard::models::{
    ContainerInspectResponse, ContainerStateStatusEnum, ContainerSummary, SystemInfo,
};
use bollard::query_parameters::{
    InspectContainerOptions, ListContainersOptionsBuilder, RemoveContainerOptionsBuilder,
    StartContainerOptions,
};
use errors::{ignore_already_done, status, to_op_error};
use labels::engine_labels;
use parking_lot::{Mutex, MutexGuard};
use peer_io_util::problems::ProblemReporter;
use peer_model::engine::{ContainerOwner, EngineInfo, EngineOp, ObservedContainer, OpError};
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::time::sleep;

/// Default timeout for the response headers. The runner also limits the total time of each
/// operation.
const CALL_TIMEOUT: Duration = Duration::from_secs(60);
/// Polling interval while a container is being created, stopped or removed.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// A Docker Engine client. Cheap to clone. A client caches one owner's containers, so agents that
/// share an engine each need their own client.
#[derive(Clone)]
pub struct DockerEngine {
    inner: Arc<Inner>,
}

struct Inner {
    socket: PathBuf,
    client: OnceLock<Docker>,
    api_sockets: api_socket::ApiSockets,
    cache: observe::InspectionCache,
    container_rules: container_rules::InstalledRules,
    rule_retries: container_rules::Retries,
    early_checks: early_checks::EarlyChecks,
    exits: events::ExitTracker,
    drift: drift::DriftTracker,
    pulls: pull::PullCache,
    fetches: images::PeerFetches,
    layer_blobs: layers::LayerBlobCache,
    ledger: tokio::sync::Mutex<image_ledger::ImageLedger>,
    /// The last download that did not fit on the disk.
    shortage: Mutex<Option<cleanup::Shortage>>,
    /// Locked while a helper container is created. Concurrent imports of its image can fail.
    helper_creation: tokio::sync::Mutex<()>,
    /// Locked while the helper container that examines host paths exists.
    path_probe: tokio::sync::Mutex<()>,
    adopted_volumes: Mutex<anonymous_volumes::AdoptedVolumes>,
    /// The engine's mount namespace, as of the last use.
    namespace: Mutex<Option<crate::volumes::EngineNamespace>>,
    files: files::MountedFiles,
    content: content::ContentVolumes,
    networks: networks::NetworkState,
    /// The networks that this node reports as in use, even if no container is on them yet.
    requests: attachments::Requests,
    /// Receives the problems that container lists show.
    problems: OnceLock<ProblemReporter>,
    /// The networks on which a standalone container is starting.
    claims: attachments::Requests,
    /// The engine's version, as of its last connection.
    version: Mutex<String>,
    /// The engine's mapping of user and group ids, as of its last connection.
    id_mapping: Mutex<id_mapping::IdMapping>,
    /// Ids of the containers that this agent created but has not started, by name. Starting them
    /// needs no ownership check.
    unstarted: Mutex<BTreeMap<String, String>>,
}

impl DockerEngine {
    /// Creates a client for `socket`. Does not connect yet.
    pub fn new(socket: impl AsRef<Path>) -> Self {
        let inner = Inner {
            socket: socket.as_ref().to_owned(),
            client: OnceLock::new(),
            api_sockets: api_socket::ApiSockets::default(),
            cache: observe::InspectionCache::default(),
            container_rules: tokio::sync::Mutex::default(),
            rule_retries: Mutex::default(),
            early_checks: early_checks::EarlyChecks::default(),
            exits: events::ExitTracker::default(),
            drift: drift::DriftTracker::default(),
            pulls: pull::PullCache::default(),
            fetches: images::PeerFetches::default(),
            layer_blobs: layers::LayerBlobCache::default(),
            ledger: tokio::sync::Mutex::default(),
            shortage: Mutex::default(),
            helper_creation: tokio::sync::Mutex::default(),
            path_probe: tokio::sync::Mutex::default(),
            adopted_volumes: Mutex::default(),
            namespace: Mutex::default(),
            files: files::MountedFiles::default(),
            content: content::ContentVolumes::default(),
            networks: networks::NetworkState::default(),
            requests: attachments::Requests::default(),
            claims: attachments::Requests::default(),
            problems: OnceLock::new(),
            version: Mutex::default(),
            id_mapping: Mutex::default(),
            unstarted: Mutex::default(),
        };
        Self {
            inner: Arc::new(inner),
        }
    }

    /// Reports the problems that container lists show to `reporter`. Only the first call counts.
    pub fn report_problems_to(&self, reporter: ProblemReporter) {
        let _ = self.inner.problems.set(reporter);
    }

    /// Returns a client with the given timeout for response headers.
    fn client(&self, limit: Duration) -> Result<Docker, OpError> {
        peer_io_util::engine_socket::check(&self.inner.socket)
            .map_err(|error| OpError::Unreachable(error.to_string()))?;

        if let Some(client) = self.inner.client.get() {
            return Ok(client.clone().with_timeout(limit));
        }

        // Fails while the socket file is missing. Once created, the client survives engine
        // restarts and upgrades: with this constructor, its requests name no API version.
        let host = format!("unix://{}", self.inner.socket.to_string_lossy());
        let new_client = Docker::connect_with_host(&host).map_err(|error| to_op_error(&error))?;

        let client = self.inner.client.get_or_init(|| new_client);
        Ok(client.clone().with_timeout(limit))
    }

    fn unstarted(&self) -> MutexGuard<'_, BTreeMap<String, String>> {
        lock(&self.inner.unstarted)
    }

    /// Returns the output of `docker info`.
    async fn system_info(&self) -> Result<SystemInfo, OpError> {
        let client = self.client(CALL_TIMEOUT)?;
        client.info().await.map_err(|error| to_op_error(&error))
    }

    async fn inspect(&self, name_or_id: &str) -> Result<Option<ContainerInspectResponse>, OpError> {
        let client = self.client(CALL_TIMEOUT)?;
        match client
            .inspect_container(name_or_id, None::<InspectContainerOptions>)
            .await
        {
            Ok(container) => Ok(Some(container)),
            Err(error) if status(&error) == Some(404) => Ok(None),
            Err(error) => Err(to_op_error(&error)),
        }
    }

    /// Returns the named container, if it exists. Fails if it does not belong to `owner`.
    async fn find(
        &self,
        owner: ContainerOwner,
        name: &str,
    ) -> Result<Option<OwnedContainer>, OpError> {
        let Some(inspect) = self.inspect(name).await? else {
            return Ok(None);
        };

        let labels = inspect.config.as_ref().and_then(|c| c.labels.as_ref());
        let (task, attempt) = owned_task(owner, |key| labels?.get(key).map(String::as_str))
            .ok_or_else(|| not_owned_error(name))?;
        let id = inspect
            .id
            .clone()
            .ok_or_else(|| refused(format!("the engine returned no id for container {name:?}")))?;

        Ok(Some(OwnedContainer {
            id,
            task,
            attempt,
            inspect,
        }))
    }

    async fn start(&self, owner: ContainerOwner, name: &str) -> Result<(), OpError> {
        let cached_id = self.unstarted().remove(name);
        let id = match cached_id {
            Some(id) => id,
            None => match self.find(owner, name).await? {
                Some(container) if container.has_exited() => return Ok(()),
                Some(container) => container.id,
                None => return Err(refused(format!("No such container: {name}"))),
            },
        };

        let client = self.client(CALL_TIMEOUT)?;
        let result = client
            .start_container(&id, None::<StartContainerOptions>)
            .await;
        self.inner.cache.invalidate(&id);

        // A container that already runs is no error.
        result.map(drop).map_err(|error| to_op_error(&error))
    }

    /// Lists the containers that pass Docker's `filters`, including stopped ones.
    async fn list_containers(
        &self,
        filters: &[(&str, &str)],
    ) -> Result<Vec<ContainerSummary>, OpError> {
        let mut by_key: HashMap<&str, Vec<&str>> = HashMap::new();
        for &(key, value) in filters {
            by_key.entry(key).or_default().push(value);
        }

        let options = ListContainersOptionsBuilder::default()
            .all(true)
            .filters(&by_key)
            .build();
        self.client(CALL_TIMEOUT)?
            .list_containers(Some(options))
            .await
            .map_err(|error| to_op_error(&error))
    }

    async fn remove(&self, owner: ContainerOwner, name: &str) -> Result<(), OpError> {
        let networks = self.remove_container(owner, name).await?;
        self.inner.drift.forget(name);
        self.inner.api_sockets.close(name);
        self.inner.files.remove(owner, name);
        self.remove_content(owner, name).await;
        self.remove_unused_networks(owner, networks).await;
        Ok(())
    }

    /// Removes a container and returns the networks that it was connected to.
    async fn remove_container(
        &self,
        owner: ContainerOwner,
        name: &str,
    ) -> Result<Vec<String>, OpError> {
        self.unstarted().remove(name);
        let Some(container) = self.find(owner, name).await? else {
            return Ok(Vec::new());
        };
        let networks = container.network_names();

        // `v` also removes the anonymous volumes. An adopted one passes to the next container, and
        // must stay.
        let options = RemoveContainerOptionsBuilder::default()
            .force(true)
            .v(!self.has_adopted_volume(container.inspect.mounts.as_deref()))
            .build();

        let client = self.client(CALL_TIMEOUT)?;
        match client.remove_container(&container.id, Some(options)).await {
            // Another removal is already in progress.
            Err(error) if status(&error) == Some(409) => {
                while self.inspect(&container.id).await?.is_some() {
                    sleep(POLL_INTERVAL).await;
                }
            }
            other => ignore_already_done(other)?,
        }

        Ok(networks)
    }

    /// Returns the network namespace of the named container, if it has one.
    pub(crate) async fn sandbox(
        &self,
        owner: ContainerOwner,
        name: &str,
    ) -> Result<Option<Sandbox>, OpError> {
        let container = self.find(owner, name).await?;
        Ok(container.and_then(|container| observe::sandbox(&container.inspect)))
    }

    async fn probe(
        &self,
        owner: ContainerOwner,
        name: &str,
        ports: &BTreeSet<u16>,
        max_wait: Duration,
    ) -> Result<(), OpError> {
        probe(ports, max_wait, || async move {
            Ok(match self.find(owner, name).await? {
                Some(container) => observe::probe_target(&container.inspect),
                None => ProbeTarget::Failed(format!("No such container: {name}")),
            })
        })
        .await
    }
}

impl Engine for DockerEngine {
    async fn ping(&self) -> Result<(), OpError> {
        ping::ping(&self.inner.socket).await
    }

    async fn info(&self) -> Result<EngineInfo, OpError> {
        let info = self.system_info().await?;
        *lock(&self.inner.id_mapping) = id_mapping::IdMapping::of(&info);

        let labels = engine_labels(
            &info.labels.unwrap_or_default(),
            &info.generic_resources.unwrap_or_default(),
        );

        let version = info.server_version.unwrap_or_default();
        lock(&self.inner.version).clone_from(&version);

        Ok(EngineInfo {
            version,
            os: info.os_type.unwrap_or_default(),
            arch: info.architecture.unwrap_or_default(),
            nano_cpus: u64::try_from(info.ncpu.unwrap_or(0))
                .unwrap_or(0)
                .saturating_mul(1_000_000_000),
            memory_bytes: u64::try_from(info.mem_total.unwrap_or(0)).unwrap_or(0),
            has_live_restore: info.live_restore_enabled == Some(true),
            labels,
        })
    }

    async fn execute(&self, owner: ContainerOwner, op: EngineOp) -> Result<(), OpError> {
        match op {
            EngineOp::Pull { image, auth } => {
                let result = self.pull(&image, auth).await;
                self.record_download_result(&result);
                result
            }
            EngineOp::Create(plan) => self.create(owner, &plan).await,
            EngineOp::Start { name } => self.start(owner, &name).await,
            EngineOp::Stop {
                name,
                signal,
                grace,
            } => self.stop(owner, &name, signal.as_deref(), grace).await,
            EngineOp::Remove { name } => self.remove(owner, &name).await,
            EngineOp::Probe {
                name,
                ports,
                timeout: max_wait,
            } => self.probe(owner, &name, &ports, max_wait).await,
            EngineOp::List => self.list(owner).await.map(drop),
        }
    }

    async fn list(&self, owner: ContainerOwner) -> Result<Vec<ObservedContainer>, OpError> {
        let containers = self.observe(owner).await?;

        self.inner.files.remove_orphans(owner, &containers);
        self.remove_orphaned_content(owner, &containers).await;
        self.restore_api_sockets(owner, &containers);
        Ok(containers)
    }

    fn changes(&self, owner: ContainerOwner) -> ChangeStream {
        self.subscribe(owner)
    }

    fn live_restore_changes(&self) -> LiveRestoreStream {
        self.subscribe_to_reloads()
    }

    fn pull_progress(&self, image: &str) -> Option<String> {
        self.inner.fetches.progress().get(image).cloned()
    }
}

/// An inspected container that belongs to the owner.
struct OwnedContainer {
    id: String,
    task: peer_model::ids::TaskId,
    attempt: u32,
    inspect: ContainerInspectResponse,
}

impl OwnedContainer {
    fn is_running(&self) -> bool {
        observe::is_running(&self.inspect)
    }

    /// Returns true if the container has run and ended. One whose start has failed stays `created`.
    fn has_exited(&self) -> bool {
        let status = self.inspect.state.as_ref().and_then(|state| state.status);
        status == Some(ContainerStateStatusEnum::EXITED)
    }

    fn network_names(&self) -> Vec<String> {
        let settings = self.inspect.network_settings.as_ref();
        match settings.and_then(|settings| settings.networks.as_ref()) {
            Some(networks) => networks.keys().cloned().collect(),
            None => Vec::new(),
        }
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock()
}

#[cfg(test)]
mod tests {
    use super::labels::{count_resources, named_resources};
    use super::op_stop::signal_name;
    use super::*;
    use bollard::errors::Error;
    use bollard::models::GenericResourcesInner;
    use bollard::models::{
        GenericResourcesInnerDiscreteResourceSpec, GenericResourcesInnerNamedResourceSpec,
    };
    use peer_model::nodes::generic_resources;

    #[test]
    fn generic_resources_are_counted_by_kind() {
        let discrete = |kind: &str, value| GenericResourcesInner {
            discrete_resource_spec: Some(GenericResourcesInnerDiscreteResourceSpec {
                kind: Some(kind.to_owned()),
                value: Some(value),
            }),
            named_resource_spec: None,
        };
        let named = |kind: &str, value: &str| GenericResourcesInner {
            named_resource_spec: Some(GenericResourcesInnerNamedResourceSpec {
                kind: Some(kind.to_owned()),
                value: Some(value.to_owned()),
            }),
            discrete_resource_spec: None,
        };
        let resources = [
            discrete("ssd", 3),
            named("gpu", "UUID1"),
            named("gpu", "UUID2"),
            discrete("bad", -1),
        ];
        assert_eq!(
            generic_resources::format_counts(&count_resources(&resources)),
            "bad=0,gpu=2,ssd=3"
        );
        assert_eq!(
            generic_resources::format_names(&named_resources(&resources)),
            "gpu=UUID1,gpu=UUID2"
        );
    }

    #[test]
    fn signal_aliases_normalize_to_same_name() {
        assert_eq!(signal_name("SIGTERM"), signal_name("15"));
        assert_eq!(signal_name("sigusr1"), signal_name("USR1"));
        assert_ne!(signal_name("SIGINT"), signal_name("SIGTERM"));
        assert_eq!(signal_name("37"), "37");
    }

    #[test]
    fn error_response_is_refusal_and_timeout_is_unreachable() {
        let server_error = |status_code| Error::DockerResponseServerError {
            status_code,
            message: "no".to_owned(),
        };
        assert_eq!(
            to_op_error(&server_error(404)),
            OpError::Refused("no".to_owned())
        );
        assert_eq!(
            to_op_error(&server_error(500)),
            OpError::Refused("no".to_owned())
        );
        assert_eq!(
            to_op_error(&server_error(503)),
            OpError::Unreachable("no".to_owned())
        );
        assert!(matches!(
            to_op_error(&Error::RequestTimeoutError),
            OpError::Unreachable(_)
        ));
        assert!(ignore_already_done::<()>(Err(server_error(404))).is_ok());
        assert!(ignore_already_done::<()>(Err(server_error(409))).is_err());
    }

    #[tokio::test]
    async fn missing_socket_reports_unreachable() {
        let engine = DockerEngine::new("/nonexistent/docker.sock");
        assert_eq!(
            engine.ping().await,
            Err(OpError::Unreachable(
                "no socket at /nonexistent/docker.sock".to_owned()
            ))
        );
    }
}
