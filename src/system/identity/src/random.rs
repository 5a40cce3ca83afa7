//! Secure randomness from the operating system, for secrets, serial numbers, boot ids and the seeds
//! of the core's generators.

use peer_model::ids::{ClusterId, CommandId, TaskId};
use ring::rand::{SecureRandom, SystemRandom};

/// The operating system's random number generator failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the operating system's random number generator failed")]
pub struct RandomError;

/// Returns `N` random bytes.
pub fn bytes<const N: usize>() -> Result<[u8; N], RandomError> {
    let mut out = [0; N];
    SystemRandom::new()
        .fill(&mut out)
        .map_err(|_| RandomError)?;
    Ok(out)
}

/// Returns a random 64-bit number.
pub fn number() -> Result<u64, RandomError> {
    bytes().map(u64::from_be_bytes)
}

/// Returns a seed for a pseudorandom generator.
pub fn seed() -> Result<[u8; 32], RandomError> {
    bytes()
}

/// Returns 128 random bits as 25 base-36 characters, the same format as ids.
pub fn secret() -> Result<String, RandomError> {
    number128().map(|value| TaskId::from_u128(value).to_string())
}

/// Returns a new unlock key.
pub fn unlock_key() -> Result<peer_crypto::UnlockKey, RandomError> {
    bytes().map(peer_crypto::UnlockKey::from_bytes)
}

/// Returns the id of a new cluster.
pub fn cluster_id() -> Result<ClusterId, RandomError> {
    number128().map(ClusterId::from_u128)
}

/// Returns the id of a new command.
pub fn command_id() -> Result<CommandId, RandomError> {
    number128().map(CommandId::from_u128)
}

fn number128() -> Result<u128, RandomError> {
    bytes().map(u128::from_be_bytes)
}
