//! The cluster-wide settings of the edge.

use crate::limits::MAX_TRUSTED_PROXIES;
pub use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use std::net::IpAddr;

/// The settings of the listeners that serve the routes. They apply to every node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EdgeSettings {
    /// The TCP port for plain HTTP.
    pub http_port: u16,
    /// The TCP port for HTTPS.
    pub https_port: u16,
    /// The senders whose forwarding headers and PROXY headers are believed.
    pub trusted_proxies: Vec<IpNet>,
    /// If true, connections from the trusted proxies must start with a PROXY protocol header.
    pub accept_proxy_protocol: bool,
    /// If true, every node logs each request that it serves.
    pub access_log: bool,
}

/// A change of some [`EdgeSettings`]. A field that is `None` keeps its value.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct EdgeSettingsChange {
    /// See [`EdgeSettings::http_port`].
    pub http_port: Option<u16>,
    /// See [`EdgeSettings::https_port`].
    pub https_port: Option<u16>,
    /// The complete new list of [`EdgeSettings::trusted_proxies`].
    pub trusted_proxies: Option<Vec<IpNet>>,
    /// See [`EdgeSettings::accept_proxy_protocol`].
    pub accept_proxy_protocol: Option<bool>,
    /// See [`EdgeSettings::access_log`].
    pub access_log: Option<bool>,
}

/// The reason why [`EdgeSettings`] are invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
pub enum EdgeSettingsError {
    /// A port is 0.
    #[error("0 is not a valid HTTP or HTTPS port: expected 1 to 65535")]
    ZeroPort,
    /// Both ports have this number.
    #[error("port {0} cannot serve both HTTP and HTTPS: choose two different ports")]
    SamePort(u16),
    /// The list of trusted proxies is too long.
    #[error("more than the {MAX_TRUSTED_PROXIES} trusted proxies allowed: use larger subnets")]
    TooManyProxies,
    /// No sender could use the PROXY protocol.
    #[error(
        "the PROXY protocol is accepted only from trusted proxies, and there are none: \
         set the trusted proxies, or turn the PROXY protocol off"
    )]
    ProxyProtocolWithoutProxies,
}

impl Default for EdgeSettings {
    fn default() -> Self {
        Self {
            http_port: 80,
            https_port: 443,
            trusted_proxies: Vec::new(),
            accept_proxy_protocol: false,
            access_log: false,
        }
    }
}

impl EdgeSettings {
    /// Returns the HTTP port and the HTTPS port.
    pub fn ports(&self) -> [u16; 2] {
        [self.http_port, self.https_port]
    }

    /// Returns true if `sender` is a trusted proxy. An IPv4 address may be in the IPv6 form that a
    /// dual-stack socket reports.
    pub fn is_trusted_proxy(&self, sender: IpAddr) -> bool {
        let sender = sender.to_canonical();
        self.trusted_proxies.iter().any(|net| net.contains(&sender))
    }

    /// Checks that the edge can use these settings.
    pub fn validate(&self) -> Result<(), EdgeSettingsError> {
        if self.ports().contains(&0) {
            return Err(EdgeSettingsError::ZeroPort);
        }
        if self.http_port == self.https_port {
            return Err(EdgeSettingsError::SamePort(self.http_port));
        }

        if self.trusted_proxies.len() > MAX_TRUSTED_PROXIES {
            return Err(EdgeSettingsError::TooManyProxies);
        }
        if self.accept_proxy_protocol && self.trusted_proxies.is_empty() {
            return Err(EdgeSettingsError::ProxyProtocolWithoutProxies);
        }
        Ok(())
    }
}

impl EdgeSettingsChange {
    /// Returns `old` with this change. Fails if the result is invalid.
    pub fn apply_to(self, old: EdgeSettings) -> Result<EdgeSettings, EdgeSettingsError> {
        let settings = EdgeSettings {
            http_port: self.http_port.unwrap_or(old.http_port),
            https_port: self.https_port.unwrap_or(old.https_port),
            trusted_proxies: self.trusted_proxies.unwrap_or(old.trusted_proxies),
            accept_proxy_protocol: self
                .accept_proxy_protocol
                .unwrap_or(old.accept_proxy_protocol),
            access_log: self.access_log.unwrap_or(old.access_log),
        };

        settings.validate()?;
        Ok(settings)
    }
}

/// Parses the address or the network of some clients. The error is the reason.
pub fn parse_client_network(text: &str) -> Result<IpNet, &'static str> {
    if let Ok(address) = text.parse::<IpAddr>() {
        return Ok(address.to_canonical().into());
    }

    match text.parse::<IpNet>() {
        Ok(network) => Ok(network.trunc()),
        Err(_) => Err("expected an IP address, or a network such as 203.0.113.0/24"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn behind_proxy() -> EdgeSettings {
        EdgeSettings {
            trusted_proxies: vec!["192.0.2.0/24".parse().unwrap()],
            accept_proxy_protocol: true,
            ..EdgeSettings::default()
        }
    }

    #[test]
    fn change_keeps_the_other_settings() {
        let change = EdgeSettingsChange {
            https_port: Some(8_443),
            ..EdgeSettingsChange::default()
        };
        let expected = EdgeSettings {
            https_port: 8_443,
            ..behind_proxy()
        };

        assert_eq!(change.apply_to(behind_proxy()), Ok(expected));
    }

    #[test]
    fn change_with_invalid_result_is_refused() {
        let apply = |http_port, proxy_count| {
            let change = EdgeSettingsChange {
                http_port: Some(http_port),
                trusted_proxies: Some(vec![IpNet::default(); proxy_count]),
                ..EdgeSettingsChange::default()
            };
            change.apply_to(behind_proxy()).err()
        };

        assert_eq!(apply(81, MAX_TRUSTED_PROXIES), None);
        assert_eq!(apply(0, 1), Some(EdgeSettingsError::ZeroPort));
        assert_eq!(apply(443, 1), Some(EdgeSettingsError::SamePort(443)));
        assert_eq!(
            apply(81, MAX_TRUSTED_PROXIES + 1),
            Some(EdgeSettingsError::TooManyProxies)
        );
        assert_eq!(
            apply(81, 0),
            Some(EdgeSettingsError::ProxyProtocolWithoutProxies)
        );
    }

    #[test]
    fn proxy_is_trusted_also_with_mapped_address() {
        let is_trusted = |ip: &str| behind_proxy().is_trusted_proxy(ip.parse().unwrap());

        assert!(is_trusted("192.0.2.7"));
        assert!(is_trusted("::ffff:192.0.2.7"));
        assert!(!is_trusted("192.0.3.7"));
    }
}
