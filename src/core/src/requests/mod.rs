//! Handling of operator requests.
//!
//! A request is fully validated before anything is written, and its records are written atomically.
//! The reply is sent once the leader has ordered the write and a majority of the voters has it on
//! disk. If that does not happen soon, the reply carries a "pending" warning.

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
use peer_model::object::ObjectKind;
use peer_model::record::{Key, Value};
use peer_model::time::Now;
use peer_model::trust::Role;
use services::ServiceValidator;
use write::ValidatedWrite;

/// Checks a request and returns the write that carries it out.
///
/// Changes no record. `cluster` is mutable only to allocate the timestamps of new revisions.
pub fn validate(
    request: Request,
    cluster: &mut ClusterState,
    outbox: &Outbox,
    now: Now,
) -> Result<ValidatedWrite, RequestError> {
    if cluster.members.is_removed(cluster.me()) {
        return Err(RequestError::NodeRemoved);
    }
    if cluster.is_worker(cluster.me()) && !matches!(request, Request::Leave | Request::Stop) {
        return Err(RequestError::WorkerNode);
    }
    // Reject the request before writing. Otherwise it would take effect when the disk recovers,
    // although the client received an error.
    if let Some(reason) = outbox
        .disk_error()
        .filter(|_| !matches!(request, Request::Recover | Request::Stop))
    {
        return Err(RequestError::DiskFailing {
            reason: reason.to_owned(),
        });
    }
    let mut write = match request {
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
        Request::CreateObject {
            kind,
            spec_json,
            data,
        } => {
            let object = objects::new(kind, spec_json, data, cluster, now)?;
            let warnings = if kind == ObjectKind::Network {
                networks::check(&object, cluster)?
            } else {
                Vec::new()
            };
            objects::write(object).warn(warnings)
        }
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
        } => {
            old.iter()
                .try_for_each(|id| objects::find(kind, *id, &cluster.store).map(drop))?;
            let object = objects::new(kind, spec_json, data, cluster, now)?;
            let (changes, warnings) =
                ServiceValidator::new(cluster).switch_to_object(&old, &object, now)?;
            objects::write(object).with(changes, warnings)
        }
        Request::RemoveObject { kind, id } => {
            let object = objects::find(kind, id, &cluster.store)?;
            let users = ServiceValidator::new(cluster).services_using(&object);
            if kind == ObjectKind::Network && users.is_empty() {
                networks::check_unused(&object, cluster)?;
            }
            objects::remove(object, users)?
        }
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
        Request::Leave => nodes::removal(cluster.me(), cluster)?,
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
        Request::UpdateVolumes { volumes, change } => {
            placement::update_volumes(volumes, change, cluster)?
        }
        Request::Rebalance { id, moves } => placement::rebalance(id, moves, cluster)?,
        Request::SetRebalancePolicy(policy) => placement::set_rebalance_policy(policy, cluster),
        Request::PushImage { name, version } => images::push(name, version, cluster),
        Request::RemoveImage(name) => images::remove(name, cluster)?,
        Request::AddClientCertificate { name, certificate } => {
            access::add_certificate(name, certificate, &cluster.store, now)?
        }
        Request::RevokeClient { name } => access::revoke(&name, &cluster.store, now)?,
        Request::SetApiCa { replaces, ca } => access::set_ca(replaces.as_deref(), ca, cluster)?,
        Request::SetUnlockKey(key) => {
            let value = crate::autolock::value(key.as_ref(), cluster)?;
            ValidatedWrite::new(
                cluster.id,
                Key::UnlockKey,
                vec![(Key::UnlockKey, Some(value))],
            )
        }
        Request::WriteUnknown { key, value } => {
            let key = Key::Unknown(Box::new(key));
            ValidatedWrite::new(
                key.kind(),
                key.clone(),
                vec![(key, value.map(Box::new).map(Value::Unknown))],
            )
        }
        Request::RecordContainerAccess { slot, .. } => {
            ValidatedWrite::new(slot, Key::Cluster, Vec::new())
        }
        Request::RecordBackup => ValidatedWrite::new(cluster.id, Key::Cluster, Vec::new()),
        Request::Recover => nodes::recover(cluster)?,
        Request::Stop => ValidatedWrite::action(
            cluster.me(),
            Key::NodeDescription(cluster.me()),
            Action::Stop,
        ),
    };
    write.check_size()?;
    versions::require_features(&mut write.changes, write.feature, cluster)?;
    if !write
        .changes
        .iter()
        .all(|(key, _)| cluster.store.can_propose(key))
    {
        return Err(RequestError::OutOfSequence);
    }
    Ok(write)
}
