//! The text form of the metrics token, and its hash.

use ring::digest::{SHA256, digest};

/// Returns the token for these random bytes.
pub fn new(random: [u8; 16]) -> String {
    format!("PEERMET-1-{:032x}", u128::from_be_bytes(random))
}

/// Returns the SHA-256 hash of a token. Comparing hashes needs no constant time.
pub fn hash(token: &str) -> [u8; 32] {
    let hash = digest(&SHA256, token.as_bytes());
    std::array::from_fn(|index| hash.as_ref()[index])
}
