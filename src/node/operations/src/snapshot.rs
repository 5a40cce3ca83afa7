//! A copy of the core's objects. It is taken in a single query, so it is consistent.

mod https;
mod restriction;
mod selection;

use crate::agent_handle::{AgentHandle, current_grant, relaying_worker};
use peer_api_types::{Condition, QueuedRequest, StackStatus};
use peer_core::Core;
use peer_core::io::RequestError;
use peer_core::view::{
    ClusterView, LogStatus, NetworkStatusView, NetworkView, NodeView, ServiceView, TaskView,
    VolumeView,
};
use peer_model::ids::{NodeId, ObjectId};
use peer_model::spec::{Protocol, PublishMode};
use peer_model::trust::grant::Grant;
use selection::Matches;
use std::collections::{BTreeMap, BTreeSet};

pub use https::HttpsSnapshot;
pub use selection::{Selection, ServiceFilter};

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
        // Only the internal job of a pre-start hook or of a one-off command has an `owner`.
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
        let Some(Matches {
            mut service_ids,
            node_ids,
            mut tasks,
        }) = Matches::find(query, selection)
        else {
            return Self::capture(core, scope);
        };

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

        // In reverse, so that the first service wins if several have the same port.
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

impl AgentHandle {
    /// Returns the stacks that the current client may see.
    pub async fn visible_stacks(&self) -> Result<Vec<StackStatus>, RequestError> {
        let mut stacks = self.query(|core| core.query().stacks()).await?;
        if let Some(grant) = current_grant() {
            stacks.retain(|stack| grant.covers(Some(&stack.name)));
        }
        Ok(stacks)
    }

    /// Returns a snapshot with the lists selected by `scope`.
    pub async fn snapshot(&self, scope: SnapshotScope) -> Result<Snapshot, RequestError> {
        self.select(scope, Selection::All).await
    }

    /// Returns a snapshot whose lists contain at least the selected objects, as far as the
    /// current client may see them.
    pub async fn select(
        &self,
        scope: SnapshotScope,
        mut selection: Selection,
    ) -> Result<Snapshot, RequestError> {
        // A worker relays its API clients to a full node. For such a client, the local node
        // (`self`) is that worker and not this node.
        let relay = relaying_worker();
        if let (Some(worker), Selection::Nodes(references)) = (relay, &mut selection) {
            for reference in references {
                if reference == "self" {
                    *reference = worker.to_string();
                }
            }
        }

        let limited = current_grant().filter(Grant::is_limited);
        self.query(move |core| {
            let mut snapshot = Snapshot::capture_selection(core, scope, selection);
            if let Some(grant) = limited {
                snapshot.restrict(&core.query().territory(grant));
            }

            if let Some(worker) = relay {
                snapshot.cluster.node = worker;
                for node in &mut snapshot.nodes {
                    node.is_self = node.id == worker;
                }
            }

            snapshot
        })
        .await
    }
}
