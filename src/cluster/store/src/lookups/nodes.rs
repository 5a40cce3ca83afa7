//! Lookups of nodes.
//!
//! Three records describe a node. Its admission has its role and its first keys. Its *spec* has the
//! settings of operators, such as labels. Its *description* has the facts that the node reports
//! about itself, such as its hostname.

use crate::Store;
use peer_model::ids::{NodeId, TokenId};
use peer_model::nodes::{NodeDescription, NodeSpec};
use peer_model::record::{Key, Value};
use peer_model::trust::{JoinToken, RosterEntry};

impl Store {
    /// Returns the operator's settings for a node, or the defaults if there is no record.
    pub fn node_spec(&self, node: NodeId) -> NodeSpec {
        if let Some(Value::NodeSpec(spec)) = self.get(&Key::NodeSpec(node)) {
            return spec.clone();
        }

        // The spec of a removed node is eventually deleted. A `RemovedNodes` record then lists it.
        NodeSpec {
            removed: self.removed_nodes().any(|(_, ids)| ids.contains(&node)),
            ..NodeSpec::new(node)
        }
    }

    /// Returns a node's description, if its record has arrived.
    pub fn description(&self, node: NodeId) -> Option<&NodeDescription> {
        match self.get(&Key::NodeDescription(node)) {
            Some(Value::NodeDescription(description)) => Some(description),
            _ => None,
        }
    }

    /// Returns the current signing key and role of an admitted node.
    pub fn roster_entry(&self, node: NodeId) -> Option<RosterEntry> {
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

    /// Returns an issued join token.
    pub fn join_token(&self, id: TokenId) -> Option<&JoinToken> {
        if let Value::JoinToken(token) = self.get(&Key::JoinToken(id))? {
            Some(token)
        } else {
            None
        }
    }

    /// Returns a node's hostname, or its id if the hostname is unknown.
    pub fn hostname(&self, node: NodeId) -> String {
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

    /// Returns the name in a node's Docker spec, or `""`.
    pub fn node_name(&self, node: NodeId) -> &str {
        if let Some(Value::NodeName(name)) = self.get(&Key::NodeName(node)) {
            name
        } else {
            ""
        }
    }
}
