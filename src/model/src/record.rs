//! Replicated records.
//!
//! A record has a key, a value or a tombstone, a stamp that orders the versions of the key, and a
//! sequence number that replication uses. A *tombstone* marks its key as deleted. Every node keeps
//! the version with the highest stamp.
//!
//! # Writers
//!
//! Each kind of key has one [`Writer`], which selects how its versions are ordered:
//!
//! - A key of a *node* gets its values only from that node, with the current time and no term.
//! - A key of the *leader* is written under its term, so a later leader's version wins.
//! - An *ordered* key is written by operators through any node, as described below. The leader and
//!   the founder write some of these keys too, in the role of an operator.
//! - The remaining keys are unique and their records are immutable, so any node may write them.
//!
//! # The life of an ordered key
//!
//! - **Proposal.** The node that accepts an operator's write stamps it directly above the version
//!   that it is based on: with the same term and time, and the counter increased by one. The
//!   write's real time is in its *lineage*, the list of the latest writes that led to this version.
//! - **Confirmation.** The leader writes the proposal again, with its own term, the current time
//!   and a counter of zero. That stamp is above all proposals that are based on older versions, so
//!   an outdated write loses on every node.
//! - **Deletion.** A tombstone is proposed and confirmed in the same way.
//! - **Release.** Nodes collect old tombstones at different times. A node that has done so stamps a
//!   new object of the same name from zero, which would lose on a node that still has the
//!   tombstone. The leader therefore first replaces the tombstone with a *release*: another
//!   tombstone, which loses to such a proposal. It releases the key for reuse, and is unrelated to
//!   a canary release or a release of the software.
//!
//! # Other terms
//!
//! In this module, the *generation* of a log is one run of an agent. Cluster keys and join tokens
//! have generations too, which count their rotations. The [crate's documentation](crate#terms)
//! defines *leader*, *founder*, *full node*, *provisional task*, *binding*, *admission* and
//! *cluster key*.

use crate::access::{ApiCa, ApiClient};
use crate::audit::AuditEntry;
use crate::backup::FormerNode;
use crate::canary::{CanaryCommand, CanaryReport};
use crate::disk::DiskSpace;
use crate::ids::{NodeId, ObjectId, ServiceId, TaskId, TokenId};
use crate::lineage::{Lineage, WriteId};
use crate::network::{Attachments, NetworkSettings, NodeBlocks, Subnet, VirtualIps};
use crate::object::{Object, ObjectKind};
use crate::pushed_image::PushedImage;
use crate::rebalance::{Rebalance, RebalancePolicy};
use crate::sealed::{ClusterKey, KeyGrant, KeyId, MetricsToken};
use crate::time::WallTime;
use crate::trust::{Admission, JoinToken, TokenGenerations};
use crate::volume::{VolumeBinding, is_valid_volume_name};
use crate::wire::envelope::{RawKey, RawValue, Writer};
use crate::{node::*, rollout::Rollout, service::*, task::*, voter_set::VoterSet};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// A hybrid logical clock (HLC) timestamp.
///
/// The upper 48 bits are wall-clock milliseconds. The lower 16 bits are a counter within one
/// millisecond. The API reports it as Docker's `Version.Index` for objects that operators write.
///
/// Two uses give the counter another meaning. In a [`RevisionId`] it is the revision's number. In
/// the stamp of an ordered key it is zero for a confirmed version, and counts the proposals that
/// were made on top of that version.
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
    /// The term of the leader that wrote the version, or [`Term::ZERO`]. A proposal and a release
    /// have the term of the version that they are based on.
    pub term: Term,
    /// When the version was written. A proposal and a release have the time of the version that
    /// they are based on. See [`Record::latest_timestamp`].
    pub hlc: Hlc,
    /// The node that wrote the version.
    pub author: NodeId,
}

/// Permanently identifies one accepted version of a service's spec.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct RevisionId {
    /// When the revision was accepted. The counter part holds the revision number.
    pub hlc: Hlc,
    /// The node that accepted the revision.
    pub author: NodeId,
}

