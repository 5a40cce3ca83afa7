//! Proof that a machine has a node's signing key: a signature of the verifier's random challenge.
//!
//! The signature also covers the node's id. A node reports its own public key, so it could
//! otherwise report that of another node and pass with that node's proofs.

use crate::{Signature, SigningKey};
use peer_model::ids::NodeId;
use peer_model::trust::PublicKey;

const PURPOSE: &str = "peer identity proof";

/// Random bytes that the verifier chooses and uses once.
pub type Challenge = [u8; 32];

/// Returns the proof of `node`, whose signing key is `key`.
pub fn sign(key: &SigningKey, node: NodeId, challenge: &Challenge) -> Signature {
    key.sign(PURPOSE, &message(node, challenge))
}

/// Returns true if the owner of `key` has made `proof` as `node`, and for this challenge.
pub fn is_valid(proof: &Signature, key: &PublicKey, node: NodeId, challenge: &Challenge) -> bool {
    proof.is_valid(key, PURPOSE, &message(node, challenge))
}

fn message(node: NodeId, challenge: &Challenge) -> Vec<u8> {
    [challenge.as_slice(), node.to_string().as_bytes()].concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn proof_is_bound_to_key_node_and_challenge() {
        let key = SigningKey::from_seed([1; 32]);
        let public = key.public_key();
        let other_public = SigningKey::from_seed([2; 32]).public_key();
        let node = NodeId::from_u128(1);

        let proof = sign(&key, node, &[7; 32]);

        assert!(is_valid(&proof, &public, node, &[7; 32]));
        assert!(!is_valid(&proof, &other_public, node, &[7; 32]));
        assert!(!is_valid(&proof, &public, NodeId::from_u128(2), &[7; 32]));
        assert!(!is_valid(&proof, &public, node, &[8; 32]));
    }
}
