//! The handlers' interface to the agent: cluster snapshots and write requests.
//!
//! A snapshot is taken in a single query, so it is consistent. [`Backend`] is a trait so that tests
//! can use a fake agent.

use crate::agent_handle::AgentHandle;
use futures_util::future::BoxFuture;
use peer_core::Core;
use peer_core::io::{Reply, Request, RequestError};
use peer_core::view::{
    ClusterView, NetworkStatusView, NetworkView, NodeView, ObjectView, RebalanceError, RevisionView, ServiceView,
    TaskView, VolumeView,
};
use peer_model::ids::{NodeId, ObjectId, ServiceId};
use peer_model::network::{Ipv4Net, OverlayAttachment};
use peer_model::object::ObjectKind;
use peer_model::rebalance::Moves;
use peer_model::spec::{Protocol, PublishMode};
use peer_network::table::Address;
use std::collections::BTreeMap;
use std::net::Ipv4Addr;

/// Selects the lists to include in a [`Snapshot`]. The other lists stay empty, which keeps polling
/// cheap.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct SnapshotScope {
    /// Include services and pending changes.
    pub services: bool,
    /// Include tasks.
    pub tasks: bool,
    /// Include nodes.
    pub nodes: bool,
    /// Include networks.
    pub networks: bool,
    /// Include the bindings of volumes.
    pub volumes: bool,
}

impl SnapshotScope {
    /// Only the cluster summary.
    pub const CLUSTER: Self = Self { services: false, tasks: false, nodes: false, networks: false, volumes: false };
    /// The cluster summary and the networks.
    pub const NETWORKS: Self = Self { networks: true, ..Self::CLUSTER };
    /// The cluster summary, the services and the networks.
    pub const SERVICES: Self = Self { services: true, ..Self::NETWORKS };
    /// The cluster summary and the nodes.
    pub const NODES: Self = Self { nodes: true, ..Self::CLUSTER };
    /// The cluster summary, the nodes and the bindings of volumes.
    pub const VOLUMES: Self = Self { volumes: true, ..Self::NODES };
    /// Everything.
    pub const ALL: Self = Self { services: true, tasks: true, nodes: true, networks: true, volumes: true };
}

/// This node's view of the cluster at one instant.
#[derive(Debug, Clone)]
pub struct Snapshot {
    /// All services. Empty unless requested.
    pub services: Vec<ServiceView>,
    /// The result of [`peer_core::Query::pending_changes`], as (description, progress) pairs. Empty
    /// unless services were requested.
    pub pending: Vec<(String, peer_core::view::PendingNote)>,
    /// All tasks. Empty unless requested.
    pub tasks: Vec<TaskView>,
    /// All nodes that have not been removed. Empty unless requested.
    pub nodes: Vec<NodeView>,
    /// All cluster networks, starting with the ingress network. Empty unless requested.
    pub networks: Vec<NetworkView>,
    /// The bindings of volumes, ordered by name. Empty unless requested.
    pub volumes: Vec<VolumeView>,
    /// The cluster summary.
    pub cluster: ClusterView,
    /// The state of the cluster network on this node.
    pub network_status: NetworkStatusView,
    /// The problems that the agent has detected outside the core.
    pub agent_warnings: Vec<String>,
}

impl Snapshot {
    /// Copies the lists selected by `scope` from the core.
    pub fn capture(core: &Core, scope: SnapshotScope) -> Self {
        let mut snapshot = Self {
            services: if scope.services { core.query().services() } else { Vec::new() },
            pending: if scope.services { core.query().pending_changes() } else { Vec::new() },
            tasks: if scope.tasks { core.query().tasks() } else { Vec::new() },
            nodes: if scope.nodes { core.query().nodes() } else { Vec::new() },
            networks: if scope.networks { core.query().networks() } else { Vec::new() },
            volumes: if scope.volumes { core.query().volumes() } else { Vec::new() },
            cluster: core.query().cluster(),
            network_status: core.query().network_status(),
            agent_warnings: Vec::new(),
        };
        snapshot.nodes.retain(|node| !node.spec.removed);
        snapshot
    }

    /// Returns the node with this id.
    pub fn node(&self, id: NodeId) -> Option<&NodeView> {
        self.nodes.iter().find(|node| node.id == id)
    }

    /// Returns the hostname of a node, or its id if the node is unknown or was removed.
    pub fn hostname(&self, id: NodeId) -> String {
        let description = self.node(id).and_then(|node| node.description.as_ref());
        description.map_or_else(|| id.to_string(), |description| description.hostname.clone())
    }

