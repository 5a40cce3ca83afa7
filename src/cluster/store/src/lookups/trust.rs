//! Lookups of the records that grant access: admissions, join tokens, cluster keys and API clients.
//!
//! A *key grant* is a copy of a cluster key, encrypted for one node.

use crate::Store;
use crate::records::KeyKind;
use peer_model::ids::NodeId;
use peer_model::record::{Key, Value, WriteId};
use peer_model::trust::access::{ApiCa, ApiClient};
use peer_model::trust::sealed::{ClusterKey, KeyId};
use peer_model::trust::{Admission, JoinToken};
use std::collections::BTreeSet;

impl Store {
    /// Returns a node's admission, if its record has arrived.
    pub fn admission(&self, node: NodeId) -> Option<&Admission> {
        match self.get(&Key::Admission(node))? {
            Value::Admission(admission) => Some(admission),
            _ => None,
        }
    }

    /// Iterates over all admissions in id order, including those of recently removed nodes.
    pub fn admissions(&self) -> impl Iterator<Item = &Admission> {
        let values = self.records.values(KeyKind::Admission);
        values.filter_map(|value| match value {
            Value::Admission(admission) => Some(admission),
            _ => None,
        })
    }

    /// Iterates over the immutable lists of removed nodes, which outlive the nodes' other records.
    /// The `WriteId` identifies the list.
    pub fn removed_nodes(&self) -> impl Iterator<Item = (WriteId, &BTreeSet<NodeId>)> {
        self.records
            .keys(KeyKind::RemovedNodes)
            .filter_map(|key| match (key, self.get(key)?) {
                (Key::RemovedNodes(id), Value::RemovedNodes(nodes)) => Some((*id, nodes)),
                _ => None,
            })
    }

    /// Iterates over the issued join tokens in id order.
    pub fn join_tokens(&self) -> impl Iterator<Item = &JoinToken> {
        let values = self.records.values(KeyKind::JoinToken);
        values.filter_map(|value| match value {
            Value::JoinToken(token) => Some(token),
            _ => None,
        })
    }

    /// Iterates over the records of the cluster keys.
    pub fn cluster_keys(&self) -> impl Iterator<Item = &ClusterKey> {
        let values = self.records.values(KeyKind::ClusterKey);
        values.filter_map(|value| match value {
            Value::ClusterKey(key) => Some(key),
            _ => None,
        })
    }

    /// Returns the record of one cluster key.
    pub fn cluster_key(&self, id: KeyId) -> Option<&ClusterKey> {
        match self.get(&Key::ClusterKey(id))? {
            Value::ClusterKey(key) => Some(key),
            _ => None,
        }
    }

    /// Iterates over the key and the recipient of each [`Key::KeyGrant`].
    pub fn key_grants(&self) -> impl Iterator<Item = (KeyId, NodeId)> {
        let keys = self.records.keys(KeyKind::KeyGrant);
        keys.filter_map(|key| match key {
            Key::KeyGrant(id, node) => Some((*id, *node)),
            _ => None,
        })
    }

    /// Iterates over the clients of the TCP API, sorted by name.
    pub fn api_clients(&self) -> impl Iterator<Item = &ApiClient> {
        // `Remaining` is an index that several unrelated kinds of key share.
        let values = self.records.values(KeyKind::Remaining);
        values.filter_map(|value| match value {
            Value::ApiClient(client) => Some(client),
            _ => None,
        })
    }

    /// Returns the port on which every node serves the TCP API, if they do.
    pub fn api_port(&self) -> Option<u16> {
        match self.get(&Key::ApiPort)? {
            Value::ApiPort(port) => Some(*port),
            _ => None,
        }
    }

    /// Returns the client of the TCP API with this name.
    pub fn api_client(&self, name: &str) -> Option<&ApiClient> {
        match self.get(&Key::ApiClient(name.to_owned()))? {
            Value::ApiClient(client) => Some(client),
            _ => None,
        }
    }

    /// Returns the certificate authority of the TCP API.
    pub fn api_ca(&self) -> Option<&ApiCa> {
        match self.get(&Key::ApiCa)? {
            Value::ApiCa(ca) => Some(ca),
            _ => None,
        }
    }
}
