//! Migration of the automatic rollbacks of format version 1.
//!
//! The current leader writes a rollback into the service's record. A leader of version 1 does not.
//! It only changes the state of the failed update's rollout, whose `from` is then the revision to
//! run.
//!
//! Every node converts such a pair of records when it loads or receives them, and reads the result
//! in their place. The records keep their format until an operator changes the service, so agents
//! of both versions can follow and lead in any order.
//!
//! Such a rollback is *unchecked*. It may have restored a port or a route that another service has
//! taken, or a reference to a removed secret. The conversion keeps that state, because its tasks
//! already run.
//!
//! A rollout replaces the tasks of the revision `from` with those of `to`. A `Rejection` describes
//! the failed update. A `Restriction` records that a change has closed ports, or limited the access
//! to them.
//!
//! Invariant: the result has the same ports and `Restriction` that an agent of version 1 derives.

use crate::state::cluster::{ClusterState, SpecCache};
use peer_model::ids::ServiceId;
use peer_model::record::{Key, RevisionId, Value};
use peer_model::services::rollout::Rollout;
use peer_model::services::{Rejection, Restriction, Service};
use peer_store::{MigratedService, Store};

/// Updates the conversion that depends on the record of `key`. Returns its service if the result
/// has changed.
pub fn refresh(key: &Key, cluster: &mut ClusterState) -> Option<ServiceId> {
    let (Key::Service(id) | Key::Rollout(id) | Key::Progress(id) | Key::Revision(id, _)) = *key
    else {
        return None;
    };

    let migrated = convert(id, &cluster.store, &cluster.specs);
    let has_changed = cluster.store.set_migrated_service(id, migrated);
    has_changed.then_some(id)
}

/// Undoes the conversion for a rollout that the leader is about to store, so that the record keeps
/// the format of version 1.
pub fn stored_form(mut rollout: Rollout, store: &Store) -> Rollout {
    if let Some(migrated) = store.migrated_service(rollout.service) {
        rollout.to = migrated.service.requested();
    }
    rollout
}

/// Returns the records after the service's rollback, if only its rollout shows one.
fn convert(id: ServiceId, store: &Store, specs: &SpecCache) -> Option<MigratedService> {
    let Some(Value::Service(stored)) = store.get(&Key::Service(id)) else {
        return None;
    };
    let Some(Value::Rollout(rollout)) = store.get(&Key::Rollout(id)) else {
        return None;
    };
    let restored = restored_revision(stored, rollout)?;
    // The conversion waits until the record of the restored revision has arrived.
    store.revision(id, restored)?;

    let closed = specs
        .exposure(stored, stored.current)
        .restricted_ports(&specs.exposure(stored, restored));
    let restriction = Restriction::after(stored.restriction.as_ref(), closed, stored.updated);

    // A completed rollback has replaced the rollout's message.
    let cause = store
        .progress(id)
        .filter(|progress| progress.revision == stored.current)
        .and_then(|progress| progress.rollback_cause.clone());
    let canary = rollout.canary.as_ref();
    let rejection = Rejection {
        revision: stored.current,
        message: rollout.message.clone(),
        cause: cause.unwrap_or_else(|| rollout.message.clone()),
        pre_start: stored.pre_start,
        // The canary's outcome counts only if the rollback has rejected that release.
        canary_outcome: rollout
            .rejection_reason()
            .and(canary)
            .and_then(|canary| canary.outcome),
        reason: rollout.reason.clone(),
    };

    let service = Service {
        current: restored,
        before_last_write: None,
        rolled_back: true,
        ports: specs.ports_of(stored, restored).into_owned(),
        restriction: restriction.or_else(|| stored.restriction.clone()),
        pre_start: None,
        blocked_revisions: store.blocked_revisions(stored),
        rejection: Some(rejection),
        ..stored.clone()
    };
    let rollout = Rollout {
        to: restored,
        ..rollout.clone()
    };
    Some(MigratedService { service, rollout })
}

/// Returns the revision to which `rollout` rolls the service back. Returns `None` if it is no
/// rollback, or if the service's record already shows it.
fn restored_revision(service: &Service, rollout: &Rollout) -> Option<RevisionId> {
    if rollout.to != service.current || !rollout.state.is_rollback() {
        return None;
    }

    // A manual rollback has written the service, but does not undo the rejection of a release.
    if service.rolled_back && rollout.rejection_reason().is_none() {
        return None;
    }

    rollout.from.filter(|from| *from != service.current)
}
