//! Entries of the audit log, which attributes each change to an API client.
//!
//! The node that accepts a request writes the entry atomically with the change. It rewrites the
//! entry once, to store the outcome. An entry holds names, but never the contents of an object.
//!
//! A request's *proposals* are its writes that the leader must still confirm. See
//! [`crate::record`].

use crate::lineage::WriteId;
use crate::record::Key;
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

/// One accepted request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuditEntry {
    /// Orders the entries, and names the node that accepted the request.
    pub id: WriteId,
    /// That node's wall clock. The time in `id` can be ahead: it is from a hybrid logical clock,
    /// which the writes of any member can advance.
    pub time: WallTime,
    /// The hostname of that node. The entry may outlive the node's records.
    pub hostname: String,
    /// The client.
    pub actor: Actor,
    /// The type of the object and the operation, such as `service.update`.
    pub action: String,
    /// The name of the object, or an empty string if the cluster has only one of its type.
    pub object: String,
    /// The number of the revision that a service was set to.
    pub revision: Option<u16>,
    /// Whether the change took effect.
    pub outcome: AuditOutcome,
    /// The request's proposals. The list is emptied when the outcome is stored.
    pub proposals: Vec<(Key, WriteId)>,
}

/// The result of an accepted request. A request with several changes has the highest of their
/// outcomes, which is the one that is declared last.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum AuditOutcome {
    /// The change took effect.
    Applied,
    /// The object has changed too often since then to determine the outcome. A record lists only
    /// the latest writes that led to it. See [`crate::lineage`].
    Unknown,
    /// The change was discarded, because another change of the same version took effect.
    Conflict,
    /// No leader has decided the change yet.
    Pending,
}

impl AuditOutcome {
    /// Returns the name that the CLI and the API use.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Applied => "applied",
            Self::Unknown => "unknown",
            Self::Conflict => "conflict",
            Self::Pending => "pending",
        }
    }
}
