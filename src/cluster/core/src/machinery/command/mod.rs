//! The types with which a feature defines its commands. [`crate::wiring::requests`] carries them out.

pub mod audit;
pub mod definition;
pub mod pins;
pub mod versions;

use crate::state::io::{Fingerprint, Request};
use peer_model::audit::Actor;
use peer_model::trust::access::ClientIdentity;
use peer_model::wire::codec::{self, CodecError};
use pins::Pin;
use serde::{Deserialize, Serialize};

/// A request as the node that accepted it forwards it to the leader.
#[derive(Debug, Serialize, Deserialize)]
pub struct Command {
    /// The request.
    pub request: Request,
    /// The client that the audit log names.
    pub actor: Option<Actor>,
    /// Identifies the client's request. It is stored with the reply.
    pub fingerprint: Option<Fingerprint>,
    /// The objects that the request is meant for.
    pub pins: Vec<Pin>,
    /// The client whose certificate limits the request. `None` for an administrator.
    #[serde(skip)]
    pub client: Option<ClientIdentity>,
}

impl Command {
    /// Encodes the command. The client follows the other fields only if there is one, so a leader
    /// that cannot check it refuses the command as unknown.
    pub fn encode(&self) -> Vec<u8> {
        match &self.client {
            Some(client) => codec::encode(&(self, client)),
            None => codec::encode(self),
        }
    }

    /// Reverses [`Self::encode`] for at most `max_bytes`.
    pub fn decode(bytes: &[u8], max_bytes: usize) -> Result<Self, CodecError> {
        codec::decode(bytes, max_bytes).or_else(|_| {
            let (command, client): (Self, _) = codec::decode(bytes, max_bytes)?;
            Ok(Self {
                client: Some(client),
                ..command
            })
        })
    }
}
