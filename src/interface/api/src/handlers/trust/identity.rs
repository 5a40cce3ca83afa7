//! Handler for the proof that this machine has the node's signing key.

use crate::Api;
use crate::request::{self, ParsedRequest};
use crate::response::{self, ApiError, ApiResult};
use peer_api_types::{IdentityProofRequest, IdentityProofResponse};
use peer_crypto::identity_proof::{self, Challenge};

/// Handles `POST /peer/identity/proof`. `access` allows it only on the agent's socket.
pub fn prove(api: &Api, call: &ParsedRequest) -> ApiResult {
    let body: IdentityProofRequest = request::json(&call.body)?;
    let mut challenge = Challenge::default();
    hex::decode_to_slice(&body.challenge, &mut challenge)
        .map_err(|_| ApiError::invalid_field("Challenge", "expected 64 hexadecimal digits"))?;

    let Some(net) = &api.deps.net else {
        return Err(ApiError::unavailable("this agent has no signing key"));
    };
    let identity = net.identity();
    let proof = identity_proof::sign(identity.signing_key(), identity.node(), &challenge);

    response::ok(&IdentityProofResponse {
        signature: hex::encode(proof.as_bytes()),
    })
}
