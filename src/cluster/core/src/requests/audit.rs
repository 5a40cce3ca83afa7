//! The description of a request in the audit log.
//!
//! An entry names the *actor* (the client and where it connected from), the *action* (such as
//! `service.update`) and the object.
//!
//! Invariant: every text that a client can choose is shortened and stripped of control characters
//! before it is stored.

use super::write::ValidatedWrite;
use crate::cluster::{ClusterState, StoreExt};
use crate::io::{Request, VolumeChange};
use peer_model::alerts::AlertRequest;
use peer_model::audit::{Actor, AuditEntry};
use peer_model::backups::RepositoryRequest;
use peer_model::https::AcmeReport;
use peer_model::ids::{NodeId, TokenId};
use peer_model::record::{Key, Term, Value, WriteId};
use peer_model::secrets::ObjectKind;
use peer_model::time::Now;
use peer_model::trust::Role;
use peer_model::volumes::HoldPurpose;

/// The maximum length of a name in an entry.
const MAX_NAME_CHARS: usize = 256;

/// The part of an audit entry that is known before the request is validated.
pub struct AuditDraft {
    actor: Actor,
    action: String,
}

impl AuditDraft {
    /// Describes a request. Returns `None` if the request gets no entry.
    pub fn new(request: &Request, mut actor: Actor, cluster: &ClusterState) -> Option<Self> {
        // A joining node is no API client. Its token and its address identify it.
        if let Request::Admit(candidate) = request {
            let client = format!("token {}", TokenId::from_key(&candidate.token));
            actor = Actor {
                client,
                source: candidate.source.to_string(),
            };
        }

        let actor = Actor {
            client: printable(&actor.client),
            source: printable(&actor.source),
        };
        Some(Self {
            actor,
            action: action(request, cluster)?,
        })
    }

    /// Adds the audit entry to `write`, and names the client as the author of its new revisions.
    /// `origin` is the node that accepted the request.
    pub fn attach(
        self,
        write: &mut ValidatedWrite,
        origin: NodeId,
        cluster: &mut ClusterState,
        now: Now,
    ) {
        let mut revision = None;
        for (key, value) in &mut write.changes {
            match value {
                Some(Value::Revision(new)) if cluster.store.get(key).is_none() => {
                    new.author = Some(self.actor.clone())
                }
                Some(Value::Service(service)) if *key == write.key => {
                    revision = Some(service.current.number())
                }
                _ => {}
            }
        }

        let id = WriteId {
            hlc: cluster.store.next_version(now),
            author: origin,
        };
        let entry = AuditEntry {
            revision,
            ..self.into_entry(id, &object_name(write, cluster), cluster, now)
        };
        write
            .changes
            .push((Key::Audit(id), Some(Value::Audit(entry))));
    }

    /// Writes the entry of a request that this node serves without the leader.
    pub fn record_access(self, object: &str, cluster: &mut ClusterState, now: Now) {
        let id = WriteId {
            hlc: cluster.store.next_timestamp(now),
            author: cluster.me(),
        };
        let entry = self.into_entry(id, object, cluster, now);

        let change = (Key::AccessAudit(id), Some(Value::AccessAudit(entry)));
        cluster.store.write(vec![change], Term::ZERO, now);
    }

    fn into_entry(self, id: WriteId, object: &str, cluster: &ClusterState, now: Now) -> AuditEntry {
        AuditEntry {
            id,
            time: now.wall,
            hostname: printable(&cluster.store.hostname(id.author)),
            actor: self.actor,
            action: self.action,
            object: printable(object),
            revision: None,
        }
    }
}

