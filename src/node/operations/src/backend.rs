//! The handlers' interface to the agent: cluster snapshots and write requests.
//!
//! A snapshot is taken in a single query, so it is consistent. [`Backend`] is a trait so that tests
//! can use a fake agent.

use crate::agent_handle::{AgentHandle, relaying_worker};
use crate::attempts;
use futures_util::future::BoxFuture;
use peer_api_types::{CanaryStatus, Condition, QueuedRequest, Repo, RunList, Warning};
use peer_core::io::{Fingerprint, Reply, Request, RequestError};
use peer_core::view::{
    AcmeView, CertificateView, ClusterView, DumpScope, HostCertificateView, LogStatus,
    NetworkStatusView, NetworkView, NodeView, ObjectView, OpenRepository, RebalanceError,
    ReceiverView, RevisionView, RouteView, ServiceView, TaskView, VolumeView,
};
use peer_core::{Core, Query};
use peer_crypto::TokenSecret;
use peer_model::audit::AuditEntry;
use peer_model::cluster_backup::Backup;
use peer_model::https::edge::EdgeSettings;
use peer_model::https::host::HostName;
use peer_model::ids::{CommandId, NodeId, ObjectId, ServiceId, TaskId};
use peer_model::networks::{Ipv4Net, OverlayAttachment};
use peer_model::secrets::ObjectKind;
use peer_model::services::Service;
use peer_model::services::rebalance::Moves;
use peer_model::spec::{Protocol, PublishMode, ServiceSpec};
use peer_model::time::WallTime;
use peer_model::trust::access::{ApiClient, UnsealedApiCa};
use peer_model::trust::{JoinToken, Role, TokenState};
use peer_network::table::Address;
use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

/// Selects the lists to include in a [`Snapshot`]. The other lists stay empty, which keeps polling
/// cheap.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct SnapshotScope {
    /// Include services.
    pub services: bool,
    /// Include tasks.
    pub tasks: bool,
    /// Include nodes.
    pub nodes: bool,
    /// Include networks.
    pub networks: bool,
    /// Include the bindings of volumes.
    pub volumes: bool,
    /// Include the conditions. Without `tasks`, only those of the quorum and the nodes.
    pub conditions: bool,
}

impl SnapshotScope {
    /// Only the cluster summary.
    pub const CLUSTER: Self = Self {
        services: false,
        tasks: false,
        nodes: false,
        networks: false,
        volumes: false,
        conditions: false,
    };
    /// The cluster summary and the networks.
    pub const NETWORKS: Self = Self {
        networks: true,
        ..Self::CLUSTER
    };
    /// The cluster summary, the services and the networks.
    pub const SERVICES: Self = Self {
        services: true,
        ..Self::NETWORKS
    };
    /// The cluster summary and the nodes.
    pub const NODES: Self = Self {
        nodes: true,
        ..Self::CLUSTER
    };
    /// The cluster summary, the nodes and the bindings of volumes.
    pub const VOLUMES: Self = Self {
        volumes: true,
        ..Self::NODES
    };
    /// The cluster summary, the nodes and their conditions.
    pub const NODE_CONDITIONS: Self = Self {
        conditions: true,
        ..Self::NODES
    };
    /// All objects and all conditions.
    pub const STATUS: Self = Self {
        conditions: true,
        ..Self::ALL
    };
    /// All objects.
    pub const ALL: Self = Self {
        services: true,
        tasks: true,
        nodes: true,
        networks: true,
        volumes: true,
        conditions: false,
    };
}

/// Returns whether a service is selected. It runs inside the agent loop, so it must be fast.
pub type ServiceFilter = Box<dyn Fn(&Service, &ServiceSpec) -> bool + Send>;

