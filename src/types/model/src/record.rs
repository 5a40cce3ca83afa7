//! Replicated records.
//!
//! A record has a key, a value and a stamp. Each kind of key has one [`Writer`], which selects how
//! its records are replicated.
//!
//! # Ordered keys
//!
//! An *ordered* key changes only through the [command log](crate::command_log). Everything that
//! operators define is of this kind. Every node applies the same changes in the same order, so
//! there are no competing versions, and a deletion leaves nothing behind.
//!
//! # Other keys
//!
//! All other records are merged: every node keeps the version with the highest stamp, and a
//! *tombstone* marks a key as deleted.
//!
//! - A key of a *node* gets its values only from that node, with the current time and no term.
//! - A key of the *leader* is written under its term, so a later leader's version wins.
//! - The remaining keys are unique and their records are immutable, so any node may write them.
//!
//! # Other terms
//!
//! In this module, a *log* is the sequence of merged records that one run of an agent, or
//! *generation*, has written. Cluster keys and join tokens have generations too, which count their
//! rotations. The [crate's documentation](crate#terms) defines *leader*, *founder*, *full node*,
//! *provisional task*, *binding*, *admission* and *cluster key*.

use crate::alerts::{Incident, Receiver};
use crate::audit::AuditEntry;
use crate::backups::{BackupStatus, Repository, RepositoryWork, Target};
use crate::canary::{CanaryCommand, CanaryReport};
use crate::cluster_backup::FormerNode;
use crate::https::edge::EdgeSettings;
use crate::https::host::HostName;
use crate::https::{
    AcmeAccount, AcmeSettings, AcmeState, Certificate, CertificateId, CertificateOrder,
    KeyGenerations,
};
use crate::ids::{NodeId, ObjectId, ServiceId, TaskId, TokenId};
use crate::images::pushed::PushedImage;
use crate::jobs::JobRuns;
use crate::networks::{Attachments, NetworkSettings, NodeBlocks, Subnet, VirtualIps};
use crate::nodes::disk::DiskSpace;
use crate::nodes::*;
use crate::secrets::{Object, ObjectKind};
use crate::services::progress::Progress;
use crate::services::rebalance::{Rebalance, RebalancePolicy};
use crate::services::rollout::Rollout;
use crate::services::*;
use crate::tasks::*;
use crate::time::WallTime;
use crate::trust::access::{ApiCa, ApiClient};
use crate::trust::sealed::{ClusterKey, KeyGrant, KeyId, MetricsToken};
use crate::trust::{Admission, JoinToken, TokenGenerations};
use crate::volumes::{VolumeBinding, is_valid_volume_name};
use crate::voter_set::VoterSet;
use crate::wire::envelope::{RawKey, RawValue, Writer};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// A hybrid logical clock (HLC) timestamp.
///
/// The upper 48 bits are wall-clock milliseconds. The lower 16 bits are a counter within one
/// millisecond. The API reports it as Docker's `Version.Index` for objects that operators write.
///
/// In a [`RevisionId`] the counter is the revision's number.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize,
)]
pub struct Hlc(pub u64);

impl Hlc {
    /// Creates a timestamp from a wall time and a counter.
    pub fn new(wall: WallTime, counter: u16) -> Self {
        Self(wall.0 << 16 | u64::from(counter))
    }

    /// Returns the wall-clock part.
    pub fn wall(self) -> WallTime {
        WallTime(self.0 >> 16)
    }

    /// Returns the counter part.
    pub fn counter(self) -> u16 {
        self.0 as u16
    }
}

/// A leader's term, which is also its ballot in the lease protocol.
///
/// It acts as a fencing token: records from a later term replace records from an earlier term. A
/// node's records about itself have [`Term::ZERO`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Term {
    /// Election round.
    pub round: u64,
    /// The candidate or leader. It breaks ties within a round.
    pub node: NodeId,
}

impl Term {
    /// The term of a version that no leader has written under its term, and that is not based on
    /// such a version. It is lower than all other terms.
    pub const ZERO: Term = Term {
        round: 0,
        node: NodeId::from_u128(0),
    };
}

