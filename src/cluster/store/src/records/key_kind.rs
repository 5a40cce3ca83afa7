//! The groups into which the index divides the keys, so that it can iterate over one group.

use peer_model::record::Key;

/// A group of keys that has its own ordered index. The variants are in key order.
///
/// It is unrelated to the kind of a key on the wire. `Other` and `Remaining` have no common
/// meaning: each collects adjacent keys that need no index of their own. See [`KeyKind::of`].
#[derive(Debug, Clone, Copy)]
pub(crate) enum KeyKind {
    Cluster,
    Node,
    Service,
    Revision,
    Rollout,
    Task,
    Status,
    Audit,
    AccessAudit,
    FormerNode,
    Other,
    Subnet,
    Addresses,
    Remaining,
    RemovedNodes,
    Admission,
    JoinToken,
    KeyState,
    ClusterKey,
    KeyGrant,
    Acme,
    Certificate,
    CertificateOrder,
    PushedImage,
    CanaryCommand,
    CanaryReport,
    Progress,
    JobRuns,
    Repository,
    BackupStatus,
    Receiver,
    Stack,
    Release,
    ReleasePart,
    Deletion,
    Leftover,
    Maintenance,
    Unknown,
}

impl KeyKind {
    pub(super) fn of(key: &Key) -> Self {
        match key {
            Key::Cluster | Key::VoterSet => KeyKind::Cluster,
            Key::NodeDescription(_) | Key::NodeSpec(_) => KeyKind::Node,
            Key::Service(_) => KeyKind::Service,
            Key::Revision(..) => KeyKind::Revision,
            Key::Rollout(_) => KeyKind::Rollout,
            Key::Task(_) => KeyKind::Task,
            Key::TaskStatus(_) => KeyKind::Status,
            Key::Audit(_) => KeyKind::Audit,
            Key::AccessAudit(_) => KeyKind::AccessAudit,
            Key::FormerNode(_) => KeyKind::FormerNode,
            Key::Object(..) | Key::TaskHistoryLimit | Key::NetworkSettings => KeyKind::Other,
            Key::Subnet(_) => KeyKind::Subnet,
            Key::VirtualIps(_) | Key::NodeBlocks(_) | Key::Attachments(_) => KeyKind::Addresses,
            Key::MetricsToken | Key::Volume(_) | Key::Rebalance(_) | Key::RebalancePolicy => {
                KeyKind::Remaining
            }
            Key::SwarmSettings | Key::NodeName(_) | Key::IngressNetwork => KeyKind::Remaining,
            Key::UnlockKey | Key::MinProtocol(_) | Key::EdgeSettings => KeyKind::Remaining,
            Key::ApiClient(_) | Key::ApiCa | Key::ApiPort => KeyKind::Remaining,
            Key::DiskPressure(_) => KeyKind::Remaining,
            Key::PushedImage(_) => KeyKind::PushedImage,
            Key::CanaryCommand(_) => KeyKind::CanaryCommand,
            Key::CanaryReport(..) => KeyKind::CanaryReport,
            Key::Progress(_) => KeyKind::Progress,
            Key::JobRuns(..) => KeyKind::JobRuns,
            Key::Repository(_) | Key::RepositoryWork(_) => KeyKind::Repository,
            Key::BackupStatus(_) => KeyKind::BackupStatus,
            Key::Receiver(_) | Key::Incidents(_) => KeyKind::Receiver,
            Key::Stack(_) => KeyKind::Stack,
            Key::Release(..) => KeyKind::Release,
            Key::ReleasePart(_) => KeyKind::ReleasePart,
            Key::Deletion(_) => KeyKind::Deletion,
            Key::Maintenance(_) => KeyKind::Maintenance,
            Key::Leftover(_) => KeyKind::Leftover,
            Key::RemovedNodes(_) => KeyKind::RemovedNodes,
            Key::Admission(_) => KeyKind::Admission,
            Key::JoinToken(_) => KeyKind::JoinToken,
            Key::CurrentKey => KeyKind::KeyState,
            Key::ClusterKey(_) => KeyKind::ClusterKey,
            Key::KeyGrant(..) => KeyKind::KeyGrant,
            Key::AcmeSettings | Key::AcmeState | Key::KeyGenerations | Key::AcmeAccount(_) => {
                KeyKind::Acme
            }
            Key::Certificate(_) => KeyKind::Certificate,
            Key::CertificateOrder(_) => KeyKind::CertificateOrder,
            Key::Unknown(_) => KeyKind::Unknown,
        }
    }
}