/// Narrows the lists of a [`Snapshot`], so that its cost depends on the response and not on the
/// size of the cluster.
///
/// A snapshot contains every object that a reference can mean. The caller resolves the reference.
/// With any selection but [`Selection::All`], the networks are those that the listed services and
/// tasks use, and there are no volumes and no conditions.
pub enum Selection {
    /// All objects.
    All,
    /// The services with these ids, names or id prefixes, and their tasks.
    Services(Vec<String>),
    /// The services that pass a filter, and their tasks.
    FilteredServices(ServiceFilter),
    /// The nodes with these ids, hostnames or id prefixes, and their tasks.
    Nodes(Vec<String>),
    /// The tasks with this id, name or id prefix, and their services.
    Task(String),
    /// The tasks that have or had a container with this id prefix, and their services.
    Container(String),
    /// These tasks and their services.
    Tasks(BTreeSet<TaskId>),
}

impl Selection {
    /// Selects the service with this id, name or id prefix.
    pub fn service(reference: impl ToString) -> Self {
        Self::Services(vec![reference.to_string()])
    }

    /// Selects the node with this id, hostname or id prefix.
    pub fn node(reference: &str) -> Self {
        Self::Nodes(vec![reference.to_owned()])
    }
}

/// Returns the tasks that an id, a name or an id prefix can refer to.
fn find_tasks(query: Query<'_>, reference: &str) -> Vec<TaskView> {
    // A name ends with the id.
    let id = reference.rsplit('.').next().unwrap_or(reference);
    let exact = query.tasks_by_id(id.parse().ok());
    if !exact.is_empty() {
        return exact;
    }

    query.tasks_by_id(
        query.filter_tasks(|task, status| attempts::has_id_with_prefix(task, status, id)),
    )
}

/// This node's view of the cluster at one instant.
#[derive(Debug, Clone)]
pub struct Snapshot {
    /// All services. Empty unless requested.
    pub services: Vec<ServiceView>,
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
    /// This node's copy of the command log.
    pub log: LogStatus,
    /// The requests in this node's queue, oldest first.
    pub queue: Vec<QueuedRequest>,
    /// The state of the cluster network on this node.
    pub network_status: NetworkStatusView,
    /// What is wrong, errors first. Empty unless requested.
    pub conditions: Vec<Condition>,
}

impl Snapshot {
    /// Iterates over the services without the jobs of their hooks and commands.
    pub fn listed_services(&self) -> impl Iterator<Item = &ServiceView> {
        let services = self.services.iter();
        services.filter(|view| view.service.owner.is_none())
    }

    /// Copies the lists selected by `scope` from the core.
    pub fn capture(core: &Core, scope: SnapshotScope) -> Self {
        let mut snapshot = Self {
            services: if scope.services {
                core.query().services()
            } else {
                Vec::new()
            },
            tasks: if scope.tasks {
                core.query().tasks()
            } else {
                Vec::new()
            },
            nodes: if scope.nodes {
                core.query().nodes()
            } else {
                Vec::new()
            },
            networks: if scope.networks {
                core.query().networks()
            } else {
                Vec::new()
            },
            volumes: if scope.volumes {
                core.query().volumes()
            } else {
                Vec::new()
            },
            cluster: core.query().cluster(),
            log: core.query().log_status(),
            queue: core.query().queued_requests(),
            network_status: core.query().network_status(),
            conditions: match (scope.conditions, scope.tasks) {
                (false, _) => Vec::new(),
                (true, false) => core.query().node_conditions(),
                (true, true) => core.query().conditions(),
            },
        };

        snapshot.nodes.retain(|node| !node.spec.removed);
        snapshot
    }

