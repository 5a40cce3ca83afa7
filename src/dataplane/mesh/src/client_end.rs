//! The end of an HTTP client's connection, as the tasks that serve its requests see it.

use futures_util::task::AtomicWaker;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Waker;

/// The state of a client's connection.
#[derive(Default)]
pub struct ClientEnd {
    has_sent_fin: AtomicBool,
    is_upgraded: AtomicBool,
    /// Wakes the connection to the replica that has the client's request.
    replica: AtomicWaker,
}

impl ClientEnd {
    /// Records that the client sends nothing more.
    pub fn record_fin(&self) {
        self.has_sent_fin.store(true, Ordering::Release);
        self.replica.wake();
    }

    /// Returns true after [`Self::record_fin`].
    pub fn has_sent_fin(&self) -> bool {
        self.has_sent_fin.load(Ordering::Acquire)
    }

    /// Makes [`Self::record_fin`] wake `waker`, and no earlier one.
    pub fn wake_on_fin(&self, waker: &Waker) {
        self.replica.register(waker);
    }

    /// Records that the connection has switched protocols.
    pub fn record_upgrade(&self) {
        self.is_upgraded.store(true, Ordering::Release);
    }

    /// Returns true after [`Self::record_upgrade`].
    pub fn is_upgraded(&self) -> bool {
        self.is_upgraded.load(Ordering::Acquire)
    }
}
