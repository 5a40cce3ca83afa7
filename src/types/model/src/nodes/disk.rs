//! Free space on the engine's file system, and the thresholds of image cleanup and disk pressure.
//!
//! A node is under *disk pressure* while that file system is nearly full. It keeps its tasks, but
//! gets no new ones.
//!
//! Each threshold is a fraction of the file system with an upper limit. The fraction suits a small
//! disk. The limit keeps a large disk in use while it has room for several images.

use crate::units::format_size;
use serde::{Deserialize, Serialize};

const GIB: u64 = 1 << 30;

/// One measurement of the file system that holds the engine's images and containers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiskSpace {
    /// The free space, without the blocks that are reserved for root.
    pub available_bytes: u64,
    /// The size of the file system.
    pub total_bytes: u64,
}

impl DiskSpace {
    /// Accounts for the file system's inodes, without which free space is useless. If the free
    /// share of the inodes is as small as that of a full disk, it limits the available space.
    /// `total_inodes` is 0 if the file system has no such limit.
    pub fn limited_by_inodes(self, free_inodes: u64, total_inodes: u64) -> Self {
        if total_inodes == 0 {
            return self;
        }

        let share =
            u128::from(self.total_bytes) * u128::from(free_inodes) / u128::from(total_inodes);
        let limit = u64::try_from(share).unwrap_or(u64::MAX);
        if limit >= self.required_bytes() {
            return self;
        }

        Self {
            available_bytes: self.available_bytes.min(limit),
            ..self
        }
    }

    /// Returns whether unused images should be removed: less than 20% and less than 10 GiB are
    /// free.
    pub fn needs_cleanup(self) -> bool {
        self.available_bytes < (self.total_bytes / 5).min(10 * GIB)
    }

    /// Returns whether the node is under disk pressure. Pressure starts when less than 10% and less
    /// than 1 GiB are free. It ends at [`Self::required_bytes`], so that it does not flap.
    /// `was_under_pressure` is the result for the previous measurement.
    pub fn is_under_pressure(self, was_under_pressure: bool) -> bool {
        let threshold = if was_under_pressure {
            self.required_bytes()
        } else {
            self.pressure_threshold()
        };

        self.available_bytes < threshold
    }

    /// Returns the free space at which disk pressure ends.
    pub fn required_bytes(self) -> u64 {
        self.pressure_threshold() * 3 / 2
    }

    /// Returns how much can be written before disk pressure starts.
    pub fn usable_bytes(self) -> u64 {
        self.available_bytes
            .saturating_sub(self.pressure_threshold())
    }

    /// Describes the effect and the end of disk pressure, as a clause whose subject is the node.
    pub fn describe_pressure(self) -> String {
        let required = format_size(self.required_bytes());
        format!(
            "short of disk space: it gets no new tasks until its engine's file system has \
             {required} free"
        )
    }

    /// Returns the free space below which disk pressure starts.
    fn pressure_threshold(self) -> u64 {
        (self.total_bytes / 10).min(GIB)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scarce_inodes_cause_pressure_on_empty_disk() {
        let space = DiskSpace {
            available_bytes: 90 * GIB,
            total_bytes: 100 * GIB,
        };

        assert!(space.limited_by_inodes(5, 1_000).is_under_pressure(false));
        assert_eq!(space.limited_by_inodes(100, 1_000), space);
        assert_eq!(space.limited_by_inodes(0, 0), space);
    }

    #[test]
    fn thresholds_use_a_fraction_on_small_disks_and_a_limit_on_large_ones() {
        // The sizes are in MiB. The results are: cleanup, pressure starts, pressure continues.
        for (total, available, expected) in [
            (250_000, 11_000, (false, false, false)),
            (250_000, 3_000, (true, false, false)),
            (250_000, 1_200, (true, false, true)),
            (250_000, 1_000, (true, true, true)),
            (100, 21, (false, false, false)),
            (100, 16, (true, false, false)),
            (100, 12, (true, false, true)),
            (100, 9, (true, true, true)),
            (0, 0, (false, false, false)),
        ] {
            let space = DiskSpace {
                available_bytes: available << 20,
                total_bytes: total << 20,
            };
            let actual = (
                space.needs_cleanup(),
                space.is_under_pressure(false),
                space.is_under_pressure(true),
            );
            assert_eq!(actual, expected, "{available} of {total} MiB");
        }
    }
}
