//! Driver for the local Docker Engine, over its Unix socket.
//!
//! - Every call opens its own connection, so an engine restart fails only the calls in progress.
//! - bollard omits the API version from the path, so each engine responds in its newest format.
//!   Only fields that exist since Docker 20.10 are read.
//! - Container lists are authoritative. Events are only hints.
//! - A container is looked up by name, checked for the ownership labels, and then modified by id.

mod create;
mod events;
mod files;
mod logs;
pub mod networks;
mod observe;
mod ping;
mod pull;

use super::readiness::{Seen, probe};
use super::{Changes, Engine, clip, not_ours, ours, refused};
use bollard::Docker;
use bollard::errors::Error;
use bollard::models::{
    ContainerCreateBody, ContainerInspectResponse, GenericResourcesInner, GenericResourcesInnerDiscreteResourceSpec,
};
use bollard::query_parameters::{
    CreateContainerOptionsBuilder, InspectContainerOptions, KillContainerOptionsBuilder, RemoveContainerOptionsBuilder,
    StartContainerOptions, StopContainerOptionsBuilder, WaitContainerOptions,
};
use futures_util::StreamExt;
use peer_model::engine::{ContainerPlan, EngineInfo, EngineOp, ObservedContainer, OpError, Owner};
use peer_model::generic_resources::{self, Generic, Names};
use peer_model::limits::CREATE_TIMEOUT;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

/// Default timeout for the response headers. The runner also limits the total time of each
/// operation.
const CALL_LIMIT: Duration = Duration::from_secs(60);
/// Time allowed beyond the grace period for the engine to stop a container.
const STOP_MARGIN: Duration = Duration::from_secs(10);
/// Polling interval while a container is stopping or being removed.
const LOOK_AGAIN: Duration = Duration::from_millis(50);
const LONGEST_LOOK: Duration = Duration::from_secs(2);

/// A Docker Engine client. Cheap to clone. It caches one owner's containers, so agents that share
/// an engine each need their own.
#[derive(Clone)]
pub struct DockerEngine {
    inner: Arc<Inner>,
}

struct Inner {
    socket: PathBuf,
    client: OnceLock<Docker>,
    seen: observe::SeenContainers,
    deaths: events::Deaths,
    pulls: pull::Pulls,
    files: files::Files,
    networks: networks::InUse,
    /// Ids of the containers that this agent created but has not started, by name. Starting them
    /// needs no ownership check.
    made: Mutex<BTreeMap<String, String>>,
}

impl DockerEngine {
    /// Creates a client for `socket`. Does not connect yet.
    pub fn new(socket: impl AsRef<Path>) -> Self {
        let inner = Inner {
            socket: socket.as_ref().to_owned(),
            client: OnceLock::new(),
            seen: observe::SeenContainers::default(),
            deaths: events::Deaths::default(),
            pulls: pull::Pulls::default(),
            files: files::Files::default(),
            networks: networks::InUse::default(),
            made: Mutex::default(),
        };
        Self { inner: Arc::new(inner) }
    }

    /// Returns a client with the given timeout for response headers.
    fn client(&self, limit: Duration) -> Result<Docker, OpError> {
        let client = match self.inner.client.get() {
            Some(client) => client.clone(),
            // Fails while the socket file is missing. Once created, the client survives engine
            // restarts.
            None => {
                let path = self.inner.socket.to_string_lossy();
                let made = Docker::connect_with_unix(&path, CALL_LIMIT.as_secs(), bollard::API_DEFAULT_VERSION)
                    .map_err(|error| failed(&error))?;
                self.inner.client.get_or_init(|| made).clone()
            }
        };
        Ok(client.with_timeout(limit))
    }

