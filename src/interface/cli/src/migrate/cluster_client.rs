//! Client of Swarm or peer. Both serve the same API, so the migration drives them with one type.

use super::lock::LOCK_CONFIG;
use super::nodes::is_ready;
use super::service::network_targets;
use crate::client::{ApiError, Client, service_path};
use crate::error::CliError;
use crate::stack::with_filter;
use peer_api_types::{
    AnonymousVolumes, Network, Node, NodeSpec, Object, Scope, Service, ServiceSpec, SystemInfo,
    Task, TaskState, percent_encode,
};
use serde::Serialize;
use serde::de::{DeserializeOwned, IgnoredAny};
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::{Duration, Instant};

/// The wait between two requests of a polling loop.
pub const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How often an update is repeated if the service changes between the read and the write.
const MAX_UPDATE_RETRIES: usize = 5;

/// One of the two clusters.
pub struct ClusterClient {
    pub client: Client,
    /// The engine's socket if this is Swarm.
    engine_socket: Option<PathBuf>,
}

/// The objects of a cluster.
#[derive(Default)]
pub struct Inventory {
    /// The id of the node that responded.
    pub local_node: String,
    pub nodes: Vec<Node>,
    pub services: Vec<Service>,
    pub tasks: Vec<Task>,
    /// The cluster's networks, and the predefined networks that its services use.
    pub networks: Vec<Network>,
    pub configs: Vec<Object>,
    pub secrets: Vec<Object>,
    /// For peer, the report of each ready node by its id, or why it has none.
    pub anonymous_volumes: BTreeMap<String, Result<AnonymousVolumes, CliError>>,
}

impl ClusterClient {
    /// Creates a client of the Swarm manager on this socket.
    pub fn swarm(socket: PathBuf) -> Self {
        Self {
            client: Client::new(&socket).without_retries(),
            engine_socket: Some(socket),
        }
    }

    /// Wraps the client of an agent.
    pub fn peer(client: Client) -> Self {
        Self {
            client,
            engine_socket: None,
        }
    }

    /// Converts a request's error, and names the cluster. The client's own texts assume an agent.
    pub fn error(&self, error: ApiError) -> CliError {
        let Some(socket) = &self.engine_socket else {
            return error.into();
        };

        match error {
            ApiError::Rejected { body, .. } => {
                CliError::new(format!("Swarm: {}", body.plain_message()))
            }
            ApiError::OutcomeUnknown(error) => error,
            ApiError::InvalidResponse(reason) => {
                CliError::new(format!("invalid response from Swarm: {reason}"))
            }
            ApiError::Unreachable { .. } => CliError::new(format!(
                "no response from the Docker Engine on {}",
                socket.display()
            ))
            .hint(
                "run this command as root on a Swarm manager, or specify the socket with --swarm",
            ),
        }
    }

    /// Sends a GET request.
    pub async fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T, CliError> {
        self.client
            .get(path)
            .await
            .map_err(|error| self.error(error))
    }

    /// Sends a write. `auth` is the registry credentials to send.
    pub async fn write(
        &self,
        path: &str,
        body: &impl Serialize,
        auth: Option<&str>,
    ) -> Result<(), CliError> {
        let _: IgnoredAny = self
            .client
            .post_with_auth(path, body, auth)
            .await
            .map_err(|error| self.error(error))?;

        Ok(())
    }

    /// Sends a DELETE request. Succeeds if the object does not exist.
    pub async fn delete(&self, path: &str) -> Result<(), CliError> {
        match self.client.delete::<IgnoredAny>(path).await {
            Err(error) if !error.is_not_found() => Err(self.error(error)),
            _ => Ok(()),
        }
    }

    /// Reads all objects.
    pub async fn inventory(&self) -> Result<Inventory, CliError> {
        let nodes: Vec<Node> = self.get("/nodes").await?;
        let info: SystemInfo = self.get("/info").await?;
        let services = self.services().await?;

        let mut networks: Vec<Network> = self.get("/networks").await?;
        networks.retain(|network| network.scope == Scope::Swarm);
        if self.engine_socket.is_some() {
            self.add_unlisted_networks(&services, &mut networks).await?;
        }

        let mut configs: Vec<Object> = self.get("/configs").await?;
        // This config is the migration's own lock, and not an object to move.
        configs.retain(|config| config.name() != LOCK_CONFIG);

        let mut anonymous_volumes = BTreeMap::new();
        if self.engine_socket.is_none() {
            for node in nodes.iter().filter(|node| is_ready(node)) {
                anonymous_volumes.insert(node.id.clone(), self.anonymous_volumes(&node.id).await);
            }
        }

        Ok(Inventory {
            anonymous_volumes,
            local_node: info.swarm.map(|swarm| swarm.node_id).unwrap_or_default(),
            nodes,
            services,
            tasks: self.get("/tasks").await?,
            networks,
            configs,
            secrets: self.get("/secrets").await?,
        })
    }

    /// Adds the networks that `services` use and `networks` lacks. Swarm does not list its networks
    /// `host` and `bridge`.
    async fn add_unlisted_networks(
        &self,
        services: &[Service],
        networks: &mut Vec<Network>,
    ) -> Result<(), CliError> {
        let targets: BTreeSet<&str> = services
            .iter()
            .flat_map(|service| network_targets(&service.spec))
            .collect();

        for target in targets {
            if !networks.iter().any(|network| network.id == target) {
                let path = format!("/networks/{}?scope=swarm", percent_encode(target));
                networks.push(self.get(&path).await?);
            }
        }

        Ok(())
    }

