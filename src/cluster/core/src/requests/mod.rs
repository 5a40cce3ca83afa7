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

mod access;
mod acme_reports;
pub mod admission;
mod alerts;
pub mod batch;
pub mod canary;
mod describe;
pub mod images;
mod networks;
mod nodes;
mod objects;
pub mod open;
mod owned_jobs;
mod pins;
mod placement;
mod ports;
mod private_ports;
pub mod queue;
mod repositories;
mod routes;
mod runs;
mod services;
mod start;
mod storage;
mod tls;
mod versions;
mod write;
mod writers;

pub use describe::Description;
pub use nodes::{quorum_at_risk, removal_changes};
pub use open::OpenRequests;
pub use pins::Pin;
pub use write::ValidatedWrite;

use crate::cluster::ClusterState;
use crate::entries::Changes;
use crate::io::{Request, RequestError};
use crate::tls::key_holders;
use peer_model::ids::NodeId;
use peer_model::record::{Key, Value};
use peer_model::time::Now;
use peer_model::trust::Role;
use services::ServiceValidator;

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
            placement::bind_existing(write, existing_volumes, cluster, now.wall)?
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
        } => canary::promote(id, change.as_deref(), step, full, &cluster.store)?,
        Request::AbortCanary { id, change } => {
            canary::abort(id, change.as_deref(), &cluster.store)?
        }
        Request::RemoveService { id, created } => {
            ServiceValidator::new(cluster).remove(id, created)?
        }

        // Runs.
        Request::TriggerJob { id } => runs::trigger(id, cluster, now.wall)?,
        Request::RunCommand {
            id,
            command,
            timeout,
            is_detached,
        } => ServiceValidator::new(cluster).run_command(id, &command, timeout, is_detached, now)?,
        Request::SignalRun { id, signal } => runs::signal(id, signal, &cluster.store)?,
        Request::CancelRun { id, number } => runs::cancel(id, number, &cluster.store, now.wall)?,

        // Secrets, configs and networks.
        Request::CreateObject {
            kind,
            spec_json,
            data,
        } => objects::create(kind, spec_json, data, cluster, now)?,
        Request::UpdateObject {
            kind,
            id,
            version,
            spec_json,
        } => objects::update(kind, id, version, spec_json, &cluster.store, now)?,
        Request::RotateObject {
            kind,
            old,
            spec_json,
            data,
        } => objects::rotate(kind, &old, spec_json, data, cluster, now)?,
        Request::RemoveObject { kind, id, created } => objects::remove(kind, id, created, cluster)?,

        // Nodes.
        Request::UpdateNode {
            id,
            version,
            availability,
            labels,
            name,
            role,
        } => {
            let access = nodes::new_key_access(id, role, labels.as_ref(), cluster);
            let key_changes = key_holders::access_changes(id, access, cluster);
            let key_warnings = key_holders::access_warnings(id, access, cluster, now.wall);

            let write = nodes::update(id, version, availability, labels, cluster)?
                .with(nodes::rename(id, name, cluster), Vec::new())
                .with(key_changes, key_warnings);
            nodes::with_role(write, id, role, cluster)?
        }
        Request::RemoveNode { id, force } => nodes::remove(id, force, cluster)?,
        Request::Leave => nodes::validate_removal(origin, cluster)?,

        // Join tokens.
        Request::CreateToken {
            secret,
            role,
            lifetime,
            max_uses,
        } => admission::create_token(secret, role, lifetime, max_uses, earlier, cluster, now)?,
        Request::RevokeToken { id } => admission::revoke_token(id, cluster)?,
        Request::RotateTokens => {
            admission::rotate_tokens(&[Role::Full, Role::Worker].into(), earlier, cluster)?
        }
        Request::Admit(candidate) => admission::admit(*candidate, cluster, now)?,

        // The cluster's keys and settings.
        Request::RotateNodeKeys => admission::rotate_node_keys(earlier, cluster)?,
        Request::RotateClusterKey => nodes::rotate_cluster_key(cluster),
        Request::RotateMetricsToken => nodes::rotate_metrics_token(cluster)?,
        Request::UpdateSwarm {
            version,
            settings,
            task_history,
            rotate_tokens,
        } => nodes::update_swarm(
            version,
            settings,
            task_history,
            rotate_tokens,
            earlier,
            cluster,
        )?,
        Request::CreateIngress { spec_json } => networks::create_ingress(spec_json, cluster, now)?,
        Request::RemoveIngress => networks::remove_ingress(cluster)?,
        Request::SetNetworkSettings(change) => networks::set_settings(&change, cluster)?,
        Request::UpdateEdgeSettings(change) => routes::update_settings(change, earlier, cluster)?,

        // Placement and images.
        Request::UpdateVolumes { volumes, change } => {
            placement::update_volumes(volumes, change, origin, cluster, now.wall)?
        }
        Request::Rebalance { id, moves } => placement::rebalance(id, moves, cluster)?,
        Request::SetRebalancePolicy(policy) => placement::set_rebalance_policy(policy, cluster),
        Request::PushImage { name, version } => images::push(name, version, cluster),
        Request::RemoveImage(name) => images::remove(name, cluster)?,

        // Access to the API and to the nodes' keys.
        Request::AddClientCertificate { name, certificate } => {
            access::add_certificate(name, certificate, &cluster.store, now)?
        }
        Request::RevokeClient { name } => access::revoke(&name, &cluster.store, now)?,
        Request::SetApiCa { replaces, ca } => access::set_ca(replaces.as_deref(), ca, cluster)?,
        Request::SetUnlockKey(key) => {
            let value = crate::autolock::value(key.as_ref(), cluster)?;
            ValidatedWrite::put(cluster.id, Key::UnlockKey, value)
        }

        // The certificates of routes.
        Request::UpdateAcmeSettings(change) => tls::update_settings(change, earlier, cluster)?,
        Request::AddCertificate { name, certificate } => {
            tls::add(name, *certificate, cluster, now.wall)?
        }
        Request::RemoveCertificate(name) => tls::remove(&name, cluster, now.wall)?,
        Request::RenewCertificate(host) => tls::renew(host, cluster, now.wall)?,
        Request::ReportAcme(report) => acme_reports::validate(*report, cluster, now.wall)?,

        // Backups and alerts.
        Request::Repository(request) => repositories::validate(*request, cluster, now)?,
        Request::Alert(request) => alerts::validate(*request, cluster)?,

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
