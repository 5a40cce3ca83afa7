//! Values that the tests of several modules share.

use peer_model::ids::{NodeId, ServiceId, TaskId};
use peer_model::networks::Addresses;
use peer_model::record::{Hlc, RevisionId};
use peer_model::tasks::{DesiredState, Slot, Task};
use peer_model::time::WallTime;

pub fn node_id(number: u128) -> NodeId {
    NodeId::from_u128(number)
}

/// Returns an unassigned task that should run. A higher number makes a newer task.
pub fn task(number: u128) -> Task {
    let created = WallTime(number as u64);
    Task {
        id: TaskId::from_u128(number),
        service: ServiceId::from_u128(1),
        slot: Slot::Replica(number as u32),
        node: None,
        revision: RevisionId {
            hlc: Hlc(0),
            author: node_id(1),
        },
        desired: DesiredState::Running,
        created,
        updated: created,
        replaces: None,
        in_rollout: false,
        is_provisional: false,
        is_canary: false,
        is_evicted: false,
        run: None,
        message: String::new(),
        addresses: Addresses::new(),
        reason: Default::default(),
    }
}
