//! The audit log: `/peer/audit`.

use serde::{Deserialize, Serialize};

/// One change that took effect, or one access. The endpoint returns a list, oldest first.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct AuditEntry {
    /// Identifies the entry on all nodes.
    #[serde(rename = "ID")]
    pub id: String,
    /// When the request was accepted, in RFC 3339 format.
    pub time: String,
    /// The name of the client's certificate, or the user or task that used a socket.
    pub client: String,
    /// The client's address, or the socket that it used.
    pub source: String,
    /// The ID of the node that accepted the request.
    #[serde(rename = "NodeID")]
    pub node_id: String,
    /// The hostname of that node.
    pub hostname: String,
    /// The type of the object and the operation, such as `service.update`.
    pub action: String,
    /// The name of the object, or an empty string if the cluster has only one of its type.
    pub object: String,
    /// The number of the revision that a service was set to.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub revision: Option<u16>,
}