    /// Like [`Snapshot::capture`], but copies only the selected objects.
    pub fn capture_selection(core: &Core, scope: SnapshotScope, selection: Selection) -> Self {
        let query = core.query();
        let mut service_ids = BTreeSet::new();
        // `None` selects all nodes.
        let mut node_ids: Option<BTreeSet<NodeId>> = None;
        let mut tasks = Vec::new();

        match selection {
            Selection::All => return Self::capture(core, scope),
            Selection::Services(references) => {
                for reference in &references {
                    service_ids.extend(query.find_services(reference));
                }
            }
            Selection::FilteredServices(filter) => {
                let matching = query.filter_services(filter);
                service_ids.extend(matching);
            }
            Selection::Nodes(references) => {
                let matching = references
                    .iter()
                    .flat_map(|reference| query.find_nodes(reference));
                node_ids = Some(matching.collect());
            }
            Selection::Task(reference) => tasks = find_tasks(query, &reference),
            Selection::Container(prefix) => {
                let ids = query
                    .filter_tasks(|_, status| attempts::has_container_with_prefix(status, &prefix));
                tasks = query.tasks_by_id(ids);
            }
            Selection::Tasks(ids) => tasks = query.tasks_by_id(ids),
        }

        // Selected services and nodes include their tasks, and tasks include their services.
        if scope.tasks && tasks.is_empty() {
            let mut task_ids = BTreeSet::new();
            for service in &service_ids {
                task_ids.extend(query.task_ids_of(*service));
            }
            for node in node_ids.iter().flatten() {
                task_ids.extend(query.task_ids_on(*node));
            }
            tasks = query.tasks_by_id(task_ids);
        }
        service_ids.extend(tasks.iter().map(|view| view.task.service));

        let mut snapshot = Self::capture(core, SnapshotScope::CLUSTER);
        snapshot.tasks = tasks;
        if scope.services {
            snapshot.services = service_ids
                .into_iter()
                .filter_map(|id| query.service(id))
                .collect();
        }
        if scope.nodes {
            snapshot.nodes = match node_ids {
                Some(ids) => query.nodes_by_id(ids),
                None => query.nodes(),
            };
        }
        if scope.networks {
            snapshot.networks = query.networks_of(&snapshot.services, &snapshot.tasks);
        }

        snapshot
    }

    /// Returns the node with this id.
    pub fn node(&self, id: NodeId) -> Option<&NodeView> {
        self.nodes.iter().find(|node| node.id == id)
    }

    /// Returns the hostname of a node, or its id if the node is unknown or was removed.
    pub fn hostname(&self, id: NodeId) -> String {
        let description = self.node(id).and_then(|node| node.description.as_ref());
        description.map_or_else(
            || id.to_string(),
            |description| description.hostname.clone(),
        )
    }

    /// Returns the binding of the volume with this name.
    pub fn volume(&self, name: &str) -> Option<&VolumeView> {
        self.volumes
            .iter()
            .find(|volume| volume.binding.name == name)
    }

    /// Returns the network with this id.
    pub fn network(&self, id: ObjectId) -> Option<&NetworkView> {
        self.networks.iter().find(|network| network.object.id == id)
    }

    /// Returns the name of the service behind each ingress port, or behind the range that it
    /// starts.
    pub fn port_owners(&self) -> BTreeMap<(Protocol, u16), &str> {
        let mut owners = BTreeMap::new();

        for view in self.services.iter().rev() {
            for group in view.spec.port_groups(&view.service.ports) {
                let port = (group.first.protocol, group.first.published);
                let is_ingress = group.first.mode == PublishMode::Ingress;
                if is_ingress && !view.port_conflicts.contains_key(&port) {
                    owners.insert(port, view.service.name.as_str());
                }
            }
        }

        owners
    }

    /// Returns the local node, if nodes were requested.
    pub fn local_node(&self) -> Option<&NodeView> {
        self.node(self.cluster.node)
    }
}

/// The routes, their certificates and their settings at one instant. It contains no key.
pub struct HttpsSnapshot {
    /// All routes, ordered by host and path.
    pub routes: Vec<RouteView>,
    /// The certificate of each host that has a route with TLS.
    pub host_certificates: BTreeMap<HostName, HostCertificateView>,
    /// The stored certificates, and those that hosts wait for.
    pub certificates: Vec<CertificateView>,
    /// The settings with which the cluster orders certificates.
    pub acme: AcmeView,
    /// The settings of the listeners that serve the routes.
    pub edge: EdgeSettings,
}

