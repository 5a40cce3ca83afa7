//! The cluster keys of a full node, and the encryption of values with them.
//!
//! Each value is encrypted with AES-256-GCM under its own data key. That key is derived with
//! HKDF-SHA256 from a cluster key, the value's salt and its *context*, which names the place of the
//! value. A data key therefore opens one value, and a value that is copied elsewhere does not open.
//!
//! Invariant: a data key never encrypts two plaintexts, so the nonce is constant. The salt is a MAC
//! of the plaintext, as in SIV (RFC 5297), so this holds even if the random bytes repeat.

use peer_model::trust::sealed::{DataKey, DataKeyId, KeyId, Sealed};
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::{hkdf, hmac};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

const VERSION: u8 = 1;
const OLDER_KEYS_CONTEXT: &[u8] = b"older cluster keys";

/// The reason why a value could not be sealed or opened.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
pub enum SealError {
    /// This node is a worker, or its grant has not arrived.
    #[error("this node does not have the cluster key: try again, or use another full node")]
    NoKey,
    /// The value is damaged, or belongs to another context.
    #[error("the encrypted value is damaged")]
    Damaged,
    /// The value has this format version, which a later release has introduced.
    #[error(
        "the value is encrypted in format {0}, which this build does not support: \
         upgrade peer on this node"
    )]
    UnknownVersion(u8),
}

/// One cluster key.
#[derive(Clone)]
pub struct ClusterSecret(pub(crate) [u8; 32]);

impl ClusterSecret {
    /// Creates a key from random bytes.
    pub fn new(random: [u8; 32]) -> Self {
        Self(random)
    }

    /// Returns the key's id.
    pub fn id(&self) -> KeyId {
        let subkey = self.expand(b"id", &[], &[]);
        KeyId(u64::from_be_bytes(prefix(&subkey)))
    }

    /// Derives a subkey. No `label` is a prefix of another, and `salt` has one length per label.
    fn expand(&self, label: &[u8], salt: &[u8], context: &[u8]) -> [u8; 32] {
        let info = [b"peer 1 ", label, salt, context];
        let key = hkdf::Prk::new_less_safe(hkdf::HKDF_SHA256, &self.0);

        // HKDF fails only for outputs longer than 255 hashes.
        let mut bytes = [0; 32];
        key.expand(&info, hkdf::HKDF_SHA256)
            .and_then(|okm| okm.fill(&mut bytes))
            .expect("one hash from HKDF");
        bytes
    }

    fn data_key(&self, context: &[u8], id: DataKeyId) -> DataKey {
        DataKey {
            id,
            bytes: self.expand(b"data", &id.salt, context),
        }
    }

    fn seal(&self, context: &[u8], plaintext: &[u8], random: [u8; 16]) -> Sealed {
        // The salt depends on the plaintext, so two plaintexts never share a data key.
        let salt_key = hmac::Key::new(hmac::HMAC_SHA256, &self.expand(b"salt", &random, context));
        let id = DataKeyId {
            key: self.id(),
            salt: prefix(hmac::sign(&salt_key, plaintext).as_ref()),
        };

        // AES-GCM fails only for 64 GB or more.
        let mut body = plaintext.to_vec();
        cipher(&self.data_key(context, id))
            .seal_in_place_append_tag(nonce(), Aad::from(context), &mut body)
            .expect("a plaintext within the limit of AES-GCM");

        let key_id = id.key.0.to_be_bytes();
        Sealed([&[VERSION][..], &key_id, &id.salt, &body].concat())
    }
}

impl fmt::Debug for ClusterSecret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "ClusterSecret({:?})", self.id())
    }
}

/// The cluster keys that a node has. It is empty on a worker. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub struct Keyring {
    keys: Arc<BTreeMap<KeyId, ClusterSecret>>,
    current: Option<KeyId>,
}

impl Keyring {
    /// Returns a keyring whose only key is current.
    pub fn with_key(key: ClusterSecret) -> Self {
        let mut keyring = Self {
            current: Some(key.id()),
            ..Self::default()
        };
        keyring.insert(key);
        keyring
    }