/// Orders the versions of one key: by term, then by timestamp, then by author.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Stamp {
    /// The term of the leader that wrote the version, or [`Term::ZERO`].
    pub term: Term,
    /// When the version was written.
    pub hlc: Hlc,
    /// The node that wrote the version.
    pub author: NodeId,
}

/// Permanently identifies a record that has no name, such as an entry of the audit log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct WriteId {
    /// When the record was written.
    pub hlc: Hlc,
    /// The node on whose behalf it was written.
    pub author: NodeId,
}

/// Permanently identifies one accepted version of a service's spec.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct RevisionId {
    /// When the revision was accepted. The counter part holds the revision number.
    pub hlc: Hlc,
    /// The leader that accepted the revision.
    pub author: NodeId,
}

impl RevisionId {
    /// Returns the revision's number within its service. Numbers start at 1 and do not change when
    /// other revisions are removed.
    pub fn number(self) -> u16 {
        self.hlc.counter()
    }
}

/// The key of a replicated record.
///
/// `remote = "Self"` makes serde derive inherent functions and not the traits.
/// [`crate::wire::envelope`] implements the traits, and uses those functions only for JSON.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub enum Key {
    /// Cluster-wide settings. Written by operators.
    Cluster,
    /// The voter set. Written by the leader.
    VoterSet,
    /// A node's description of itself. Written by that node.
    NodeDescription(NodeId),
    /// The availability and labels of a node. Written by operators.
    NodeSpec(NodeId),
    /// A service. Written by operators.
    Service(ServiceId),
    /// One immutable revision of a service's spec. Written by operators.
    Revision(ServiceId, RevisionId),
    /// The latest rollout of a service. Written by the leader.
    Rollout(ServiceId),
    /// A task assignment. Written by the leader, except for a provisional task.
    Task(TaskId),
    /// The status of a task. Written by the node that the task is assigned to.
    TaskStatus(TaskId),
    /// The audit entry of a change. Written by the leader, together with that change.
    Audit(WriteId),
    /// The audit entry of an access that changes nothing. Written by the node that served it.
    AccessAudit(WriteId),
    /// A node of the cluster from whose backup this one was restored. Written by the founder and by
    /// the leader.
    FormerNode(NodeId),
    /// A secret, config or network. Written by operators.
    Object(ObjectKind, ObjectId),
    /// The number of finished tasks kept for each slot. The default is
    /// [`crate::limits::DEFAULT_TASK_HISTORY`]. Written by operators.
    TaskHistoryLimit,
    /// The address pools and the encryption of the cluster network. Written by operators.
    NetworkSettings,
    /// The subnet of a network. Written by the leader.
    Subnet(ObjectId),
    /// The virtual IPs of a service. Written by the leader.
    VirtualIps(ServiceId),
    /// The address ranges that a node may use by itself on cluster networks. Written by the leader.
    NodeBlocks(NodeId),
    /// A node's standalone containers on cluster networks. Written by that node.
    Attachments(NodeId),
    /// Exists while a node is short of disk space. Written by that node.
    DiskPressure(NodeId),
    /// The token for `/metrics`. Written by the founder and by operators.
    MetricsToken,
    /// The binding of the volume with this name. Written by operators and by the leader.
    Volume(String),
    /// The latest rebalancing of a service. Written by operators and by the leader.
    Rebalance(ServiceId),
    /// When the leader rebalances services by itself. Written by operators.
    RebalancePolicy,
    /// The client of the TCP API with this name. Written by operators.
    ApiClient(String),
    /// The certificate authority of the TCP API. Written by operators.
    ApiCa,
    /// The key that encrypts the private keys of full nodes on their disks. Written by operators.
    UnlockKey,
    /// States that a feature of this protocol version has been used, so every agent must support
    /// that version. Written together with the first use, and never deleted.
    MinProtocol(u16),
    /// The settings of Docker's `/swarm`. Written by operators.
    SwarmSettings,
    /// The name in a node's Docker spec. Written by operators.
    NodeName(NodeId),
    /// What has replaced the built-in ingress network. Written by operators.
    IngressNetwork,
    /// The settings of the listeners that serve the routes. Written by operators.
    EdgeSettings,
    /// An immutable list of removed nodes, which outlives their other records. Written by the
    /// leader.
    RemovedNodes(WriteId),
    /// A node's entry in the list of members. The leader creates it, and operators change its role.
    Admission(NodeId),
    /// An issued join token. Written by operators and by the leader.
    JoinToken(TokenId),
    /// The cluster key that seals new values. Written by the leader.
    CurrentKey,
    /// One cluster key. The record is immutable. Written by the founder and by the leader.
    ClusterKey(KeyId),
    /// A cluster key for a node that became a full node after the key was created. Written by the
    /// leader.
    KeyGrant(KeyId, NodeId),
    /// The settings with which the cluster orders certificates. Written by operators.
    AcmeSettings,
    /// The backoff of the ACME account, and the recent orders. Written by the leader.
    AcmeState,
    /// The current generations of the TLS keys. Written by operators and by the leader.
    KeyGenerations,
    /// The account at the CA with this directory URL. Written by the leader.
    AcmeAccount(String),
    /// A certificate for routes. Written by operators and by the leader.
    Certificate(CertificateId),
    /// The state of the order for this host. Written by operators and by the leader.
    CertificateOrder(HostName),
    /// The pushed image with this name and tag. Written by operators.
    PushedImage(String),
    /// The requests to promote or abort a service's canary release. Written by operators.
    CanaryCommand(ServiceId),
    /// The measurements of the canary release with this id. Written by the leader.
    CanaryReport(ServiceId, RevisionId),
    /// The verdicts on a service. Written by the leader.
    Progress(ServiceId),
    /// The runs of the second service, a job, which the first one owns. A scheduled job is named
    /// twice. Written by operators and by the leader.
    JobRuns(ServiceId, ServiceId),
    /// The restic repository with this name. Written by operators.
    Repository(String),
    /// The operations of the repository with this name. Written by operators and by the leader.
    RepositoryWork(String),
    /// The results of a target's backups. Written by the leader.
    BackupStatus(Target),
    /// The receiver of alerts with this name. Written by operators.
    Receiver(String),
    /// The incidents of the receiver with this name. Written by the leader.
    Incidents(String),
    /// A key that this build cannot read, usually because a later release has introduced its kind.
    Unknown(Box<RawKey>),
}

