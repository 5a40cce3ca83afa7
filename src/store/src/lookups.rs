//! Typed lookups of records. A value that this build cannot read counts as absent.

use super::Store;
use super::records::KeyKind;
use peer_model::audit::AuditEntry;
use peer_model::backup::FormerNode;
use peer_model::canary::{CanaryCommand, CanaryReport};
use peer_model::ids::{NodeId, ObjectId, ServiceId, TaskId};
use peer_model::lineage::WriteId;
use peer_model::network::{NodeBlocks, Subnet};
use peer_model::object::{Object, ObjectKind};
use peer_model::pushed_image::PushedImage;
use peer_model::rebalance::Rebalance;
use peer_model::record::{Hlc, Key, RevisionId, Value};
use peer_model::rollout::Rollout;
use peer_model::sealed::{ClusterKey, KeyId};
use peer_model::service::{Revision, Service};
use peer_model::spec::{Protocol, PublishMode};
use peer_model::task::{Slot, Task, TaskStatus};
use peer_model::trust::{Admission, JoinToken};
use peer_model::volume::VolumeBinding;
use std::collections::BTreeSet;

impl Store {
    /// Iterates over all services in id order.
    pub fn services(&self) -> impl Iterator<Item = &Service> {
        self.records.values(KeyKind::Service).filter_map(|v| {
            if let Value::Service(s) = v {
                Some(s)
            } else {
                None
            }
        })
    }

    /// Returns the service with this id.
    pub fn service(&self, id: ServiceId) -> Option<&Service> {
        match self.get(&Key::Service(id))? {
            Value::Service(service) => Some(service),
            _ => None,
        }
    }

    /// Iterates over the services that publish a port, in id order. A service that publishes it in
    /// both modes is listed with [`PublishMode::Ingress`].
    pub fn services_on_port(
        &self,
        protocol: Protocol,
        port: u16,
    ) -> impl Iterator<Item = (&Service, PublishMode)> {
        self.records.services_on_port(protocol, port)
    }

    /// Returns the number of pairs of a port and a service that publishes it.
    pub fn published_port_count(&self) -> usize {
        self.records.port_count()
    }

    /// Iterates over the revisions of `service`, oldest first.
    pub fn revisions(&self, service: ServiceId) -> impl Iterator<Item = &Revision> {
        let revision_key = |hlc, author| Key::Revision(service, RevisionId { hlc, author });
        let all = revision_key(Hlc(0), NodeId::from_u128(0))
            ..=revision_key(Hlc(u64::MAX), NodeId::from_u128(u128::MAX));
        self.records.values_in(all).filter_map(|v| {
            if let Value::Revision(r) = v {
                Some(r)
            } else {
                None
            }
        })
    }

    /// Iterates over the revision ids of all services, including removed services. The revisions of
    /// each service are ordered oldest first.
    pub fn all_revisions(&self) -> impl Iterator<Item = (ServiceId, RevisionId)> {
        let id_of = |key: &Key| {
            if let Key::Revision(service, id) = key {
                Some((*service, *id))
            } else {
                None
            }
        };
        self.records.keys(KeyKind::Revision).filter_map(id_of)
    }

    /// Returns one revision of a service.
    pub fn revision(&self, service: ServiceId, id: RevisionId) -> Option<&Revision> {
        match self.get(&Key::Revision(service, id))? {
            Value::Revision(revision) => Some(revision),
            _ => None,
        }
    }

    /// Returns the latest rollout of `service`.
    pub fn rollout(&self, service: ServiceId) -> Option<&Rollout> {
        match self.get(&Key::Rollout(service))? {
            Value::Rollout(rollout) => Some(rollout),
            _ => None,
        }
    }

    /// Iterates over the latest rollout of each service.
    pub fn rollouts(&self) -> impl Iterator<Item = &Rollout> {
        self.records.values(KeyKind::Rollout).filter_map(|v| {
            if let Value::Rollout(r) = v {
                Some(r)
            } else {
                None
            }
        })
    }

    /// Returns the requests of operators for the latest canary release of `service` that had any.
    pub fn canary_command(&self, service: ServiceId) -> Option<&CanaryCommand> {
        if let Value::CanaryCommand(command) = self.get(&Key::CanaryCommand(service))? {
            Some(command)
        } else {
            None
        }
    }

    /// Iterates over the canary commands of all services.
    pub fn canary_commands(&self) -> impl Iterator<Item = &CanaryCommand> {
        let values = self.records.values(KeyKind::CanaryCommand);
        values.filter_map(|v| {
            if let Value::CanaryCommand(command) = v {
                Some(command)
            } else {
                None
            }
        })
    }

    /// Returns the report of one canary release.
    pub fn canary_report(&self, service: ServiceId, id: RevisionId) -> Option<&CanaryReport> {
        if let Value::CanaryReport(report) = self.get(&Key::CanaryReport(service, id))? {
            Some(report)
        } else {
            None
        }
    }

