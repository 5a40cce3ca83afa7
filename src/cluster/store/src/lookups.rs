//! Typed lookups of records. A value that this build cannot read counts as absent.
//!
//! Each larger subject has a module of its own. This one has the remaining lookups.

mod certificates;
mod deletion;
mod networks;
mod nodes;
mod services;
mod settings;
mod stacks;
mod tasks;
mod trust;
mod volumes;

use super::Store;
use super::records::KeyKind;
use peer_model::alerts::{Incident, Receiver};
use peer_model::audit::AuditEntry;
use peer_model::cluster_backup::FormerNode;
use peer_model::ids::{NodeId, ObjectId};
use peer_model::images::pushed::PushedImage;
use peer_model::networks::{NodeBlocks, Subnet};
use peer_model::record::{Key, Value};
use peer_model::secrets::{Object, ObjectKind};

impl Store {
    /// Iterates over all objects of one kind, such as secrets, in id order.
    pub fn objects(&self, kind: ObjectKind) -> impl Iterator<Item = &Object> {
        let all = Key::Object(kind, ObjectId::from_u128(0))
            ..=Key::Object(kind, ObjectId::from_u128(u128::MAX));
        let values = self.records.values_in(all);
        values.filter_map(|value| match value {
            Value::Object(object) => Some(object),
            _ => None,
        })
    }

    /// Returns the object with this kind and id.
    pub fn object(&self, kind: ObjectKind, id: ObjectId) -> Option<&Object> {
        match self.get(&Key::Object(kind, id))? {
            Value::Object(object) => Some(object),
            _ => None,
        }
    }

    /// Iterates over the subnets of all networks.
    pub fn subnets(&self) -> impl Iterator<Item = &Subnet> {
        let values = self.records.values(KeyKind::Subnet);
        values.filter_map(|value| match value {
            Value::Subnet(subnet) => Some(subnet),
            _ => None,
        })
    }

    /// Iterates over all [`Value::VirtualIps`], [`Value::NodeBlocks`] and [`Value::Attachments`].
    pub fn address_values(&self) -> impl Iterator<Item = &Value> {
        self.records.values(KeyKind::Addresses)
    }

    /// Iterates over the address blocks of all nodes.
    pub fn all_node_blocks(&self) -> impl Iterator<Item = &NodeBlocks> {
        let all =
            Key::NodeBlocks(NodeId::from_u128(0))..=Key::NodeBlocks(NodeId::from_u128(u128::MAX));
        let values = self.records.values_in(all);
        values.filter_map(|value| match value {
            Value::NodeBlocks(blocks) => Some(blocks),
            _ => None,
        })
    }

    /// Iterates over the receivers of alerts, sorted by name.
    pub fn receivers(&self) -> impl Iterator<Item = &Receiver> {
        let values = self.records.values(KeyKind::Receiver);
        values.filter_map(|value| match value {
            Value::Receiver(value) => Some(value.as_ref()),
            _ => None,
        })
    }

    /// Returns the incidents of the receiver with this name, oldest first.
    pub fn incidents(&self, receiver: &str) -> &[Incident] {
        match self.get(&Key::Incidents(receiver.to_owned())) {
            Some(Value::Incidents(incidents)) => incidents,
            _ => &[],
        }
    }

    /// Iterates over the pushed images, sorted by name.
    pub fn pushed_images(&self) -> impl Iterator<Item = &PushedImage> {
        let values = self.records.values(KeyKind::PushedImage);
        values.filter_map(|value| match value {
            Value::PushedImage(image) => Some(image),
            _ => None,
        })
    }

    /// Returns the pushed image with this name and tag.
    pub fn pushed_image(&self, name: &str) -> Option<&PushedImage> {
        match self.get(&Key::PushedImage(name.to_owned()))? {
            Value::PushedImage(image) => Some(image),
            _ => None,
        }
    }

    /// Iterates over the audit entries of changes and of accesses, oldest first.
    pub fn audit_entries(&self) -> impl Iterator<Item = &AuditEntry> {
        let mut changes = self.audit_entries_of(KeyKind::Audit).peekable();
        let mut accesses = self.audit_entries_of(KeyKind::AccessAudit).peekable();

        // Merge the two sorted sequences.
        std::iter::from_fn(move || match (changes.peek(), accesses.peek()) {
            (Some(change), Some(access)) if access.id < change.id => accesses.next(),
            (Some(_), _) => changes.next(),
            (None, _) => accesses.next(),
        })
    }

    /// Iterates over the audit entries of changes, oldest first.
    pub fn audited_changes(&self) -> impl Iterator<Item = &AuditEntry> {
        self.audit_entries_of(KeyKind::Audit)
    }

    fn audit_entries_of(&self, kind: KeyKind) -> impl Iterator<Item = &AuditEntry> {
        self.records.values(kind).filter_map(|value| match value {
            Value::Audit(entry) | Value::AccessAudit(entry) => Some(entry),
            _ => None,
        })
    }

    /// Returns the number of entries in the audit log.
    pub fn audit_count(&self) -> usize {
        self.records.count(KeyKind::Audit) + self.records.count(KeyKind::AccessAudit)
    }

    /// Iterates over the nodes from a restored backup, each with its former id.
    pub fn former_nodes(&self) -> impl Iterator<Item = (NodeId, &FormerNode)> {
        self.records
            .keys(KeyKind::FormerNode)
            .filter_map(|key| match (key, self.get(key)?) {
                (Key::FormerNode(id), Value::FormerNode(node)) => Some((*id, node)),
                _ => None,
            })
    }

    /// Returns the sorted ids of all nodes that have an admission (the record of their join), a
    /// description or a spec.
    pub fn nodes(&self) -> Vec<NodeId> {
        let mut nodes = Vec::new();
        for key in self.records.keys(KeyKind::Node) {
            if let Key::NodeDescription(id) | Key::NodeSpec(id) = key {
                nodes.push(*id);
            }
        }
        nodes.extend(self.admissions().map(|admission| admission.node));

        nodes.sort_unstable();
        nodes.dedup();
        nodes
    }
}
