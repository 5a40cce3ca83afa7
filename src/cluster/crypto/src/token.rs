//! The keys of a join token.
//!
//! The issuer derives two signing keys from one [`TokenSecret`], and then forgets that secret:
//!
//! | Key | The token contains | The cluster stores |
//! |---|---|---|
//! | [`ClientKey`] | The private key | The public key |
//! | [`ServerKey`] | A digest of the public key | The private key, sealed |
//!
//! A member's disk therefore does not allow anyone to join, and a token does not allow anyone to
//! pose as the cluster. Each side signs a value that is unique to their TLS connection (a channel
//! binding, as in RFC 9266), so a proof is useless on any other connection.

use crate::signing::{Signature, SigningKey};
use peer_model::ids::{ClusterId, TokenId};
use peer_model::trust::PublicKey;
use ring::{digest, hmac};
use serde::{Deserialize, Serialize};
use std::fmt;

const CLIENT_PURPOSE: &str = "peer join client, version 1";
const SERVER_PURPOSE: &str = "peer join server, version 1";

/// The 128 random bits from which a token is derived. Only the token's issuer has them.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokenSecret(pub [u8; 16]);

/// The key with which a node proves that it has a token.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct ClientKey(pub [u8; 16]);

/// The key with which a cluster proves that a token is its own.
#[derive(Clone, Copy)]
pub struct ServerKey(pub [u8; 32]);

/// The first 128 bits of the SHA-256 digest of a [`ServerKey`]'s public half.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ServerDigest(pub [u8; 16]);

/// A signature of a connection's channel binding, with the key that verifies it.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct JoinProof {
    key: PublicKey,
    signature: Signature,
}

impl TokenSecret {
    /// Returns the public key that identifies the token in `cluster`.
    pub fn public_key(&self, cluster: ClusterId) -> PublicKey {
        self.client_key(cluster).public_key()
    }

    /// Returns the token's id in `cluster`.
    pub fn id(&self, cluster: ClusterId) -> TokenId {
        TokenId::from_key(&self.public_key(cluster))
    }

    /// Returns the key that authenticates the token's user to `cluster`.
    pub fn client_key(&self, cluster: ClusterId) -> ClientKey {
        ClientKey(first_half(&self.derive(b"peer token: client key", cluster)))
    }

    /// Returns the key that authenticates `cluster` to the token's user.
    pub fn server_key(&self, cluster: ClusterId) -> ServerKey {
        ServerKey(self.derive(b"peer token: server key", cluster))
    }

    fn derive(&self, purpose: &[u8], cluster: ClusterId) -> [u8; 32] {
        let message = [purpose, &cluster.as_u128().to_be_bytes()].concat();
        hmac_sha256(&self.0, &message)
    }
}

impl ClientKey {
    /// Returns the public key that identifies the token.
    pub fn public_key(&self) -> PublicKey {
        self.signing_key().public_key()
    }

    /// Returns the proof that the client of the connection with this `binding` has the token.
    pub fn prove(&self, binding: &[u8]) -> JoinProof {
        JoinProof::new(&self.signing_key(), CLIENT_PURPOSE, binding)
    }

    fn signing_key(&self) -> SigningKey {
        SigningKey::from_seed(hmac_sha256(&self.0, b"peer token: signing key"))
    }
}

impl ServerKey {
    /// Returns the digest that the token contains.
    pub fn digest(&self) -> ServerDigest {
        server_digest(&SigningKey::from_seed(self.0).public_key())
    }

    /// Returns the proof that the server of the connection with this `binding` has the key.
    pub fn prove(&self, binding: &[u8]) -> JoinProof {
        JoinProof::new(&SigningKey::from_seed(self.0), SERVER_PURPOSE, binding)
    }
}

impl JoinProof {
    fn new(key: &SigningKey, purpose: &str, binding: &[u8]) -> Self {
        Self {
            key: key.public_key(),
            signature: key.sign(purpose, binding),
        }
    }

    /// Returns the public key of the token that the client has, or `None` if the proof is invalid.
    pub fn verify_client(&self, binding: &[u8]) -> Option<PublicKey> {
        self.signature
            .is_valid(&self.key, CLIENT_PURPOSE, binding)
            .then_some(self.key)
    }

    /// Returns true if the server has the key with this digest.
    pub fn verify_server(&self, digest: ServerDigest, binding: &[u8]) -> bool {
        server_digest(&self.key) == digest
            && self.signature.is_valid(&self.key, SERVER_PURPOSE, binding)
    }
}

fn server_digest(key: &PublicKey) -> ServerDigest {
    ServerDigest(first_half(digest::digest(&digest::SHA256, &key.0).as_ref()))
}

/// Truncates a digest of 32 bytes.
fn first_half(digest: &[u8]) -> [u8; 16] {
    std::array::from_fn(|index| digest[index])
}

fn hmac_sha256(key: &[u8], message: &[u8]) -> [u8; 32] {
    let key = hmac::Key::new(hmac::HMAC_SHA256, key);

    let mut tag = [0; 32];
    tag.copy_from_slice(hmac::sign(&key, message).as_ref());
    tag
}

impl fmt::Debug for TokenSecret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("TokenSecret(…)")
    }
}

impl fmt::Debug for ClientKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ClientKey(…)")
    }
}

impl fmt::Debug for ServerKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ServerKey(…)")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CLUSTER: ClusterId = ClusterId::from_u128(1);
    const SECRET: TokenSecret = TokenSecret([1; 16]);

    #[test]
    fn client_proof_is_bound_to_token_and_connection() {
        let proof = SECRET.client_key(CLUSTER).prove(b"binding");
        assert_eq!(
            proof.verify_client(b"binding"),
            Some(SECRET.public_key(CLUSTER))
        );
        assert_eq!(proof.verify_client(b"relayed"), None);
        assert_ne!(
            SECRET.public_key(CLUSTER),
            SECRET.public_key(ClusterId::from_u128(2))
        );
    }

    #[test]
    fn server_proof_needs_more_than_the_token() {
        let server = SECRET.server_key(CLUSTER);
        let client = SECRET.client_key(CLUSTER);
        assert!(
            server
                .prove(b"binding")
                .verify_server(server.digest(), b"binding")
        );
        assert!(
            !server
                .prove(b"binding")
                .verify_server(server.digest(), b"relayed")
        );
        for forged in [
            client.prove(b"binding"),
            TokenSecret(client.0).server_key(CLUSTER).prove(b"binding"),
        ] {
            assert!(!forged.verify_server(server.digest(), b"binding"));
        }
    }
}
