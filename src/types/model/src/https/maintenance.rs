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

impl Maintenance {
    /// Describes the response and the clients that do not get it.
    pub fn describe(&self) -> String {
        let mut text = "it responds with 503".to_owned();

        if !self.message.is_empty() {
            text += &format!(" and {:?}", self.message);
        }
        if !self.allow.is_empty() {
            let networks = Vec::from_iter(self.allow.iter().map(IpNet::to_string));
            text += &format!(", except to {}", networks.join(", "));
        }
        text
    }
}