/// The value of a replicated record.
///
/// See [`crate::wire::envelope`] for the encoding and for the changes that it allows. The derived
/// encoding is only for traces, the JSON logs from which tests check the invariants of a real
/// agent.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Value {
    /// Value of [`Key::Cluster`].
    Cluster(ClusterSettings),
    /// Value of [`Key::VoterSet`].
    VoterSet(VoterSet),
    /// Value of [`Key::NodeDescription`].
    NodeDescription(NodeDescription),
    /// Value of [`Key::NodeSpec`].
    NodeSpec(NodeSpec),
    /// Value of [`Key::Service`].
    Service(Service),
    /// Value of [`Key::Revision`].
    Revision(Revision),
    /// Value of [`Key::Rollout`].
    Rollout(Rollout),
    /// Value of [`Key::Task`].
    Task(Task),
    /// Value of [`Key::TaskStatus`].
    TaskStatus(TaskStatus),
    /// Value of [`Key::Audit`].
    Audit(AuditEntry),
    /// Value of [`Key::AccessAudit`].
    AccessAudit(AuditEntry),
    /// Value of [`Key::FormerNode`].
    FormerNode(FormerNode),
    /// Value of [`Key::Object`].
    Object(Object),
    /// Value of [`Key::TaskHistoryLimit`].
    TaskHistoryLimit(u32),
    /// Value of [`Key::NetworkSettings`].
    NetworkSettings(NetworkSettings),
    /// Value of [`Key::Subnet`].
    Subnet(Subnet),
    /// Value of [`Key::VirtualIps`].
    VirtualIps(VirtualIps),
    /// Value of [`Key::NodeBlocks`].
    NodeBlocks(NodeBlocks),
    /// Value of [`Key::Attachments`].
    Attachments(Attachments),
    /// Value of [`Key::DiskPressure`]: the measurement with which the pressure started.
    DiskPressure(DiskSpace),
    /// Value of [`Key::MetricsToken`].
    MetricsToken(MetricsToken),
    /// Value of [`Key::Volume`].
    Volume(VolumeBinding),
    /// Value of [`Key::Rebalance`].
    Rebalance(Rebalance),
    /// Value of [`Key::RebalancePolicy`].
    RebalancePolicy(RebalancePolicy),
    /// Value of [`Key::ApiClient`].
    ApiClient(ApiClient),
    /// Value of [`Key::ApiCa`].
    ApiCa(ApiCa),
    /// Value of [`Key::UnlockKey`]. With `None`, autolock is off.
    UnlockKey(Option<crate::trust::sealed::Sealed>),
    /// Value of [`Key::MinProtocol`].
    MinProtocol(()),
    /// Value of [`Key::SwarmSettings`].
    SwarmSettings(SwarmSettings),
    /// Value of [`Key::NodeName`].
    NodeName(String),
    /// Value of [`Key::IngressNetwork`]. With `None`, the cluster has no ingress network.
    IngressNetwork(Option<Object>),
    /// Value of [`Key::RemovedNodes`].
    RemovedNodes(BTreeSet<NodeId>),
    /// Value of [`Key::Admission`].
    Admission(Admission),
    /// Value of [`Key::JoinToken`].
    JoinToken(JoinToken),
    /// Value of [`Key::CurrentKey`].
    CurrentKey(KeyId),
    /// Value of [`Key::ClusterKey`].
    ClusterKey(ClusterKey),
    /// Value of [`Key::KeyGrant`].
    KeyGrant(KeyGrant),
    /// Value of [`Key::AcmeSettings`].
    AcmeSettings(Box<AcmeSettings>),
    /// Value of [`Key::AcmeState`].
    AcmeState(Box<AcmeState>),
    /// Value of [`Key::KeyGenerations`].
    KeyGenerations(KeyGenerations),
    /// Value of [`Key::AcmeAccount`].
    AcmeAccount(Box<AcmeAccount>),
    /// Value of [`Key::Certificate`].
    Certificate(Box<Certificate>),
    /// Value of [`Key::CertificateOrder`].
    CertificateOrder(Box<CertificateOrder>),
    /// Value of [`Key::PushedImage`].
    PushedImage(PushedImage),
    /// Value of [`Key::CanaryCommand`].
    CanaryCommand(CanaryCommand),
    /// Value of [`Key::CanaryReport`].
    CanaryReport(Box<CanaryReport>),
    /// Value of [`Key::Progress`].
    Progress(Box<Progress>),
    /// Value of [`Key::EdgeSettings`].
    EdgeSettings(EdgeSettings),
    /// Value of [`Key::JobRuns`].
    JobRuns(Box<JobRuns>),
    /// Value of [`Key::Repository`].
    Repository(Box<Repository>),
    /// Value of [`Key::RepositoryWork`].
    RepositoryWork(Box<RepositoryWork>),
    /// Value of [`Key::BackupStatus`].
    BackupStatus(Box<BackupStatus>),
    /// Value of [`Key::Receiver`].
    Receiver(Box<Receiver>),
    /// Value of [`Key::Incidents`].
    Incidents(Vec<Incident>),
    /// A value that this build cannot read. It can appear under any key.
    Unknown(Box<RawValue>),
}

