//! The large messages that are in transit on one link (a connection to a member).
//!
//! The core resends a message if its response is late, and cannot see whether the first copy has
//! left the node. All streams share the link equally, so each further copy would delay the first
//! one and cause more resends. A link therefore carries only one copy of a large message at a time.
//! QUIC retransmits that copy until the peer has acknowledged it.
//!
//! To the core, a dropped copy is a lost message, which its protocols must tolerate anyway.

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use std::sync::{Arc, Weak};

/// Smaller messages are always sent, because they cause no resends: this size takes 0.13 s at
/// 1 Mbit/s, which is less than the delay before the first one.
const MIN_LARGE_BYTES: usize = 16 * 1024;

/// The large messages that the peer has not acknowledged yet.
#[derive(Debug, Default)]
pub struct InTransit {
    /// The limit on unacknowledged bytes bounds the number of live entries.
    messages: Mutex<Vec<Weak<Bytes>>>,
}

impl InTransit {
    /// Returns true if a large message with the same content is in transit.
    pub fn contains(&self, bytes: &Bytes) -> bool {
        if bytes.len() < MIN_LARGE_BYTES {
            return false;
        }

        self.messages()
            .iter()
            .filter_map(Weak::upgrade)
            .any(|message| *message == *bytes)
    }

    /// Records that `message` is in transit until the caller drops it. Ignores a small message.
    pub fn insert(&self, message: &Arc<Bytes>) {
        if message.len() < MIN_LARGE_BYTES {
            return;
        }

        let mut messages = self.messages();
        messages.retain(|earlier| earlier.strong_count() > 0);
        messages.push(Arc::downgrade(message));
    }

    fn messages(&self) -> MutexGuard<'_, Vec<Weak<Bytes>>> {
        self.messages.lock()
    }
}
