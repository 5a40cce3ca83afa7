//! Handling of operator requests.
//!
//! [`validate`] turns a request into a write, and [`PendingWrites`] sends the reply once the
//! outcome of that write is known.
//!
//! A write is applied to the local store at once, as a *proposal*. The leader *orders* the
//! proposals for one key: it confirms one of those that are based on the same version, and the
//! others lose.
//!
//! # Invariants
//!
//! - A request is fully validated before anything is written, and its records are written
//!   atomically. A request that fails validation has no effect.
//! - A write is acknowledged only when the leader has ordered it and a majority of the voters has
//!   it on disk. If that does not happen soon, the reply carries a "pending" warning.

mod access;
pub mod admission;
pub mod audit;
pub mod canary;
mod describe;
pub mod images;
mod networks;
mod nodes;
mod objects;
mod pending;
mod placement;
mod ports;
mod proposal;
mod quorum_probe;
mod services;
mod versions;
mod write;

pub use describe::Description;
#[cfg(test)]
pub use nodes::check_voter_removal;
pub use pending::PendingWrites;
pub use write::Action;

use crate::cluster::ClusterState;
use crate::io::{Request, RequestError};
use crate::outbox::Outbox;
use peer_model::record::{Key, Value};
use peer_model::time::Now;
use peer_model::trust::Role;
use services::ServiceValidator;
use write::ValidatedWrite;

/// Checks a request and returns the write that carries it out.
///
/// Changes no record. `cluster` is mutable only to allocate the timestamps of new revisions, and to
/// draw random numbers for encryption.
pub fn validate(
    request: Request,
    cluster: &mut ClusterState,
    outbox: &Outbox,
    now: Now,
) -> Result<ValidatedWrite, RequestError> {
    check_node_accepts(&request, cluster, outbox)?;

    let mut write = to_write(request, cluster, now)?;
    write.check_size()?;
    versions::require_features(&mut write.changes, cluster)?;

    // Only a limited number of unconfirmed proposals can follow each other on one key.
    let store = &cluster.store;
    if !write.changes.iter().all(|(key, _)| store.can_propose(key)) {
        return Err(RequestError::OutOfSequence);
    }

    Ok(write)
}

/// Checks that this node can accept the request in its current state.
fn check_node_accepts(
    request: &Request,
    cluster: &ClusterState,
    outbox: &Outbox,
) -> Result<(), RequestError> {
    if cluster.members.is_removed(cluster.me()) {
        return Err(RequestError::NodeRemoved);
    }
    if cluster.is_worker(cluster.me()) && !matches!(request, Request::Leave | Request::Stop) {
        return Err(RequestError::WorkerNode);
    }

    // Reject the request before writing. Otherwise it would take effect when the disk recovers,
    // although the client received an error.
    let needs_disk = !matches!(request, Request::Recover | Request::Stop);
    if needs_disk && let Some(reason) = outbox.disk_error() {
        return Err(RequestError::DiskFailing {
            reason: reason.to_owned(),
        });
    }

    Ok(())
}

/// Passes a request to the function that validates its kind.
fn to_write(
    request: Request,
    cluster: &mut ClusterState,
    now: Now,
) -> Result<ValidatedWrite, RequestError> {
    let write = match request {
        // Services.
        Request::CreateService { spec_json, auth } => {
            ServiceValidator::new(cluster).create(spec_json, auth, now)?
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
        Request::RemoveService { id } => ServiceValidator::new(cluster).remove(id)?,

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
        Request::RemoveObject { kind, id } => objects::remove(kind, id, cluster)?,

        // Nodes.
        Request::UpdateNode {
            id,
            version,
            availability,
            labels,
            name,
            role,
        } => nodes::update(id, version, availability, labels, cluster)?
            .with(nodes::rename(id, name, cluster), Vec::new())
            .with(nodes::change_role(id, role, cluster)?, Vec::new()),
        Request::RemoveNode { id, force } => nodes::remove(id, force, cluster)?,
        Request::Leave => nodes::validate_removal(cluster.me(), cluster)?,

        // Join tokens.
        Request::CreateToken {
            secret,
            role,
            lifetime,
            max_uses,
        } => admission::create_token(secret, role, lifetime, max_uses, cluster, now)?,
        Request::RevokeToken { id } => admission::revoke_token(id, cluster)?,
        Request::RotateTokens => {
            admission::rotate_tokens(&[Role::Full, Role::Worker].into(), cluster)?
        }
        Request::UseToken { token, node } => admission::use_token(&token, node, cluster, now)?,
        Request::Admit(candidate) => admission::admit(*candidate, cluster, now)?,

        // The cluster's keys and settings.
        Request::RotateNodeKeys => admission::rotate_node_keys(cluster)?,
        Request::RotateClusterKey => nodes::rotate_cluster_key(cluster),
        Request::RotateMetricsToken => nodes::rotate_metrics_token(cluster)?,
        Request::UpdateSwarm {
            version,
            settings,
            task_history,
            rotate_tokens,
        } => nodes::update_swarm(version, settings, task_history, rotate_tokens, cluster)?,
        Request::CreateIngress { spec_json } => networks::create_ingress(spec_json, cluster, now)?,
        Request::RemoveIngress => networks::remove_ingress(cluster)?,
        Request::SetNetworkSettings(settings) => networks::set_settings(settings, cluster)?,

        // Placement and images.
        Request::UpdateVolumes { volumes, change } => {
            placement::update_volumes(volumes, change, cluster)?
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

        // A record of a later release, for tests.
        Request::WriteUnknown { key, value } => {
            let key = Key::Unknown(Box::new(key));
            let value = value.map(|value| Value::Unknown(Box::new(value)));
            ValidatedWrite::new(key.kind(), key.clone(), vec![(key, value)])
        }

        // Requests that write only their entry in the audit log.
        Request::RecordContainerAccess { slot, .. } => {
            ValidatedWrite::new(slot, Key::Cluster, Vec::new())
        }
        Request::RecordBackup => ValidatedWrite::new(cluster.id, Key::Cluster, Vec::new()),

        // Operations on this node.
        Request::Recover => nodes::recover(cluster)?,
        Request::Stop => ValidatedWrite::action(
            cluster.me(),
            Key::NodeDescription(cluster.me()),
            Action::Stop,
        ),
    };
    Ok(write)
}
