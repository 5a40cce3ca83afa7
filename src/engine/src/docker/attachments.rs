//! Watcher of the standalone containers on cluster networks.
//!
//! The watcher is level-triggered: an event or a [`NetworkRequest`] triggers a scan of the engine,
//! and the result is reported if it has changed. Nothing is reported while the engine is
//! unreachable, so an agent that restarts does not withdraw its containers. A scan also removes the
//! bridges that no container refers to.

use super::bridge_spec::LABEL_BLOCK;
use super::networks::{EngineNetwork, is_task};
use super::{CALL_TIMEOUT, DockerEngine, events, observe, to_op_error};
use bollard::models::{
    ContainerInspectResponse, ContainerSummaryStateEnum as ListState, EventMessage,
    EventMessageTypeEnum,
};
use bollard::query_parameters::{EventsOptionsBuilder, ListContainersOptionsBuilder};
use futures_util::StreamExt;
use peer_model::engine::{ContainerOwner, LABEL_NETWORK, LABEL_TASK, OpError};
use peer_model::ids::ObjectId;
use peer_model::network::{Attachments, StandaloneContainer};
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::convert::Infallible;
use std::net::Ipv4Addr;
use std::time::Duration;
use tokio::sync::{mpsc, watch};

/// How long a request lasts after it is dropped. The container's own event arrives in this time,
/// and a series of short-lived containers can reuse the bridge.
const REQUEST_LINGER: Duration = Duration::from_secs(5);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// The maximum number of events that one scan handles.
const MAX_EVENTS_PER_SCAN: usize = 256;
/// The maximum number of a container's further names on one network.
const MAX_ALIASES: usize = 16;
const MAX_NAME_BYTES: usize = 253;
const EVENTS: [&str; 7] = [
    "create",
    "start",
    "die",
    "rename",
    "destroy",
    "connect",
    "disconnect",
];

/// The requested networks, with one entry for each request.
pub(super) type Requests = watch::Sender<Vec<ObjectId>>;

/// Marks a network as in use on this node, until shortly after this value is dropped.
pub struct NetworkRequest {
    engine: DockerEngine,
    network: ObjectId,
}

impl NetworkRequest {
    pub(super) fn new(engine: DockerEngine, network: ObjectId) -> Self {
        engine
            .inner
            .requests
            .send_modify(|requests| requests.push(network));
        Self { engine, network }
    }
}

impl Drop for NetworkRequest {
    fn drop(&mut self) {
        let Ok(runtime) = tokio::runtime::Handle::try_current() else {
            return;
        };
        let (engine, network) = (self.engine.clone(), self.network);
        runtime.spawn(async move {
            tokio::time::sleep(REQUEST_LINGER).await;
            engine.inner.requests.send_modify(|requests| {
                if let Some(index) = requests.iter().position(|requested| *requested == network) {
                    requests.swap_remove(index);
                }
            });
        });
    }
}

