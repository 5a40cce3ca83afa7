//! The format of the file that holds a node's private keys.

use super::Identity;
use super::random::{self, RandomError};
use peer_crypto::{UnlockError, UnlockKey};
use serde::{Deserialize, Serialize};

/// The content of the file. Each variant holds an encoded [`Identity`].
#[derive(Serialize, Deserialize)]
pub(super) enum KeyFile {
    /// The identity is not encrypted.
    Plain(Vec<u8>),
    /// The identity is encrypted with the unlock key.
    Locked(Vec<u8>),
}

/// What is needed to write the file again.
#[derive(Debug, Default)]
pub(super) struct Keys {
    /// The identity that was loaded or saved last.
    pub identity: Option<Identity>,
    /// The key that encrypts the file.
    pub unlock_key: Option<UnlockKey>,
}

impl KeyFile {
    /// Encrypts `plaintext` if there is a key.
    pub fn new(plaintext: Vec<u8>, key: Option<&UnlockKey>) -> Result<Self, RandomError> {
        match key {
            Some(key) => Ok(Self::Locked(key.encrypt(&plaintext, random::bytes()?))),
            None => Ok(Self::Plain(plaintext)),
        }
    }

    /// Returns true if the file needs an unlock key.
    pub fn is_locked(&self) -> bool {
        matches!(self, Self::Locked(_))
    }

    /// Returns the plaintext, or `None` if the file needs a key and there is none.
    pub fn open(&self, key: Option<&UnlockKey>) -> Result<Option<Vec<u8>>, UnlockError> {
        match self {
            Self::Plain(plaintext) => Ok(Some(plaintext.clone())),
            Self::Locked(ciphertext) => key.map(|key| key.decrypt(ciphertext)).transpose(),
        }
    }

    /// Returns true if the file holds `plaintext`, protected by exactly `key`.
    pub fn holds(&self, plaintext: &[u8], key: Option<&UnlockKey>) -> bool {
        if self.is_locked() != key.is_some() {
            return false;
        }

        matches!(self.open(key), Ok(Some(opened)) if opened == plaintext)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Credential, Enrollment, PrivateKeys};
    use peer_crypto::SigningKey;
    use peer_model::ids::{ClusterId, NodeId};
    use peer_model::time::WallTime;
    use peer_model::trust::{PublicKey, Role};

    #[test]
    fn key_file_matches_golden_bytes() {
        let founder = SigningKey::from_seed([1; 32]);
        let signing = SigningKey::from_seed([2; 32]);
        let [founder_id, node] = [0x0102, 0x0304].map(NodeId::from_u128);
        let credential = Credential::of_founder(
            ClusterId::from_u128(0x0506),
            founder_id,
            founder.public_key(),
        );
        let credential = credential.endorse(&founder, node, signing.public_key(), Role::Worker);
        let full_nodes = [(founder_id, PublicKey([4; 32]))].into();
        let enrollment = Enrollment {
            credential,
            full_nodes,
            key_generation: 300,
        };
        let identity = Identity::new(
            PrivateKeys {
                signing,
                encryption: [3; 32],
                earlier_encryption: vec![[7; 32]],
            },
            enrollment,
            WallTime(400),
        )
        .unwrap();
        let locked = KeyFile::Locked(UnlockKey::from_bytes([5; 32]).encrypt(b"identity", [6; 12]));
        peer_golden::check("node-keys.txt", |golden| {
            golden.round_trip("Identity", &identity);
            golden.bytes("derived-secret", &identity.derive("purpose"));
            golden.variants(
                "KeyFile",
                &[
                    ("Plain", KeyFile::Plain(b"identity".into())),
                    ("Locked", locked),
                ],
            );
        });
    }
}
