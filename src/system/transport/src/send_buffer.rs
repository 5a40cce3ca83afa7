//! Fair access to the send buffer of a link.
//!
//! All streams of a QUIC connection share one buffer. When a full buffer gets room, quinn wakes every
//! blocked stream, and the first one takes all of it. A few downloads could therefore delay messages
//! and other tunnels indefinitely.
//!
//! So each stream may write [`QUANTUM_BYTES`] per *round* even into a full buffer. A new round starts
//! whenever a write finds room. Busy streams thus take turns, and a stream that writes little does
//! not wait. The scheduler of FQ-CoDel (RFC 8290) has the same two properties.

use parking_lot::Mutex;
use quinn::Connection;
use std::io;
use std::task::{Poll, ready};

/// The amount of unacknowledged data at which the buffer is full.
pub const FULL_BYTES: u64 = 10 * 1024 * 1024;
/// The limit of the buffer including all quanta. It suffices for about 3,400 busy streams.
const MAX_BYTES: u64 = 64 * 1024 * 1024;
/// What one stream may write into a full buffer per round.
const QUANTUM_BYTES: usize = 16 * 1024;
/// The first quantum of a stream, which suffices for a short message or to set up a tunnel. Those of
/// all possible streams stay below [`FULL_BYTES`], so new streams cannot keep a round from ending.
const FIRST_QUANTUM_BYTES: usize = 512;

/// The state that all streams of one link share.
#[derive(Debug, Default)]
pub struct SendBuffer {
    /// Every write holds this lock, so a raised limit applies to only one write. quinn's driver does
    /// not take the lock, which can cause spurious wake-ups of blocked streams.
    round: Mutex<u64>,
}

/// What one stream may still write into a full buffer.
#[derive(Debug, Default)]
pub struct Quantum {
    /// `None` until the stream first has to wait.
    round: Option<u64>,
    left_bytes: usize,
}

impl Quantum {
    /// Refills the quantum if it is not that of `round`.
    fn renew(&mut self, round: u64) {
        match self.round.replace(round) {
            None => self.left_bytes = FIRST_QUANTUM_BYTES,
            Some(previous) if previous != round => self.left_bytes = QUANTUM_BYTES,
            Some(_) => {}
        }
    }
}

impl SendBuffer {
    /// Polls a write of `length` bytes to a stream of `conn`, and returns how many were accepted.
    ///
    /// `write_prefix` polls quinn's stream with as many of those bytes as its argument says.
    pub fn poll_write(
        &self,
        conn: &Connection,
        quantum: &mut Quantum,
        length: usize,
        mut write_prefix: impl FnMut(usize) -> Poll<io::Result<usize>>,
    ) -> Poll<io::Result<usize>> {
        let mut round = self.round.lock();

        // If this is pending, quinn wakes the task when there is room.
        if let Poll::Ready(count) = write_prefix(length)? {
            *round += 1;
            return Poll::Ready(Ok(count));
        }

        quantum.renew(*round);
        if quantum.left_bytes == 0 {
            return Poll::Pending;
        }

        conn.set_send_window(MAX_BYTES);
        let written = write_prefix(length.min(quantum.left_bytes));
        conn.set_send_window(FULL_BYTES);

        let count = ready!(written)?;
        quantum.left_bytes -= count;
        Poll::Ready(Ok(count))
    }
}