/// The result of [`peer_core::Query::rebalance_plan`]: one entry for each service.
pub type RebalancePlan = Vec<Result<Moves, RebalanceError>>;

/// The agent operations that the handlers use. Every method fails once the agent has stopped.
pub trait Backend: Send + Sync + 'static {
    /// Returns a snapshot with the lists selected by `scope`.
    fn snapshot(&self, scope: SnapshotScope) -> BoxFuture<'_, Result<Snapshot, RequestError>> {
        self.select(scope, Selection::All)
    }

    /// Returns a snapshot whose lists contain at least the selected objects.
    fn select(
        &self,
        scope: SnapshotScope,
        selection: Selection,
    ) -> BoxFuture<'_, Result<Snapshot, RequestError>>;

    /// Returns the retained revisions of a service, oldest first.
    fn revisions(
        &self,
        service: ServiceId,
    ) -> BoxFuture<'_, Result<Vec<RevisionView>, RequestError>>;

    /// Returns a service's latest canary release, with its samples.
    fn canary(
        &self,
        service: ServiceId,
    ) -> BoxFuture<'_, Result<Option<CanaryStatus>, RequestError>>;

    /// Returns the runs of a service and of the jobs that it owns, unless the service is gone.
    fn runs(&self, service: ServiceId) -> BoxFuture<'_, Result<Option<RunList>, RequestError>>;

    /// Returns the routes, their certificates and their settings.
    fn https(&self) -> BoxFuture<'_, Result<HttpsSnapshot, RequestError>>;

    /// Returns what the removal of `node` means for the routes and their certificates.
    fn https_removal_warnings(
        &self,
        node: NodeId,
    ) -> BoxFuture<'_, Result<Vec<Warning>, RequestError>>;

    /// Plans the rebalancing of these services.
    fn rebalance_plan(
        &self,
        services: Vec<ServiceId>,
    ) -> BoxFuture<'_, Result<RebalancePlan, RequestError>>;

    /// Returns how a standalone container joins `network`, once this node has its addresses there.
    fn standalone_attachment(
        &self,
        network: ObjectId,
    ) -> BoxFuture<'_, Result<Option<OverlayAttachment>, RequestError>>;

    /// Returns the most specific entry of this node's network table that covers `address`.
    fn network_address(
        &self,
        address: Ipv4Addr,
    ) -> BoxFuture<'_, Result<Option<Address>, RequestError>>;

    /// Returns all objects of one kind, ordered by id.
    fn objects(&self, kind: ObjectKind) -> BoxFuture<'_, Result<Vec<ObjectView>, RequestError>>;

    /// Returns the client of the TCP API with this name, or all clients, sorted by name.
    fn api_clients(
        &self,
        name: Option<String>,
    ) -> BoxFuture<'_, Result<Vec<ApiClient>, RequestError>>;

    /// Returns the API's CA, if this node has it and can unseal its key.
    fn api_ca(&self) -> BoxFuture<'_, Result<Option<UnsealedApiCa>, RequestError>>;

    /// Returns the restic repositories, sorted by name.
    fn repositories(&self) -> BoxFuture<'_, Result<Vec<Repo>, RequestError>>;

    /// Returns the repository `name`, or else the default one for `volume`.
    fn open_repository(
        &self,
        name: Option<String>,
        volume: String,
    ) -> BoxFuture<'_, Result<OpenRepository, RequestError>>;

    /// Returns how the slot that has `volume` relates to its dump, if its service has one.
    fn dump_scope(&self, volume: String) -> BoxFuture<'_, Result<Option<DumpScope>, RequestError>>;

    /// Returns the receivers of alerts by name.
    fn receivers(&self) -> BoxFuture<'_, Result<BTreeMap<String, ReceiverView>, RequestError>>;

    /// Returns whether this node is a worker.
    fn is_worker(&self) -> bool;

    /// Returns the index of the latest log entry that this node has applied.
    fn applied_index(&self) -> u64;

    /// Returns the audit log from the time `since` on, oldest entry first.
    fn audit_log(&self, since: WallTime) -> BoxFuture<'_, Result<Vec<AuditEntry>, RequestError>>;

    /// Returns everything that operators have defined, in plaintext.
    fn backup(&self) -> BoxFuture<'_, Result<Backup, RequestError>>;

    /// Returns the token for `/metrics`. Fails on a worker.
    fn metrics_token(&self) -> BoxFuture<'_, Result<String, RequestError>>;

    /// Returns the issued join tokens with their states, oldest first.
    fn join_tokens(&self) -> BoxFuture<'_, Result<Vec<(JoinToken, TokenState)>, RequestError>>;

    /// Returns the secret of a role's standing token, or `None` while the cluster key is
    /// unavailable.
    fn standing_token(
        &self,
        role: Role,
    ) -> BoxFuture<'_, Result<Option<TokenSecret>, RequestError>>;

    /// Returns the reply to a request with this id, if this node has applied or queued the id.
    fn command_reply(
        &self,
        id: CommandId,
        fingerprint: Option<Fingerprint>,
    ) -> BoxFuture<'_, Result<Option<Reply>, RequestError>>;

    /// Submits a request and waits for the result.
    fn request(&self, request: Request) -> BoxFuture<'_, Reply>;
}