/// One version of one key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Record {
    /// The key.
    pub key: Key,
    /// The value, or `None` for a tombstone or for a deletion in an entry of the command log.
    pub value: Option<Value>,
    /// The fields that a later release has appended to the value.
    pub extension: Option<Box<RawValue>>,
    /// Orders this version among the other versions of the key.
    pub stamp: Stamp,
    /// Sequence number assigned by `stamp.author`. The upper 32 bits are the author's generation.
    /// The lower 32 bits count the writes of that generation, from 1 and without gaps.
    ///
    /// For an ordered key, it is the index of the entry in the command log.
    pub seq: u64,
}

/// Identifies a log: the sequence of writes that one node made in one generation (one run of its
/// agent process).
///
/// Replication tracks progress per log. Only one process ever appends to a log. Therefore two
/// records never have the same position, even if the author's disk is restored from a snapshot.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct LogId {
    /// The node that writes the log.
    pub author: NodeId,
    /// Identifies the run of the agent. The value is random, so it does not order generations.
    pub generation: u32,
}

impl LogId {
    /// Splits a record's author and `seq` into the log and the record's number in that log.
    pub fn from_seq(author: NodeId, seq: u64) -> (Self, u32) {
        let log = Self {
            author,
            generation: (seq >> 32) as u32,
        };
        let number = seq as u32;

        (log, number)
    }

