//! The simulated free space of an engine's file system, and the checks of disk pressure.
//!
//! - P9: no node assigns a task to a node whose disk pressure record it has. The exception is a
//!   task that resumes after a copy of its volume.
//! - P10: after the space was freed, the leader has no such record of a running node.

use super::clock::SECOND;
use super::context::Context;
use super::event::SimEvent;
use super::node::{Node, Nodes};
use crate::invariants::Violation;
use peer_core::Core;
use peer_core::io::Event;
use peer_model::ids::NodeId;
use peer_model::nodes::disk::DiskSpace;
use peer_model::record::Key;

const MIB: u64 = 1 << 20;

/// Sends a measurement to the node's agent. Must be called once per second.
///
/// A node that has never been short of space sends none, like one whose disk cannot be measured.
pub fn measure(ctx: &mut Context, node: &Node) {
    let Some(short_until) = node.short_of_space_until else {
        return;
    };
    if node.core.is_none() {
        return;
    }

    // During the fault, the free space moves back and forth across the threshold of 1 GiB.
    let available_mib = if ctx.now < short_until {
        900 + ctx.now / SECOND % 3 * 100
    } else {
        50_000
    };
    let space = DiskSpace {
        available_bytes: available_mib * MIB,
        total_bytes: 100_000 * MIB,
    };

    let event = Box::new(Event::DiskSpace(Some(space)));
    ctx.schedule_in(
        0,
        SimEvent::Report {
            node: node.index,
            generation: node.generation,
            event,
        },
    );
}

/// Returns whether `core` has the record that `node` is short of disk space.
pub fn has_pressure_record(core: &Core, node: NodeId) -> bool {
    core.inspect()
        .store()
        .get(&Key::DiskPressure(node))
        .is_some()
}

/// Describes a running node that the leader still treats as short of disk space (P10).
pub fn remaining_pressure(nodes: &Nodes, leader: &Core) -> Option<Violation> {
    let (n, _) = nodes
        .running_cores()
        .find(|(n, _)| has_pressure_record(leader, nodes[*n].id))?;
    let message = format!("n{n} is still reported as short of disk space");
    Some(Violation::new("P10", message))
}