impl Backend for AgentHandle {
    fn select(
        &self,
        scope: SnapshotScope,
        mut selection: Selection,
    ) -> BoxFuture<'_, Result<Snapshot, RequestError>> {
        // For a relayed client, the local node (`self`) is the worker that it connected to.
        let relay = relaying_worker();
        if let (Some(worker), Selection::Nodes(references)) = (relay, &mut selection) {
            for reference in references {
                if reference == "self" {
                    *reference = worker.to_string();
                }
            }
        }

        Box::pin(self.query(move |core| {
            let mut snapshot = Snapshot::capture_selection(core, scope, selection);

            if let Some(worker) = relay {
                snapshot.cluster.node = worker;
                for node in &mut snapshot.nodes {
                    node.is_self = node.id == worker;
                }
            }

            snapshot
        }))
    }

    fn revisions(
        &self,
        service: ServiceId,
    ) -> BoxFuture<'_, Result<Vec<RevisionView>, RequestError>> {
        Box::pin(self.query(move |core| core.query().revisions(service)))
    }

    fn canary(
        &self,
        service: ServiceId,
    ) -> BoxFuture<'_, Result<Option<CanaryStatus>, RequestError>> {
        Box::pin(self.query(move |core| core.query().canary(service)))
    }

    fn runs(&self, service: ServiceId) -> BoxFuture<'_, Result<Option<RunList>, RequestError>> {
        Box::pin(self.query(move |core| core.query().runs(service)))
    }

    fn https(&self) -> BoxFuture<'_, Result<HttpsSnapshot, RequestError>> {
        Box::pin(self.query(|core| HttpsSnapshot {
            routes: core.query().routes(),
            host_certificates: core.query().host_certificates(),
            certificates: core.query().certificates(),
            acme: core.query().acme(),
            edge: core.query().edge_settings(),
        }))
    }

    fn https_removal_warnings(
        &self,
        node: NodeId,
    ) -> BoxFuture<'_, Result<Vec<Warning>, RequestError>> {
        Box::pin(self.query(move |core| core.query().https_removal_warnings(node)))
    }

    fn metrics_token(&self) -> BoxFuture<'_, Result<String, RequestError>> {
        Box::pin(async { self.query(|core| core.query().metrics_token()).await? })
    }

    fn rebalance_plan(
        &self,
        services: Vec<ServiceId>,
    ) -> BoxFuture<'_, Result<RebalancePlan, RequestError>> {
        Box::pin(self.query(move |core| core.query().rebalance_plan(&services)))
    }

    fn standalone_attachment(
        &self,
        network: ObjectId,
    ) -> BoxFuture<'_, Result<Option<OverlayAttachment>, RequestError>> {
        Box::pin(self.query(move |core| core.query().standalone_attachment(network)))
    }

    fn network_address(
        &self,
        address: Ipv4Addr,
    ) -> BoxFuture<'_, Result<Option<Address>, RequestError>> {
        Box::pin(self.query(move |core| {
            let addresses = &core.query().network_table()?.addresses;
            let mut prefixes =
                std::iter::successors(Some(Ipv4Net::from(address)), Ipv4Net::supernet);
            prefixes.find_map(|prefix| addresses.get(&prefix)).cloned()
        }))
    }

    fn objects(&self, kind: ObjectKind) -> BoxFuture<'_, Result<Vec<ObjectView>, RequestError>> {
        Box::pin(self.query(move |core| core.query().objects(kind)))
    }

    fn api_clients(
        &self,
        name: Option<String>,
    ) -> BoxFuture<'_, Result<Vec<ApiClient>, RequestError>> {
        Box::pin(self.query(move |core| match name {
            Some(name) => Vec::from_iter(core.query().api_client(&name).cloned()),
            None => core.query().api_clients(),
        }))
    }

    fn api_ca(&self) -> BoxFuture<'_, Result<Option<UnsealedApiCa>, RequestError>> {
        Box::pin(self.query(|core| core.query().api_ca()))
    }

    fn repositories(&self) -> BoxFuture<'_, Result<Vec<Repo>, RequestError>> {
        Box::pin(self.query(|core| core.query().repositories()))
    }

    fn open_repository(
        &self,
        name: Option<String>,
        volume: String,
    ) -> BoxFuture<'_, Result<OpenRepository, RequestError>> {
        let opening = self.query(move |core| {
            let name = match name {
                Some(name) => name,
                None => core.query().default_repository(&volume)?,
            };
            core.query().open_repository(&name)
        });
        Box::pin(async { opening.await? })
    }

    fn dump_scope(&self, volume: String) -> BoxFuture<'_, Result<Option<DumpScope>, RequestError>> {
        Box::pin(self.query(move |core| core.query().dump_scope(&volume)))
    }

    fn receivers(&self) -> BoxFuture<'_, Result<BTreeMap<String, ReceiverView>, RequestError>> {
        Box::pin(self.query(|core| core.query().receivers()))
    }

    fn is_worker(&self) -> bool {
        AgentHandle::is_worker(self)
    }

    fn applied_index(&self) -> u64 {
        AgentHandle::applied_index(self)
    }

    fn audit_log(&self, since: WallTime) -> BoxFuture<'_, Result<Vec<AuditEntry>, RequestError>> {
        Box::pin(self.query(move |core| core.query().audit_log(since)))
    }

    fn backup(&self) -> BoxFuture<'_, Result<Backup, RequestError>> {
        Box::pin(async { self.query(|core| core.query().backup()).await? })
    }

    fn join_tokens(&self) -> BoxFuture<'_, Result<Vec<(JoinToken, TokenState)>, RequestError>> {
        Box::pin(self.query(|core| core.query().join_tokens()))
    }

    fn standing_token(
        &self,
        role: Role,
    ) -> BoxFuture<'_, Result<Option<TokenSecret>, RequestError>> {
        Box::pin(self.query(move |core| core.query().standing_token(role).ok()))
    }

    fn command_reply(
        &self,
        id: CommandId,
        fingerprint: Option<Fingerprint>,
    ) -> BoxFuture<'_, Result<Option<Reply>, RequestError>> {
        Box::pin(self.query(move |core| core.query().reply_to_retry(id, fingerprint)))
    }

    fn request(&self, request: Request) -> BoxFuture<'_, Reply> {
        Box::pin(AgentHandle::request(self, request))
    }
}
