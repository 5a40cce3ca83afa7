//! The dispatch of requests. It is the only `match` that lists all of them.

use super::batch;
use crate::features::alerts::commands as alerts;
use crate::features::backups::commands as backups;
use crate::features::canary::commands as canary;
use crate::features::https::commands::{acme_reports, certificates, maintenance, routes};
use crate::features::images::commands as images;
use crate::features::jobs::commands as jobs;
use crate::features::networks::commands as networks;
use crate::features::nodes::commands as nodes;
use crate::features::secrets::commands as secrets;
use crate::features::services::commands as services;
use crate::features::trust::commands::{access, admission};
use crate::features::volumes::commands as volumes;
use crate::machinery::command::audit::Accessed;
use crate::machinery::command::definition::{Action, Definition, Sender};
use crate::machinery::write::ValidatedWrite;
use crate::state::io::{BarrierKind, Request, RequestError};
use peer_model::ids::CommandId;
use peer_model::record::{Key, Value};
use peer_model::trust::access::ClientRole;
use peer_model::wire::envelope::{RawKey, RawValue};

/// The way in which a request is carried out.
pub enum Route<'a> {
    /// The accepting node waits until it has applied every committed change.
    Barrier(BarrierKind),
    /// The accepting node shuts down.
    Stop,
    /// The accepting node forces a new voter set.
    Recovery,
    /// The accepting node writes to its own disk, without a quorum.
    Local(LocalWrite<'a>),
    /// The leader decides the request.
    Command(Definition<'a>),
}

/// A change that is no entry of the command log.
pub enum LocalWrite<'a> {
    /// Ends this node's membership.
    Abandon,
    /// Removes a request from this node's queue.
    RemoveQueued(CommandId),
    /// Adds an access to the audit log.
    Access {
        action: &'static str,
        object: Accessed<'a>,
    },
    /// Writes or deletes a gossip record of a later release, for tests.
    Unknown {
        key: &'a RawKey,
        value: Option<&'a RawValue>,
    },
}

impl<'a> Route<'a> {
    /// Returns the nodes that may send the request.
    pub fn sender(&self) -> Sender {
        match self {
            Self::Barrier(_) | Self::Stop | Self::Local(LocalWrite::Abandon) => Sender::AnyMember,
            Self::Recovery | Self::Local(_) => Sender::FullNode,
            Self::Command(definition) => definition.sender,
        }
    }

    /// Returns false if the accepting node refuses the request for every client but an
    /// administrator. The leader checks a command, and the API an access that it records.
    pub fn is_open_to_every_role(&self) -> bool {
        match self {
            Self::Barrier(_) | Self::Command(_) => true,
            Self::Local(LocalWrite::Access { object, .. }) => !matches!(object, Accessed::Cluster),
            Self::Stop | Self::Recovery | Self::Local(_) => false,
        }
    }

    /// Returns the definition if the request is a command.
    pub fn into_command(self) -> Option<Definition<'a>> {
        match self {
            Self::Command(definition) => Some(definition),
            _ => None,
        }
    }
}

impl Request {
    /// Returns true if the leader decides this request.
    pub fn is_command(&self) -> bool {
        matches!(route(self), Route::Command(_))
    }

    /// Returns the least role with which a client may send this request.
    pub fn least_role(&self) -> ClientRole {
        match route(self) {
            Route::Command(definition) => definition.rule.role,
            route if route.is_open_to_every_role() => ClientRole::Read,
            _ => ClientRole::Admin,
        }
    }
}