impl RevisionId {
    /// Returns the revision's number within its service. Numbers start at 1 and do not change when
    /// other revisions are removed.
    ///
    /// Two revisions that different nodes accepted concurrently can have the same number.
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
    /// An entry of the audit log. Written by the node that accepted the request.
    Audit(WriteId),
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
    /// An immutable list of removed nodes, which outlives their other records. Written by the
    /// leader. Each list has a new key, so there are no competing versions that a term would have
    /// to order.
    RemovedNodes(WriteId),
    /// A node's entry in the list of members. The leader creates it, and operators change its role.
    Admission(NodeId),
    /// An issued join token. Written by operators and by the leader.
    JoinToken(TokenId),
    /// The lowest generation that the current cluster key must have. Written by operators.
    KeyRotation,
    /// The cluster key that seals new values. Written by the leader.
    CurrentKey,
    /// One cluster key. The record is immutable. Written by the founder and by the leader.
    ClusterKey(KeyId),
    /// A cluster key for a node that became a full node after the key was created. Written by the
    /// leader. If the leader is the node that lacks the key, another full node writes it on
    /// request.
    KeyGrant(KeyId, NodeId),
    /// The pushed image with this name and tag. Written by operators.
    PushedImage(String),
    /// The requests to promote or abort a service's canary release. Written by operators.
    CanaryCommand(ServiceId),
    /// The measurements of the canary release with this id. Written by the leader.
    CanaryReport(ServiceId, RevisionId),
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
    UnlockKey(Option<crate::sealed::Sealed>),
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
    /// Value of [`Key::KeyRotation`].
    KeyRotation(u64),
    /// Value of [`Key::CurrentKey`].
    CurrentKey(KeyId),
    /// Value of [`Key::ClusterKey`].
    ClusterKey(ClusterKey),
    /// Value of [`Key::KeyGrant`].
    KeyGrant(KeyGrant),
    /// Value of [`Key::PushedImage`].
    PushedImage(PushedImage),
    /// Value of [`Key::CanaryCommand`].
    CanaryCommand(CanaryCommand),
    /// Value of [`Key::CanaryReport`].
    CanaryReport(Box<CanaryReport>),
    /// A value that this build cannot read. It can appear under any key.
    Unknown(Box<RawValue>),
}

