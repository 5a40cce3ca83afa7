//! The contents of a backup: everything that operators have defined, in plaintext.
//!
//! `peer-cluster-backup` encodes a [`Backup`] as JSON and encrypts it. The names of the fields are
//! therefore part of the file format. `Debug` output contains no specs and no contents.
//!
//! A *former node* is a node of the cluster that the backup was made from. The restored cluster has
//! new nodes, which can inherit their settings.

use crate::alerts::Receiver;
use crate::audit::Actor;
use crate::backups::{BackupSuccess, Repository, Target};
use crate::deletion::{FormerMount, Leftover};
use crate::https::edge::EdgeSettings;
use crate::https::maintenance::Maintenance;
use crate::https::{AcmeAccount, AcmeSettings, Certificate, KeyGenerations};
use crate::ids::{ClusterId, NodeId};
use crate::images::pushed::PushedImage;
use crate::networks::NetworkSettings;
use crate::nodes::Availability;
use crate::record::{RevisionId, SwarmSettings};
use crate::secrets::ObjectKind;
use crate::services::Service;
use crate::services::rebalance::RebalancePolicy;
use crate::stacks::{Release, Stack};
use crate::time::WallTime;
use crate::trust::grant::Grant;
use peer_api_types::Project;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

/// The definitions of one cluster. It has no tokens, votes or tasks, and only the keys in `tls`.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Backup {
    /// The cluster's id. A restored cluster keeps it, because the ids of objects derive from it.
    pub cluster: ClusterId,
    /// When the backup was made.
    pub created: WallTime,
    /// The address pools and the encryption of the cluster network.
    pub network_settings: NetworkSettings,
    /// The settings of Docker's `/swarm`, if a client has stored any.
    pub swarm_settings: Option<SwarmSettings>,
    /// The settings of the edge, if an operator has changed them.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub edge_settings: Option<EdgeSettings>,
    /// The number of finished tasks that each slot keeps.
    pub task_history: u32,
    /// When the leader rebalances services by itself.
    pub rebalance_policy: RebalancePolicy,
    /// The ingress network.
    pub ingress: BackupIngress,
    /// The secrets, configs and networks.
    pub objects: Vec<BackupObject>,
    /// The services.
    pub services: Vec<BackupService>,
    /// The settings of each node, by its id in the original cluster.
    pub nodes: BTreeMap<NodeId, FormerNode>,
    /// The node that has the data of each bound volume.
    pub volumes: BTreeMap<String, NodeId>,
    /// The certificates of the routes, and what is needed to renew them.
    #[serde(default, skip_serializing_if = "BackupTls::is_empty")]
    pub tls: BackupTls,
    /// The restic repositories. Each sealed field holds its plaintext.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub repositories: Vec<Repository>,
    /// The receivers of alerts. Each sealed field holds its plaintext.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub receivers: Vec<Receiver>,
    /// The latest successful backup of each volume, and of the cluster.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub last_backups: Vec<(Target, BackupSuccess)>,
    /// The stacks that have releases or variables.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub stacks: Vec<BackupStack>,
    /// The stack that owns each volume of a removed service.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub leftovers: Vec<BackupLeftover>,
    /// The port of the API for clients with a certificate, if it is on.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub api_port: Option<u16>,
    /// The hosts that are in maintenance.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub maintenances: Vec<Maintenance>,
    /// True if the cluster had autolock. A restored cluster has none, because it needs a new key.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub had_autolock: bool,
    /// The records of the pushed images that services use. Only a repository stores their data.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub images: Vec<PushedImage>,
}

impl Backup {
    /// Returns the number of objects of each type, such as "2 services, 1 secret".
    pub fn summary(&self) -> String {
        let nodes = self.nodes.values().filter(|node| !node.is_settled).count();
        let mut counts = vec![
            (self.services.len(), "service"),
            (self.count_objects(ObjectKind::Secret), "secret"),
            (self.count_objects(ObjectKind::Config), "config"),
            (self.count_objects(ObjectKind::Network), "network"),
            (nodes, "node"),
            (self.volumes.len(), "volume binding"),
        ];
        if !self.tls.certificates.is_empty() {
            counts.push((self.tls.certificates.len(), "certificate"));
        }

        let phrases = counts.into_iter().map(|(count, noun)| match count {
            1 => format!("1 {noun}"),
            _ => format!("{count} {noun}s"),
        });
        Vec::from_iter(phrases).join(", ")
    }

