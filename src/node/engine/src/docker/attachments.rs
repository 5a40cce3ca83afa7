//! Watcher of the standalone containers on cluster networks.
//!
//! It reports the node's *attachments*: those containers, and the networks that they use. Two
//! guards add a network whose container does not run yet:
//!
//! - A *request* (`NetworkRequest`) reports the network as in use, which keeps its bridge.
//! - A *claim* (`NetworkClaim`) reports that a container is starting on the network. The leader
//!   then refuses to remove that network.
//!
//! The watcher is level-triggered: an event or a [`NetworkRequest`] triggers a scan of the engine,
//! and the result is reported if it has changed. Nothing is reported while the engine is
//! unreachable, so an agent that restarts does not withdraw its containers. A scan also removes the
//! bridges that no container refers to.

mod inspection;
mod requests;

use super::bridge_spec::LABEL_BLOCK;
use super::networks::{EngineNetwork, is_task, network_names};
use super::{CALL_TIMEOUT, DockerEngine, events, to_op_error};
use bollard::models::{
    ContainerSummary, ContainerSummaryStateEnum as ListState, EventMessage, EventMessageTypeEnum,
};
use bollard::query_parameters::{EventsOptionsBuilder, ListContainersOptionsBuilder};
use futures_util::StreamExt;
use inspection::Inspection;
use peer_model::engine::{ContainerOwner, LABEL_NETWORK, LABEL_TASK, OpError};
use peer_model::ids::ObjectId;
use peer_model::networks::Attachments;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::time::Duration;
use tokio::sync::{mpsc, watch};

pub use requests::{NetworkClaim, NetworkRequest};

const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// The longest time between scans. A bridge whose removal has failed causes no further event.
const RESCAN_INTERVAL: Duration = Duration::from_secs(30);
/// The maximum number of events that one scan handles.
const MAX_EVENTS_PER_SCAN: usize = 256;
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
        has_missed_events: true,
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
    /// True until the first scan after connecting to the engine has ended.
    has_missed_events: bool,
}

/// The engine's networks, by name.
type NetworksByName<'a> = BTreeMap<&'a str, &'a EngineNetwork>;

impl Watcher {
    /// Scans the engine after each event and each change of the requests, until a call fails.
    async fn follow_events(&mut self) -> Result<!, OpError> {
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
        let mut claims = self.engine.inner.claims.subscribe();

        self.has_missed_events = true;
        self.containers.clear();
        self.scan(&BTreeSet::new()).await?;
        self.has_missed_events = false;

        let mut rescan = std::pin::pin!(tokio::time::sleep(RESCAN_INTERVAL));
        loop {
            let changed = tokio::select! {
                () = rescan.as_mut() => BTreeSet::new(),
                _ = requests.changed() => BTreeSet::new(),
                // When a claim ends, the same report must list the container that has started. That
                // container's event may arrive later, so drop the cached inspections and let the
                // scan inspect again.
                _ = claims.changed() => {
                    self.containers.clear();
                    BTreeSet::new()
                }
                batch = events.next() => {
                    let changed = self.changed_containers(batch)?;
                    if changed.is_empty() {
                        continue;
                    }
                    changed
                }
            };
            self.scan(&changed).await?;
            rescan.set(tokio::time::sleep(RESCAN_INTERVAL));
        }
    }

    /// Returns the ids of the standalone containers in a batch of events. Fails if the stream has
    /// broken or ended.
    fn changed_containers(
        &self,
        batch: Option<Vec<Result<EventMessage, bollard::errors::Error>>>,
    ) -> Result<BTreeSet<String>, OpError> {
        let Some(batch) = batch else {
            return Err(OpError::Unreachable("the event stream ended".to_owned()));
        };

        let mut changed = BTreeSet::new();
        for event in batch {
            let event = event.map_err(|error| to_op_error(&error))?;
            if let Some(id) = self.standalone_container_of(event) {
                changed.insert(id);
            }
        }
        Ok(changed)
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
        let requested = BTreeSet::from_iter(self.engine.inner.requests.borrow().iter().copied());
        let starting = BTreeSet::from_iter(self.engine.inner.claims.borrow().iter().copied());
        let networks = self.engine.list_networks().await?;
        let networks: NetworksByName = networks.iter().map(|n| (n.name.as_str(), n)).collect();

        let options = ListContainersOptionsBuilder::default().all(true).build();
        let client = self.engine.client(CALL_TIMEOUT)?;
        let listed = client
            .list_containers(Some(options))
            .await
            .map_err(|error| to_op_error(&error))?;

        let mut attachments = Attachments {
            networks: requested,
            starting,
            containers: Vec::new(),
        };
        // The names of the networks that a container still needs.
        let mut referenced = BTreeSet::new();
        let mut previous = std::mem::take(&mut self.containers);
        for container in &listed {
            // A volume's helper container has no network, and the engine delays its inspection
            // until the volume is copied.
            if super::volumes::is_helper(container) {
                continue;
            }

            let Some(id) = standalone_id(container) else {
                // A task's container is not reported, but it keeps its bridges until it has exited.
                // From then on, it exists only for its logs.
                if container.state != Some(ListState::EXITED) {
                    referenced.extend(network_names(container));
                }
                continue;
            };

            let cached = previous.remove(id).flatten();
            let inspection = if changed.contains(id) {
                self.inspect(id).await?
            } else {
                self.reuse_or_inspect(id, container, cached, &networks)
                    .await?
            };

            let names = match &inspection {
                Some(inspection) => {
                    attachments
                        .containers
                        .extend(inspection.to_record(&networks, self.owner));
                    inspection.network_names()
                }
                None => network_names(container),
            };

            // A stopped container keeps its networks connected, so that it can start at any time.
            attachments
                .networks
                .extend(self.routed_ids(&names, &networks));
            referenced.extend(names);
            self.containers.insert(id.clone(), inspection);
        }
        attachments.containers.sort_by(|a, b| a.name.cmp(&b.name));

        let unused = self.unused_bridges(&networks, &referenced, &attachments);
        self.report_if_changed(attachments).await;
        self.engine.remove_unused_networks(self.owner, unused).await;
        Ok(())
    }