    /// Iterates over the reports of a service's canary releases, oldest first.
    pub fn canary_reports(&self, service: ServiceId) -> impl Iterator<Item = &CanaryReport> {
        let key = |hlc, author| {
            Key::CanaryReport(
                service,
                RevisionId {
                    hlc: Hlc(hlc),
                    author: NodeId::from_u128(author),
                },
            )
        };
        let values = self.records.values_in(key(0, 0)..=key(u64::MAX, u128::MAX));
        values.filter_map(|v| {
            if let Value::CanaryReport(report) = v {
                Some(&**report)
            } else {
                None
            }
        })
    }

    /// Iterates over the canary reports of all services.
    pub fn all_canary_reports(&self) -> impl Iterator<Item = &CanaryReport> {
        let values = self.records.values(KeyKind::CanaryReport);
        values.filter_map(|v| {
            if let Value::CanaryReport(report) = v {
                Some(&**report)
            } else {
                None
            }
        })
    }

    /// Iterates over all tasks in id order.
    pub fn tasks(&self) -> impl Iterator<Item = &Task> {
        self.records.values(KeyKind::Task).filter_map(|v| {
            if let Value::Task(t) = v {
                Some(t)
            } else {
                None
            }
        })
    }

    /// Iterates over the tasks of a service, ordered by slot and then by id.
    pub fn tasks_of(&self, service: ServiceId) -> impl Iterator<Item = &Task> {
        self.records.tasks_in(
            service,
            Slot::Replica(0)..=Slot::Node(NodeId::from_u128(u128::MAX)),
        )
    }

    /// Iterates over the tasks of one slot in id order.
    pub fn tasks_in(&self, service: ServiceId, slot: Slot) -> impl Iterator<Item = &Task> {
        self.records.tasks_in(service, slot..=slot)
    }

    /// Iterates over the tasks that are assigned to a node, in id order.
    pub fn tasks_on(&self, node: NodeId) -> impl Iterator<Item = &Task> {
        self.records.tasks_on(node)
    }

    /// Returns the task with this id.
    pub fn task(&self, id: TaskId) -> Option<&Task> {
        match self.get(&Key::Task(id))? {
            Value::Task(task) => Some(task),
            _ => None,
        }
    }

    /// Returns the status stored for this task id, regardless of which node wrote it.
    pub fn status(&self, id: TaskId) -> Option<&TaskStatus> {
        match self.get(&Key::TaskStatus(id))? {
            Value::TaskStatus(status) => Some(status),
            _ => None,
        }
    }

    /// Returns the task's status if the assigned node wrote it. A status from another node is
    /// ignored.
    pub fn status_of(&self, task: &Task) -> Option<&TaskStatus> {
        self.status(task.id)
            .filter(|status| task.node == Some(status.node))
    }

    /// Iterates over all task statuses in task id order.
    pub fn statuses(&self) -> impl Iterator<Item = &TaskStatus> {
        self.records.values(KeyKind::Status).filter_map(|v| {
            if let Value::TaskStatus(s) = v {
                Some(s)
            } else {
                None
            }
        })
    }

    /// Iterates over all objects of one kind in id order.
    pub fn objects(&self, kind: ObjectKind) -> impl Iterator<Item = &Object> {
        let all = Key::Object(kind, ObjectId::from_u128(0))
            ..=Key::Object(kind, ObjectId::from_u128(u128::MAX));
        self.records.values_in(all).filter_map(|v| {
            if let Value::Object(o) = v {
                Some(o)
            } else {
                None
            }
        })
    }

