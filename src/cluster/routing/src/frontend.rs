//! The frontends: the keys that select a set of backends.

use crate::Port;
use peer_model::ids::ServiceId;
use peer_model::spec::{AppProtocol, PortOptions, Protocol, Route};
use std::fmt;

/// What a client connects to. It selects the backends and their options.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Frontend {
    /// A published port.
    Port(Port),
    /// The destination of one or more routes.
    Route(RouteTarget),
}

/// The destination of a route. Routes with equal values share their backends, so a change of a
/// route's host or path keeps the state that the data plane has for them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RouteTarget {
    /// The service whose tasks are the backends.
    pub service: ServiceId,
    /// The container's TCP port.
    pub target: u16,
    /// Load balancing options.
    pub options: PortOptions,
}

impl RouteTarget {
    /// Returns the destination of the requests of a `forward-auth` to this port of `service`.
    pub fn for_auth(service: ServiceId, target: u16) -> Self {
        let options = PortOptions {
            protocol: AppProtocol::Http,
            ..PortOptions::default()
        };
        Self {
            service,
            target,
            options,
        }
    }

    /// Returns the destination of a route of `service`, or `None` for a redirect.
    pub fn of(service: ServiceId, route: &Route) -> Option<Self> {
        let proxy = route.proxy()?;
        Some(Self {
            service,
            target: proxy.target,
            options: proxy.options,
        })
    }
}

impl Frontend {
    /// Returns the transport protocol towards the backends.
    pub fn protocol(self) -> Protocol {
        match self {
            Self::Port((protocol, _)) => protocol,
            Self::Route(_) => Protocol::Tcp,
        }
    }
}

impl From<Port> for Frontend {
    fn from(port: Port) -> Self {
        Self::Port(port)
    }
}

impl From<RouteTarget> for Frontend {
    fn from(target: RouteTarget) -> Self {
        Self::Route(target)
    }
}

/// Names the frontend in a log line.
impl fmt::Display for Frontend {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Port((protocol, number)) => write!(f, "port {number}/{}", protocol.as_str()),
            Self::Route(route) => write!(f, "the route to {}:{}", route.service, route.target),
        }
    }
}
