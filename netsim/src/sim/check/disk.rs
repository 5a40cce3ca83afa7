//! Durability checks (S5).
//!
//! An agent must restart from the state after some prefix of its writes, and that prefix must
//! include every acknowledged write. A node must not acknowledge records that are not on its disk.

use crate::sim::context::Context;
use crate::sim::disk::{DiskImage, Writes};
use crate::sim::node::Nodes;
use peer_core::inspect::PersistedState;
use peer_core::io::PersistId;
use std::collections::VecDeque;

/// A reference model of one node's disk, built only from the issued and the acknowledged writes.
#[derive(Debug, Default)]
pub struct DiskModel {
    acknowledged: DiskImage,
    issued: VecDeque<(PersistId, Writes)>,
}

impl DiskModel {
    /// Records that the core issued a batch of writes.
    pub fn issue(&mut self, id: PersistId, writes: &Writes) {
        self.issued.push_back((id, writes.clone()));
    }

    /// Marks this batch and all earlier batches as durable.
    pub fn acknowledge(&mut self, id: PersistId) {
        while let Some((_, writes)) = self.issued.pop_front_if(|(first, _)| *first <= id) {
            self.acknowledged.apply(&writes);
        }
    }

    /// Discards a batch that failed.
    pub fn discard(&mut self, id: PersistId) {
        self.issued.retain(|(other, _)| *other != id);
    }

    /// Resets the model to `image`, from which the agent restarts. Checks that `image` equals the
    /// acknowledged state plus a prefix of the other issued batches.
    pub fn check_restart(&mut self, ctx: &mut Context, n: usize, image: &DiskImage) {
        let mut prefix = std::mem::take(&mut self.acknowledged);
        let mut is_valid = prefix == *image;
        for (_, writes) in self.issued.drain(..) {
            if !is_valid {
                prefix.apply(&writes);
                is_valid = prefix == *image;
            }
        }

        self.acknowledged.clone_from(image);
        if !is_valid {
            ctx.report_violation("S5", || {
                format!(
                    "n{n} restarted from a disk state that is not its acknowledged writes \
                     plus a prefix of the rest"
                )
            });
        }
    }

    /// Resets the model to `image` without checking it, after a fault has replaced the disk's
    /// contents.
    pub fn reset(&mut self, image: &DiskImage) {
        self.issued.clear();
        self.acknowledged.clone_from(image);
    }
}

/// Checks that a message from node `n` acknowledges only records that are on its disk.
pub fn check_acknowledgement(ctx: &mut Context, nodes: &Nodes, n: usize, bytes: &[u8]) {
    let Some(acknowledged) = peer_core::inspect::acknowledged_in(bytes) else {
        return;
    };

    let image = nodes[n].disk.image();
    // A log with no remaining records is no longer on the disk.
    let on_disk = |log| image.log(log);
    let not_durable = acknowledged
        .iter()
        .find(|(log, number)| on_disk(**log).is_some_and(|disk| disk < **number));

    if let Some((log, number)) = not_durable {
        let text = format!(
            "n{n} acknowledged entry {number} of {log:?}, but its disk has {:?}",
            on_disk(*log)
        );
        ctx.report_violation("S5", || text);
    }
}