/// Returns the type of a request's object and the operation. The match has no default, so that
/// every new request must be listed here.
pub fn action(request: &Request, cluster: &ClusterState) -> Option<String> {
    let on_object =
        |kind: &ObjectKind, operation: &str| Some(format!("{}.{operation}", kind.as_str()));

    let action = match request {
        Request::CreateService { .. } => "service.create",
        Request::UpdateService { .. } => "service.update",
        Request::RollbackService { .. } => "service.rollback",
        Request::PromoteCanary { .. } => "service.promote",
        Request::AbortCanary { .. } => "service.abort",
        Request::RemoveService { .. } => "service.remove",
        Request::Rebalance { .. } => "service.rebalance",
        Request::TriggerJob { .. } => "service.trigger",
        Request::RunCommand { .. } => "service.run",
        Request::CancelRun { .. } => "service.cancel",
        // A signal only continues a command that has its entry.
        Request::SignalRun { .. } => return None,
        Request::CreateObject { kind, .. } => return on_object(kind, "create"),
        Request::UpdateObject { kind, .. } => return on_object(kind, "update"),
        Request::RotateObject { kind, .. } => return on_object(kind, "rotate"),
        Request::RemoveObject { kind, .. } => return on_object(kind, "remove"),
        Request::PushImage { .. } => "image.push",
        Request::RemoveImage(_) => "image.remove",
        Request::CreateIngress { .. } => "network.create",
        Request::RemoveIngress => "network.remove",
        Request::UpdateVolumes { change, .. } => match change {
            VolumeChange::Hold(HoldPurpose::Move | HoldPurpose::Rebind) => "volume.move",
            VolumeChange::Hold(HoldPurpose::PreCopy) => "volume.pre-copy",
            VolumeChange::Hold(HoldPurpose::Export) => "volume.export",
            VolumeChange::Hold(HoldPurpose::Import) => "volume.import",
            VolumeChange::Hold(HoldPurpose::Backup) => "volume.hold",
            VolumeChange::Resume => "volume.resume",
            VolumeChange::Bind(_) => "volume.bind",
            VolumeChange::Release => "volume.release",
        },
        Request::Repository(request) => match request.as_ref() {
            RepositoryRequest::Add { .. } => "repo.add",
            RepositoryRequest::Remove(_) => "repo.remove",
            RepositoryRequest::Check { .. } => "repo.check",
            RepositoryRequest::BackUpVolume { .. } => "volume.backup",
            RepositoryRequest::BackUpCluster(_) => "cluster.backup",
            RepositoryRequest::ScheduleCluster { .. } => "cluster.schedule-backup",
            RepositoryRequest::Cancel(_) => "repo.cancel",
            RepositoryRequest::StartLoad(_) => "volume.load-dump",
            RepositoryRequest::Finish { .. } => return None,
        },
        Request::RecordSnapshotRead(_) => "volume.read-backup",
        Request::Alert(request) => match request.as_ref() {
            AlertRequest::Add { .. } => "alert.add",
            AlertRequest::Remove(_) => "alert.remove",
            AlertRequest::Record { .. } => return None,
        },
        Request::Admit(_) => "node.join",
        Request::UpdateNode {
            id,
            role: Some(role),
            ..
        } if *role != cluster.role(*id) => match role {
            Role::Full => "node.promote",
            Role::Worker => "node.demote",
        },
        Request::UpdateNode { .. } => "node.update",
        Request::RemoveNode { .. } => "node.remove",
        Request::Leave => "node.leave",
        Request::CreateToken { .. } => "token.create",
        Request::RevokeToken { .. } => "token.revoke",
        Request::RotateTokens => "token.rotate",
        Request::AddClientCertificate { .. } => "cert.issue",
        Request::RevokeClient { .. } => "cert.revoke",
        Request::SetApiCa { .. } => "cluster.set-ca",
        Request::UpdateAcmeSettings(_) => "tls.update-acme",
        Request::AddCertificate { .. } => "tls.add",
        Request::RemoveCertificate(_) => "tls.remove",
        Request::RenewCertificate(_) => "tls.renew",
        Request::ReportAcme(report) => match report.as_ref() {
            AcmeReport::Account { .. } => "tls.set-account",
            AcmeReport::Issued { .. } => "tls.issue",
            // These are frequent, and would displace the changes of operators.
            AcmeReport::AccountFailed { .. }
            | AcmeReport::NextKey { .. }
            | AcmeReport::OrderStarted { .. }
            | AcmeReport::OrderFailed { .. }
            | AcmeReport::RenewalInfo { .. } => return None,
        },
        Request::SetUnlockKey(Some(_)) => "cluster.set-unlock-key",
        Request::SetUnlockKey(None) => "cluster.disable-autolock",
        Request::RotateNodeKeys => "cluster.rotate-node-keys",
        Request::RotateClusterKey => "cluster.rotate-key",
        Request::RotateMetricsToken => "cluster.rotate-metrics-token",
        Request::UpdateSwarm { rotate_tokens, .. } if !rotate_tokens.is_empty() => "token.rotate",
        Request::UpdateSwarm { .. }
        | Request::SetRebalancePolicy(_)
        | Request::WriteUnknown { .. } => "cluster.update",
        Request::SetNetworkSettings(_) => "cluster.update-network",
        Request::UpdateEdgeSettings(_) => "cluster.update-edge",
        Request::RecordContainerAccess { access, .. } => access.action(),
        Request::RecordBackup => "cluster.backup",
        Request::Recover => "cluster.recover",
        // Each part has its own entry.
        Request::Batch(_) => return None,
        // These change no record, and access no data.
        Request::Withdraw
        | Request::Stop
        | Request::Abandon
        | Request::RemoveQueued(_)
        | Request::Barrier(_) => return None,
    };
    Some(action.to_owned())
}

/// Returns the name of the object that `write` changes.
fn object_name(write: &ValidatedWrite, cluster: &ClusterState) -> String {
    let key = &write.key;
    let store = &cluster.store;

    // A removal has no new value, so the name comes from the stored one.
    let new = write
        .changes
        .iter()
        .find(|(changed, _)| changed == key)
        .and_then(|(_, value)| value.as_ref());

    match (key, new.or_else(|| store.get(key))) {
        (_, Some(Value::Service(service))) => service.name.clone(),
        (_, Some(Value::Object(object) | Value::IngressNetwork(Some(object)))) => {
            object.name.clone()
        }
        (_, Some(Value::Admission(admission))) => admission.hostname.clone(),
        (Key::IngressNetwork, _) => peer_model::networks::INGRESS_NETWORK.to_owned(),
        (Key::Volume(name) | Key::RepositoryWork(name), _) => name.clone(),
        (Key::NodeSpec(node), _) => store.hostname(*node),
        (Key::Rebalance(id) | Key::CanaryCommand(id) | Key::JobRuns(_, id), _) => store
            .service(*id)
            .map_or_else(|| id.to_string(), |service| service.name.clone()),
        // A change of the cluster itself has no object.
        _ if write.object == cluster.id.to_string() => String::new(),
        _ => write.object.clone(),
    }
}

/// Shortens a name and replaces its control characters, because a client may have chosen it.
pub fn printable(name: &str) -> String {
    name.chars()
        .take(MAX_NAME_CHARS)
        .map(|c| {
            if c.is_control() {
                char::REPLACEMENT_CHARACTER
            } else {
                c
            }
        })
        .collect()
}