    fn count_objects(&self, kind: ObjectKind) -> usize {
        self.objects
            .iter()
            .filter(|object| object.kind == kind)
            .count()
    }
}

impl fmt::Debug for Backup {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Backup({}, {})", self.cluster, self.summary())
    }
}

/// The TLS records, except for unfinished orders. Each sealed field holds its plaintext.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupTls {
    /// The ACME settings, if an operator has changed them.
    pub settings: Option<AcmeSettings>,
    /// The generations, by which an exposed key is still known after a restore.
    pub key_generations: KeyGenerations,
    /// The ACME accounts.
    pub accounts: Vec<AcmeAccount>,
    /// The added and the issued certificates.
    pub certificates: Vec<Certificate>,
}

impl BackupTls {
    /// Returns true for a cluster that has no TLS records.
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

/// The state of the ingress network.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum BackupIngress {
    /// The cluster has the built-in network.
    BuiltIn,
    /// An operator has removed the network.
    Removed,
    /// An operator has replaced the network with this one.
    Custom(BackupObject),
}

/// A secret, config or network.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupObject {
    /// The kind of object.
    pub kind: ObjectKind,
    /// Docker's spec as JSON, without `Data`.
    pub spec_json: String,
    /// The content of a secret or config. It is encoded in base64.
    #[serde(with = "base64_text")]
    pub data: Vec<u8>,
    /// When the object was created. Its public id depends on this time.
    pub created: WallTime,
    /// When the object was last changed.
    pub updated: WallTime,
}

/// A service and its history.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupService {
    /// The service. Its `current` is the revision that it should run after a restore.
    pub service: Service,
    /// The retained revisions, oldest first.
    pub revisions: Vec<BackupRevision>,
}

/// One version of a service's spec.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupRevision {
    /// The revision's id.
    pub id: RevisionId,
    /// Docker's `ServiceSpec` as JSON.
    pub spec_json: String,
    /// The registry credentials.
    pub registry_auth: Option<String>,
    /// When the revision was accepted.
    pub created: WallTime,
    /// The client that created the revision.
    pub author: Option<Actor>,
}

/// A stack and its history. Each sealed field holds its plaintext.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupStack {
    /// The variables and the lifetime.
    pub stack: Stack,
    /// The releases, oldest first.
    pub releases: Vec<BackupRelease>,
}

/// A volume that a removed service has left.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupLeftover {
    /// The record.
    pub leftover: Leftover,
    /// Its [project](Leftover::project), which its own encoding lacks.
    pub project: Project,
    /// Its [mounts](Leftover::mounts), likewise.
    pub mounts: BTreeSet<FormerMount>,
    /// Whether it [is external](Leftover::is_external), likewise.
    pub is_external: bool,
}

/// One entry of a stack's history.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupRelease {
    /// The release. It has ended.
    pub release: Release,
    /// Its manifest as JSON, or an empty string if it has none.
    pub manifest: String,
    /// The release's [grant](Release::grant), which its own encoding lacks.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub grant: Option<Grant>,
}

/// The settings of a node of the cluster that a backup was made from.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FormerNode {
    /// The node's hostname. The first new node with this hostname inherits the settings.
    pub hostname: String,
    /// True if the node was a worker. A worker cannot inherit the settings of a full node.
    pub was_worker: bool,
    /// The name in the node's Docker spec, or an empty string.
    pub name: String,
    /// The node's availability.
    pub availability: Availability,
    /// The node's labels.
    pub labels: BTreeMap<String, String>,
    /// True if no node can inherit the settings any more. The record then only names the node to
    /// which a volume is bound.
    pub is_settled: bool,
}

/// Serializes bytes as a base64 string.
mod base64_text {
    use base64::Engine;
    use base64::engine::general_purpose::STANDARD;
    use serde::{Deserialize, Deserializer, Serializer, de};

    pub fn serialize<S: Serializer>(bytes: &[u8], serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&STANDARD.encode(bytes))
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<u8>, D::Error> {
        STANDARD
            .decode(String::deserialize(deserializer)?)
            .map_err(|_| de::Error::custom("invalid base64"))
    }
}