    fn made(&self) -> MutexGuard<'_, BTreeMap<String, String>> {
        self.inner.made.lock().unwrap_or_else(PoisonError::into_inner)
    }

    async fn inspect(&self, name_or_id: &str) -> Result<Option<ContainerInspectResponse>, OpError> {
        let client = self.client(CALL_LIMIT)?;
        match client.inspect_container(name_or_id, None::<InspectContainerOptions>).await {
            Ok(found) => Ok(Some(found)),
            Err(error) if status(&error) == Some(404) => Ok(None),
            Err(error) => Err(failed(&error)),
        }
    }

    /// Returns the named container, if it exists. Fails if it does not belong to `owner`.
    async fn find(&self, owner: Owner, name: &str) -> Result<Option<Found>, OpError> {
        let Some(inspect) = self.inspect(name).await? else { return Ok(None) };
        let labels = inspect.config.as_ref().and_then(|c| c.labels.as_ref());
        let (task, attempt) = ours(owner, |key| labels?.get(key).map(String::as_str)).ok_or_else(|| not_ours(name))?;
        let id =
            inspect.id.clone().ok_or_else(|| refused(format!("the engine returned no id for container {name:?}")))?;
        Ok(Some(Found { id, task, attempt, inspect }))
    }

    async fn create(&self, owner: Owner, plan: &ContainerPlan) -> Result<(), OpError> {
        let _used = self.use_networks(owner, &plan.networks).await?;
        let files = self.inner.files.put(owner, plan)?;
        let created = self.create_as(owner, plan, create::body(owner, plan, files)?).await;
        if created.is_err() {
            self.inner.files.remove(owner, &plan.name);
        }
        created?;
        self.join_networks(plan).await
    }

    async fn create_as(&self, owner: Owner, plan: &ContainerPlan, body: ContainerCreateBody) -> Result<(), OpError> {
        let client = self.client(CREATE_TIMEOUT)?;
        let options = CreateContainerOptionsBuilder::default().name(&plan.name).build();
        let mut pause = LOOK_AGAIN;
        loop {
            let error = match client.create_container(Some(options.clone()), body.clone()).await {
                Ok(made) => {
                    self.made().insert(plan.name.clone(), made.id);
                    return Ok(());
                }
                Err(error) => error,
            };
            if status(&error) == Some(404) {
                self.inner.pulls.look_again(&plan.spec.container.image);
            }
            let is_taken = |text: &str| text.contains("is already in use by container");
            if status(&error) != Some(409) || !is_taken(&error.to_string()) {
                return Err(failed(&error));
            }
            match self.find(owner, &plan.name).await? {
                Some(found) if found.task == plan.task && found.attempt == plan.attempt => return Ok(()),
                Some(_) => return Err(failed(&error)),
                // The name is reserved by a container that cannot be inspected. It is being
                // removed, or an earlier request is still creating it, which lasts until its
                // volumes are populated.
                None => sleep(pause).await,
            }
            pause = (pause * 2).min(LONGEST_LOOK);
        }
    }

    async fn start(&self, owner: Owner, name: &str) -> Result<(), OpError> {
        let made = self.made().remove(name);
        let id = match made {
            Some(id) => id,
            None => self.find(owner, name).await?.ok_or_else(|| refused(format!("No such container: {name}")))?.id,
        };
        let client = self.client(CALL_LIMIT)?;
        let answer = client.start_container(&id, None::<StartContainerOptions>).await;
        self.inner.seen.touch(&id);
        match answer {
            // Already running.
            Err(error) if status(&error) == Some(304) => Ok(()),
            other => other.map_err(|error| failed(&error)),
        }
    }

    async fn stop(&self, owner: Owner, name: &str, signal: Option<&str>, grace: Duration) -> Result<(), OpError> {
        let Some(found) = self.find(owner, name).await? else { return Ok(()) };
        if !found.is_running() {
            return Ok(());
        }
        let signal = signal.filter(|wanted| !found.stops_with(wanted)).map(str::to_owned);
        let (engine, id) = (self.clone(), found.id.clone());
        let end = async move { engine.end(&id, signal.as_deref(), grace).await };
        let ended = if events::outlive_it(&found.inspect) {
            end.await
        } else {
            let started = observe::started(&found.inspect);
            // Spawn the stop request so that the engine's cleanup continues after the `die` event.
            let mut end = tokio::spawn(end);
            tokio::select! {
                ended = &mut end => ended.unwrap_or_else(|error| Err(refused(error.to_string()))),
                () = self.inner.deaths.hear_of(&found.id, started) => Ok(()),
            }
        };
        self.inner.seen.touch(&found.id);
        ended
    }

    /// Stops a container and waits until the engine has finished its cleanup.
    async fn end(&self, id: &str, signal: Option<&str>, grace: Duration) -> Result<(), OpError> {
        match signal {
            Some(signal) => self.stop_with(id, signal, grace).await?,
            None => {
                let seconds = grace.as_millis().div_ceil(1000).try_into().unwrap_or(i32::MAX);
                let options = StopContainerOptionsBuilder::default().t(seconds).build();
                let client = self.client(grace + STOP_MARGIN)?;
                gone_is_fine(client.stop_container(id, Some(options)).await)?;
            }
        }
        self.await_exit(id).await
    }

    /// Stops a container with a signal other than its configured one. The stop endpoint supports
    /// this only since API 1.42.
    async fn stop_with(&self, id: &str, signal: &str, grace: Duration) -> Result<(), OpError> {
        self.kill(id, signal).await?;
        let client = self.client(grace + STOP_MARGIN)?;
        // The stream yields an error for a non-zero exit code, so any item means that the container
        // has exited.
        let mut exit = client.wait_container(id, None::<WaitContainerOptions>).boxed();
        if timeout(grace, exit.next()).await.is_err() {
            self.kill(id, "SIGKILL").await?;
        }
        Ok(())
    }

    async fn kill(&self, id: &str, signal: &str) -> Result<(), OpError> {
        let options = KillContainerOptionsBuilder::default().signal(signal).build();
        match self.client(CALL_LIMIT)?.kill_container(id, Some(options)).await {
            // No longer running.
            Err(error) if status(&error) == Some(409) => Ok(()),
            other => gone_is_fine(other),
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
                return Err(OpError::TimedOut("the container is still running after SIGKILL".to_owned()));
            }
            sleep(LOOK_AGAIN).await;
        }
    }

    async fn remove(&self, owner: Owner, name: &str) -> Result<(), OpError> {
        let networks = self.remove_container(owner, name).await?;
        self.inner.files.remove(owner, name);
        self.tidy_networks(owner, networks).await;
        Ok(())
    }

    /// Removes a container and returns the networks that it was connected to.
    async fn remove_container(&self, owner: Owner, name: &str) -> Result<Vec<String>, OpError> {
        self.made().remove(name);
        let Some(found) = self.find(owner, name).await? else { return Ok(Vec::new()) };
        let settings = found.inspect.network_settings.as_ref();
        let networks = settings.and_then(|s| s.networks.as_ref()).map(|n| n.keys().cloned().collect());
        let networks = networks.unwrap_or_default();
        let options = RemoveContainerOptionsBuilder::default().force(true).v(true).build();
        match self.client(CALL_LIMIT)?.remove_container(&found.id, Some(options)).await {
            // Another removal is already in progress.
            Err(error) if status(&error) == Some(409) => {
                while self.inspect(&found.id).await?.is_some() {
                    sleep(LOOK_AGAIN).await;
                }
            }
            other => gone_is_fine(other)?,
        }
        Ok(networks)
    }

    async fn probe(&self, owner: Owner, name: &str, port: u16, within: Duration) -> Result<(), OpError> {
        probe(port, within, || async move {
            let found = match self.find(owner, name).await? {
                Some(found) => found,
                None => return Ok(Seen::Never(format!("No such container: {name}"))),
            };
            Ok(observe::seen(&found.inspect))
        })
        .await
    }
}

