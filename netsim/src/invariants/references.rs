//! The invariant of the references between ordered records.
//!
//! - S8: after every entry of the command log, each reference between ordered records resolves.

use super::Violation;
use peer_model::ids::NodeId;
use peer_model::record::{Key, Value};
use peer_model::secrets::ObjectKind;
use peer_model::services::Service;
use peer_model::spec;
use peer_model::trust::Role;
use peer_model::trust::sealed::KeyId;
use peer_model::volumes::UNSELECTED_NODE;
use std::collections::BTreeMap;

/// The ordered records after one entry. A value is `None` if a trace omits it.
pub struct OrderedState<'a>(pub BTreeMap<&'a Key, Option<&'a Value>>);

impl OrderedState<'_> {
    /// Checks S8.
    pub fn check_references(&self) -> Option<Violation> {
        let text = self
            .values()
            .find_map(|value| self.dangling_reference(value))?;
        Some(Violation::new("S8", text))
    }

    fn values(&self) -> impl Iterator<Item = &Value> {
        self.0.values().flatten().copied()
    }

    fn value(&self, key: &Key) -> Option<&Value> {
        *self.0.get(key)?
    }

    /// Describes a reference of `value` that does not resolve.
    fn dangling_reference(&self, value: &Value) -> Option<String> {
        match value {
            Value::Service(service) => {
                let missing = self.missing_part(service)?;
                Some(format!(
                    "service {} refers to the missing {missing}",
                    service.name
                ))
            }
            Value::Volume(binding) if binding.node == UNSELECTED_NODE => None,
            Value::Volume(binding) if !self.was_member(binding.node) => Some(format!(
                "volume {} is bound to the unknown node {}",
                binding.name, binding.node
            )),
            Value::CurrentKey(id) => self.missing_grant(*id),
            Value::VoterSet(set) => {
                let voter = set
                    .voters
                    .iter()
                    .find(|voter| !self.is_full_member(**voter))?;
                Some(format!("the voter {voter} is not a full member"))
            }
            _ => None,
        }
    }

    /// Names a missing revision of a service, or a missing object of its current revision.
    fn missing_part(&self, service: &Service) -> Option<String> {
        for revision in [service.current].into_iter().chain(service.previous) {
            if !self.0.contains_key(&Key::Revision(service.id, revision)) {
                return Some(format!("revision {}", revision.number()));
            }
        }

        let key = Key::Revision(service.id, service.current);
        let Value::Revision(revision) = self.value(&key)? else {
            return None;
        };
        let spec = spec::parse(&revision.spec_json).ok()?;

        for file in &spec.task.container.files {
            if !self
                .0
                .contains_key(&Key::Object(file.kind, file.id.object()))
            {
                return Some(format!("{} {}", file.kind.as_str(), file.name));
            }
        }

        let mut networks = spec.task.container.networks.iter();
        let missing = networks.find(|network| !self.has_network(&network.target))?;
        Some(format!("network {}", missing.target))
    }

    /// Returns whether a network has this name or id, or is one of the engine's own.
    fn has_network(&self, target: &str) -> bool {
        if ["bridge", "host", "none"].contains(&target) {
            return true;
        }

        self.values().any(|value| match value {
            Value::Object(object) if object.kind == ObjectKind::Network => {
                object.name == target || target.parse().is_ok_and(|id| object.id == id)
            }
            _ => false,
        })
    }

    /// Describes why a full member cannot get the cluster key `id`.
    fn missing_grant(&self, id: KeyId) -> Option<String> {
        let Some(value) = self.0.get(&Key::ClusterKey(id)) else {
            return Some("the current cluster key has no record".to_owned());
        };
        let Some(Value::ClusterKey(key)) = value else {
            return None;
        };

        for value in self.values() {
            let Value::Admission(admission) = value else {
                continue;
            };

            let node = admission.node;
            let has_grant =
                key.grants.contains_key(&node) || self.0.contains_key(&Key::KeyGrant(id, node));
            if self.is_full_member(node) && !has_grant {
                return Some(format!(
                    "the full node {node} has no grant of the current key"
                ));
            }
        }

        None
    }

    fn is_full_member(&self, node: NodeId) -> bool {
        let admission = self.value(&Key::Admission(node));
        let is_full =
            matches!(admission, Some(Value::Admission(admission)) if admission.role == Role::Full);
        is_full && !self.is_removed(node)
    }

    /// Returns whether a node is a member, or was one. A volume stays bound to a removed node until
    /// an operator gives up its data.
    fn was_member(&self, node: NodeId) -> bool {
        self.0.contains_key(&Key::Admission(node))
            || self.0.contains_key(&Key::FormerNode(node))
            || self.is_removed(node)
    }

    /// Returns whether an operator has removed a node.
    pub fn is_removed(&self, node: NodeId) -> bool {
        if matches!(self.value(&Key::NodeSpec(node)), Some(Value::NodeSpec(spec)) if spec.removed) {
            return true;
        }

        self.values()
            .any(|value| matches!(value, Value::RemovedNodes(nodes) if nodes.contains(&node)))
    }
}
