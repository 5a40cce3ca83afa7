//! The values of replicated records, and the check that a value belongs to its key.

use super::Key;
use crate::alerts::{Incident, Receiver};
use crate::audit::AuditEntry;
use crate::backups::{BackupStatus, Repository, RepositoryWork};
use crate::canary::{CanaryCommand, CanaryReport};
use crate::cluster_backup::FormerNode;
use crate::deletion::{Deletion, Leftover};
use crate::https::edge::EdgeSettings;
use crate::https::{
    AcmeAccount, AcmeSettings, AcmeState, Certificate, CertificateOrder, KeyGenerations,
};
use crate::ids::NodeId;
use crate::images::pushed::PushedImage;
use crate::jobs::JobRuns;
use crate::networks::{Attachments, NetworkSettings, NodeBlocks, Subnet, VirtualIps};
use crate::nodes::disk::DiskSpace;
use crate::nodes::{NodeDescription, NodeSpec};
use crate::secrets::Object;
use crate::services::progress::Progress;
use crate::services::rebalance::{Rebalance, RebalancePolicy};
use crate::services::rollout::Rollout;
use crate::services::{Revision, Service};
use crate::stacks::{Part, Release, Stack};
use crate::tasks::{Task, TaskStatus};
use crate::time::WallTime;
use crate::trust::access::{ApiCa, ApiClient};
use crate::trust::sealed::{ClusterKey, KeyGrant, KeyId, MetricsToken};
use crate::trust::{Admission, JoinToken, TokenGenerations};
use crate::volumes::{VolumeBinding, is_valid_volume_name};
use crate::voter_set::VoterSet;
use crate::wire::envelope::RawValue;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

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
    /// Value of [`Key::ApiPort`].
    ApiPort(u16),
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
    /// Value of [`Key::Stack`].
    Stack(Box<Stack>),
    /// Value of [`Key::Release`].
    Release(Box<Release>),
    /// Value of [`Key::ReleasePart`].
    ReleasePart(Part),
    /// Value of [`Key::Deletion`].
    Deletion(Box<Deletion>),
    /// Value of [`Key::Maintenance`].
    Maintenance(Box<crate::https::maintenance::Maintenance>),
    /// Value of [`Key::Leftover`].
    Leftover(Box<Leftover>),
    /// A value that this build cannot read. It can appear under any key.
    Unknown(Box<RawValue>),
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
            (Key::Stack(name), Value::Stack(stack)) => stack.name == *name,
            (Key::Release(..), Value::Release(release)) => release.key() == *self,
            (Key::ReleasePart(id), Value::ReleasePart(part)) => part.id == *id,
            (Key::Deletion(id), Value::Deletion(deletion)) => deletion.id == *id,
            (Key::Leftover(data), Value::Leftover(leftover)) => leftover.data == *data,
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
            (Key::Maintenance(host), Value::Maintenance(record)) => record.host == *host,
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
            | (Key::ApiPort, Value::ApiPort(_))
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