/// One version of one key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Record {
    /// The key.
    pub key: Key,
    /// The value, or `None` for a tombstone.
    pub value: Option<Value>,
    /// The fields that a later release has appended to the value.
    pub extension: Option<Box<RawValue>>,
    /// Orders this version among the other versions of the key.
    pub stamp: Stamp,
    /// Sequence number assigned by `stamp.author`. The upper 32 bits are the author's generation.
    /// The lower 32 bits count the writes of that generation, from 1 and without gaps.
    pub seq: u64,
    /// The operators' writes that led to this version. If it is not empty, the record is a
    /// proposal, a confirmed version or a release.
    pub lineage: Lineage,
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

    /// Returns the write that produced this value. It stays the same when the leader confirms it.
    pub fn write_id(&self) -> WriteId {
        self.lineage.head().unwrap_or(WriteId {
            hlc: self.stamp.hlc,
            author: self.stamp.author,
        })
    }

    /// Returns the encoded size of the value, including the fields that this build cannot read.
    pub fn value_len(&self) -> usize {
        let known = self.value.as_ref().map_or(0, Value::encoded_len);
        let unknown = self.extension.as_ref().map_or(0, |raw| raw.bytes.len());

        known + unknown
    }

    /// Returns when this version was really written, for advancing the local clock and for the age
    /// of a tombstone. That is the stamp's time, except for a proposal or a release, whose lineage
    /// has it.
    pub fn latest_timestamp(&self) -> Hlc {
        self.stamp.hlc.max(self.write_id().hlc)
    }

    /// Returns true if this is an operator's write that a leader has confirmed. The leader stamps
    /// it with its term and with a timestamp whose counter is zero.
    pub fn is_confirmed(&self) -> bool {
        let is_operator_write = !self.lineage.is_empty();
        let has_leader_stamp = self.stamp.term != Term::ZERO && self.stamp.hlc.counter() == 0;

        is_operator_write && has_leader_stamp && !self.is_release()
    }

    /// Returns true if this is a release: the tombstone with which the leader replaces a confirmed
    /// tombstone that every member has, so that the key can be created again. See [the module's
    /// documentation](crate::record#the-life-of-an-ordered-key) for the reason.
    ///
    /// A marker at the head of the lineage identifies it. It has the old tombstone's term and
    /// timestamp, and the store has two rules for it: a release wins that tie, and it loses to a
    /// [proposal without a base](Record::is_initial_proposal) that creates the key again.
    pub fn is_release(&self) -> bool {
        self.lineage.head().is_some_and(WriteId::is_release)
    }

    /// Returns true if this is a proposal that is based on no confirmed version.
    pub fn is_initial_proposal(&self) -> bool {
        self.is_proposal() && self.stamp.term == Term::ZERO
    }

    /// Returns true if this record is part of the removal of a node. See [`Key::is_final`].
    pub fn is_final(&self) -> bool {
        self.key.is_final(self.value.as_ref())
    }

    /// Returns true if this is an operator's write that no leader has confirmed. Its stamp has the
    /// term and the timestamp of the version that it is based on, with the counter increased by
    /// one. It therefore replaces its base, but loses to every version that is confirmed later.
    pub fn is_proposal(&self) -> bool {
        !self.lineage.is_empty() && !self.is_confirmed() && !self.is_release()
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

    /// Returns true if the leader made this version of an ordered key without an operator's
    /// request.
    ///
    /// No client waits for such a write. It is therefore not listed as a pending change, and not
    /// reported as a conflict if it loses.
    pub fn is_automatic(&self) -> bool {
        match &self.value {
            Some(Value::Volume(binding)) => binding.is_automatic,
            Some(Value::Rebalance(rebalance)) => rebalance.is_automatic,
            Some(_) => false,
            // Only the leader's garbage collection deletes a rebalancing.
            None => matches!(self.key, Key::Rebalance(_)),
        }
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
            (Key::Task(id), Value::Task(task)) => task.id == *id,
            (Key::TaskStatus(id), Value::TaskStatus(status)) => status.task == *id,
            (Key::Audit(id), Value::Audit(entry)) => entry.id == *id,
            (Key::Object(kind, id), Value::Object(object)) => {
                object.kind == *kind && object.id == *id
            }
            (Key::VirtualIps(id), Value::VirtualIps(virtual_ips)) => virtual_ips.service == *id,
            (Key::NodeBlocks(id), Value::NodeBlocks(blocks)) => blocks.node == *id,
            (Key::Rebalance(id), Value::Rebalance(rebalance)) => rebalance.service == *id,
            (Key::ApiClient(name), Value::ApiClient(client)) => client.name == *name,
            (Key::PushedImage(name), Value::PushedImage(image)) => image.name == *name,
            (Key::CanaryCommand(id), Value::CanaryCommand(command)) => command.service == *id,
            (Key::CanaryReport(service, id), Value::CanaryReport(report)) => {
                report.service == *service && report.canary == *id
            }

            // These values must also have valid contents.
            (Key::NetworkSettings, Value::NetworkSettings(settings)) => settings.validate().is_ok(),
            (Key::Subnet(id), Value::Subnet(subnet)) => subnet.network == *id && subnet.is_valid(),
            (Key::Volume(name), Value::Volume(binding)) => {
                binding.name == *name && is_valid_volume_name(name)
            }

            // These values only need the right type.
            (Key::Cluster, Value::Cluster(_))
            | (Key::VoterSet, Value::VoterSet(_))
            | (Key::TaskHistoryLimit, Value::TaskHistoryLimit(_))
            | (Key::MetricsToken, Value::MetricsToken(_))
            | (Key::KeyRotation, Value::KeyRotation(_))
            | (Key::CurrentKey, Value::CurrentKey(_))
            | (Key::KeyGrant(..), Value::KeyGrant(_))
            | (Key::FormerNode(_), Value::FormerNode(_))
            | (Key::Attachments(_), Value::Attachments(_))
            | (Key::DiskPressure(_), Value::DiskPressure(_))
            | (Key::RebalancePolicy, Value::RebalancePolicy(_))
            | (Key::ApiCa, Value::ApiCa(_))
            | (Key::SwarmSettings, Value::SwarmSettings(_))
            | (Key::NodeName(_), Value::NodeName(_))
            | (Key::IngressNetwork, Value::IngressNetwork(_))
            | (Key::RemovedNodes(_), Value::RemovedNodes(_))
            | (Key::UnlockKey, Value::UnlockKey(_))
            | (Key::MinProtocol(_), Value::MinProtocol(())) => true,

            // This build cannot check a value that it cannot read.
            (_, Value::Unknown(_)) => true,
            _ => false,
        }
    }

    /// Returns true if operators write this key and the leader orders their writes. A revision
    /// needs no order, because each has its own key.
    pub fn is_ordered(&self) -> bool {
        self.writer() == Writer::Operator
    }

    /// Returns true if `value` removes a node, or deletes an ordered record of a removed node. Such
    /// a write needs no order, because it wins over every other version.
    pub fn is_final(&self, value: Option<&Value>) -> bool {
        match value {
            Some(value) => matches!(value, Value::NodeSpec(spec) if spec.removed),
            None => matches!(
                self,
                Key::NodeSpec(_) | Key::NodeName(_) | Key::Admission(_)
            ),
        }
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
