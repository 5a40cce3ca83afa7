//! Driver for the local Docker Engine, over its Unix socket.
//!
//! - Every call opens its own connection, so an engine restart fails only the calls in progress.
//! - bollard omits the API version from the path, so each engine responds in its newest format.
//!   Only fields that exist since Docker 20.10 are read.
//! - Container lists are authoritative. Docker's events produce change notifications, which trigger
//!   a new list.
//! - A container is looked up by name, checked for the ownership labels, and then modified by id.

mod anonymous_volumes;
mod api_socket;
mod attachments;
mod bridge_spec;
mod check_output;
mod cleanup;
mod container_rules;
mod content;
mod create;
mod directories;
pub mod dns;
mod drift;
mod events;
mod fencing;
mod files;
mod id_mapping;
mod image_ledger;
mod images;
mod inherited_dns;
mod layers;
mod leftovers;
mod links;
mod logs;
pub mod networks;
mod observe;
mod ping;
mod pull;
mod relocation;
mod remount;
mod routes;
mod stale_bridges;
mod volumes;

pub use api_socket::TaskConnection;
pub use attachments::{NetworkClaim, NetworkRequest};
pub use cleanup::{DiskSpaceError, EngineRoot, measure_file_system};
pub(crate) use image_ledger::replace_file;

use super::connect::Sandbox;
use super::readiness::{ProbeTarget, probe};
use super::{
    ChangeStream, Engine, LiveRestoreStream, not_owned_error, owned_task, refused, truncate_message,
};
use bollard::Docker;
use bollard::errors::Error;
use bollard::models::{
    ContainerInspectResponse, ContainerSummary, GenericResourcesInner, SystemInfo,
};
use bollard::query_parameters::{
    CreateContainerOptionsBuilder, InspectContainerOptions, KillContainerOptionsBuilder,
    ListContainersOptionsBuilder, RemoveContainerOptionsBuilder, StartContainerOptions,
    StopContainerOptionsBuilder, WaitContainerOptions,
};
use futures_util::StreamExt;
use parking_lot::{Mutex, MutexGuard};
use peer_io_util::problems::ProblemReporter;
use peer_io_util::task;
use peer_model::backoff::Backoff;
use peer_model::engine::{
    ContainerOwner, ContainerPlan, EngineInfo, EngineOp, ObservedContainer, OpError,
};
use peer_model::limits::CREATE_TIMEOUT;
use peer_model::nodes::generic_resources;
use peer_model::nodes::generic_resources::{GenericResources, ResourceNames};
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