    /// Returns the `seq` of the record with this number in the log.
    pub fn seq(self, number: u32) -> u64 {
        u64::from(self.generation) << 32 | u64::from(number)
    }
}

impl Record {
    /// Returns the record's log and its number in that log.
    pub fn position(&self) -> (LogId, u32) {
        LogId::from_seq(self.stamp.author, self.seq)
    }

    /// Returns the encoded size of the value, including the fields that this build cannot read.
    pub fn value_len(&self) -> usize {
        let known = self.value.as_ref().map_or(0, Value::encoded_len);
        let unknown = self.extension.as_ref().map_or(0, |raw| raw.bytes.len());

        known + unknown
    }

    /// Returns true if this is a provisional task as its own node wrote it. Such a record has no
    /// term, so every write of a leader replaces it.
    pub fn is_provisional_task(&self) -> bool {
        let Some(Value::Task(task)) = &self.value else {
            return false;
        };

        let is_from_own_node = task.node == Some(self.stamp.author);
        task.is_provisional && is_from_own_node && self.stamp.term == Term::ZERO
    }
}

impl Key {
    /// Returns true if `value` has the right type and id for this key. Code that decodes records
    /// from the disk or the network must check this.
    pub fn matches_value(&self, value: &Value) -> bool {
        match (self, value) {
            // These values repeat the fields of their key.
            (Key::Admission(id), Value::Admission(admission)) => admission.node == *id,
            (Key::JoinToken(id), Value::JoinToken(token)) => token.id() == *id,
            (Key::ClusterKey(id), Value::ClusterKey(key)) => key.id == *id,
            (Key::NodeDescription(id), Value::NodeDescription(node)) => node.id == *id,
            (Key::NodeSpec(id), Value::NodeSpec(spec)) => spec.id == *id,
            (Key::Service(id), Value::Service(service)) => service.id == *id,
            (Key::Revision(service, id), Value::Revision(revision)) => {
                revision.service == *service && revision.id == *id
            }
            (Key::Rollout(id), Value::Rollout(rollout)) => rollout.service == *id,
            (Key::Progress(id), Value::Progress(progress)) => progress.service == *id,
            (Key::JobRuns(..), Value::JobRuns(runs)) => runs.key() == *self,
            (Key::Repository(name), Value::Repository(repository)) => repository.name == *name,
            (Key::RepositoryWork(name), Value::RepositoryWork(work)) => work.name == *name,
            (Key::BackupStatus(target), Value::BackupStatus(status)) => status.target == *target,
            (Key::Receiver(name), Value::Receiver(receiver)) => receiver.settings.name == *name,
            (Key::Task(id), Value::Task(task)) => task.id == *id,
            (Key::TaskStatus(id), Value::TaskStatus(status)) => status.task == *id,
            (Key::Audit(id), Value::Audit(entry))
            | (Key::AccessAudit(id), Value::AccessAudit(entry)) => entry.id == *id,
            (Key::Object(kind, id), Value::Object(object)) => {
                object.kind == *kind && object.id == *id
            }
            (Key::VirtualIps(id), Value::VirtualIps(virtual_ips)) => virtual_ips.service == *id,
            (Key::NodeBlocks(id), Value::NodeBlocks(blocks)) => blocks.node == *id,
            (Key::Rebalance(id), Value::Rebalance(rebalance)) => rebalance.service == *id,
            (Key::ApiClient(name), Value::ApiClient(client)) => client.name == *name,
            (Key::AcmeAccount(url), Value::AcmeAccount(account)) => account.directory == *url,
            (Key::Certificate(id), Value::Certificate(certificate)) => certificate.id == *id,
            (Key::CertificateOrder(host), Value::CertificateOrder(order)) => order.host == *host,
            (Key::PushedImage(name), Value::PushedImage(image)) => image.name == *name,
            (Key::CanaryCommand(id), Value::CanaryCommand(command)) => command.service == *id,
            (Key::CanaryReport(service, id), Value::CanaryReport(report)) => {
                report.service == *service && report.canary == *id
            }

            // These values must also have valid contents.
            (Key::NetworkSettings, Value::NetworkSettings(settings)) => settings.validate().is_ok(),
            (Key::EdgeSettings, Value::EdgeSettings(settings)) => settings.validate().is_ok(),
            (Key::Subnet(id), Value::Subnet(subnet)) => subnet.network == *id && subnet.is_valid(),
            (Key::Volume(name), Value::Volume(binding)) => {
                binding.name == *name && is_valid_volume_name(name)
            }

            // These values only need the right type.
            (Key::Cluster, Value::Cluster(_))
            | (Key::VoterSet, Value::VoterSet(_))
            | (Key::TaskHistoryLimit, Value::TaskHistoryLimit(_))
            | (Key::MetricsToken, Value::MetricsToken(_))
            | (Key::CurrentKey, Value::CurrentKey(_))
            | (Key::KeyGrant(..), Value::KeyGrant(_))
            | (Key::FormerNode(_), Value::FormerNode(_))
            | (Key::Attachments(_), Value::Attachments(_))
            | (Key::DiskPressure(_), Value::DiskPressure(_))
            | (Key::RebalancePolicy, Value::RebalancePolicy(_))
            | (Key::ApiCa, Value::ApiCa(_))
            | (Key::AcmeSettings, Value::AcmeSettings(_))
            | (Key::AcmeState, Value::AcmeState(_))
            | (Key::KeyGenerations, Value::KeyGenerations(_))
            | (Key::SwarmSettings, Value::SwarmSettings(_))
            | (Key::NodeName(_), Value::NodeName(_))
            | (Key::IngressNetwork, Value::IngressNetwork(_))
            | (Key::RemovedNodes(_), Value::RemovedNodes(_))
            | (Key::Incidents(_), Value::Incidents(_))
            | (Key::UnlockKey, Value::UnlockKey(_))
            | (Key::MinProtocol(_), Value::MinProtocol(())) => true,

            // This build cannot check a value that it cannot read.
            (_, Value::Unknown(_)) => true,
            _ => false,
        }
    }

