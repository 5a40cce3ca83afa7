//! The record that makes every node refuse the requests for a host.

use super::edge::IpNet;
use super::host::HostName;
use crate::time::WallTime;
use serde::{Deserialize, Serialize};

/// The maintenance of one host. It is independent of the services that route the host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Maintenance {
    /// The host, which may be the wildcard of a route.
    pub host: HostName,
    /// The plain text for the clients, or empty for the default.
    pub message: String,
    /// The clients that still reach the routes.
    pub allow: Vec<IpNet>,
    /// When it began.
    pub since: WallTime,
}
