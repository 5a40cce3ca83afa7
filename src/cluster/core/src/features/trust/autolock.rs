//! The cluster's unlock key, with which full nodes encrypt their private keys on disk.
//!
//! With *autolock* on, a full node that restarts cannot use its keys without the unlock key. The
//! agent watches the unlock key's record, and encrypts its key file again whenever that key
//! changes.
//!
//! The record is sealed, so only a running full node can read it.

use crate::features::trust::sealing::UNLOCK_KEY_CONTEXT;
use crate::state::cluster::ClusterState;
use crate::state::io::RequestError;
use peer_crypto::UnlockKey;
use peer_model::record::{Key, Value};
use peer_model::trust::sealed::Sealed;

/// The autolock setting, as far as this node can read it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum Autolock {
    /// There is no record: autolock was never on, or the record has not arrived. The agent leaves
    /// its key file as it is.
    #[default]
    Unset,
    /// An operator has turned autolock off. The agent decrypts its key file.
    Off,
    /// Autolock is on. The key is `None` on a worker, and until the cluster key has arrived.
    On(Option<UnlockKey>),
}

impl Autolock {
    /// Returns the entry of [`crate::state::io::FirstBoot::initial_values`] that turns autolock on.
    pub fn initial_value(key: &UnlockKey) -> (Key, Value) {
        // Initial values are in plaintext. The core seals them before it writes them.
        let plaintext = Sealed(key.as_bytes().to_vec());
        (Key::UnlockKey, Value::UnlockKey(Some(plaintext)))
    }

    /// Returns true if autolock is on.
    pub fn is_on(&self) -> bool {
        matches!(self, Self::On(_))
    }

    /// Returns the unlock key, if autolock is on and this node can read the key.
    pub fn key(&self) -> Option<&UnlockKey> {
        if let Self::On(key) = self {
            key.as_ref()
        } else {
            None
        }
    }
}

/// Returns the value that sets the unlock key, or that turns autolock off.
pub fn value(key: Option<&UnlockKey>, cluster: &mut ClusterState) -> Result<Value, RequestError> {
    let Some(key) = key else {
        return Ok(Value::UnlockKey(None));
    };

    let sealed = cluster.keys.seal(UNLOCK_KEY_CONTEXT, key.as_bytes())?;
    Ok(Value::UnlockKey(Some(sealed)))
}
