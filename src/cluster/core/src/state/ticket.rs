//! The values with which a client repeats a command safely. The *ticket* has the command's id, and
//! the *fingerprint* shows that a retry with that id is really the same request.

pub use peer_model::ticket::{InvalidTicket, Ticket};
use serde::{Deserialize, Serialize};

/// Digests of a client's request. They distinguish a retry from another request with the same id.
///
/// The digest of a secret's content permits guessing it, so a stored fingerprint is encrypted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fingerprint {
    /// The digest of the method and the path.
    pub route: [u8; 16],
    /// The digest of the parameters and the body. `None` matches any content.
    pub content: Option<[u8; 16]>,
}

/// Returns true if two fingerprints are known, and belong to different requests.
pub fn is_other_request(first: Option<Fingerprint>, second: Option<Fingerprint>) -> bool {
    let (Some(first), Some(second)) = (first, second) else {
        return false;
    };

    let contents = first.content.zip(second.content);
    first.route != second.route || contents.is_some_and(|(first, second)| first != second)
}
