//! The lookup of a request's route on the edge. It decides what [`super::layers`] do with the
//! request.
//!
//! The route is looked up for each request, and a request in progress keeps the one that it found.
//! A change of a route therefore closes no connection and no stream.
//!
//! The first rule that applies decides:
//!
//! 1. The host is ambiguous, or the path cannot be normalized: 400.
//! 2. The connection's certificate does not cover the host: 421.
//! 3. The request is an ACME challenge for a host whose certificate the cluster orders: the answer,
//!    or 404.
//! 4. No route matches, or the route has `tls=off` and the connection has TLS: 404. But
//!    [`HEALTH_PATH`] gets 200 if no route matches, or if a guard of the route could refuse it. A
//!    path that a replica could take for that of another, guarded route gets 400.
//! 5. The route redirects to another host or to HTTPS: 308. But a proxy that is not trusted, and
//!    reports that its client already uses HTTPS, gets 508 instead of an endless redirect.
//! 6. The declared length of the body exceeds `max-body`: 413.
//! 7. The request is forwarded.
//!
//! `OPTIONS *` belongs to the route for the whole host.

mod host;
mod lookup;
#[cfg(test)]
pub mod tests;

use super::access_log::AccessEntry;
use super::forwarded;
use crate::http::{BODY_TOO_LARGE, CLIENT_CLOSED, ProxyError, remove_forged, remove_identity};
use crate::routing::{ActiveRoute, RoutingState};
use crate::view::Guard;
use host::{authority_of, normalize_host, split_authority};
use hyper::body::Body;
use hyper::header::HeaderValue;
use hyper::http::request::Parts;
use hyper::http::uri::PathAndQuery;
use hyper::{Request, StatusCode, Uri};
use lookup::Lookup;
use peer_model::https::edge::IpNet;
use peer_model::https::host::HostName;
use peer_model::https::maintenance::Maintenance;
use peer_model::https::url_path::PathError;
use peer_model::spec::{ProxyRoute, RouteRules};
use peer_routing::{Frontend, ServedRoute};
use std::net::IpAddr;
use std::sync::{Arc, OnceLock};
use tokio::time::Instant;

/// The path for the health checks of load balancers, which often cannot set the host.
pub const HEALTH_PATH: &str = "/.peer/health";

/// Describes a client connection to the edge.
pub struct EdgeClient {
    /// On HTTPS, the hosts of the certificate that was presented.
    pub certificate_hosts: Option<Arc<[HostName]>>,
    /// True if the TCP peer is a trusted proxy and sent no PROXY header, so that its forwarding
    /// headers count.
    pub is_trusted_proxy: bool,
}

/// One request to the edge, until the head of its response. It is counted and logged when it is
/// dropped.
pub struct EdgeRequest {
    /// What to do with the request.
    pub action: Action,
    /// The client's address. Behind a trusted proxy, it is the one that the proxy reports.
    pub client_ip: IpAddr,
    /// True if the client has used TLS, to the edge or to a trusted proxy.
    pub is_secure: bool,
    /// The maintenance of the host, if a route has matched.
    pub maintenance: Option<Arc<Maintenance>>,
    route: Option<Arc<ActiveRoute>>,
    /// The guard that has refused the request.
    refused_by: OnceLock<Guard>,
    is_trusted_proxy: bool,
    started: Instant,
    status: StatusCode,
    /// `None` while the access log is off.
    log: Option<Box<AccessEntry>>,
}

/// What the edge does with a request.
#[derive(Debug, PartialEq)]
pub enum Action {
    /// Sends the request to a replica.
    Forward(Forward),
    /// Redirects the client to this URL.
    Redirect(HeaderValue),
    /// Sends this answer to an ACME challenge.
    Challenge(String),
    /// Answers a health check.
    ReportHealthy,
    /// Sends an error.
    Refuse(Refusal),
}

/// Where and how a request is forwarded.
#[derive(Debug, PartialEq)]
pub struct Forward {
    /// The key of the backends.
    pub frontend: Frontend,
    /// The route's settings.
    pub proxy: ProxyRoute,
    /// The path and the query for the replica, if they differ from the client's.
    pub target: Option<PathAndQuery>,
}

/// The reason why the edge refuses a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    #[error("invalid request: the Host header differs from the host in the URL")]
    HostMismatch,
    #[error("invalid request: {0}")]
    Path(#[from] PathError),
    #[error("invalid request: this path is another spelling of a protected one")]
    ResemblesGuarded,
    #[error("the URL is too long")]
    UrlTooLong,
    #[error("this connection's certificate does not cover the host: open a new connection")]
    Misdirected,
    #[error("no route for this host and path")]
    NoRoute,
    #[error("invalid ACME token")]
    InvalidToken,
    #[error("{}", BODY_TOO_LARGE)]
    BodyTooLarge,
    #[error(
        "the request came through a proxy that ends TLS and is not trusted, so a redirect to HTTPS \
         would loop: name the proxy's addresses with `peer tls settings --trusted-proxies`"
    )]
    RedirectLoop,
}

impl Refusal {
    /// Returns the status of the response.
    pub fn status(self) -> StatusCode {
        match self {
            Self::HostMismatch | Self::Path(_) | Self::ResemblesGuarded => StatusCode::BAD_REQUEST,
            Self::UrlTooLong => StatusCode::URI_TOO_LONG,
            Self::Misdirected => StatusCode::MISDIRECTED_REQUEST,
            Self::NoRoute | Self::InvalidToken => StatusCode::NOT_FOUND,
            Self::BodyTooLarge => StatusCode::PAYLOAD_TOO_LARGE,
            Self::RedirectLoop => StatusCode::LOOP_DETECTED,
        }
    }
}

