//! HTTP routes by host and path: `GET /peer/routes`.

use serde::{Deserialize, Serialize};

use crate::serde_support::string_enum;

string_enum! {
    /// Whether a route works. A route with several problems has the state of the most basic one.
    pub enum RouteState {
        /// Every node serves the route.
        Ready = "ready",
        /// The host is in maintenance.
        Maintenance = "maintenance",
        /// The service of `forward-auth` has no ready task.
        AuthUnavailable = "auth-unavailable",
        /// No task accepts connections on the target port.
        NoReplicas = "no-replicas",
        /// Another service has the host and the path, or publishes the HTTP or the HTTPS port.
        Conflict = "conflict",
        /// At least one node cannot open the HTTP or the HTTPS port.
        PortBlocked = "port-blocked",
        /// The requests come from a proxy that ends TLS and is not trusted.
        RedirectLoop = "redirect-loop",
        /// The host has no certificate, or only one whose validity has not started.
        NoCertificate = "no-certificate",
        /// The host's certificate has expired.
        CertificateExpired = "certificate-expired",
    }
}

/// One route. `GET /peer/routes` returns a list, sorted by host and path.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct HttpRoute {
    /// The host name, which may be a wildcard.
    pub host: String,
    /// The prefix of the path. `/` matches every path.
    pub path: String,
    /// The name of the service.
    pub service: String,
    /// The `NAME` in the service's label `peer.route.NAME`.
    pub name: String,
    /// The options, in the syntax of that label.
    pub options: String,
    /// Those of the options that are rules, such as `allow=10.0.0.0/8`.
    pub rules: Vec<String>,
    /// The number of requests that each rule has refused on the nodes that have responded, since
    /// their agents started.
    pub refused: std::collections::BTreeMap<String, u64>,
    /// The container's port, or 0 for a redirect.
    pub target: u16,
    /// The host to which the route redirects, or empty.
    pub redirect: String,
    /// `auto`, `custom` or `off`.
    #[serde(rename = "TLS")]
    pub tls: String,
    /// The number of tasks that are ready for requests.
    pub replicas: u64,
    /// Whether the route works.
    pub state: RouteState,
    /// When the host's certificate expires, in RFC 3339 format.
    pub not_after: Option<String>,
    /// The earliest time of the next order for the host, in RFC 3339 format.
    pub next_attempt: Option<String>,
    /// Why the route does not work, with the next step. A ready route has a text here if it is at
    /// risk, for example after a failed renewal.
    pub error: String,
    /// What is wrong with the host's DNS records. It is empty without `?check=true`.
    #[serde(rename = "DNS")]
    pub dns: String,
}

/// The body of `PUT /peer/maintenance/{host}`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct MaintenanceRequest {
    /// The plain text for the clients, or empty for the default.
    pub message: String,
    /// The addresses and networks of the clients that still reach the routes.
    pub allow: Vec<String>,
}