    /// Iterates over the subnets of all networks.
    pub fn subnets(&self) -> impl Iterator<Item = &Subnet> {
        self.records.values(KeyKind::Subnet).filter_map(|v| {
            if let Value::Subnet(s) = v {
                Some(s)
            } else {
                None
            }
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
        self.records.values_in(all).filter_map(|v| {
            if let Value::NodeBlocks(b) = v {
                Some(b)
            } else {
                None
            }
        })
    }

    /// Iterates over the bindings of all volumes, sorted by name.
    pub fn volumes(&self) -> impl Iterator<Item = &VolumeBinding> {
        self.records.values(KeyKind::Remaining).filter_map(|v| {
            if let Value::Volume(b) = v {
                Some(b)
            } else {
                None
            }
        })
    }

    /// Returns the binding of the volume with this name.
    pub fn volume(&self, name: &str) -> Option<&VolumeBinding> {
        if let Value::Volume(binding) = self.get(&Key::Volume(name.to_owned()))? {
            Some(binding)
        } else {
            None
        }
    }

    /// Iterates over the clients of the TCP API, sorted by name.
    pub fn api_clients(&self) -> impl Iterator<Item = &peer_model::access::ApiClient> {
        self.records.values(KeyKind::Remaining).filter_map(|v| {
            if let Value::ApiClient(c) = v {
                Some(c)
            } else {
                None
            }
        })
    }

    /// Returns the client of the TCP API with this name.
    pub fn api_client(&self, name: &str) -> Option<&peer_model::access::ApiClient> {
        if let Value::ApiClient(client) = self.get(&Key::ApiClient(name.to_owned()))? {
            Some(client)
        } else {
            None
        }
    }

    /// Iterates over the pushed images, sorted by name.
    pub fn pushed_images(&self) -> impl Iterator<Item = &PushedImage> {
        let values = self.records.values(KeyKind::PushedImage);
        values.filter_map(|value| {
            if let Value::PushedImage(image) = value {
                Some(image)
            } else {
                None
            }
        })
    }

    /// Returns the pushed image with this name and tag.
    pub fn pushed_image(&self, name: &str) -> Option<&PushedImage> {
        if let Value::PushedImage(image) = self.get(&Key::PushedImage(name.to_owned()))? {
            Some(image)
        } else {
            None
        }
    }

    /// Returns the certificate authority of the TCP API.
    pub fn api_ca(&self) -> Option<&peer_model::access::ApiCa> {
        if let Value::ApiCa(ca) = self.get(&Key::ApiCa)? {
            Some(ca)
        } else {
            None
        }
    }

    /// Iterates over the latest rebalancing of each service.
    pub fn rebalances(&self) -> impl Iterator<Item = &Rebalance> {
        self.records.values(KeyKind::Remaining).filter_map(|v| {
            if let Value::Rebalance(r) = v {
                Some(r)
            } else {
                None
            }
        })
    }

    /// Iterates over the records of the cluster keys.
    pub fn cluster_keys(&self) -> impl Iterator<Item = &ClusterKey> {
        let values = self.records.values(KeyKind::ClusterKey);
        values.filter_map(|v| {
            if let Value::ClusterKey(key) = v {
                Some(key)
            } else {
                None
            }
        })
    }

    /// Returns the record of one cluster key.
    pub fn cluster_key(&self, id: KeyId) -> Option<&ClusterKey> {
        if let Value::ClusterKey(key) = self.get(&Key::ClusterKey(id))? {
            Some(key)
        } else {
            None
        }
    }

    /// Iterates over the key and the recipient of each [`Key::KeyGrant`].
    pub fn key_grants(&self) -> impl Iterator<Item = (KeyId, NodeId)> {
        let keys = self.records.keys(KeyKind::KeyGrant);
        keys.filter_map(|key| {
            if let Key::KeyGrant(id, node) = key {
                Some((*id, *node))
            } else {
                None
            }
        })
    }

    /// Iterates over the lists of removed nodes, each with the id in its key.
    pub fn removed_nodes(&self) -> impl Iterator<Item = (WriteId, &BTreeSet<NodeId>)> {
        self.records
            .keys(KeyKind::RemovedNodes)
            .filter_map(|key| match (key, self.get(key)?) {
                (Key::RemovedNodes(id), Value::RemovedNodes(nodes)) => Some((*id, nodes)),
                _ => None,
            })
    }

    /// Iterates over all admissions in id order, including those of recently removed nodes.
    pub fn admissions(&self) -> impl Iterator<Item = &Admission> {
        self.records.values(KeyKind::Admission).filter_map(|v| {
            if let Value::Admission(a) = v {
                Some(a)
            } else {
                None
            }
        })
    }

    /// Iterates over the issued join tokens in id order.
    pub fn join_tokens(&self) -> impl Iterator<Item = &JoinToken> {
        self.records.values(KeyKind::JoinToken).filter_map(|v| {
            if let Value::JoinToken(t) = v {
                Some(t)
            } else {
                None
            }
        })
    }

    /// Iterates over the audit log, oldest entry first.
    pub fn audit_entries(&self) -> impl Iterator<Item = &AuditEntry> {
        self.records.values(KeyKind::Audit).filter_map(|v| {
            if let Value::Audit(e) = v {
                Some(e)
            } else {
                None
            }
        })
    }

    /// Returns the number of entries in the audit log.
    pub fn audit_count(&self) -> usize {
        self.records.count(KeyKind::Audit)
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

    /// Returns the object with this kind and id.
    pub fn object(&self, kind: ObjectKind, id: ObjectId) -> Option<&Object> {
        match self.get(&Key::Object(kind, id))? {
            Value::Object(object) => Some(object),
            _ => None,
        }
    }

    /// Returns the sorted ids of all nodes that have an admission, a description or a spec.
    pub fn nodes(&self) -> Vec<NodeId> {
        let id_of = |key: &Key| {
            if let Key::NodeDescription(id) | Key::NodeSpec(id) = key {
                Some(*id)
            } else {
                None
            }
        };
        let mut nodes: Vec<NodeId> = self.records.keys(KeyKind::Node).filter_map(id_of).collect();
        nodes.extend(self.admissions().map(|admission| admission.node));
        nodes.sort_unstable();
        nodes.dedup();
        nodes
    }
}
