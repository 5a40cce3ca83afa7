//! Messages between nodes, and the codec for the network and the disk.
//!
//! All encoded data starts with a format byte and a version byte. Decoding rejects an unknown
//! format or version with a specific error.

pub mod codec;
pub mod message;
