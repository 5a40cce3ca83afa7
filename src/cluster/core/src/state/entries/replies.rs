//! The stored form of the replies to commands.
//!
//! Every node stores the replies of recent commands, so that a retry gets the same one. The
//! request's [fingerprint](crate::state::ticket) shows whether a retry is really the same. A sealed
//! reply opens only with the context with which it was sealed.

use crate::state::cluster::keys::ClusterKeys;
use crate::state::io::{Reply, RequestError};
use crate::state::ticket;
use crate::state::ticket::Fingerprint;
use peer_model::limits::{MAX_ERROR_CHARS, MAX_REPLY_BYTES};
use peer_model::trust::sealed::Sealed;
use peer_model::wire::codec;
use serde::{Deserialize, Serialize};

/// The context of a sealed reply.
const REPLY_CONTEXT: &[u8] = b"reply";
/// The context of a sealed fingerprint.
const FINGERPRINT_CONTEXT: &[u8] = b"fingerprint";
/// The size that a reply may have before it is sealed, tagged and given a fingerprint.
const MAX_PLAIN_REPLY_BYTES: usize = MAX_REPLY_BYTES - 4 * Sealed::OVERHEAD;

/// A reply as every node stores it.
#[derive(Serialize, Deserialize)]
pub(super) enum StoredReply {
    Plain(Reply),
    /// The encoded reply, sealed under the cluster key.
    Sealed(Sealed),
    /// The encoding of one of the other variants, and the fingerprint of its request.
    Fingerprinted {
        reply: Vec<u8>,
        fingerprint: Sealed,
    },
}

/// Encodes a reply. A confidential one is sealed, because workers store the replies too.
pub fn encode_reply(reply: Reply, is_confidential: bool, keys: &mut ClusterKeys) -> Vec<u8> {
    let reply = abridge(reply);
    if is_confidential && let Ok(sealed) = keys.seal(REPLY_CONTEXT, &codec::encode(&reply)) {
        return codec::encode(&StoredReply::Sealed(sealed));
    }

    codec::encode(&StoredReply::Plain(reply))
}

/// Adds the fingerprint of its request to an encoded reply.
pub fn add_fingerprint(
    reply: Vec<u8>,
    fingerprint: Option<Fingerprint>,
    keys: &mut ClusterKeys,
) -> Vec<u8> {
    if let Some(fingerprint) = fingerprint
        && let Ok(fingerprint) = keys.seal(FINGERPRINT_CONTEXT, &codec::encode(&fingerprint))
    {
        return codec::encode(&StoredReply::Fingerprinted { reply, fingerprint });
    }

    reply
}

/// Decodes the reply for the request with the fingerprint `request`. If the stored reply belongs to
/// another request, the result is the refusal `RequestIdReused`.
///
/// Returns `None` if this node lacks the reply's key, or if the reply is from a later release.
pub fn decode_reply(
    bytes: &[u8],
    request: Option<Fingerprint>,
    keys: &ClusterKeys,
) -> Option<Reply> {
    let mut stored: StoredReply = codec::decode(bytes, MAX_REPLY_BYTES).ok()?;

    if let StoredReply::Fingerprinted { reply, fingerprint } = stored {
        // A node that has demoted itself cannot open the fingerprint, but needs the reply.
        if ticket::is_other_request(open_fingerprint(&fingerprint, keys), request) {
            return Some(Err(RequestError::RequestIdReused));
        }
        stored = codec::decode(&reply, MAX_REPLY_BYTES).ok()?;
    }

    match stored {
        StoredReply::Plain(reply) => Some(reply),
        StoredReply::Sealed(sealed) => {
            let plaintext = keys.keyring().open(REPLY_CONTEXT, &sealed).ok()?;
            codec::decode(&plaintext, MAX_REPLY_BYTES).ok()
        }
        StoredReply::Fingerprinted { .. } => None,
    }
}

fn open_fingerprint(sealed: &Sealed, keys: &ClusterKeys) -> Option<Fingerprint> {
    let plaintext = keys.keyring().open(FINGERPRINT_CONTEXT, sealed).ok()?;
    codec::decode(&plaintext, MAX_REPLY_BYTES).ok()
}

/// Shortens a reply that is too large to store: drops the last warnings, or cuts the error's text.
fn abridge(reply: Reply) -> Reply {
    match reply {
        Ok(mut receipt) => {
            let mut size = codec::encode(&receipt).len();
            while size > MAX_PLAIN_REPLY_BYTES
                && let Some(warning) = receipt.warnings.pop()
            {
                size -= codec::nested_len(&warning);
            }
            Ok(receipt)
        }
        Err(error) if codec::encode(&error).len() > MAX_PLAIN_REPLY_BYTES => {
            let text = error.to_string().chars().take(MAX_ERROR_CHARS).collect();
            Err(RequestError::Abridged(text))
        }
        Err(error) => Err(error),
    }
}
