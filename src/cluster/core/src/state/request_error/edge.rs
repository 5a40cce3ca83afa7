//! The errors of HTTP routes and their ports.

use super::PORTS_FIELD;
use peer_api_types::ErrorCode;
use peer_model::https::edge::EdgeSettingsError;
use peer_model::limits;
use serde::{Deserialize, Serialize};

/// The reason why the edge, which serves the HTTP routes, cannot accept a change.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
pub enum EdgeError {
    /// Another service has a route for the same host and path.
    #[error(
        "{field}: service '{service}' already has the route for {address}: use another host or \
         path"
    )]
    RouteInUse {
        /// The JSON path of the route's label.
        field: String,
        /// The host and the path.
        address: String,
        /// The name of the other service.
        service: String,
    },
    /// The routes would need a port that a service publishes.
    #[error(
        "routes need port {port}/tcp on every node, but service '{service}' publishes it: remove \
         that port, or give the routes another one with `peer tls settings`"
    )]
    PortPublished {
        /// The port of the edge.
        port: u16,
        /// The name of the service that publishes it.
        service: String,
    },
    /// The service would publish a port that the routes need.
    #[error(
        "{PORTS_FIELD}: port {port}/tcp cannot be published, because the routes of service \
         '{service}' need it on every node: use a route instead, or publish another port"
    )]
    PortNeededByRoutes {
        /// The port of the edge.
        port: u16,
        /// The name of one service that has a route.
        service: String,
    },
    /// The cluster would have this many routes, which is too many.
    #[error(
        "the cluster would have {0} routes, more than the {max} allowed: remove routes, or use \
         wildcard hosts",
        max = limits::MAX_CLUSTER_ROUTES
    )]
    TooManyRoutes(usize),
    /// The settings are invalid.
    #[error(transparent)]
    InvalidSettings(#[from] EdgeSettingsError),
    /// A redirect would lead back to itself.
    #[error(
        "{field}: the redirects would form the loop {chain}: first remove one of these routes, or \
         give it a target"
    )]
    RedirectLoop {
        /// The JSON path of the route's label.
        field: String,
        /// The host and the path of each route in the loop.
        chain: String,
    },
}

impl EdgeError {
    /// Returns the code that the API sends for this error.
    pub fn code(&self) -> ErrorCode {
        match self {
            Self::RouteInUse { .. } => ErrorCode::Conflict,
            Self::PortPublished { .. } | Self::PortNeededByRoutes { .. } => ErrorCode::PortInUse,
            Self::TooManyRoutes(_) | Self::InvalidSettings(_) | Self::RedirectLoop { .. } => {
                ErrorCode::InvalidArgument
            }
        }
    }
}
