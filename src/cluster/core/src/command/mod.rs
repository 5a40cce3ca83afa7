//! The types with which a feature defines its commands. [`crate::requests`] carries them out.

pub mod audit;
pub mod definition;
pub mod pins;
pub mod versions;
pub mod write;

use crate::io::{Fingerprint, Request};
use peer_model::audit::Actor;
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
}