impl Engine for DockerEngine {
    async fn ping(&self) -> Result<(), OpError> {
        ping::ping(&self.inner.socket).await
    }

    async fn info(&self) -> Result<EngineInfo, OpError> {
        let info = self.client(CALL_LIMIT)?.info().await.map_err(|error| failed(&error))?;
        let labels = info.labels.unwrap_or_default();
        let mut labels: BTreeMap<String, String> = labels
            .iter()
            .map(|label| label.split_once('=').unwrap_or((label.as_str(), "")))
            .map(|(key, value)| (key.to_owned(), value.to_owned()))
            .collect();
        // Resources from the engine's `node-generic-resources` setting override those from labels.
        let resources = info.generic_resources.unwrap_or_default();
        let generic = counted(&resources);
        if !generic.is_empty() {
            labels.insert(generic_resources::LABEL.to_owned(), generic_resources::text(&generic));
        }
        let names = named(&resources);
        if !names.is_empty() {
            labels.insert(generic_resources::NAMES.to_owned(), generic_resources::names_text(&names));
        }
        Ok(EngineInfo {
            version: info.server_version.unwrap_or_default(),
            os: info.os_type.unwrap_or_default(),
            arch: info.architecture.unwrap_or_default(),
            nano_cpus: u64::try_from(info.ncpu.unwrap_or(0)).unwrap_or(0).saturating_mul(1_000_000_000),
            memory_bytes: u64::try_from(info.mem_total.unwrap_or(0)).unwrap_or(0),
            labels,
        })
    }

    async fn execute(&self, owner: Owner, op: EngineOp) -> Result<(), OpError> {
        match op {
            EngineOp::Pull { image, auth } => self.pull(&image, auth).await,
            EngineOp::Create(plan) => self.create(owner, &plan).await,
            EngineOp::Start { name } => self.start(owner, &name).await,
            EngineOp::Stop { name, signal, grace } => self.stop(owner, &name, signal.as_deref(), grace).await,
            EngineOp::Remove { name } => self.remove(owner, &name).await,
            EngineOp::Probe { name, port, within } => self.probe(owner, &name, port, within).await,
            EngineOp::List => self.list(owner).await.map(drop),
        }
    }

    async fn list(&self, owner: Owner) -> Result<Vec<ObservedContainer>, OpError> {
        let found = self.observe(owner).await?;
        self.inner.files.sweep(owner, &found);
        Ok(found)
    }

    fn changes(&self, owner: Owner) -> Changes {
        self.follow(owner)
    }
}

/// An inspected container that belongs to the owner.
struct Found {
    id: String,
    task: peer_model::ids::TaskId,
    attempt: u32,
    inspect: ContainerInspectResponse,
}

impl Found {
    fn is_running(&self) -> bool {
        observe::is_running(&self.inspect)
    }