    /// Adds a key.
    pub fn insert(&mut self, key: ClusterSecret) {
        Arc::make_mut(&mut self.keys).insert(key.id(), key);
    }

    /// Selects the key that seals new values. The keyring need not have that key yet.
    pub fn set_current(&mut self, id: Option<KeyId>) {
        self.current = id;
    }

    /// Returns the key with this id.
    pub fn get(&self, id: KeyId) -> Option<&ClusterSecret> {
        self.keys.get(&id)
    }

    /// Returns the ids of all keys.
    pub fn ids(&self) -> BTreeSet<KeyId> {
        self.keys.keys().copied().collect()
    }

    /// Encrypts a value under the current key. [`Keyring::open`] needs the same `context`.
    ///
    /// With constant `random` bytes, equal values in one context give equal results. Nothing else
    /// is revealed.
    pub fn seal(
        &self,
        context: &[u8],
        plaintext: &[u8],
        random: [u8; 16],
    ) -> Result<Sealed, SealError> {
        Ok(self.current()?.seal(context, plaintext, random))
    }

    /// Decrypts and authenticates a value that was sealed under any of the keys.
    pub fn open(
        &self,
        context: &[u8],
        sealed: &(impl AsRef<[u8]> + ?Sized),
    ) -> Result<Vec<u8>, SealError> {
        let sealed = sealed.as_ref();
        let key = self.data_key(context, sealed)?;

        open_with(&key, context, sealed)
    }

    /// Returns the key that opens only this value.
    pub fn data_key(&self, context: &[u8], sealed: &[u8]) -> Result<DataKey, SealError> {
        let id = data_key_id(sealed)?;
        let cluster_key = self.get(id.key).ok_or(SealError::NoKey)?;

        Ok(cluster_key.data_key(context, id))
    }

    /// Derives a secret from the current key. It changes with every rotation.
    pub fn derive(&self, purpose: &[u8]) -> Result<[u8; 32], SealError> {
        Ok(self.current()?.expand(b"purpose", &[], purpose))
    }

    /// Seals all keys under `successor`.
    pub fn export(&self, successor: &ClusterSecret) -> Sealed {
        let keys: Vec<u8> = self.keys.values().flat_map(|key| key.0).collect();
        successor.seal(OLDER_KEYS_CONTEXT, &keys, [0; 16])
    }

    /// Adds the keys in a result of [`Keyring::export`]. The keyring must have the successor.
    pub fn import(&mut self, exported: &Sealed) -> Result<(), SealError> {
        let plaintext = self.open(OLDER_KEYS_CONTEXT, exported)?;

        let (keys, _remainder) = plaintext.as_chunks();
        for key in keys {
            self.insert(ClusterSecret(*key));
        }
        Ok(())
    }

    fn current(&self) -> Result<&ClusterSecret, SealError> {
        self.current
            .and_then(|id| self.get(id))
            .ok_or(SealError::NoKey)
    }
}

/// Returns the id of the data key that opens a sealed value.
pub fn data_key_id(sealed: &[u8]) -> Result<DataKeyId, SealError> {
    split(sealed).map(|(id, _)| id)
}

/// Decrypts and authenticates a sealed value with its data key.
pub fn open_with(key: &DataKey, context: &[u8], sealed: &[u8]) -> Result<Vec<u8>, SealError> {
    let (_, body) = split(sealed)?;
    let mut body = body.to_vec();

    // The plaintext replaces the ciphertext at the start of the buffer. The tag remains after it.
    let plaintext_len = cipher(key)
        .open_in_place(nonce(), Aad::from(context), &mut body)
        .map_err(|_| SealError::Damaged)?
        .len();
    body.truncate(plaintext_len);

    Ok(body)
}

/// Splits a sealed value into the id of its data key and the ciphertext with its tag.
fn split(sealed: &[u8]) -> Result<(DataKeyId, &[u8]), SealError> {
    let (version, rest) = sealed.split_first().ok_or(SealError::Damaged)?;
    if *version != VERSION {
        return Err(SealError::UnknownVersion(*version));
    }

    let (key, rest) = rest.split_first_chunk().ok_or(SealError::Damaged)?;
    let (salt, body) = rest.split_first_chunk().ok_or(SealError::Damaged)?;
    let id = DataKeyId {
        key: KeyId(u64::from_be_bytes(*key)),
        salt: *salt,
    };

    Ok((id, body))
}

