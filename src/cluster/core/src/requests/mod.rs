//! Handling of operator requests.
//!
//! The node that accepts a request keeps it in [`OpenRequests`] and forwards it to the leader. The
//! leader calls [`validate`], which turns it into a write, and commits that write as one entry of
//! the command log.
//!
//! # Invariants
//!
//! - A request takes effect entirely or not at all, and at most once.
//! - Success means that a majority of the voters has the change on disk. Every error other than
//!   "outcome unknown" means that it never takes effect.

mod audit;
pub mod batch;
pub mod open;
mod pins;
pub mod queue;
mod start;
mod versions;
pub mod write;

pub use audit::AuditDraft;
pub use open::OpenRequests;
pub use pins::Pin;
pub use write::ValidatedWrite;

use crate::cluster::ClusterState;
use crate::entries::Changes;
use crate::https::key_holders;
use crate::io::{Request, RequestError};
use crate::services::commands::ServiceValidator;
use peer_model::ids::NodeId;
use peer_model::record::{Key, Value};
use peer_model::time::Now;
use peer_model::trust::Role;

/// Checks a request that the node `origin` has accepted, and returns the write that carries it out.
/// Only the leader calls this.
///
/// Changes no record. `cluster` is mutable only to allocate the timestamps of new revisions, and to
/// draw random numbers for encryption.
pub fn validate(
    request: Request,
    origin: NodeId,
    cluster: &mut ClusterState,
    now: Now,
) -> Result<ValidatedWrite, RequestError> {
    validate_after(&Changes::new(), request, origin, cluster, now)
}

/// Like [`validate`], for a part of a batch whose earlier parts make the changes `earlier`.
fn validate_after(
    earlier: &Changes,
    request: Request,
    origin: NodeId,
    cluster: &mut ClusterState,
    now: Now,
) -> Result<ValidatedWrite, RequestError> {
    check_origin(&request, origin, cluster)?;

    // Removing a node needs no feature, because it is the remedy for a node that cannot be
    // upgraded.
    let is_removal = matches!(request, Request::RemoveNode { .. } | Request::Leave);

    let mut write = to_write(earlier, request, origin, cluster, now)?;
    write.check_size()?;
    if !is_removal {
        versions::require_features(&mut write.changes, cluster)?;
    }
    Ok(write)
}

/// Checks that the node `origin` may make the request.
pub fn check_origin(
    request: &Request,
    origin: NodeId,
    cluster: &ClusterState,
) -> Result<(), RequestError> {
    if cluster.members.is_removed(origin) {
        return Err(RequestError::NodeRemoved);
    }

    let concerns_only_origin = matches!(
        request,
        Request::Leave | Request::Abandon | Request::Stop | Request::Barrier(_)
    );
    if concerns_only_origin {
        return Ok(());
    }

    if cluster.is_worker(origin) {
        return Err(RequestError::WorkerNode);
    }

    // Only the leader is certain to have every admission. Without one, the origin's role is unknown.
    if cluster.log.is_leading() && cluster.store.get(&Key::Admission(origin)).is_none() {
        return Err(RequestError::JoinDiscarded);
    }

    Ok(())
}

