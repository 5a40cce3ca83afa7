//! Queries about the cluster key and the values that it seals.
//!
//! A service's environment is sealed too: its stored spec has a placeholder instead of the
//! variables.

use crate::features::trust::autolock::Autolock;
use crate::features::trust::sealing;
use crate::machinery::query::Query;
use crate::state::cluster::keys::current_key;
use crate::state::io::RequestError;
use peer_crypto::{Keyring, UnlockKey};
use peer_model::ids::ServiceId;
use peer_model::record::{Key, Value};
use peer_model::services::Revision;
use peer_model::spec;
use peer_model::trust::sealed::{MetricsToken, Sealed};

impl Query<'_> {
    /// Returns the cluster keys that this node has. A worker has none.
    pub fn keyring(&self) -> Keyring {
        self.cluster.keys.keyring().clone()
    }

    /// Returns the generation of the current cluster key, or 0 if its record has not arrived. The
    /// first key has generation 1, and each rotation increases it.
    pub fn key_generation(&self) -> u64 {
        current_key(&self.cluster.store).map_or(0, |key| key.generation)
    }

    /// Returns the autolock setting.
    ///
    /// Without a record, the result is [`Autolock::Unset`]. Autolock may then be on although the
    /// record has not arrived, so the agent leaves its key file as it is. It decrypts that file
    /// only for [`Autolock::Off`].
    pub fn autolock(&self) -> Autolock {
        match self.cluster.store.get(&Key::UnlockKey) {
            Some(Value::UnlockKey(Some(sealed))) => Autolock::On(self.open_unlock_key(sealed)),
            Some(Value::UnlockKey(None)) => Autolock::Off,
            _ => Autolock::Unset,
        }
    }

    /// Returns the unlock key, or `None` if this node lacks the cluster key.
    fn open_unlock_key(&self, sealed: &Sealed) -> Option<UnlockKey> {
        let keyring = self.cluster.keys.keyring();
        let bytes = keyring.open(sealing::UNLOCK_KEY_CONTEXT, sealed).ok()?;
        Some(UnlockKey::from_bytes(bytes.try_into().ok()?))
    }

    /// Returns the record of the metrics token, if it has arrived.
    fn metrics_token_record(&self) -> Option<&MetricsToken> {
        if let Value::MetricsToken(token) = self.cluster.store.get(&Key::MetricsToken)? {
            Some(token)
        } else {
            None
        }
    }

    /// Returns true if `token` is the metrics token. This also works on a worker.
    pub fn is_metrics_token(&self, token: &str) -> bool {
        self.metrics_token_record()
            .is_some_and(|record| record.hash == peer_crypto::metrics_token::hash(token))
    }

    /// Returns the metrics token.
    ///
    /// # Errors
    ///
    /// Fails on a worker, and on a node that has just joined.
    pub fn metrics_token(&self) -> Result<String, RequestError> {
        let record = self
            .metrics_token_record()
            .ok_or(RequestError::SettingsMissing)?;

        let keyring = self.cluster.keys.keyring();
        let plaintext = keyring.open(MetricsToken::SEAL_CONTEXT, &record.token)?;
        Ok(sealing::into_text(plaintext)?)
    }

    /// Returns the values of a service's sealed labels, or of its owner's.
    pub fn sealed_labels(&self, id: ServiceId) -> Vec<String> {
        let store = &self.cluster.store;
        let owner = store.service(id).and_then(|it| it.owner).unwrap_or(id);
        let current = store
            .service(owner)
            .and_then(|it| store.revision(owner, it.current));

        let spec_json = current.map(|it| self.spec_json(it)).unwrap_or_default();
        let fields = spec::listed_fields(&spec_json);
        let labels = fields.iter().filter(|field| !field.is_in_task());
        Vec::from_iter(labels.filter_map(|field| Some(field.value.as_str()?.to_owned())))
    }

    /// Returns a revision's spec with its environment. Without the key, the spec keeps its
    /// placeholder, which the core refuses in an update.
    pub(crate) fn spec_json(&self, revision: &Revision) -> String {
        sealing::open_spec(revision, self.cluster.keys.keyring())
            .unwrap_or_else(|_| revision.spec_json.clone())
    }
}
