//! The binary search for the path MTU to one peer.
//!
//! A *padded* probe has the size that is being tested. A small [control probe](super) follows it.
//! If only the control probe is answered, the path works but the size is probably too large.

use super::Probe;

/// The number of lost probes that show that the current MTU is too large.
const LOSSES_TO_REDUCE: u32 = 12;
/// The same for any other size. A wrong result makes the MTU a little too small for a while.
const LOSSES_TO_SKIP: u32 = 3;

/// A binary search for the path MTU, which is in `low..=high`.
#[derive(Debug)]
pub(super) struct Search {
    pub(super) low: u16,
    pub(super) high: u16,
    /// The size that is being tested.
    pub(super) size: u16,
    /// If true, the next probe of `size` is followed by a control probe.
    pub(super) needs_control: bool,
    /// The number of probes of `size` that were lost although their control probe was answered.
    pub(super) losses: u32,
}

impl Search {
    /// Records a reply, and returns the MTU if the search has finished. `current` is the MTU in
    /// use.
    pub(super) fn receive(&mut self, probe: Probe, current: u16) -> Option<u16> {
        match probe {
            Probe::Padded(size) if size == self.size => self.low = size,
            Probe::Control(size) if size == self.size => {
                // The padded probe was sent first, so its reply would have arrived by now.
                self.losses += 1;
                let required_losses = if size == current {
                    LOSSES_TO_REDUCE
                } else {
                    LOSSES_TO_SKIP
                };
                if self.losses < required_losses {
                    return None;
                }
                self.high = size - 1;
            }
            _ => return None,
        }

        if self.low >= self.high {
            return Some(self.low);
        }

        // If the current MTU works, the next larger size shows whether it has increased.
        self.size = if self.low == current {
            current + 1
        } else {
            (self.low + self.high).div_ceil(2)
        };

        // A size after the first is likely to fail, so its first probe has a control probe too.
        self.needs_control = true;
        self.losses = 0;
        None
    }
}
