//! Counters for the bytes of image archives, as they cross the network.

use std::sync::atomic::{AtomicU64, Ordering};

/// The bytes that this process has sent to other nodes.
pub static SENT: ByteCounter = ByteCounter::new();
/// The bytes that this process has received from other nodes and from clients.
pub static RECEIVED: ByteCounter = ByteCounter::new();

/// A number of bytes that concurrent transfers add to.
pub struct ByteCounter(AtomicU64);

impl ByteCounter {
    pub(super) const fn new() -> Self {
        Self(AtomicU64::new(0))
    }

    pub(super) fn add(&self, bytes: usize) {
        self.0.fetch_add(bytes as u64, Ordering::Relaxed);
    }

    /// Returns the total so far.
    pub fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}
