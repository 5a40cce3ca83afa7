//! Entries of the audit log, which attributes each change to an API client.
//!
//! The leader commits the entry of a change together with that change, so the log has exactly the
//! requests that took effect. An *access*, such as a backup or a command in a container, changes
//! nothing and must work without a quorum. The node that serves it writes its entry.
//!
//! An entry holds names, but never the contents of an object.

use crate::record::WriteId;
use crate::time::WallTime;
use serde::{Deserialize, Serialize};

/// The API client that sent a request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Actor {
    /// The name of the client's certificate, or the local user or task that used a socket.
    pub client: String,
    /// The client's network address, or the socket that it used.
    pub source: String,
}

impl Actor {
    /// Returns the actor of the requests that an agent makes by itself.
    pub fn agent() -> Self {
        Self {
            client: "agent".to_owned(),
            source: "internal".to_owned(),
        }
    }
}

/// One change that took effect, or one access.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuditEntry {
    /// Orders the entries, and names the node that accepted the request.
    pub id: WriteId,
    /// The wall clock of the node that wrote the entry. The time in `id` can be ahead, because it
    /// is from a hybrid logical clock.
    pub time: WallTime,
    /// The hostname of the node that accepted the request. The entry may outlive its records.
    pub hostname: String,
    /// The client.
    pub actor: Actor,
    /// The type of the object and the operation, such as `service.update`.
    pub action: String,
    /// The name of the object, or an empty string if the cluster has only one of its type.
    pub object: String,
    /// The number of the revision that a service was set to.
    pub revision: Option<u16>,
    /// The stack that the object belonged to. Clients that are limited to it may read the entry.
    ///
    /// The record's [envelope](crate::wire::envelope) appends it as version 5, if it is set.
    #[serde(skip)]
    pub stack: Option<String>,
}