/// Default timeout for the response headers. The runner also limits the total time of each
/// operation.
const CALL_TIMEOUT: Duration = Duration::from_secs(60);
/// Time allowed beyond the grace period for the engine to stop a container.
const STOP_MARGIN: Duration = Duration::from_secs(10);
/// Polling interval while a container is being created, stopped or removed.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
const POLL_BACKOFF: Backoff = Backoff {
    first: POLL_INTERVAL,
    max: Duration::from_secs(2),
};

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

    async fn create(&self, owner: ContainerOwner, plan: &ContainerPlan) -> Result<(), OpError> {
        let created = self.create_with_networks(owner, plan).await;
        self.release_content(owner, plan).await;

        if created.is_err() {
            // The failed attempt may have created bridges. A dropped request ends a few seconds
            // later, which removes its bridge unless a retry has used it.
            for network in &plan.networks {
                if network.overlay.is_some() {
                    drop(NetworkRequest::new(self.clone(), network.id));
                }
            }
        }
        created
    }

    /// Prepares a container's volumes, networks and files, creates it, and connects its networks.
    async fn create_with_networks(
        &self,
        owner: ContainerOwner,
        plan: &ContainerPlan,
    ) -> Result<(), OpError> {
        let mut plan = plan.clone();
        self.name_image_volumes(&mut plan).await?;
        self.prepare_volumes(owner, &plan).await?;

        // From here on, the plan names its volumes, content and networks as the engine does.
        self.use_engine_names(&mut plan);
        self.prepare_content(owner, &mut plan).await?;
        let network_guard = self.reserve_networks(owner, &plan.networks).await?;
        for network in &mut plan.networks {
            network.name = network_guard.engine_name(&network.name).to_owned();
        }
        let plan = &plan;

        let resolv_conf = self.resolv_conf_mount(&plan.networks, &plan.spec.container.dns)?;
        let ids = *lock(&self.inner.id_mapping);
        let mut files = self.inner.files.write_files(owner, plan, ids)?;
        let hides_dns_options = resolv_conf.is_some();
        if let Some(resolv_conf) = resolv_conf
            && !create::has_mount_at(plan, dns::RESOLV_CONF)
        {
            files.push(resolv_conf);
        }

        // After a failure, no container exists whose removal would delete the files.
        if let Err(error) = self
            .create_container(owner, plan, files, hides_dns_options)
            .await
        {
            self.inner.api_sockets.close(&plan.name);
            self.inner.files.remove(owner, &plan.name);
            return Err(error);
        }

        self.connect_networks(plan).await
    }

    /// Sends the create request, with `files` as further mounts. Also succeeds if the same attempt
    /// of the task has a container.
    ///
    /// With `hides_dns_options`, the engine gets neutral DNS options, because the container's own
    /// are in a mounted `resolv.conf`. See [`dns`].
    async fn create_container(
        &self,
        owner: ContainerOwner,
        plan: &ContainerPlan,
        files: Vec<bollard::models::Mount>,
        hides_dns_options: bool,
    ) -> Result<(), OpError> {
        let mut body = create::body(owner, plan, files)?;
        if let Some(servers) = inherited_dns::label(plan) {
            let labels = body.labels.get_or_insert_default();
            labels.insert(inherited_dns::LABEL_SERVERS.to_owned(), servers);
        }
        if hides_dns_options {
            body.host_config.get_or_insert_default().dns_options = Some(dns::engine_options());
        }

        self.redirect_socket_mounts(owner, plan, &mut body).await?;
        create::relabel::request_labels(&mut body);

        let client = self.client(CREATE_TIMEOUT)?;
        let options = CreateContainerOptionsBuilder::default()
            .name(&plan.name)
            .build();

        let image = self.resolve_image(&plan.spec.container.image).await;
        let mut local_tag = images::tag_of_copy(&image);
        body.image = Some(image.clone());

        let mut delays = POLL_BACKOFF.delays();
        loop {
            let created = client
                .create_container(Some(options.clone()), body.clone())
                .await;
            let error = match created {
                Ok(response) => {
                    self.unstarted().insert(plan.name.clone(), response.id);
                    return Ok(());
                }
                Err(error) => error,
            };

            if status(&error) == Some(404) {
                // An image that did not come from a registry has only its local tag.
                let untried_tag = local_tag.take();
                if let Some(tag) = untried_tag
                    && self.has_image(&tag).await?
                {
                    body.image = Some(tag);
                    continue;
                }
                self.inner.pulls.invalidate(&image);
            }

            if !is_name_conflict(&error) {
                return Err(api_socket::explain_missing_socket(to_op_error(&error)));
            }

            match self.find(owner, &plan.name).await? {
                Some(container)
                    if container.task == plan.task && container.attempt == plan.attempt =>
                {
                    return Ok(());
                }
                Some(_) => return Err(to_op_error(&error)),
                // The name is reserved by a container that cannot be inspected. That container is
                // being removed, or an earlier request is still creating the container, which lasts
                // until its volumes are populated.
                None => sleep(delays.next_delay()).await,
            }
        }
    }

    async fn start(&self, owner: ContainerOwner, name: &str) -> Result<(), OpError> {
        let cached_id = self.unstarted().remove(name);
        let id = match cached_id {
            Some(id) => id,
            None => match self.find(owner, name).await? {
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

    /// Stops a container. Returns as soon as it has exited, unless it holds resources that the
    /// engine releases only in its cleanup. See [`events`].
    async fn stop(
        &self,
        owner: ContainerOwner,
        name: &str,
        signal: Option<&str>,
        grace: Duration,
    ) -> Result<(), OpError> {
        let Some(container) = self.find(owner, name).await? else {
            return Ok(());
        };
        if !container.is_running() {
            return Ok(());
        }

        let signal = signal
            .filter(|requested| !container.has_stop_signal(requested))
            .map(str::to_owned);
        let engine = self.clone();
        let id = container.id.clone();
        let stop = async move { engine.stop_and_wait(&id, signal.as_deref(), grace).await };

        let result = if events::holds_resources_after_exit(&container.inspect) {
            stop.await
        } else {
            let started = observe::started_at(&container.inspect);
            // Spawn the stop request so that the engine's cleanup continues after the `die` event.
            let mut stop = task::spawn(stop);
            tokio::select! {
                result = &mut stop => result.map_err(refused).and_then(|stopped| stopped),
                () = self.inner.exits.wait_for_exit(&container.id, started) => Ok(()),
            }
        };

        self.inner.cache.invalidate(&container.id);
        result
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

    /// Stops a container and waits until the engine has finished its cleanup.
    async fn stop_and_wait(
        &self,
        id: &str,
        signal: Option<&str>,
        grace: Duration,
    ) -> Result<(), OpError> {
        match signal {
            Some(signal) => self.stop_with_signal(id, signal, grace).await?,
            None => {
                let seconds = grace
                    .as_millis()
                    .div_ceil(1000)
                    .try_into()
                    .unwrap_or(i32::MAX);
                let options = StopContainerOptionsBuilder::default().t(seconds).build();
                let client = self.client(grace + STOP_MARGIN)?;
                ignore_already_done(client.stop_container(id, Some(options)).await)?;
            }
        }

        self.await_exit(id).await
    }

    /// Stops a container with a signal other than its configured one. The stop endpoint supports
    /// this only since API 1.42.
    async fn stop_with_signal(
        &self,
        id: &str,
        signal: &str,
        grace: Duration,
    ) -> Result<(), OpError> {
        self.kill(id, signal).await?;

        let client = self.client(grace + STOP_MARGIN)?;
        // The stream yields an error for a non-zero exit code, so any item means that the container
        // has exited.
        let mut exit = client
            .wait_container(id, None::<WaitContainerOptions>)
            .boxed();
        if timeout(grace, exit.next()).await.is_err() {
            self.kill(id, "SIGKILL").await?;
        }
        Ok(())
    }

    async fn kill(&self, id: &str, signal: &str) -> Result<(), OpError> {
        let options = KillContainerOptionsBuilder::default()
            .signal(signal)
            .build();
        let client = self.client(CALL_TIMEOUT)?;
        match client.kill_container(id, Some(options)).await {
            // No longer running.
            Err(error) if status(&error) == Some(409) => Ok(()),
            other => ignore_already_done(other),
        }
    }

    /// Polls until the container is no longer running. The engine responds to a stop before it
    /// records the exit.
    async fn await_exit(&self, id: &str) -> Result<(), OpError> {
        let deadline = Instant::now() + STOP_MARGIN;
        loop {
            match self.inspect(id).await? {
                Some(inspect) if observe::is_running(&inspect) => {}
                _ => return Ok(()),
            }

            if Instant::now() >= deadline {
                return Err(OpError::TimedOut(
                    "the container is still running after SIGKILL".to_owned(),
                ));
            }
            sleep(POLL_INTERVAL).await;
        }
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

    fn network_names(&self) -> Vec<String> {
        let settings = self.inspect.network_settings.as_ref();
        match settings.and_then(|settings| settings.networks.as_ref()) {
            Some(networks) => networks.keys().cloned().collect(),
            None => Vec::new(),
        }
    }

    /// Returns whether `signal` is the container's configured stop signal.
    fn has_stop_signal(&self, signal: &str) -> bool {
        let configured = self
            .inspect
            .config
            .as_ref()
            .and_then(|c| c.stop_signal.as_deref())
            .filter(|s| !s.is_empty());
        signal_name(configured.unwrap_or("SIGTERM")) == signal_name(signal)
    }
}

/// Normalizes a signal, so that "SIGTERM", "term" and "15" compare equal. Uncommon numbers are left
/// unchanged.
fn signal_name(text: &str) -> String {
    let upper = text.to_ascii_uppercase();
    let name = upper.strip_prefix("SIG").unwrap_or(&upper);
    match name {
        "1" => "HUP",
        "2" => "INT",
        "3" => "QUIT",
        "9" => "KILL",
        "10" => "USR1",
        "12" => "USR2",
        "15" => "TERM",
        other => other,
    }
    .to_owned()
}

/// Locks a mutex, even if a thread has panicked while it held the lock.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock()
}

/// Returns true if a create request failed because another container has the name.
fn is_name_conflict(error: &Error) -> bool {
    status(error) == Some(409) && error.to_string().contains("is already in use by container")
}

/// Treats 404 (already removed) as success. The client does the same with 304 (already stopped).
fn ignore_already_done<T>(result: Result<T, Error>) -> Result<(), OpError> {
    match result {
        Err(error) if status(&error) == Some(404) => Ok(()),
        other => other.map(drop).map_err(|error| to_op_error(&error)),
    }
}

/// Returns the HTTP status of an error response.
fn status(error: &Error) -> Option<u16> {
    match error {
        Error::DockerResponseServerError { status_code, .. } => Some(*status_code),
        _ => None,
    }
}

/// Converts a client error. An error response from the engine is a refusal. Any other failure means
/// unreachable, with an unknown outcome.
fn to_op_error(error: &Error) -> OpError {
    match error {
        Error::DockerResponseServerError {
            status_code: 502..=504,
            message,
        } => OpError::Unreachable(truncate_message(message)),
        Error::DockerResponseServerError { message, .. } => refused(message),
        Error::DockerStreamError { error } | Error::DockerContainerWaitError { error, .. } => {
            refused(error)
        }
        Error::JsonDataError { message, .. } => {
            refused(format!("cannot parse the engine's response: {message}"))
        }
        Error::RequestTimeoutError => OpError::Unreachable("the request timed out".to_owned()),
        Error::SocketNotFoundError(path) => OpError::Unreachable(format!("no socket at {path}")),
        other => OpError::Unreachable(truncate_message(&root_cause(other))),
    }
}

/// Returns the innermost error's message. "Connection refused" is more useful than "client error
/// (Connect)".
fn root_cause(error: &dyn std::error::Error) -> String {
    let mut deepest = error;
    while let Some(source) = deepest.source() {
        deepest = source;
    }
    deepest.to_string()
}

/// Parses the engine's `KEY=VALUE` labels, and adds the labels that describe its generic resources.
fn engine_labels(
    labels: &[String],
    resources: &[GenericResourcesInner],
) -> BTreeMap<String, String> {
    let mut labels: BTreeMap<String, String> = labels
        .iter()
        .map(|label| label.split_once('=').unwrap_or((label.as_str(), "")))
        .map(|(key, value)| (key.to_owned(), value.to_owned()))
        .collect();

    // Resources from the engine's `node-generic-resources` setting override those from labels.
    let counts = count_resources(resources);
    if !counts.is_empty() {
        labels.insert(
            generic_resources::RESOURCE_COUNTS_LABEL.to_owned(),
            generic_resources::format_counts(&counts),
        );
    }

    let names = named_resources(resources);
    if !names.is_empty() {
        labels.insert(
            generic_resources::RESOURCE_NAMES_LABEL.to_owned(),
            generic_resources::format_names(&names),
        );
    }
    labels
}

/// Counts generic resources by kind. Each named resource (GPU=UUID1) counts as one.
fn count_resources(resources: &[GenericResourcesInner]) -> GenericResources {
    let mut counts = GenericResources::new();
    for resource in resources {
        if let Some(discrete) = &resource.discrete_resource_spec
            && let (Some(kind), Some(value)) = (&discrete.kind, discrete.value)
        {
            *counts.entry(kind.clone()).or_default() += u64::try_from(value).unwrap_or(0);
        }

        if let Some(named) = &resource.named_resource_spec
            && let Some(kind) = &named.kind
        {
            *counts.entry(kind.clone()).or_default() += 1;
        }
    }
    counts
}

/// Collects the names of the named generic resources by kind.
fn named_resources(resources: &[GenericResourcesInner]) -> ResourceNames {
    let mut names = ResourceNames::new();
    for resource in resources {
        if let Some(named) = &resource.named_resource_spec
            && let (Some(kind), Some(name)) = (&named.kind, &named.value)
        {
            names.entry(kind.clone()).or_default().push(name.clone());
        }
    }
    names
}

#[cfg(test)]
mod tests {
    use super::*;
    use bollard::models::{
        GenericResourcesInnerDiscreteResourceSpec, GenericResourcesInnerNamedResourceSpec,
    };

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
            generic_resources::format_names(&super::named_resources(&resources)),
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
