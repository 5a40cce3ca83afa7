//! The unlock key, which encrypts a node's private keys on its disk.
//!
//! The key is uniformly random, so it is used directly with ChaCha20-Poly1305 (RFC 8439). Its text
//! has Swarm's format.

use base64::Engine;
use base64::engine::general_purpose::STANDARD_NO_PAD;
use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use serde::{Deserialize, Serialize};
use std::fmt;

const PREFIX: &str = "SWMKEY-1-";
const PURPOSE: &[u8] = b"peer node keys";

/// A cluster's unlock key.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnlockKey([u8; 32]);

/// The reason why a node was not unlocked. The texts are Docker's.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum UnlockError {
    /// The text is not an unlock key.
    #[error("invalid key string")]
    Malformed,
    /// The data was encrypted with another key, or is damaged.
    #[error("swarm could not be unlocked: invalid key provided")]
    WrongKey,
}

impl UnlockKey {
    /// Creates a key from `bytes`, which must be secret and uniformly random.
    pub fn from_bytes(bytes: [u8; 32]) -> Self {
        Self(bytes)
    }

    /// Returns the secret bytes.
    pub fn as_bytes(&self) -> &[u8; 32] {
        &self.0
    }

    /// Parses the result of [`Self::to_text`]. Surrounding whitespace is ignored.
    pub fn parse(text: &str) -> Result<Self, UnlockError> {
        let Some(encoded) = text.trim().strip_prefix(PREFIX) else {
            return Err(UnlockError::Malformed);
        };

        let bytes = STANDARD_NO_PAD
            .decode(encoded)
            .map_err(|_| UnlockError::Malformed)?;
        let key = bytes.try_into().map_err(|_| UnlockError::Malformed)?;
        Ok(Self(key))
    }

    /// Returns the key as operators see it.
    pub fn to_text(&self) -> String {
        format!("{PREFIX}{}", STANDARD_NO_PAD.encode(self.0))
    }

    /// Returns `nonce`, followed by the ciphertext. `nonce` must be random.
    pub fn encrypt(&self, plaintext: &[u8], nonce: [u8; NONCE_LEN]) -> Vec<u8> {
        let mut bytes = plaintext.to_vec();
        self.cipher()
            .seal_in_place_append_tag(
                Nonce::assume_unique_for_key(nonce),
                Aad::from(PURPOSE),
                &mut bytes,
            )
            .expect("only inputs of 256 GiB are too long");

        [nonce.as_slice(), &bytes].concat()
    }

    /// Decrypts the result of [`Self::encrypt`].
    pub fn decrypt(&self, bytes: &[u8]) -> Result<Vec<u8>, UnlockError> {
        let (nonce, ciphertext) = bytes.split_first_chunk().ok_or(UnlockError::WrongKey)?;
        let nonce = Nonce::assume_unique_for_key(*nonce);

        let mut buffer = ciphertext.to_vec();
        let plaintext = self
            .cipher()
            .open_in_place(nonce, Aad::from(PURPOSE), &mut buffer)
            .map_err(|_| UnlockError::WrongKey)?;
        Ok(plaintext.to_vec())
    }

    fn cipher(&self) -> LessSafeKey {
        LessSafeKey::new(
            UnboundKey::new(&CHACHA20_POLY1305, &self.0).expect("the key has the right length"),
        )
    }
}

impl fmt::Debug for UnlockKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("UnlockKey(…)")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_round_trips_and_other_texts_are_rejected() {
        let key = UnlockKey::from_bytes([251; 32]);
        let text = key.to_text();
        assert_eq!(
            (text.len(), UnlockKey::parse(&format!(" {text}\n"))),
            (52, Ok(key))
        );
        for invalid in ["", PREFIX, &text[..50], &text[1..], &format!("{text}AAAA")] {
            assert_eq!(
                UnlockKey::parse(invalid),
                Err(UnlockError::Malformed),
                "{invalid}"
            );
        }
    }

    #[test]
    fn decryption_needs_the_same_key_and_intact_data() {
        let key = UnlockKey::from_bytes([1; 32]);
        let bytes = key.encrypt(b"private", [2; 12]);
        assert_eq!(key.decrypt(&bytes).unwrap(), b"private");
        assert_eq!(
            UnlockKey::from_bytes([3; 32]).decrypt(&bytes),
            Err(UnlockError::WrongKey)
        );
        assert!((0..bytes.len()).all(|len| key.decrypt(&bytes[..len]).is_err()));
    }
}