    /// Returns the anonymous volumes on one of peer's nodes.
    pub async fn anonymous_volumes(&self, node: &str) -> Result<AnonymousVolumes, CliError> {
        self.get(&format!("/peer/nodes/{node}/anonymous-volumes"))
            .await
    }

    /// Lets `name` stand for the volume `engine_name` on one of peer's nodes.
    pub async fn adopt(&self, node: &str, name: &str, engine_name: &str) -> Result<(), CliError> {
        let path = format!("/peer/nodes/{node}/anonymous-volumes/{name}?from={engine_name}");
        let _: IgnoredAny = self.client.post_empty(&path).await?;
        Ok(())
    }

    /// Lists the services.
    pub async fn services(&self) -> Result<Vec<Service>, CliError> {
        self.get("/services").await
    }

    /// Returns the service with exactly this name.
    pub async fn service(&self, name: &str) -> Result<Option<Service>, CliError> {
        // The filter also matches longer names with this prefix.
        let services: Vec<Service> = self.get(&with_filter("/services", "name", name)).await?;
        Ok(services.into_iter().find(|service| service.name() == name))
    }

    /// Like [`Self::service`], but fails if the service does not exist.
    async fn existing_service(&self, name: &str) -> Result<Service, CliError> {
        self.service(name)
            .await?
            .ok_or_else(|| CliError::new(format!("{name} was removed")))
    }

    /// Returns the tasks of a service, or none if the service does not exist.
    pub async fn tasks(&self, name: &str) -> Result<Vec<Task>, CliError> {
        let Some(service) = self.service(name).await? else {
            return Ok(Vec::new());
        };
        self.get(&with_filter("/tasks", "service", &service.id))
            .await
    }

    /// Removes a service if it exists.
    pub async fn remove_service(&self, name: &str) -> Result<(), CliError> {
        let Some(service) = self.service(name).await? else {
            return Ok(());
        };
        self.delete(&service_path(&service.id)).await
    }

    /// Applies `edit` to the current spec of a service. Writes nothing if that changes nothing.
    pub async fn edit_service(
        &self,
        name: &str,
        edit: impl Fn(&mut ServiceSpec) -> Result<(), CliError>,
    ) -> Result<(), CliError> {
        let mut service = self.existing_service(name).await?;
        let mut retries = 0;

        loop {
            let mut spec = service.spec.clone();
            edit(&mut spec)?;
            if spec == service.spec {
                return Ok(());
            }

            let path = format!(
                "{}/update?version={}",
                service_path(&service.id),
                service.version.index
            );
            let Err(error) = self.write(&path, &spec, None).await else {
                return Ok(());
            };

            // Swarm has no error code for a version conflict, so compare the versions.
            let current = self.existing_service(name).await?;
            if current.version == service.version || retries == MAX_UPDATE_RETRIES {
                return Err(error);
            }
            service = current;
            retries += 1;
        }
    }

    /// Applies `edit` to the current spec of a node. Writes nothing if that changes nothing.
    pub async fn edit_node(&self, id: &str, edit: impl Fn(&mut NodeSpec)) -> Result<(), CliError> {
        let node: Node = self.get(&format!("/nodes/{id}")).await?;
        let mut spec = node.spec.clone();
        edit(&mut spec);
        if spec == node.spec {
            return Ok(());
        }

        let path = format!("/nodes/{id}/update?version={}", node.version.index);
        self.write(&path, &spec, None).await
    }
}

/// Returns true if the task runs and is meant to keep running.
pub fn is_running(task: &Task) -> bool {
    task.status.state == TaskState::Running && task.desired_state == TaskState::Running
}

/// Returns true unless the task's node has confirmed that the task has no running container.
pub fn may_have_container(task: &Task) -> bool {
    !task.node_id.is_empty() && !task.status.state.is_terminal()
}

/// Returns a suffix for a message: `: ` and the newest error of the tasks, or nothing.
pub fn last_error(tasks: &[Task]) -> String {
    let failed = tasks.iter().filter(|task| !task.status.err.is_empty());
    let newest = failed.max_by_key(|task| &task.status.timestamp);
    newest
        .map(|task| format!(": {}", task.status.plain_error()))
        .unwrap_or_default()
}

/// The deadline of a polling loop.
pub struct Deadline(Instant);

impl Deadline {
    /// Creates a deadline that passes after `timeout`.
    pub fn after(timeout: Duration) -> Self {
        // A huge timeout would overflow the `Instant`.
        let timeout = timeout.min(Duration::from_secs(u32::MAX.into()));
        Self(Instant::now() + timeout)
    }

    /// Returns true if the deadline has passed.
    pub fn has_passed(&self) -> bool {
        Instant::now() >= self.0
    }

    /// Waits for the next poll. Fails with `timeout_message` if the deadline has passed.
    pub async fn sleep_or_fail(&self, timeout_message: String) -> Result<(), CliError> {
        if self.has_passed() {
            return Err(CliError::new(timeout_message));
        }

        tokio::time::sleep(POLL_INTERVAL).await;
        Ok(())
    }
}