    /// Returns the binding of the volume with this name.
    pub fn volume(&self, name: &str) -> Option<&VolumeView> {
        self.volumes.iter().find(|volume| volume.binding.name == name)
    }

    /// Returns the network with this id.
    pub fn network(&self, id: ObjectId) -> Option<&NetworkView> {
        self.networks.iter().find(|network| network.object.id == id)
    }

    /// Returns the name of the service behind each ingress port, or behind the range that it starts.
    pub fn port_owners(&self) -> BTreeMap<(Protocol, u16), &str> {
        let mut owners = BTreeMap::new();
        for view in self.services.iter().rev() {
            let ports = view.spec.port_groups(&view.service.ports).into_iter().map(|group| group.first);
            let ports =
                ports.filter(|port| port.mode == PublishMode::Ingress).map(|port| (port.protocol, port.published));
            owners.extend(
                ports
                    .filter(|port| !view.port_conflicts.contains_key(port))
                    .map(|port| (port, view.service.name.as_str())),
            );
        }
        owners
    }

    /// Returns the local node, if nodes were requested.
    pub fn local_node(&self) -> Option<&NodeView> {
        self.node(self.cluster.node)
    }
}

/// The result of [`peer_core::Query::rebalance_plan`]: one entry for each service.
pub type RebalancePlan = Vec<Result<Moves, RebalanceError>>;

/// The agent operations that the handlers use. Every method fails once the agent has stopped.
pub trait Backend: Send + Sync + 'static {
    /// Returns a snapshot with the lists selected by `scope`.
    fn snapshot(&self, scope: SnapshotScope) -> BoxFuture<'_, Result<Snapshot, RequestError>>;
    /// Returns the retained revisions of a service, oldest first.
    fn revisions(&self, service: ServiceId) -> BoxFuture<'_, Result<Vec<RevisionView>, RequestError>>;
    /// Plans the rebalancing of these services.
    fn rebalance_plan(&self, services: Vec<ServiceId>) -> BoxFuture<'_, Result<RebalancePlan, RequestError>>;
    /// Returns how a standalone container joins `network`, once this node has its addresses there.
    fn standalone_attachment(
        &self,
        network: ObjectId,
    ) -> BoxFuture<'_, Result<Option<OverlayAttachment>, RequestError>>;
    /// Returns the most specific entry of this node's network table that covers `address`.
    fn network_address(&self, address: Ipv4Addr) -> BoxFuture<'_, Result<Option<Address>, RequestError>>;
    /// Returns all objects of one kind, ordered by id.
    fn objects(&self, kind: ObjectKind) -> BoxFuture<'_, Result<Vec<ObjectView>, RequestError>>;
    /// Submits a write request and waits for the result.
    fn request(&self, request: Request) -> BoxFuture<'_, Reply>;
}

impl Backend for AgentHandle {
    fn snapshot(&self, scope: SnapshotScope) -> BoxFuture<'_, Result<Snapshot, RequestError>> {
        let agent_warnings = self.condition().warnings();
        Box::pin(self.query(move |core| Snapshot { agent_warnings, ..Snapshot::capture(core, scope) }))
    }

    fn revisions(&self, service: ServiceId) -> BoxFuture<'_, Result<Vec<RevisionView>, RequestError>> {
        Box::pin(self.query(move |core| core.query().revisions(service)))
    }

    fn rebalance_plan(&self, services: Vec<ServiceId>) -> BoxFuture<'_, Result<RebalancePlan, RequestError>> {
        Box::pin(self.query(move |core| core.query().rebalance_plan(&services)))
    }

    fn standalone_attachment(
        &self,
        network: ObjectId,
    ) -> BoxFuture<'_, Result<Option<OverlayAttachment>, RequestError>> {
        Box::pin(self.query(move |core| core.query().standalone_attachment(network)))
    }

    fn network_address(&self, address: Ipv4Addr) -> BoxFuture<'_, Result<Option<Address>, RequestError>> {
        Box::pin(self.query(move |core| {
            let addresses = &core.query().network_table()?.addresses;
            let mut prefixes = std::iter::successors(Some(Ipv4Net::from(address)), Ipv4Net::supernet);
            prefixes.find_map(|prefix| addresses.get(&prefix)).cloned()
        }))
    }

    fn objects(&self, kind: ObjectKind) -> BoxFuture<'_, Result<Vec<ObjectView>, RequestError>> {
        Box::pin(self.query(move |core| core.query().objects(kind)))
    }

    fn request(&self, request: Request) -> BoxFuture<'_, Reply> {
        Box::pin(AgentHandle::request(self, request))
    }
}
