//! Encryption of a cluster key to one node, with HPKE (RFC 9180) in base mode.
//!
//! The suite is DHKEM(X25519, HKDF-SHA256), HKDF-SHA256 and ChaCha20-Poly1305. A grant consists of
//! the encapsulated key and the ciphertext. It does not prove who created it: nodes accept the
//! records that contain grants only from full nodes.

use crate::keyring::{ClusterSecret, SealError};
use hpke::aead::ChaCha20Poly1305;
use hpke::kdf::HkdfSha256;
use hpke::kem::X25519HkdfSha256;
use hpke::rand_core::CryptoRng;
use hpke::{Deserializable, Kem, OpModeR, OpModeS, Serializable};
use peer_model::trust::PublicKey;
use peer_model::trust::sealed::{KeyGrant, KeyId};
use std::fmt;

type PrivateKey = <X25519HkdfSha256 as Kem>::PrivateKey;

const INFO: &[u8] = b"peer 1 cluster key";
const ENCAPSULATED_KEY_BYTES: usize = 32;

/// The secrets that a driver passes to the core.
#[derive(Clone)]
pub struct NodeSecrets {
    /// The node's private X25519 key, which opens its grants.
    pub encryption_key: [u8; 32],
    /// The keys that rotations have replaced, oldest first. They open the earlier grants.
    pub earlier_keys: Vec<[u8; 32]>,
    /// Seeds the generator of new keys. It must be secret, and different for every run of the
    /// agent.
    pub entropy: [u8; 32],
}

impl NodeSecrets {
    /// Returns the public encryption key, unless it is still the one with which the node joined.
    pub fn rotated_public_key(&self) -> Option<PublicKey> {
        let has_rotated = !self.earlier_keys.is_empty();
        has_rotated.then(|| encryption_public_key(&self.encryption_key))
    }
}

impl fmt::Debug for NodeSecrets {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("NodeSecrets").finish_non_exhaustive()
    }
}

/// Returns the public key of a private X25519 key.
pub fn encryption_public_key(encryption_key: &[u8; 32]) -> PublicKey {
    let public_key = X25519HkdfSha256::sk_to_pk(&private_key(encryption_key));
    PublicKey(public_key.to_bytes().into())
}

fn private_key(bytes: &[u8; 32]) -> PrivateKey {
    PrivateKey::from_bytes(bytes).expect("any 32 bytes are an X25519 key")
}

impl ClusterSecret {
    /// Encrypts this key to a node. Returns `None` if `recipient` is not a usable X25519 key.
    pub fn grant(&self, recipient: &PublicKey, rng: &mut impl CryptoRng) -> Option<KeyGrant> {
        let recipient = Deserializable::from_bytes(&recipient.0).ok()?;
        let sealed = hpke::single_shot_seal_with_rng::<
            ChaCha20Poly1305,
            HkdfSha256,
            X25519HkdfSha256,
        >(&OpModeS::Base, &recipient, INFO, &self.0, &[], rng);
        let (encapsulated, ciphertext) = sealed.ok()?;

        let mut bytes = encapsulated.to_bytes().to_vec();
        bytes.extend(ciphertext);
        Some(KeyGrant(bytes))
    }

    /// Decrypts a grant of the key `id` with the recipient's private key.
    pub fn from_grant(
        id: KeyId,
        grant: &KeyGrant,
        encryption_key: &[u8; 32],
    ) -> Result<Self, SealError> {
        let (encapsulated, ciphertext) = grant
            .0
            .split_at_checked(ENCAPSULATED_KEY_BYTES)
            .ok_or(SealError::Damaged)?;
        let encapsulated =
            Deserializable::from_bytes(encapsulated).map_err(|_| SealError::Damaged)?;

        let plaintext = hpke::single_shot_open::<ChaCha20Poly1305, HkdfSha256, X25519HkdfSha256>(
            &OpModeR::Base,
            &private_key(encryption_key),
            &encapsulated,
            INFO,
            ciphertext,
            &[],
        )
        .map_err(|_| SealError::Damaged)?;

        let key = Self(plaintext.try_into().map_err(|_| SealError::Damaged)?);
        if key.id() != id {
            return Err(SealError::Damaged);
        }
        Ok(key)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rand::SeedableRng;
    use rand::rngs::ChaCha20Rng;

    #[test]
    fn grant_opens_only_for_its_recipient_and_key() {
        let key = ClusterSecret::new([9; 32]);
        let mut rng = ChaCha20Rng::from_seed([0; 32]);
        let grant = key
            .grant(&encryption_public_key(&[1; 32]), &mut rng)
            .unwrap();
        assert_eq!(
            ClusterSecret::from_grant(key.id(), &grant, &[1; 32])
                .unwrap()
                .id(),
            key.id()
        );
        assert!(ClusterSecret::from_grant(key.id(), &grant, &[2; 32]).is_err());
        assert!(ClusterSecret::from_grant(KeyId(1), &grant, &[1; 32]).is_err());
        assert!(ClusterSecret::from_grant(key.id(), &KeyGrant(vec![1]), &[1; 32]).is_err());
    }

    #[test]
    fn grant_to_low_order_point_is_refused() {
        let mut rng = ChaCha20Rng::from_seed([0; 32]);
        assert_eq!(
            ClusterSecret::new([9; 32]).grant(&PublicKey([0; 32]), &mut rng),
            None
        );
    }
}