impl From<Refusal> for ProxyError {
    fn from(refusal: Refusal) -> Self {
        Self::new(refusal.status(), refusal.to_string())
    }
}

impl EdgeRequest {
    /// Decides what to do with `request`, which has arrived from the address `sender`.
    pub fn new<B: Body>(
        routing: &RoutingState,
        client: &EdgeClient,
        sender: IpAddr,
        request: &Request<B>,
    ) -> Self {
        let started = Instant::now();
        let routes = routing.routes();

        // Only a trusted proxy can report another client address, or whether its client has used
        // TLS. `reported_tls` is `None` without such a report.
        let mut client_ip = sender;
        let mut reported_tls = None;
        if client.is_trusted_proxy {
            client_ip = forwarded::client_address(request.headers(), sender, &routes.settings);
            reported_tls = forwarded::reports_tls(request.headers());
        }

        let (name, port) = split_authority(authority_of(request));
        let host = normalize_host(name).unwrap_or_default();
        let mut log = None;
        if routes.settings.access_log {
            log = Some(Box::new(AccessEntry::new(request, &host)));
        }

        let mut lookup = Lookup {
            routes: &routes,
            client,
            request,
            host: &host,
            port,
            reported_tls,
            route: None,
        };
        // `decide` applies the rules in this file's header, and sets `lookup.route` if one matches.
        let action = lookup.decide(routing).unwrap_or_else(Action::Refuse);

        // Record whether requests to this route end in a redirect loop or get through.
        if let Some(route) = lookup.route {
            match action {
                Action::Refuse(Refusal::RedirectLoop) => route.loops().record_loop(sender, started),
                Action::Forward(_) if lookup.is_secure() => route.loops().record_success(started),
                _ => {}
            }
        }

        let refused_by = match action {
            Action::Refuse(Refusal::ResemblesGuarded) => OnceLock::from(Guard::Path),
            _ => OnceLock::new(),
        };

        Self {
            action,
            refused_by,
            maintenance: lookup
                .route
                .and_then(|it| routes.maintenance(&host, it))
                .cloned(),
            client_ip: client_ip.to_canonical(),
            route: lookup.route.cloned(),
            is_secure: lookup.is_secure(),
            is_trusted_proxy: client.is_trusted_proxy,
            started,
            // This stays if the request is dropped before `record_status`.
            status: CLIENT_CLOSED,
            log,
        }
    }

    /// Returns the route that has matched, with the state that its requests share, such as
    /// counters. `served` returns only its definition.
    pub fn route(&self) -> Option<&ActiveRoute> {
        self.route.as_deref()
    }

    /// Returns the definition of the route that has matched.
    pub fn served(&self) -> Option<&ServedRoute> {
        self.route.as_ref().map(|route| route.served.as_ref())
    }

    /// Returns the rules of the route that has matched.
    pub fn rules(&self) -> Option<&RouteRules> {
        self.served().map(|served| &served.route.rules)
    }

    /// Returns true if one of `networks` contains the client.
    pub fn is_from(&self, networks: &[IpNet]) -> bool {
        networks.iter().any(|it| it.contains(&self.client_ip))
    }

    /// Returns the start of the client's path that the replica does not receive.
    pub fn stripped_prefix(&self) -> Option<&str> {
        let route = &self.served()?.route;
        let is_stripped = route.proxy()?.strip_path && route.path != "/";
        is_stripped.then_some(route.path.as_str())
    }

    /// Records for the metrics and the access log that `guard` has refused the request.
    pub fn record_refusal(&self, guard: Guard) {
        let _ = self.refused_by.set(guard);
    }

    /// Removes forged headers and sets the replica's path. Call this before the proxy's rewriting.
    pub fn sanitize(&self, parts: &mut Parts) -> Result<(), Refusal> {
        remove_forged(&mut parts.headers, self.is_trusted_proxy);
        if self.served().is_some_and(|served| served.trusts_identity) {
            remove_identity(&mut parts.headers);
        }

        if let Action::Forward(forward) = &self.action
            && let Some(target) = &forward.target
        {
            let mut uri = std::mem::take(&mut parts.uri).into_parts();
            uri.path_and_query = Some(target.clone());
            parts.uri = Uri::from_parts(uri).map_err(|_| PathError::NotAbsolute)?;
        }
        Ok(())
    }

    /// Records for the access log why the proxy responds with an error of its own.
    pub fn record_error(&mut self, reason: &str) {
        if let Some(entry) = &mut self.log {
            entry.set_error(reason);
        }
    }

    /// Records the status of the response. Without one, the request counts as [`CLIENT_CLOSED`].
    pub fn record_status(&mut self, status: StatusCode) {
        self.status = status;
    }
}

impl Drop for EdgeRequest {
    fn drop(&mut self) {
        let latency = self.started.elapsed();
        let refused_by = self.refused_by.get().copied();
        if let Some(route) = &self.route {
            route.record(self.status, latency, refused_by);
        }

        if let Some(mut entry) = self.log.take() {
            entry.refused_by = refused_by;
            let service = self.served().map(|served| served.service_name.as_str());
            entry.write(self.client_ip, service, self.status, latency);
        }
    }
}
