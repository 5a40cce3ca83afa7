//! The token that authorizes reading `/metrics`, and nothing else.
//!
//! The token is derived from the CA key and a replicated salt. It is therefore the same on every
//! node and survives restarts, although no node stores it. A new salt rotates the token.

use ring::hmac;

const PREFIX: &str = "PEERMET-1-";
const PURPOSE: &[u8] = b"metrics token, version 1";
const TOKEN_BYTES: usize = 16;

/// Derives the metrics tokens of one cluster.
#[derive(Clone)]
pub struct MetricsKey(hmac::Key);

impl MetricsKey {
    /// Derives the key from the cluster's CA key, given as PEM.
    pub fn new(cluster_key_pem: &str) -> Self {
        // Ignore whitespace, because the PEM text may have been rewrapped in transit.
        let key: String = cluster_key_pem.split_whitespace().collect();
        let derived = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, PURPOSE), key.as_bytes());
        Self(hmac::Key::new(hmac::HMAC_SHA256, derived.as_ref()))
    }

    /// Returns the token for `salt`.
    pub fn token(&self, salt: &str) -> String {
        let tag = hmac::sign(&self.0, salt.as_bytes());
        let digits: String = tag.as_ref().iter().take(TOKEN_BYTES).map(|byte| format!("{byte:02x}")).collect();
        format!("{PREFIX}{digits}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn token_depends_on_cluster_key_and_salt() {
        let token = |key: &str, salt: &str| MetricsKey::new(key).token(salt);
        assert_eq!(token("a b\n", ""), token("ab", ""));
        assert_ne!(token("ab", ""), token("ac", ""));
        assert_ne!(token("ab", ""), token("ab", "rotated"));
    }
}
