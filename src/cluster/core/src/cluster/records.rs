//! Lookups in the store that several components share.
//!
//! Three records describe a node. Its *admission* makes it a member, and has its role and its first
//! keys. Its *spec* has the settings of operators, such as labels. Its *description* has the facts
//! that the node reports about itself, such as its hostname.
//!
//! A service's id is derived from its name, so a removed service of the same name, its
//! *predecessor*, had the same id. Clients see a *public id*, which also depends on the time of the
//! creation.

use peer_model::https::edge::EdgeSettings;
use peer_model::ids::{NodeId, ObjectId, PublicId, ServiceId, TokenId};
use peer_model::limits;
use peer_model::networks::{Attachments, NetworkSettings, NodeBlocks, Subnet, VirtualIps};
use peer_model::nodes::{NodeDescription, NodeSpec};
use peer_model::record::{ClusterSettings, Hlc, Key, Term, Value};
use peer_model::secrets::Object;
use peer_model::services::rebalance::{Moves, RebalancePolicy};
use peer_model::tasks::Task;
use peer_model::time::WallTime;
use peer_model::trust::{JoinToken, RosterEntry};
use peer_store::Store;

/// Records to write (`Some`) or delete (`None`).
pub type Changes = Vec<(Key, Option<Value>)>;

/// Typed lookups in a [`Store`].
pub trait StoreExt {
    /// Returns the cluster's settings, if their record has arrived.
    fn cluster_settings(&self) -> Option<&ClusterSettings>;

    /// Returns the operator's settings for a node, or the defaults if there is no record.
    fn node_spec(&self, node: NodeId) -> NodeSpec;

    /// Returns a node's description, if its record has arrived.
    fn description(&self, node: NodeId) -> Option<&NodeDescription>;

    /// Returns the current signing key and role of an admitted node.
    fn roster_entry(&self, node: NodeId) -> Option<RosterEntry>;

    /// Returns an issued join token.
    fn join_token(&self, id: TokenId) -> Option<&JoinToken>;

    /// Returns a node's hostname, or its id if the hostname is unknown.
    fn hostname(&self, node: NodeId) -> String;

    /// Returns how many finished tasks each slot keeps.
    fn task_history(&self) -> usize;

    /// Returns the public id of a task's service. A task that outlives its service keeps that
    /// service's id, even if a new service has the same name.
    fn public_service_id(&self, task: &Task) -> PublicId;

    /// Returns when the lease was acquired in `term`. A new leader first rewrites the unchanged
    /// voter set, so that record's timestamp gives the time. Returns `None` if a later change of
    /// the voter set has overwritten the record.
    fn lease_acquired_at(&self, term: Term) -> Option<WallTime>;

    /// Returns the network settings, or the defaults if there is no record.
    fn network_settings(&self) -> NetworkSettings;

    /// Returns the settings of the HTTP and HTTPS listeners, or the defaults if there is no record.
    fn edge_settings(&self) -> EdgeSettings;

    /// Returns a network's subnet, if the leader has allocated one.
    fn subnet(&self, network: ObjectId) -> Option<&Subnet>;

    /// Returns a service's virtual IPs, if it has any.
    fn virtual_ips(&self, service: ServiceId) -> Option<&VirtualIps>;

    /// Returns a node's address blocks, if it has any.
    fn node_blocks(&self, node: NodeId) -> Option<&NodeBlocks>;

    /// Returns a node's standalone containers, if it has reported any.
    fn attachments(&self, node: NodeId) -> Option<&Attachments>;

    /// Returns the remaining moves of a service's latest rebalancing, if it ever had one.
    fn moves(&self, service: ServiceId) -> Option<&Moves>;

    /// Returns the rebalancing policy, or the default if there is no record.
    fn rebalance_policy(&self) -> RebalancePolicy;

    /// Returns the name in a node's Docker spec, or `""`.
    fn node_name(&self, node: NodeId) -> &str;

    /// Returns the version of Docker's `/swarm`: the time of the latest change of the cluster's
    /// record, its Swarm settings or its unlock key.
    fn swarm_index(&self) -> Hlc;

    /// Returns the network that has replaced the built-in ingress network.
    fn custom_ingress(&self) -> Option<&Object>;

    /// Returns true if the ingress network was removed and not created again.
    fn is_ingress_removed(&self) -> bool;
}

impl StoreExt for Store {
    fn roster_entry(&self, node: NodeId) -> Option<RosterEntry> {
        let admission = self.admission(node)?;

        // The admission has the node's first key. After a rotation, the description has a newer
        // one.
        let key = match self.description(node) {
            Some(description) => description.signing_key,
            None => admission.keys.signing,
        };
        Some(RosterEntry {
            key,
            role: admission.role,
        })
    }

    fn join_token(&self, id: TokenId) -> Option<&JoinToken> {
        if let Value::JoinToken(token) = self.get(&Key::JoinToken(id))? {
            Some(token)
        } else {
            None
        }
    }

    fn cluster_settings(&self) -> Option<&ClusterSettings> {
        if let Value::Cluster(settings) = self.get(&Key::Cluster)? {
            Some(settings)
        } else {
            None
        }
    }