    /// Inspects a container, and starts an update of its nftables rules. Returns `None` if it no
    /// longer exists.
    async fn inspect(&self, id: &str) -> Result<Option<Inspection>, OpError> {
        let Some(inspect) = self.engine.inspect(id).await? else {
            return Ok(None);
        };

        self.engine.spawn_rule_update(self.owner, &inspect);
        Ok(Some(Inspection::from(inspect)))
    }

    /// Returns the inspection of a container that had no event. A container needs none if it is
    /// stopped, or if it is on no cluster network.
    async fn reuse_or_inspect(
        &self,
        id: &str,
        container: &ContainerSummary,
        cached: Option<Inspection>,
        networks: &NetworksByName<'_>,
    ) -> Result<Option<Inspection>, OpError> {
        if matches!(
            container.state,
            Some(ListState::CREATED | ListState::EXITED)
        ) {
            return Ok(None);
        }
        if cached.is_some() {
            return Ok(cached);
        }

        // While events were missed, a container may have left its last cluster network. It then
        // still has its nftables rules, which the inspection updates.
        let routed = self.routed_ids(&network_names(container), networks);
        if routed.is_empty() && !self.has_missed_events {
            return Ok(None);
        }
        self.inspect(id).await
    }

    /// Returns the cluster networks of those bridges in `names` that the router connects to.
    fn routed_ids(&self, names: &[String], networks: &NetworksByName) -> Vec<ObjectId> {
        names
            .iter()
            .filter_map(|name| routed_id(networks.get(name.as_str())?, self.owner))
            .collect()
    }

    /// Returns the names of the cluster's bridges that no container refers to and that are not
    /// requested.
    fn unused_bridges(
        &self,
        networks: &NetworksByName,
        referenced: &BTreeSet<String>,
        attachments: &Attachments,
    ) -> Vec<String> {
        let mut unused = Vec::new();
        for network in networks.values() {
            let is_requested =
                routed_id(network, self.owner).is_some_and(|id| attachments.networks.contains(&id));
            let is_used = is_requested || referenced.contains(&network.name);
            if network.belongs_to(self.owner) && !is_used {
                unused.push(network.name.clone());
            }
        }
        unused
    }

    async fn report_if_changed(&mut self, attachments: Attachments) {
        if self.reported.as_ref() != Some(&attachments) {
            self.reported = Some(attachments.clone());
            // Fails only if the agent has exited.
            let _ = self.reports.send(attachments).await;
        }
    }
}

/// Returns the id of a container that belongs to no task.
fn standalone_id(container: &ContainerSummary) -> Option<&String> {
    if is_task(container) {
        return None;
    }
    container.id.as_ref()
}

/// Returns the cluster network that `network` is a part of, if the router connects to it.
pub(super) fn routed_id(network: &EngineNetwork, owner: ContainerOwner) -> Option<ObjectId> {
    // The label of an address block marks the bridges that the router connects to.
    if !network.belongs_to(owner) || !network.labels.contains_key(LABEL_BLOCK) {
        return None;
    }
    network.labels.get(LABEL_NETWORK)?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::requests::REQUEST_LINGER;
    use super::*;
    use bollard::models::ContainerInspectResponse;
    use peer_model::engine::LABEL_CLUSTER;
    use peer_model::ids::{ClusterId, NodeId};
    use peer_model::networks::StandaloneContainer;
    use serde_json::json;
    use std::net::Ipv4Addr;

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
            has_own_dns: false,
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
        let own = record("running", &["10.0.9.254", "9.9.9.9"], &["back", "local"]).unwrap();
        assert!(!own.forwards_dns && own.has_own_dns);

        let internal = record("running", &["10.0.9.254"], &["back"]).unwrap();
        assert!(!internal.forwards_dns && !internal.has_own_dns);
    }

    #[tokio::test(start_paused = true)]
    async fn request_outlasts_its_guard_briefly() {
        let engine = DockerEngine::new("/nonexistent");
        let network = ObjectId::from_u128(9);
        let [first, _second] = [(); 2].map(|()| NetworkRequest::new(engine.clone(), network));
        let mut requests = engine.inner.requests.subscribe();
        let dropped_at = tokio::time::Instant::now();
        drop(first);
        requests.changed().await.unwrap();
        assert!(dropped_at.elapsed() >= REQUEST_LINGER);
        assert_eq!(*requests.borrow(), [network]);
    }
}
