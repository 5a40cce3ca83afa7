//! Durability checks (S5).
//!
//! An agent must restart from the state after some prefix of its writes, and that prefix must
//! include every acknowledged write. A node must not acknowledge records that are not on its disk.

use super::World;
use crate::sim::disk::{DiskImage, Writes};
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

    /// Resets the model to `image`, from which the agent restarts. Returns whether `image` equals
    /// the acknowledged state plus a prefix of the other issued batches.
    fn check_restart(&mut self, image: &DiskImage) -> bool {
        let mut prefix = std::mem::take(&mut self.acknowledged);
        let mut is_valid = prefix == *image;
        for (_, writes) in self.issued.drain(..) {
            if !is_valid {
                prefix.apply(&writes);
                is_valid = prefix == *image;
            }
        }
        self.acknowledged.clone_from(image);
        is_valid
    }

    /// Resets the model to `image` without checking it, after a fault has replaced the disk's
    /// contents.
    pub fn reset(&mut self, image: &DiskImage) {
        self.issued.clear();
        self.acknowledged.clone_from(image);
    }
}

impl World {
    pub(in crate::sim) fn check_boot_image(&mut self, n: usize) {
        if self.metrics.is_some() {
            return;
        }
        let is_valid = self.check.disks[n].check_restart(self.nodes[n].disk.image());
        if !is_valid {
            self.report_violation("S5", || {
                format!(
                    "n{n} restarted from a disk state that is not its acknowledged writes plus a prefix of the rest"
                )
            });
        }
    }

    pub(in crate::sim) fn check_acknowledgement(&mut self, n: usize, bytes: &[u8]) {
        let Some(acknowledged) = peer_core::inspect::acknowledged_in(bytes) else { return };
        let image = self.nodes[n].disk.image();
        // A log with no remaining records is no longer on the disk.
        let on_disk = |log| image.log(log);
        let not_durable = acknowledged.iter().find(|(log, number)| on_disk(**log).is_some_and(|disk| disk < **number));
        if let Some((log, number)) = not_durable {
            let text = format!("n{n} acknowledged entry {number} of {log:?}, but its disk has {:?}", on_disk(*log));
            self.report_violation("S5", || text);
        }
    }
}
