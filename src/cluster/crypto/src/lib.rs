//! Cryptography for the core and the agent. The caller supplies all randomness, so the simulator
//! runs the same code deterministically.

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