/// Sends the node's attachments to `reports` after each change. Runs until the future is dropped.
pub(super) async fn watch(
    engine: DockerEngine,
    owner: ContainerOwner,
    reports: mpsc::Sender<Attachments>,
) {
    let mut watcher = Watcher {
        engine,
        owner,
        reports,
        reported: None,
        containers: BTreeMap::new(),
    };
    loop {
        let Err(error) = watcher.follow_events().await;
        tracing::debug!(%error, "cannot watch standalone containers; will retry");
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

struct Watcher {
    engine: DockerEngine,
    owner: ContainerOwner,
    reports: mpsc::Sender<Attachments>,
    reported: Option<Attachments>,
    /// The engine's standalone containers by id, with their inspection if one was needed.
    containers: BTreeMap<String, Option<Inspection>>,
}

/// The parts of a container's inspection that affect the cluster network.
#[derive(Debug, Default)]
struct Inspection {
    name: String,
    is_running: bool,
    dns_servers: Vec<String>,
    /// The container's address and further names, by the name of the network.
    endpoints: BTreeMap<String, (Option<Ipv4Addr>, Vec<String>)>,
}

impl Watcher {
    async fn follow_events(&mut self) -> Result<Infallible, OpError> {
        let filters = HashMap::from([
            ("type", vec!["container", "network"]),
            ("event", EVENTS.to_vec()),
        ]);
        let options = EventsOptionsBuilder::default()
            .since(&events::replay_start())
            .filters(&filters)
            .build();
        let mut events = self
            .engine
            .client(CALL_TIMEOUT)?
            .events(Some(options))
            .boxed()
            .ready_chunks(MAX_EVENTS_PER_SCAN);
        let mut requests = self.engine.inner.requests.subscribe();
        // Events may have been missed.
        self.containers.clear();
        self.scan(&BTreeSet::new()).await?;
        loop {
            let mut changed = BTreeSet::new();
            tokio::select! {
                _ = requests.changed() => {}
                batch = events.next() => {
                    for event in batch.ok_or_else(|| OpError::Unreachable("the event stream ended".to_owned()))? {
                        changed.extend(self.standalone_container_of(event.map_err(|error| to_op_error(&error))?));
                    }
                    if changed.is_empty() {
                        continue;
                    }
                }
            }
            self.scan(&changed).await?;
        }
    }

    /// Returns the id of the standalone container that `event` is about.
    fn standalone_container_of(&self, event: EventMessage) -> Option<String> {
        let actor = event.actor?;
        let mut attributes = actor.attributes.unwrap_or_default();
        if event.typ == Some(EventMessageTypeEnum::NETWORK) {
            // A network event has no container labels, but follows the container's `create` event.
            return attributes
                .remove("container")
                .filter(|id| self.containers.contains_key(id));
        }
        actor.id.filter(|_| !attributes.contains_key(LABEL_TASK))
    }

    /// Reports the attachments and removes unused bridges. `changed` are the containers that had
    /// events. They are inspected, because a list lags behind events.
    async fn scan(&mut self, changed: &BTreeSet<String>) -> Result<(), OpError> {
        let requested: BTreeSet<ObjectId> = self
            .engine
            .inner
            .requests
            .borrow()
            .iter()
            .copied()
            .collect();
        let networks = self.engine.list_networks().await?;
        let networks: BTreeMap<&str, &EngineNetwork> =
            networks.iter().map(|n| (n.name.as_str(), n)).collect();
        let owner = self.owner;
        let routed = |name: &str| routed_id(networks.get(name)?, owner);
        let options = ListContainersOptionsBuilder::default().all(true).build();
        let listed = self
            .engine
            .client(CALL_TIMEOUT)?
            .list_containers(Some(options))
            .await;

        let mut attachments = Attachments {
            networks: requested,
            containers: Vec::new(),
        };
        let mut referenced = BTreeSet::new();
        let mut previous = std::mem::take(&mut self.containers);
        for container in listed.map_err(|error| to_op_error(&error))? {
            let endpoints = container
                .network_settings
                .iter()
                .flat_map(|settings| &settings.networks)
                .flatten();
            let mut names: Vec<String> = endpoints.map(|(name, _)| name.clone()).collect();
            if let Some(id) = container.id.as_ref().filter(|_| !is_task(&container)) {
                let is_stopped = matches!(
                    container.state,
                    Some(ListState::CREATED | ListState::EXITED)
                );
                let is_attached = names.iter().any(|name| routed(name).is_some());
                let mut inspection = previous.remove(id).flatten().filter(|_| !is_stopped);
                if changed.contains(id) || (inspection.is_none() && is_attached && !is_stopped) {
                    inspection = self.engine.inspect(id).await?.map(Inspection::from);
                }
                if let Some(inspection) = &inspection {
                    names = inspection.endpoints.keys().cloned().collect();
                    attachments
                        .containers
                        .extend(inspection.to_record(&networks, owner));
                }
                // A stopped container keeps its networks connected, so that it can start at any time.
                attachments
                    .networks
                    .extend(names.iter().filter_map(|name| routed(name)));
                self.containers.insert(id.clone(), inspection);
            }
            referenced.extend(names);
        }
        attachments.containers.sort_by(|a, b| a.name.cmp(&b.name));

        let is_requested =
            |name: &str| routed(name).is_some_and(|id| attachments.networks.contains(&id));
        let unused = networks.values().filter(|n| {
            n.belongs_to(owner) && !referenced.contains(&n.name) && !is_requested(&n.name)
        });
        let unused = unused.map(|network| network.name.clone()).collect();
        if self.reported.as_ref() != Some(&attachments) {
            self.reported = Some(attachments.clone());
            // Fails only if the agent has exited.
            let _ = self.reports.send(attachments).await;
        }
        self.engine.remove_unused_networks(owner, unused).await;
        Ok(())
    }
}

/// Returns the cluster network that `network` is a part of, if the router connects to it.
fn routed_id(network: &EngineNetwork, owner: ContainerOwner) -> Option<ObjectId> {
    let is_routed = network.belongs_to(owner) && network.labels.contains_key(LABEL_BLOCK);
    network
        .labels
        .get(LABEL_NETWORK)
        .filter(|_| is_routed)?
        .parse()
        .ok()
}

impl From<ContainerInspectResponse> for Inspection {
    fn from(inspect: ContainerInspectResponse) -> Self {
        let is_running = observe::is_running(&inspect);
        let name = inspect
            .name
            .unwrap_or_default()
            .trim_start_matches('/')
            .to_owned();
        let hostname = inspect.config.and_then(|config| config.hostname);
        let mut endpoints = BTreeMap::new();
        for (network, endpoint) in inspect
            .network_settings
            .and_then(|settings| settings.networks)
            .unwrap_or_default()
        {
            let mut aliases = Vec::new();
            for alias in hostname.iter().chain(endpoint.aliases.iter().flatten()) {
                let is_new = *alias != name && !aliases.contains(alias);
                if is_new
                    && (1..=MAX_NAME_BYTES).contains(&alias.len())
                    && aliases.len() < MAX_ALIASES
                {
                    aliases.push(alias.clone());
                }
            }
            endpoints.insert(
                network,
                (
                    endpoint.ip_address.and_then(|address| address.parse().ok()),
                    aliases,
                ),
            );
        }
        Self {
            name,
            is_running,
            dns_servers: inspect
                .host_config
                .and_then(|host| host.dns)
                .unwrap_or_default(),
            endpoints,
        }
    }
}

impl Inspection {
    /// Returns the container's record, if it is running on a cluster network.
    fn to_record(
        &self,
        networks: &BTreeMap<&str, &EngineNetwork>,
        owner: ContainerOwner,
    ) -> Option<StandaloneContainer> {
        let attached = || {
            self.endpoints
                .iter()
                .filter_map(|(name, endpoint)| Some((*networks.get(name.as_str())?, endpoint)))
        };
        let addressed: BTreeMap<_, _> = attached()
            .filter_map(|(network, (address, aliases))| {
                Some((routed_id(network, owner)?, ((*address)?, aliases.clone())))
            })
            .collect();
        // The router is the first DNS server. Any further one is the container's own.
        let forwards_dns =
            self.dns_servers.len() <= 1 && attached().any(|(network, _)| !network.internal);
        let is_announced =
            self.is_running && !addressed.is_empty() && self.name.len() <= MAX_NAME_BYTES;
        is_announced.then(|| StandaloneContainer {
            name: self.name.clone(),
            networks: addressed,
            forwards_dns,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use peer_model::engine::LABEL_CLUSTER;
    use peer_model::ids::{ClusterId, NodeId};
    use serde_json::json;

    /// Returns the record of a container on `networks`. Only `back` is a cluster network.
    fn record(status: &str, dns: &[&str], networks: &[&str]) -> Option<StandaloneContainer> {
        let owner = ContainerOwner {
            cluster: ClusterId::from_u128(7),
            node: NodeId::from_u128(8),
        };
        let labels = [
            (LABEL_CLUSTER.to_owned(), owner.cluster.to_string()),
            (LABEL_NETWORK.to_owned(), ObjectId::from_u128(9).to_string()),
            (LABEL_BLOCK.to_owned(), "10.0.9.224/28".to_owned()),
        ];
        let back = EngineNetwork {
            internal: true,
            labels: labels.into(),
            ..Default::default()
        };
        let endpoint = json!({"IPAddress": "10.0.9.225", "Aliases": ["db", "tool", "box"]});
        let endpoints: BTreeMap<_, _> = networks.iter().map(|name| (*name, &endpoint)).collect();
        let inspect = json!({"Name": "/tool", "State": {"Status": status}, "Config": {"Hostname": "box"},
            "HostConfig": {"Dns": dns}, "NetworkSettings": {"Networks": endpoints}});
        let inspection =
            Inspection::from(serde_json::from_value::<ContainerInspectResponse>(inspect).unwrap());
        inspection.to_record(
            &BTreeMap::from([("back", &back), ("local", &EngineNetwork::default())]),
            owner,
        )
    }

    #[test]
    fn running_container_is_announced_on_cluster_networks_only() {
        let names = vec!["box".to_owned(), "db".to_owned()];
        let networks = BTreeMap::from([(
            ObjectId::from_u128(9),
            (Ipv4Addr::new(10, 0, 9, 225), names),
        )]);
        let expected = StandaloneContainer {
            name: "tool".to_owned(),
            networks,
            forwards_dns: true,
        };
        assert_eq!(
            record("running", &["10.0.9.254"], &["back", "local"]),
            Some(expected)
        );
        assert_eq!(record("exited", &[], &["back"]), None);
        assert_eq!(record("running", &[], &["local"]), None);
    }

    #[test]
    fn queries_are_not_forwarded_with_own_server_or_internal_networks_only() {
        assert!(
            !record("running", &["10.0.9.254", "9.9.9.9"], &["back", "local"])
                .unwrap()
                .forwards_dns
        );
        assert!(
            !record("running", &["10.0.9.254"], &["back"])
                .unwrap()
                .forwards_dns
        );
    }

    #[tokio::test(start_paused = true)]
    async fn request_outlasts_its_guard_briefly() {
        let (engine, network) = (DockerEngine::new("/nonexistent"), ObjectId::from_u128(9));
        let [first, _second] = [(); 2].map(|()| NetworkRequest::new(engine.clone(), network));
        let (mut requests, dropped_at) = (
            engine.inner.requests.subscribe(),
            tokio::time::Instant::now(),
        );
        drop(first);
        requests.changed().await.unwrap();
        assert!(dropped_at.elapsed() >= REQUEST_LINGER);
        assert_eq!(*requests.borrow(), [network]);
    }
}