/// Passes a request to the function that validates its kind.
fn to_write(
    earlier: &Changes,
    request: Request,
    origin: NodeId,
    cluster: &mut ClusterState,
    now: Now,
) -> Result<ValidatedWrite, RequestError> {
    let write = match request {
        // Services.
        Request::CreateService {
            spec_json,
            auth,
            existing_volumes,
        } => {
            let write = ServiceValidator::new(cluster).create(spec_json, auth, now)?;
            crate::volumes::commands::bind_existing(write, existing_volumes, cluster, now.wall)?
        }
        Request::UpdateService {
            id,
            version,
            spec_json,
            auth,
        } => ServiceValidator::new(cluster).update(id, version, spec_json, auth, None, now)?,
        Request::RollbackService { id, version, to } => {
            ServiceValidator::new(cluster).roll_back(id, version, to, now)?
        }
        Request::PromoteCanary {
            id,
            change,
            step,
            full,
        } => crate::canary::commands::promote(id, change.as_deref(), step, full, &cluster.store)?,
        Request::AbortCanary { id, change } => {
            crate::canary::commands::abort(id, change.as_deref(), &cluster.store)?
        }
        Request::RemoveService { id, created } => {
            ServiceValidator::new(cluster).remove(id, created)?
        }

        // Runs.
        Request::TriggerJob { id } => crate::jobs::commands::trigger(id, cluster, now.wall)?,
        Request::RunCommand {
            id,
            command,
            timeout,
            is_detached,
        } => ServiceValidator::new(cluster).run_command(id, &command, timeout, is_detached, now)?,
        Request::SignalRun { id, signal } => {
            crate::jobs::commands::signal(id, signal, &cluster.store)?
        }
        Request::CancelRun { id, number } => {
            crate::jobs::commands::cancel(id, number, &cluster.store, now.wall)?
        }

        // Secrets, configs and networks.
        Request::CreateObject {
            kind,
            spec_json,
            data,
        } => crate::secrets::commands::create(kind, spec_json, data, cluster, now)?,
        Request::UpdateObject {
            kind,
            id,
            version,
            spec_json,
        } => crate::secrets::commands::update(kind, id, version, spec_json, &cluster.store, now)?,
        Request::RotateObject {
            kind,
            old,
            spec_json,
            data,
        } => crate::secrets::commands::rotate(kind, &old, spec_json, data, cluster, now)?,
        Request::RemoveObject { kind, id, created } => {
            crate::secrets::commands::remove(kind, id, created, cluster)?
        }

        // Nodes.
        Request::UpdateNode {
            id,
            version,
            availability,
            labels,
            name,
            role,
        } => {
            let access = crate::nodes::commands::new_key_access(id, role, labels.as_ref(), cluster);
            let key_changes = key_holders::access_changes(id, access, cluster);
            let key_warnings = key_holders::access_warnings(id, access, cluster, now.wall);

            let write = crate::nodes::commands::update(id, version, availability, labels, cluster)?
                .with(
                    crate::nodes::commands::rename(id, name, cluster),
                    Vec::new(),
                )
                .with(key_changes, key_warnings);
            crate::nodes::commands::with_role(write, id, role, cluster)?
        }
        Request::RemoveNode { id, force } => crate::nodes::commands::remove(id, force, cluster)?,
        Request::Leave => crate::nodes::commands::validate_removal(origin, cluster)?,

        // Join tokens.
        Request::CreateToken {
            secret,
            role,
            lifetime,
            max_uses,
        } => crate::trust::commands::admission::create_token(
            secret, role, lifetime, max_uses, earlier, cluster, now,
        )?,
        Request::RevokeToken { id } => {
            crate::trust::commands::admission::revoke_token(id, cluster)?
        }
        Request::RotateTokens => crate::trust::commands::admission::rotate_tokens(
            &[Role::Full, Role::Worker].into(),
            earlier,
            cluster,
        )?,
        Request::Admit(candidate) => {
            crate::trust::commands::admission::admit(*candidate, cluster, now)?
        }

        // The cluster's keys and settings.
        Request::RotateNodeKeys => {
            crate::trust::commands::admission::rotate_node_keys(earlier, cluster)?
        }
        Request::RotateClusterKey => crate::nodes::commands::rotate_cluster_key(cluster),
        Request::RotateMetricsToken => crate::nodes::commands::rotate_metrics_token(cluster)?,
        Request::UpdateSwarm {
            version,
            settings,
            task_history,
            rotate_tokens,
        } => crate::nodes::commands::update_swarm(
            version,
            settings,
            task_history,
            rotate_tokens,
            earlier,
            cluster,
        )?,
        Request::CreateIngress { spec_json } => {
            crate::networks::commands::create_ingress(spec_json, cluster, now)?
        }
        Request::RemoveIngress => crate::networks::commands::remove_ingress(cluster)?,
        Request::SetNetworkSettings(change) => {
            crate::networks::commands::set_settings(&change, cluster)?
        }
        Request::UpdateEdgeSettings(change) => {
            crate::https::commands::routes::update_settings(change, earlier, cluster)?
        }

        // Placement and images.
        Request::UpdateVolumes { volumes, change } => {
            crate::volumes::commands::update_volumes(volumes, change, origin, cluster, now.wall)?
        }
        Request::Rebalance { id, moves } => {
            crate::volumes::commands::rebalance(id, moves, cluster)?
        }
        Request::SetRebalancePolicy(policy) => {
            crate::volumes::commands::set_rebalance_policy(policy, cluster)
        }
        Request::PushImage { name, version } => {
            crate::images::commands::push(name, version, cluster)
        }
        Request::RemoveImage(name) => crate::images::commands::remove(name, cluster)?,

        // Access to the API and to the nodes' keys.
        Request::AddClientCertificate { name, certificate } => {
            crate::trust::commands::access::add_certificate(name, certificate, &cluster.store, now)?
        }
        Request::RevokeClient { name } => {
            crate::trust::commands::access::revoke(&name, &cluster.store, now)?
        }
        Request::SetApiCa { replaces, ca } => {
            crate::trust::commands::access::set_ca(replaces.as_deref(), ca, cluster)?
        }
        Request::SetUnlockKey(key) => {
            let value = crate::trust::autolock::value(key.as_ref(), cluster)?;
            ValidatedWrite::put(cluster.id, Key::UnlockKey, value)
        }

        // The certificates of routes.
        Request::UpdateAcmeSettings(change) => {
            crate::https::commands::certificates::update_settings(change, earlier, cluster)?
        }
        Request::AddCertificate { name, certificate } => {
            crate::https::commands::certificates::add(name, *certificate, cluster, now.wall)?
        }
        Request::RemoveCertificate(name) => {
            crate::https::commands::certificates::remove(&name, cluster, now.wall)?
        }
        Request::RenewCertificate(host) => {
            crate::https::commands::certificates::renew(host, cluster, now.wall)?
        }
        Request::ReportAcme(report) => {
            crate::https::commands::acme_reports::validate(*report, cluster, now.wall)?
        }

        // Backups and alerts.
        Request::Repository(request) => crate::backups::commands::validate(*request, cluster, now)?,
        Request::Alert(request) => crate::alerts::commands::validate(*request, cluster)?,

        // A record of a later release, for tests.
        Request::WriteUnknown { key, value } => {
            let key = Key::Unknown(Box::new(key));
            if !key.is_ordered() {
                return Err(RequestError::UnknownRequest);
            }
            let value = value.map(|value| Value::Unknown(Box::new(value)));
            ValidatedWrite::new(key.kind(), key.clone(), vec![(key, value)])
        }

        Request::Withdraw => return Err(RequestError::Withdrawn),
        // A batch has its own validation, and cannot be a part of another one.
        Request::Batch(_) => return Err(RequestError::UnknownRequest),

        // The node that accepts one of these handles it by itself.
        Request::RecordContainerAccess { .. }
        | Request::RecordBackup
        | Request::RecordSnapshotRead(_)
        | Request::Recover
        | Request::Stop
        | Request::Abandon
        | Request::RemoveQueued(_)
        | Request::Barrier(_) => return Err(RequestError::UnknownRequest),
    };
    Ok(write)
}