/// Returns how a request is carried out.
pub fn route(request: &Request) -> Route<'_> {
    let definition = match request {
        // Services.
        Request::CreateService {
            spec_json,
            auth,
            existing_volumes,
        } => services::define_create(spec_json, auth.as_deref(), existing_volumes),
        Request::UpdateService {
            id,
            version,
            spec_json,
            auth,
        } => services::define_update(*id, *version, spec_json, auth.as_deref(), &[]),
        Request::UpdateServiceWithVolumes {
            id,
            version,
            spec_json,
            auth,
            existing_volumes,
        } => services::define_update(*id, *version, spec_json, auth.as_deref(), existing_volumes),
        Request::RollbackService { id, version, to } => {
            crate::features::services::rollback::define_roll_back(*id, *version, *to)
        }
        Request::RemoveService { id, created } => {
            crate::features::stacks::removal::define_remove_service(*id, *created)
        }
        Request::PromoteCanary {
            id,
            change,
            step,
            full,
        } => canary::define_promote(*id, change.as_deref(), *step, *full),
        Request::AbortCanary { id, change } => canary::define_abort(*id, change.as_deref()),
        Request::Stack(request) => crate::features::stacks::commands::define(request),

        // Jobs.
        Request::TriggerJob { id } => jobs::define_trigger(*id),
        Request::RunCommand {
            id,
            command,
            timeout,
            is_detached,
        } => crate::features::services::owned_jobs::define_run_command(
            *id,
            command,
            *timeout,
            *is_detached,
        ),
        Request::SignalRun { id, signal } => jobs::define_signal(*id, *signal),
        Request::CancelRun { id, number } => jobs::define_cancel(*id, *number),

        // Secrets, configs and networks.
        Request::CreateObject {
            kind,
            spec_json,
            data,
        } => secrets::define_create(*kind, spec_json, data),
        Request::UpdateObject {
            kind,
            id,
            version,
            spec_json,
        } => secrets::define_update(*kind, *id, *version, spec_json),
        Request::RotateObject {
            kind,
            old,
            spec_json,
            data,
        } => secrets::define_rotate(*kind, old, spec_json, data),
        Request::RemoveObject { kind, id, created } => secrets::define_remove(*kind, *id, *created),
        Request::CreateIngress { spec_json } => networks::define_create_ingress(spec_json),
        Request::RemoveIngress => networks::define_remove_ingress(),
        Request::SetNetworkSettings(change) => networks::define_set_settings(change),

        // Nodes, and the cluster's keys and settings.
        Request::UpdateNode {
            id,
            version,
            availability,
            labels,
            name,
            role,
        } => nodes::define_update(
            *id,
            *version,
            *availability,
            labels.as_ref(),
            name.as_deref(),
            *role,
        ),
        Request::RemoveNode { id, force } => nodes::define_remove(*id, *force),
        Request::Leave => nodes::define_leave(),
        Request::RotateClusterKey => nodes::define_rotate_cluster_key(),
        Request::RotateMetricsToken => nodes::define_rotate_metrics_token(),
        Request::UpdateSwarm {
            version,
            settings,
            task_history,
            rotate_tokens,
        } => nodes::define_update_swarm(*version, settings, *task_history, rotate_tokens),

        // The admission of nodes.
        Request::CreateToken {
            secret,
            role,
            lifetime,
            max_uses,
        } => admission::define_create_token(secret, *role, *lifetime, *max_uses),
        Request::RevokeToken { id } => admission::define_revoke_token(*id),
        Request::RotateTokens => admission::define_rotate_tokens(),
        Request::RotateNodeKeys => admission::define_rotate_node_keys(),
        Request::Admit(candidate) => admission::define_admit(candidate),

        // Access to the API and to the nodes' keys.
        Request::AddClientCertificate { name, certificate } => {
            access::define_add_credential(name, (*certificate).into())
        }
        Request::AddCredential { name, credential } => {
            access::define_add_credential(name, credential.as_ref().clone())
        }
        Request::SetApiPort(port) => access::define_set_api_port(*port),
        Request::RevokeClient { name } => access::define_revoke(name),
        Request::SetApiCa { replaces, ca } => access::define_set_ca(replaces.as_deref(), ca),
        Request::SetUnlockKey(key) => access::define_set_unlock_key(key.as_ref()),

        // Placement and images.
        Request::UpdateVolumes { volumes, change } => {
            volumes::define_update_volumes(volumes, *change)
        }
        Request::UpdateStandby { volumes, change } => {
            crate::features::volumes::standby::commands::define(volumes, change)
        }
        Request::Rebalance { id, moves } => volumes::define_rebalance(*id, moves),
        Request::SetRebalancePolicy(policy) => volumes::define_set_rebalance_policy(*policy),
        Request::PushImage { name, version } => images::define_push(name, version),
        Request::RemoveImage(name) => images::define_remove(name),
        Request::Deletion(request) => crate::features::volumes::deletion::define(request),

        // Routes and their certificates.
        Request::UpdateEdgeSettings(change) => routes::define_update_settings(change),
        Request::BeginMaintenance {
            host,
            message,
            allow,
        } => maintenance::define_begin(host, message, allow),
        Request::EndMaintenance(host) => maintenance::define_end(host),
        Request::UpdateAcmeSettings(change) => certificates::define_update_settings(change),
        Request::AddCertificate { name, certificate } => {
            certificates::define_add(name, certificate)
        }
        Request::RemoveCertificate(name) => certificates::define_remove(name),
        Request::RenewCertificate(host) => certificates::define_renew(host),
        Request::ReportAcme(report) => acme_reports::define(report),

        // Backups and alerts.
        Request::Repository(request) => backups::define(request),
        Request::Alert(request) => alerts::define(request),

        // Commands of no feature.
        Request::Batch(batch) => batch::define(batch),
        Request::Withdraw => define_withdraw(),
        Request::WriteUnknown { key, value } if key.is_ordered() => {
            define_write_unknown(key, value.as_ref())
        }

        // The accepting node carries out the remaining requests by itself.
        Request::Barrier(kind) => return Route::Barrier(*kind),
        Request::Stop => return Route::Stop,
        Request::Recover => return Route::Recovery,
        Request::Abandon => return Route::Local(LocalWrite::Abandon),
        Request::RemoveQueued(command) => return Route::Local(LocalWrite::RemoveQueued(*command)),
        Request::RecordBackup => return audited_access("cluster.backup", Accessed::Cluster),
        Request::RecordSnapshotRead(volume) => {
            return audited_access("volume.read-backup", Accessed::Volume(volume));
        }
        Request::RecordContainerAccess {
            access,
            slot,
            detail,
        } => return audited_access(access.action(), Accessed::Container { slot, detail }),
        Request::WriteUnknown { key, value } => {
            let value = value.as_ref();
            return Route::Local(LocalWrite::Unknown { key, value });
        }
    };
    Route::Command(definition)
}

/// Defines the command that only uses up its ticket.
fn define_withdraw() -> Definition<'static> {
    Definition::new(Action::Unaudited, |_| Err(RequestError::Withdrawn))
        .open_to(ClientRole::Debug, [])
}

/// Defines the write of an ordered record of a later release, for tests.
fn define_write_unknown<'a>(key: &'a RawKey, value: Option<&'a RawValue>) -> Definition<'a> {
    Definition::new("cluster.update", move |_| {
        let key = Key::Unknown(Box::new(key.clone()));
        let value = value.map(|value| Value::Unknown(Box::new(value.clone())));
        Ok(ValidatedWrite::new(
            key.kind(),
            key.clone(),
            vec![(key, value)],
        ))
    })
}

/// Returns the route of a request that only adds an access to the audit log.
fn audited_access<'a>(action: &'static str, object: Accessed<'a>) -> Route<'a> {
    Route::Local(LocalWrite::Access { action, object })
}
