//! Disk keys of the values that are persisted outside the store.
//!
//! The store owns all keys that start with `r`, `n` or `d`, so no key here may start with one of
//! these letters.

use peer_model::wire::codec;
use serde::Serialize;

/// The number of the latest generation.
pub const GENERATION: &[u8] = b"generation";
/// The lease's [`peer_lease::DurableState`].
pub const LEASE: &[u8] = b"lease";
/// The member table.
pub const MEMBERS: &[u8] = b"members";
/// Present if a member has sent this node its removal record.
pub const MEMBERSHIP_ENDED: &[u8] = b"membership-ended";
/// The expiry times of the run permits of the local tasks.
pub const PERMITS: &[u8] = b"permits";

/// Returns the write that sets `key` to `value`.
pub fn put(key: &[u8], value: &impl Serialize) -> (Vec<u8>, Option<Vec<u8>>) {
    (key.to_vec(), Some(codec::encode(value)))
}
