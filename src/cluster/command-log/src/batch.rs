//! Size limits and validation of the entries in a message.

use peer_model::command_log::{Batch, Entry, LogPosition};
use peer_model::limits::{MAX_DELTA_BYTES, MAX_ENTRY_BYTES, MAX_REPLY_BYTES};
use std::sync::Arc;

/// Upper bound for the encoded size of an entry or a stored reply, without its opaque bytes.
pub(crate) const OVERHEAD_BYTES: usize = 128;
/// No real log reaches this index. Rejecting higher ones rules out an overflow.
pub(crate) const MAX_INDEX: u64 = u64::MAX / 2;

/// Returns an upper bound for the encoded size of `entry`.
pub(crate) fn entry_bytes(entry: &Entry) -> usize {
    OVERHEAD_BYTES + entry.changes.len() + reply_bytes(entry)
}

fn reply_bytes(entry: &Entry) -> usize {
    entry
        .decision
        .as_ref()
        .map_or(0, |decision| decision.reply.len())
}

/// Returns true if `entry` is small enough for a message.
pub(crate) fn fits_in_message(entry: &Entry) -> bool {
    entry.changes.len() <= MAX_ENTRY_BYTES && reply_bytes(entry) <= MAX_REPLY_BYTES
}

/// Returns as many of `entries` as belong in one message. A large entry is sent alone.
pub(crate) fn first_batch<'a>(
    previous: LogPosition,
    entries: impl Iterator<Item = &'a Arc<Entry>>,
) -> Batch {
    let mut batch = Batch {
        previous,
        entries: Vec::new(),
    };

    let mut bytes = 0;
    for entry in entries {
        bytes += entry_bytes(entry);
        if bytes > MAX_DELTA_BYTES && !batch.entries.is_empty() {
            break;
        }
        batch.entries.push(Entry::clone(entry));
    }

    batch
}

/// Returns true if `batch` could be part of a log, and [`first_batch`] could have produced it.
pub(crate) fn is_valid(batch: &Batch) -> bool {
    let bytes: usize = batch.entries.iter().map(entry_bytes).sum();
    if bytes > MAX_DELTA_BYTES && batch.entries.len() > 1 {
        return false;
    }

    let mut previous = batch.previous;
    for entry in &batch.entries {
        if !follows(previous, entry.position) || !fits_in_message(entry) {
            return false;
        }
        previous = entry.position;
    }

    true
}

/// Returns true if an entry at `next` can come directly after one at `previous`.
pub(crate) fn follows(previous: LogPosition, next: LogPosition) -> bool {
    previous.index < MAX_INDEX && next.index == previous.index + 1 && next.term >= previous.term
}