    /// Returns whether `signal` is the container's configured stop signal.
    fn stops_with(&self, signal: &str) -> bool {
        let own = self.inspect.config.as_ref().and_then(|c| c.stop_signal.as_deref()).filter(|s| !s.is_empty());
        signal_name(own.unwrap_or("SIGTERM")) == signal_name(signal)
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

/// Treats 304 (already in that state) and 404 (already removed) as success.
fn gone_is_fine(answer: Result<(), Error>) -> Result<(), OpError> {
    match answer {
        Err(error) if matches!(status(&error), Some(304 | 404)) => Ok(()),
        other => other.map_err(|error| failed(&error)),
    }
}

fn status(error: &Error) -> Option<u16> {
    match error {
        Error::DockerResponseServerError { status_code, .. } => Some(*status_code),
        _ => None,
    }
}

/// Converts a client error. An error response from the engine is a refusal. Any other failure means
/// unreachable, with an unknown outcome.
fn failed(error: &Error) -> OpError {
    match error {
        Error::DockerResponseServerError { status_code: 502..=504, message } => OpError::Unreachable(clip(message)),
        Error::DockerResponseServerError { message, .. } => refused(message),
        Error::DockerStreamError { error } | Error::DockerContainerWaitError { error, .. } => refused(error),
        Error::JsonDataError { message, .. } => refused(format!("cannot parse the engine's response: {message}")),
        Error::RequestTimeoutError => OpError::Unreachable("the request timed out".to_owned()),
        Error::SocketNotFoundError(path) => OpError::Unreachable(format!("no socket at {path}")),
        other => OpError::Unreachable(clip(&innermost(other))),
    }
}

/// Returns the innermost error's message. "Connection refused" is more useful than "client error
/// (Connect)".
fn innermost(error: &dyn std::error::Error) -> String {
    let mut deepest = error;
    while let Some(source) = deepest.source() {
        deepest = source;
    }
    deepest.to_string()
}

/// Counts generic resources by kind. Each named resource (GPU=UUID1) counts as one.
fn counted(resources: &[GenericResourcesInner]) -> Generic {
    let mut out = Generic::new();
    for resource in resources {
        if let Some(GenericResourcesInnerDiscreteResourceSpec { kind: Some(kind), value: Some(value) }) =
            &resource.discrete_resource_spec
        {
            *out.entry(kind.clone()).or_default() += u64::try_from(*value).unwrap_or(0);
        }
        if let Some(kind) = resource.named_resource_spec.as_ref().and_then(|named| named.kind.clone()) {
            *out.entry(kind).or_default() += 1;
        }
    }
    out
}

fn named(resources: &[GenericResourcesInner]) -> Names {
    let mut out = Names::new();
    for named in resources.iter().filter_map(|resource| resource.named_resource_spec.as_ref()) {
        if let (Some(kind), Some(name)) = (&named.kind, &named.value) {
            out.entry(kind.clone()).or_default().push(name.clone());
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;
    use bollard::models::GenericResourcesInnerNamedResourceSpec;

    #[test]
    fn an_engines_generic_resources_are_counted() {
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
        let all = [discrete("ssd", 3), named("gpu", "UUID1"), named("gpu", "UUID2"), discrete("bad", -1)];
        assert_eq!(generic_resources::text(&counted(&all)), "bad=0,gpu=2,ssd=3");
        assert_eq!(generic_resources::names_text(&super::named(&all)), "gpu=UUID1,gpu=UUID2");
    }

    #[test]
    fn signals_have_several_names() {
        assert_eq!(signal_name("SIGTERM"), signal_name("15"));
        assert_eq!(signal_name("sigusr1"), signal_name("USR1"));
        assert_ne!(signal_name("SIGINT"), signal_name("SIGTERM"));
        assert_eq!(signal_name("37"), "37");
    }

    #[test]
    fn answers_are_refusals_and_silence_is_not() {
        let answer = |status_code| Error::DockerResponseServerError { status_code, message: "no".to_owned() };
        assert_eq!(failed(&answer(404)), OpError::Refused("no".to_owned()));
        assert_eq!(failed(&answer(500)), OpError::Refused("no".to_owned()));
        assert_eq!(failed(&answer(503)), OpError::Unreachable("no".to_owned()));
        assert!(matches!(failed(&Error::RequestTimeoutError), OpError::Unreachable(_)));
        assert!(gone_is_fine(Err(answer(404))).is_ok());
        assert!(gone_is_fine(Err(answer(409))).is_err());
    }

    #[tokio::test]
    async fn a_missing_socket_is_an_unreachable_engine() {
        let engine = DockerEngine::new("/nonexistent/docker.sock");
        assert_eq!(engine.ping().await, Err(OpError::Unreachable("no socket at /nonexistent/docker.sock".to_owned())));
    }
}
