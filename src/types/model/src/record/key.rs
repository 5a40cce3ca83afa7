//! The keys of all kinds of replicated records.

use super::{Hlc, RevisionId, WriteId};
use crate::backups::Target;
use crate::deletion::Data;
use crate::https::CertificateId;
use crate::https::host::HostName;
use crate::ids::{NodeId, ObjectId, ServiceId, TaskId, TokenId};
use crate::secrets::ObjectKind;
use crate::stacks::PartId;
use crate::trust::sealed::KeyId;
use crate::wire::envelope::{RawKey, Writer};
use serde::{Deserialize, Serialize};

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
    /// The port on which every node serves the TCP API, if they do. Written by operators.
    ApiPort,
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
    /// The maintenance of a host. Written by operators.
    Maintenance(HostName),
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
    /// The variables and the lifetime of the stack with this name. Written by operators.
    Stack(String),
    /// The release of a stack that has this number. Written by operators and by the leader.
    Release(String, u64),
    /// A piece of a release's manifest. Written by operators.
    ReleasePart(PartId),
    /// A deletion of volumes and images that has not ended. Written by operators and by the leader.
    Deletion(Hlc),
    /// The stack whose removed service has left this data. Written by operators and by the leader.
    Leftover(Data),
    /// A key that this build cannot read, usually because a later release has introduced its kind.
    Unknown(Box<RawKey>),
}

impl Key {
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
