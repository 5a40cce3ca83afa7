//! Cryptography for the core and the agent. The caller supplies all randomness, so the simulator
//! runs the same code deterministically.
//!
//! The glossary in `ARCHITECTURE.md` defines the common terms.

mod grant;
pub mod identity_proof;
mod keyring;
pub mod metrics_token;
mod signing;
mod token;
mod unlock;

pub use grant::{NodeSecrets, encryption_public_key};
pub use keyring::{ClusterSecret, Keyring, SealError, data_key_id, open_with};
pub use signing::{Signature, SigningKey};
pub use token::{ClientKey, JoinProof, ServerDigest, ServerKey, TokenSecret};
pub use unlock::{UnlockError, UnlockKey};

/// Returns the SHA-256 digest of the concatenation of `parts`.
pub fn digest(parts: &[&[u8]]) -> Vec<u8> {
    let mut context = ring::digest::Context::new(&ring::digest::SHA256);
    for part in parts {
        context.update(part);
    }
    context.finish().as_ref().to_vec()
}