    fn node_name(&self, node: NodeId) -> &str {
        if let Some(Value::NodeName(name)) = self.get(&Key::NodeName(node)) {
            name
        } else {
            ""
        }
    }

    fn swarm_index(&self) -> Hlc {
        self.index(&Key::Cluster)
            .max(self.index(&Key::SwarmSettings))
            .max(self.index(&Key::UnlockKey))
            .unwrap_or_default()
    }

    fn custom_ingress(&self) -> Option<&Object> {
        if let Value::IngressNetwork(network) = self.get(&Key::IngressNetwork)? {
            network.as_ref()
        } else {
            None
        }
    }

    fn is_ingress_removed(&self) -> bool {
        matches!(
            self.get(&Key::IngressNetwork),
            Some(Value::IngressNetwork(None))
        )
    }

    fn moves(&self, service: ServiceId) -> Option<&Moves> {
        if let Value::Rebalance(rebalance) = self.get(&Key::Rebalance(service))? {
            Some(&rebalance.moves)
        } else {
            None
        }
    }

    fn rebalance_policy(&self) -> RebalancePolicy {
        match self.get(&Key::RebalancePolicy) {
            Some(Value::RebalancePolicy(policy)) => *policy,
            _ => RebalancePolicy::default(),
        }
    }

    fn network_settings(&self) -> NetworkSettings {
        match self.get(&Key::NetworkSettings) {
            Some(Value::NetworkSettings(settings)) => settings.clone(),
            _ => NetworkSettings::default(),
        }
    }

    fn edge_settings(&self) -> EdgeSettings {
        match self.get(&Key::EdgeSettings) {
            Some(Value::EdgeSettings(settings)) => settings.clone(),
            _ => EdgeSettings::default(),
        }
    }

    fn subnet(&self, network: ObjectId) -> Option<&Subnet> {
        if let Value::Subnet(subnet) = self.get(&Key::Subnet(network))? {
            Some(subnet)
        } else {
            None
        }
    }

    fn virtual_ips(&self, service: ServiceId) -> Option<&VirtualIps> {
        if let Value::VirtualIps(virtual_ips) = self.get(&Key::VirtualIps(service))? {
            Some(virtual_ips)
        } else {
            None
        }
    }

    fn node_blocks(&self, node: NodeId) -> Option<&NodeBlocks> {
        if let Value::NodeBlocks(node_blocks) = self.get(&Key::NodeBlocks(node))? {
            Some(node_blocks)
        } else {
            None
        }
    }

    fn attachments(&self, node: NodeId) -> Option<&Attachments> {
        if let Value::Attachments(attachments) = self.get(&Key::Attachments(node))? {
            Some(attachments)
        } else {
            None
        }
    }

    fn node_spec(&self, node: NodeId) -> NodeSpec {
        if let Some(Value::NodeSpec(spec)) = self.get(&Key::NodeSpec(node)) {
            return spec.clone();
        }

        // The spec of a removed node is eventually deleted. A `RemovedNodes` record then lists it.
        NodeSpec {
            removed: self.removed_nodes().any(|(_, ids)| ids.contains(&node)),
            ..NodeSpec::new(node)
        }
    }

    fn description(&self, node: NodeId) -> Option<&NodeDescription> {
        match self.get(&Key::NodeDescription(node)) {
            Some(Value::NodeDescription(description)) => Some(description),
            _ => None,
        }
    }

    fn hostname(&self, node: NodeId) -> String {
        if let Some(description) = self.description(node)
            && !description.hostname.is_empty()
        {
            return description.hostname.clone();
        }

        // A restored backup refers to the nodes of the earlier cluster.
        match self.get(&Key::FormerNode(node)) {
            Some(Value::FormerNode(former)) => format!("former {}", former.hostname),
            _ => node.to_string(),
        }
    }

    fn task_history(&self) -> usize {
        match self.get(&Key::TaskHistoryLimit) {
            Some(Value::TaskHistoryLimit(tasks)) => *tasks as usize,
            _ => limits::DEFAULT_TASK_HISTORY,
        }
    }

    fn public_service_id(&self, task: &Task) -> PublicId {
        if let Some(service) = self.service(task.service) {
            // The leader stops the tasks of a removed service, so a live task belongs to this one.
            if task.desired.is_live() || !service.is_revision_of_predecessor(task.revision) {
                return service.public_id();
            }
        }

        match self.revision(task.service, task.revision) {
            Some(revision) => revision.service_public_id,
            // Without the revision, the time of the creation is unknown. 0 is a placeholder.
            None => task.service.public(WallTime(0)),
        }
    }

    fn lease_acquired_at(&self, term: Term) -> Option<WallTime> {
        let record = self.record(&Key::VoterSet)?;
        let Some(Value::VoterSet(voter_set)) = &record.value else {
            return None;
        };

        // The version of the voter set starts at 0 in each term.
        let is_first_of_term = record.stamp.term == term && voter_set.id.version == 0;
        is_first_of_term.then(|| record.stamp.hlc.wall())
    }
}
