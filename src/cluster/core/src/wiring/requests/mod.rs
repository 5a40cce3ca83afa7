//! Handling of operator requests.
//!
//! The node that accepts a request keeps it in [`OpenRequests`] and forwards it to the leader. The
//! leader calls [`validate`], which turns it into a write, and commits that write as one entry of
//! the command log.
//!
//! [`dispatch`] maps each command to its [`Definition`], which the command's feature provides. The
//! other modules here read the definition instead of matching on the request.
//!
//! # Invariants
//!
//! - A request takes effect entirely or not at all, and at most once.
//! - Success means that a majority of the voters has the change on disk. Every error other than
//!   "outcome unknown" means that it never takes effect.

mod batch;
mod dispatch;
pub mod open;
mod start;

pub use open::OpenRequests;

use crate::machinery::command::Command;
use crate::machinery::command::audit::AuditDraft;
use crate::machinery::command::definition::{Context, Definition, Sender};
use crate::machinery::command::versions;
use crate::machinery::permissions::{self, Territory};
use crate::machinery::write::ValidatedWrite;
use crate::state::cluster::{Changes, ClusterState};
use crate::state::io::{Request, RequestError};
use dispatch::route;
use peer_model::ids::NodeId;
use peer_model::record::Key;
use peer_model::time::Now;

/// Checks a command that the node `origin` has accepted, and returns the write that carries it out,
/// with its audit entry. Only the leader calls this. It changes no record.
pub fn validate(
    command: &Command,
    origin: NodeId,
    cluster: &mut ClusterState,
    now: Now,
) -> Result<ValidatedWrite, RequestError> {
    let route = route(&command.request);

    // The origin comes first, so that a refusal reveals nothing to a worker.
    check_origin(route.sender(), origin, cluster)?;
    let client = command.client.as_ref();
    let grant = client.map(|client| permissions::grant_of(client, &cluster.store, now.wall));
    let grant = grant.transpose()?;

    // The accepting node carries out all other requests by itself.
    let definition = route.into_command().ok_or(RequestError::UnknownRequest)?;
    let territory = grant.map(|grant| Territory::new(grant, cluster));
    if let Some(territory) = &territory {
        definition.rule.check(territory, cluster)?;
    }
    for pin in &command.pins {
        pin.check(&cluster.store)?;
    }

    let context = Context {
        cluster,
        earlier: &Changes::new(),
        origin,
        actor: command.actor.as_ref(),
        grant: territory.as_ref().map(Territory::grant),
        now,
    };
    to_write(definition, territory.as_ref(), context)
}

/// Returns true if the stored reply to a request must be sealed.
pub fn is_confidential(request: &Request) -> bool {
    let definition = route(request).into_command();
    definition.is_some_and(|definition| definition.is_confidential)
}

/// Returns true if the request is a command that a worker may send.
pub fn is_worker_command(request: &Request) -> bool {
    let definition = route(request).into_command();
    definition.is_some_and(|definition| definition.sender == Sender::AnyMember)
}

/// Runs the validation of a command or of a part of a batch, and then the checks that all writes
/// share. Adds the audit entry. `territory` is that of the client, unless it is an administrator.
fn to_write(
    definition: Definition<'_>,
    territory: Option<&Territory>,
    mut context: Context<'_>,
) -> Result<ValidatedWrite, RequestError> {
    let audit = AuditDraft::of_command(&definition, &context);

    let validated = (definition.validate)(&mut context);
    let mut write =
        permissions::check_write(validated, territory, context.cluster, context.now.wall)?;
    write.check_size()?;
    if !definition.skips_feature_gate {
        versions::require_features(&mut write.changes, context.cluster)?;
    }

    if let Some(audit) = audit {
        audit.attach(&mut write, context.origin, context.cluster, context.now);
    }
    Ok(write)
}

/// Checks that the node `origin` may send a request that is open to `sender`.
fn check_origin(
    sender: Sender,
    origin: NodeId,
    cluster: &ClusterState,
) -> Result<(), RequestError> {
    if cluster.members.is_removed(origin) {
        return Err(RequestError::NodeRemoved);
    }

    if sender == Sender::AnyMember {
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
