//! Validation of the requests for a *rebalancing*, which moves tasks to even out a service over the
//! nodes.

use crate::machinery::command::definition::Definition;
use crate::machinery::command::pins::PinTarget;
use crate::machinery::write::ValidatedWrite;
use crate::state::cluster::ClusterState;
use crate::state::io::{RequestError, ResourceKind};
use peer_model::ids::ServiceId;
use peer_model::record::{Key, Value};
use peer_model::services::rebalance::{Moves, Rebalance, RebalancePolicy};

/// Defines the start of a rebalancing.
pub fn define_rebalance(id: ServiceId, moves: &Moves) -> Definition<'_> {
    Definition::new("service.rebalance", move |context| {
        rebalance(id, moves.clone(), context.cluster)
    })
    .pinned_to([PinTarget::Placement(id)])
    .batchable()
}

/// Validates the start of a rebalancing.
fn rebalance(
    id: ServiceId,
    moves: Moves,
    cluster: &ClusterState,
) -> Result<ValidatedWrite, RequestError> {
    if cluster.store.service(id).is_none() {
        return Err(RequestError::not_found(ResourceKind::Service, id));
    }

    let value = Value::Rebalance(Rebalance {
        service: id,
        moves,
        is_automatic: false,
    });
    Ok(ValidatedWrite::put(id, Key::Rebalance(id), value))
}

/// Defines a change of the rebalancing policy.
pub fn define_set_rebalance_policy(policy: RebalancePolicy) -> Definition<'static> {
    Definition::new("cluster.update", move |context| {
        let value = Value::RebalancePolicy(policy);
        Ok(ValidatedWrite::put(
            context.cluster.id,
            Key::RebalancePolicy,
            value,
        ))
    })
    .batchable()
}