    /// Returns true if this key changes only through the command log.
    pub fn is_ordered(&self) -> bool {
        self.writer() == Writer::CommandLog
    }

    /// Returns true for the keys of the records in [`crate::https`].
    pub fn is_tls(&self) -> bool {
        matches!(
            self,
            Key::AcmeSettings
                | Key::AcmeState
                | Key::KeyGenerations
                | Key::AcmeAccount(_)
                | Key::Certificate(_)
                | Key::CertificateOrder(_)
        )
    }

    /// Returns true if only the leader writes this key, under its term.
    pub fn is_leader_owned(&self) -> bool {
        self.writer() == Writer::Leader
    }
}

/// Cluster-wide settings that operators change.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterSettings {
    /// When the cluster was created.
    pub created: WallTime,
    /// The current generations of the join tokens.
    pub token_generations: TokenGenerations,
    /// Each node replaces its signing key when this number increases.
    pub node_key_generation: u64,
}

impl ClusterSettings {
    /// Returns the settings of a new cluster.
    pub fn new(created: WallTime) -> Self {
        Self {
            created,
            token_generations: TokenGenerations::default(),
            node_key_generation: 0,
        }
    }
}

/// The settings that the API stores for Docker's clients. The core does not interpret them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SwarmSettings {
    /// Docker's `SwarmSpec` as JSON.
    pub spec_json: String,
    /// The `DataPathPort` of `swarm init`, or 0.
    pub data_path_port: u32,
}
