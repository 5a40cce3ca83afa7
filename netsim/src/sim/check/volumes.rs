//! Checks of bound volumes. V1 and V2 compare the data on the simulated engines.
//!
//! - V1: a container starts only on the latest data of its volume, unless an operator has released
//!   the volume.
//! - V2: two containers of one slot never run on one volume at the same time.
//! - V3: no hold outlasts the operation that needs it.
//! - V4: the leader lets a task run only once its volumes' bindings are committed.

use crate::invariants::Violation;
use crate::sim::context::Context;
use crate::sim::node::Nodes;
use peer_core::Core;
use peer_model::ids::{NodeId, TaskId};
use peer_model::tasks::Task;
use std::collections::{BTreeMap, BTreeSet};

/// The history of the volumes' data.
#[derive(Debug, Default)]
pub struct VolumeChecker {
    /// The latest version of each volume's data, and the node that wrote it.
    latest: BTreeMap<String, (u64, NodeId)>,
    /// The volumes whose data an operator has given up.
    released: BTreeSet<String>,
}

impl VolumeChecker {
    /// Records that an operator has accepted the loss of a volume's data.
    pub fn record_release(&mut self, volume: &str) {
        self.released.insert(volume.to_owned());
    }

    /// Checks V1 and V2 after node `n` started a container of `task`, which then changes the data.
    pub fn check_started(&mut self, ctx: &mut Context, nodes: &mut Nodes, n: usize, task: TaskId) {
        let Some(volume) = nodes[n]
            .engine
            .running(task)
            .find_map(|container| container.volume())
        else {
            return;
        };

        // A standby volume has its own checker.
        let node = &mut nodes[n];
        if node.standby.is_simulated(&volume) {
            return;
        }

        let other_user = node
            .engine
            .users_of(&volume)
            .map(|container| container.plan.task)
            .find(|other| *other != task);
        if let Some(other) = other_user {
            ctx.report_violation("V2", || {
                format!("n{n} started {task:?} while {other:?} runs on volume {volume}")
            });
        }

        let found = node.engine.volumes.get(&volume).copied().unwrap_or(0);
        let (latest, writer) = self.latest.get(&volume).copied().unwrap_or((0, node.id));
        if found != latest && !self.released.contains(&volume) {
            ctx.report_violation("V1", || {
                format!(
                    "n{n} started {task:?} on version {found} of volume {volume}, but version \
                     {latest} exists"
                )
            });
            return;
        }

        if found == latest && writer != node.id {
            ctx.coverage.hit("a task started on moved data");
        }
        node.engine.volumes.insert(volume.clone(), latest + 1);
        self.latest.insert(volume, (latest + 1, node.id));
    }
}

/// Describes a volume that is still held (V3).
pub fn remaining_hold(core: &Core) -> Option<Violation> {
    let held = core
        .inspect()
        .store()
        .volumes()
        .find(|binding| binding.hold.is_some())?;
    let message = format!("volume {} is still held", held.name);
    Some(Violation::new("V3", message))
}

/// Describes a volume without a binding, to which a task writes that the leader has just let run
/// (V4). A stored binding is a committed one.
pub fn missing_binding(core: &Core, task: &Task) -> Option<Violation> {
    let store = core.inspect().store();
    let service = store.service(task.service)?;

    // The claims of a task of another revision also depend on the service's current spec.
    let is_rolled_back = store
        .rollout(service.id)
        .is_some_and(|rollout| rollout.state.is_rollback());
    if task.revision != service.current || is_rolled_back {
        return None;
    }

    let spec = core.inspect().parsed_spec(task.revision)?;
    let claims = spec.volume_claims(spec, service.public_id(), task.slot);
    let unbound = claims
        .iter()
        .find(|claim| claim.binds() && store.volume(&claim.name).is_none())?;

    let message = format!(
        "{:?} may run, but volume {} has no binding",
        task.id, unbound.name
    );
    Some(Violation::new("V4", message))
}
