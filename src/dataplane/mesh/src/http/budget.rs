//! Memory budget of the ports that proxy HTTP requests.
//!
//! A port may hold as much as the node has left. One port therefore gets at most half of the node's
//! budget, a second one half of the rest, and so on. This is the dynamic threshold of Choudhury and
//! Hahne, which network switches use for their shared buffers.
//!
//! The budget only counts. [`super::usage`] estimates the amounts and acts on the [`Pressure`].

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

/// The memory that all HTTP-aware ports of a node may hold.
const NODE_BYTES: usize = 256 * 1024 * 1024;
/// The memory at which a port starts to shed load.
const PORT_HIGH_BYTES: usize = 64 * 1024 * 1024;
/// A port is nearly full when its memory could grow by less than one part in this many.
const HEADROOM_DIVISOR: usize = 16;

/// How much of its share of the budget a port uses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Pressure {
    /// The port has room.
    Low,
    /// The port resets slow clients early, and limits the requests of each connection further.
    High,
    /// The port also refuses all new requests.
    Full,
}

impl Pressure {
    /// Returns true if the port needs the memory of a transfer that has been slow for `duration`.
    pub fn is_too_slow(self, duration: Duration) -> bool {
        match self {
            Self::Low => false,
            Self::High => duration >= Duration::from_secs(5),
            Self::Full => duration >= Duration::from_secs(1),
        }
    }
}

/// The memory that all ports hold.
#[derive(Default)]
pub struct NodeBudget {
    held_bytes: AtomicUsize,
}

/// The memory that one port holds.
pub struct PortBudget {
    node: Arc<NodeBudget>,
    held_bytes: AtomicUsize,
}

impl PortBudget {
    /// Creates the budget of a port that holds nothing yet.
    pub fn new(node: Arc<NodeBudget>) -> Arc<Self> {
        Arc::new(Self {
            node,
            held_bytes: AtomicUsize::new(0),
        })
    }

    /// Replaces a charge of `old` bytes with one of `new` bytes.
    pub fn replace_charge(&self, old: usize, new: usize) {
        for held in [&self.held_bytes, &self.node.held_bytes] {
            if new > old {
                held.fetch_add(new - old, Ordering::Relaxed);
            } else if new < old {
                held.fetch_sub(old - new, Ordering::Relaxed);
            }
        }
    }

    fn node_free_bytes(&self) -> usize {
        NODE_BYTES.saturating_sub(self.node.held_bytes.load(Ordering::Relaxed))
    }

    /// Returns true if the pressure is [`Pressure::Full`], or will be soon.
    pub fn is_nearly_full(&self) -> bool {
        let held = self.held_bytes.load(Ordering::Relaxed);

        // Whatever the port adds, the node loses.
        held + 2 * held / HEADROOM_DIVISOR > self.node_free_bytes()
    }

    /// Returns the port's current pressure.
    pub fn pressure(&self) -> Pressure {
        let held = self.held_bytes.load(Ordering::Relaxed);

        // A port that holds nothing keeps serving small requests, even if others overshoot.
        if held > self.node_free_bytes() {
            Pressure::Full
        } else if held >= PORT_HIGH_BYTES {
            Pressure::High
        } else {
            Pressure::Low
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn port_is_nearly_full_shortly_before_it_refuses_requests() {
        let port = PortBudget::new(Arc::default());
        let mebibyte = 1024 * 1024;

        port.replace_charge(0, 115 * mebibyte);
        assert!(!port.is_nearly_full());

        port.replace_charge(115 * mebibyte, 125 * mebibyte);
        assert!(port.is_nearly_full());
        assert_eq!(port.pressure(), Pressure::High);
    }

    #[test]
    fn full_ports_leave_room_for_another_port() {
        let node = Arc::new(NodeBudget::default());
        let step = 64 * 1024;

        for share in [2, 4, 8, 16] {
            let port = PortBudget::new(node.clone());
            assert_eq!(port.pressure(), Pressure::Low);

            let mut held = 0;
            while port.pressure() != Pressure::Full {
                port.replace_charge(held, held + step);
                held += step;
            }
            assert!(held.abs_diff(NODE_BYTES / share) <= step, "{held}");
        }
    }
}