fn cipher(key: &DataKey) -> LessSafeKey {
    LessSafeKey::new(UnboundKey::new(&AES_256_GCM, &key.bytes).expect("a key of 32 bytes"))
}

/// Returns the constant nonce. It is safe because a data key encrypts only one plaintext.
fn nonce() -> Nonce {
    Nonce::assume_unique_for_key([0; NONCE_LEN])
}

/// Returns the first `N` bytes of a hash.
fn prefix<const N: usize>(hash: &[u8]) -> [u8; N] {
    std::array::from_fn(|index| hash[index])
}

#[cfg(test)]
mod tests {
    use super::*;

    fn keyring(byte: u8) -> Keyring {
        Keyring::with_key(ClusterSecret::new([byte; 32]))
    }

    #[test]
    fn sealed_value_opens_only_with_same_key_and_context() {
        let sealed = keyring(1).seal(b"a", b"hunter2", [0; 16]).unwrap();
        assert_eq!(sealed.0.len(), 7 + Sealed::OVERHEAD);
        assert!(!sealed.0.windows(7).any(|window| window == b"hunter2"));
        assert_eq!(keyring(1).open(b"a", &sealed).unwrap(), b"hunter2");
        assert_eq!(keyring(1).open(b"b", &sealed), Err(SealError::Damaged));
        assert_eq!(keyring(2).open(b"a", &sealed), Err(SealError::NoKey));
        assert_eq!(
            Keyring::default().seal(b"a", b"", [0; 16]),
            Err(SealError::NoKey)
        );
    }

    #[test]
    fn data_key_opens_one_value_even_if_random_bytes_repeat() {
        let keyring = keyring(1);
        let [first, second] =
            [b"one", b"two"].map(|text| keyring.seal(b"a", text, [0; 16]).unwrap());
        let key = keyring.data_key(b"a", &first.0).unwrap();
        assert_eq!(open_with(&key, b"a", &first.0).unwrap(), b"one");
        assert_eq!(open_with(&key, b"a", &second.0), Err(SealError::Damaged));
        let for_other_context = keyring.data_key(b"b", &first.0).unwrap();
        assert_eq!(
            open_with(&for_other_context, b"a", &first.0),
            Err(SealError::Damaged)
        );
        assert_ne!(keyring.seal(b"a", b"one", [1; 16]).unwrap(), first);
    }

    #[test]
    fn truncated_or_modified_value_is_rejected() {
        let keyring = keyring(1);
        let sealed = keyring.seal(b"a", b"x", [0; 16]).unwrap().0;
        for index in 0..sealed.len() {
            assert_eq!(
                keyring.open(b"a", &sealed[..index]),
                Err(SealError::Damaged),
                "cut to {index}"
            );
            let mut modified = sealed.clone();
            modified[index] ^= 2;
            assert!(keyring.open(b"a", &modified).is_err(), "byte {index}");
        }
        assert_eq!(keyring.open(b"a", &[2]), Err(SealError::UnknownVersion(2)));
    }

    #[test]
    fn successor_opens_old_values_and_old_key_opens_no_new_value() {
        let old = keyring(1);
        let mut new = keyring(2);
        new.import(&old.export(&ClusterSecret::new([2; 32])))
            .unwrap();
        assert_eq!(
            new.open(b"a", &old.seal(b"a", b"old", [0; 16]).unwrap())
                .unwrap(),
            b"old"
        );
        assert_eq!(
            old.open(b"a", &new.seal(b"a", b"new", [0; 16]).unwrap()),
            Err(SealError::NoKey)
        );
        assert_ne!(old.derive(b"token"), new.derive(b"token"));
        assert_ne!(new.derive(b"token"), new.derive(b"other"));
    }

    #[test]
    fn debug_output_has_no_key() {
        let keyring = keyring(171);
        assert!(!format!("{keyring:?}").contains("171, 171"));
    }
}
