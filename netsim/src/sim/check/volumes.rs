//! Checks of bound volumes. They compare the data on the simulated engines, not the bindings.
//!
//! - V1: a container starts only on the latest data of its volume, unless an operator has released
//!   the volume.
//! - V2: two containers of one slot never run on one volume at the same time.
//! - V3: no hold outlasts the operation that needs it.

use crate::sim::context::Context;
use crate::sim::exemptions::Exemption;
use crate::sim::node::Nodes;
use peer_core::Core;
use peer_model::ids::{NodeId, TaskId};
use std::collections::{BTreeMap, BTreeSet};

/// The history of the volumes' data.
#[derive(Debug, Default)]
pub struct VolumeChecker {
    /// The latest version of each volume's data, and the node that wrote it.
    latest: BTreeMap<String, (u64, NodeId)>,
    released: BTreeSet<String>,
}

impl VolumeChecker {
    /// Records that an operator has accepted the loss of a volume's data.
    pub fn record_release(&mut self, volume: &str) {
        self.released.insert(volume.to_owned());
    }

    /// Checks V1 and V2 after node `n` started a container of `task`, which then changes the data.
    pub fn check_started(&mut self, ctx: &mut Context, nodes: &mut Nodes, n: usize, task: TaskId) {
        let node = &mut nodes[n];
        let Some(volume) = node.engine.running(task).find_map(|c| c.volume()).map(str::to_owned) else { return };
        if let Some(other) = node.engine.users_of(&volume).map(|c| c.plan.task).find(|other| *other != task)
            && !(node.was_restored && ctx.is_exempt(Exemption::VolumeAfterRestore))
        {
            ctx.report_violation("V2", || format!("n{n} started {task:?} while {other:?} runs on volume {volume}"));
        }
        let found = node.engine.volumes.get(&volume).copied().unwrap_or(0);
        let (latest, writer) = self.latest.get(&volume).copied().unwrap_or((0, node.id));
        if found != latest && !self.released.contains(&volume) {
            if !(node.was_restored && ctx.is_exempt(Exemption::VolumeAfterRestore)) {
                ctx.report_violation("V1", || {
                    format!("n{n} started {task:?} on version {found} of volume {volume}, but version {latest} exists")
                });
            }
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
pub fn remaining_hold(core: &Core) -> Option<(&'static str, String)> {
    let held = core.inspect().store().volumes().find(|binding| binding.hold.is_some())?;
    Some(("V3", format!("volume {} is still held", held.name)))
}
