//! Ed25519 signatures (RFC 8032).
//!
//! Every signed message starts with a purpose, so that a signature is valid for only one use.

use peer_model::trust::PublicKey;
use ring::signature::{ED25519, Ed25519KeyPair, KeyPair, UnparsedPublicKey};
use serde::{Deserialize, Serialize};
use std::fmt;

/// The DER encoding of a PKCS #8 Ed25519 key, up to the seed (RFC 8410, section 7).
const PKCS8_PREFIX: [u8; 16] = [
    0x30, 0x2e, 0x02, 0x01, 0x00, 0x30, 0x05, 0x06, 0x03, 0x2b, 0x65, 0x70, 0x04, 0x22, 0x04, 0x20,
];

/// A private Ed25519 key, represented by its seed.
#[derive(Clone, Serialize, Deserialize)]
pub struct SigningKey([u8; 32]);

/// An Ed25519 signature. The default is valid for no message.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Signature(Vec<u8>);

impl SigningKey {
    /// Creates the key for `seed`, which must be secret and uniformly random.
    pub fn from_seed(seed: [u8; 32]) -> Self {
        Self(seed)
    }

    /// Returns the public half.
    pub fn public_key(&self) -> PublicKey {
        let mut key = [0; 32];
        key.copy_from_slice(self.pair().public_key().as_ref());
        PublicKey(key)
    }

    /// Signs `message` for `purpose`, which must not contain a zero byte.
    pub fn sign(&self, purpose: &str, message: &[u8]) -> Signature {
        let signature = self.pair().sign(&signed_bytes(purpose, message));
        Signature(signature.as_ref().to_vec())
    }

    /// Returns the key in the PKCS #8 format (DER), for TLS.
    pub fn to_pkcs8(&self) -> Vec<u8> {
        [PKCS8_PREFIX.as_slice(), &self.0].concat()
    }

    fn pair(&self) -> Ed25519KeyPair {
        Ed25519KeyPair::from_seed_unchecked(&self.0).expect("every seed of 32 bytes is valid")
    }
}

impl fmt::Debug for SigningKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("SigningKey(…)")
    }
}

impl Signature {
    /// Wraps received bytes. Bytes of the wrong length are valid for no message.
    pub fn from_bytes(bytes: Vec<u8>) -> Self {
        Self(bytes)
    }

    /// Returns the signature's bytes.
    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }

    /// Returns true if the owner of `key` has signed `message` for `purpose`.
    pub fn is_valid(&self, key: &PublicKey, purpose: &str, message: &[u8]) -> bool {
        UnparsedPublicKey::new(&ED25519, key.0)
            .verify(&signed_bytes(purpose, message), &self.0)
            .is_ok()
    }
}

fn signed_bytes(purpose: &str, message: &[u8]) -> Vec<u8> {
    [purpose.as_bytes(), &[0], message].concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn signature_is_bound_to_key_purpose_and_message() {
        let key = SigningKey::from_seed([1; 32]);
        let other = SigningKey::from_seed([2; 32]);
        let signature = key.sign("a", b"message");
        assert!(signature.is_valid(&key.public_key(), "a", b"message"));
        assert!(!signature.is_valid(&other.public_key(), "a", b"message"));
        assert!(!signature.is_valid(&key.public_key(), "b", b"message"));
        assert!(!signature.is_valid(&key.public_key(), "a", b"massage"));
        assert!(!Signature::default().is_valid(&key.public_key(), "a", b"message"));
    }
}
