//! Durability checks (S5).
//!
//! An agent must restart from the state after some prefix of its writes, and that prefix must
//! include every acknowledged write. A node must not acknowledge records that are not on its disk.

use super::World;
use crate::sim::disk::{Image, Writes};
use peer_core::Core;
use peer_core::io::PersistId;
use peer_core::inspect::OnDisk;
use std::collections::VecDeque;

/// A reference model of one node's disk, built only from the issued and the acknowledged writes.
#[derive(Debug, Default)]
pub struct Ledger {
    acknowledged: Image,
    issued: VecDeque<(PersistId, Writes)>,
}

impl Ledger {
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
    pub fn refuse(&mut self, id: PersistId) {
        self.issued.retain(|(other, _)| *other != id);
    }

    /// Resets the model to `image`, from which the agent restarts. Returns whether `image` equals
    /// the acknowledged state plus a prefix of the other issued batches.
    fn begin(&mut self, image: &Image) -> bool {
        let mut prefix = std::mem::take(&mut self.acknowledged);
        let mut fits = prefix == *image;
        for (_, writes) in self.issued.drain(..) {
            if !fits {
                prefix.apply(&writes);
                fits = prefix == *image;
            }
        }
        self.acknowledged.clone_from(image);
        fits
    }

    /// Resets the model to `image` without checking it, after a fault has replaced the disk's
    /// contents.
    pub fn put_back(&mut self, image: &Image) {
        self.issued.clear();
        self.acknowledged.clone_from(image);
    }
}

impl World {
    pub(in crate::sim) fn check_boot(&mut self, n: usize) {
        if self.gauge.is_some() {
            return;
        }
        let fits = self.check.disks[n].begin(self.nodes[n].disk.image());
        if !fits {
            self.violate("S5", || {
                format!(
                    "n{n} restarted from a disk state that is not its acknowledged writes plus a prefix of the rest"
                )
            });
        }
    }

    pub(in crate::sim) fn check_acknowledged(&mut self, n: usize, bytes: &[u8]) {
        let Some(held) = Core::acknowledged_in(bytes) else { return };
        let image = self.nodes[n].disk.image();
        // A log with no remaining records is no longer on the disk.
        let on_disk = |log| image.log(log);
        let wrong = held.iter().find(|(log, number)| on_disk(**log).is_some_and(|disk| disk < **number));
        if let Some((log, number)) = wrong {
            let text = format!("n{n} acknowledged entry {number} of {log:?}, but its disk has {:?}", on_disk(*log));
            self.violate("S5", || text);
        }
    }
}
