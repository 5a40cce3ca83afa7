//! The lookup of a request's route, which decides what [`super::layers`] do with the request.
//!
//! The route is looked up for each request, and a request in progress keeps the one that it found.
//! A change of a route therefore closes no connection and no stream.
//!
//! The first rule that applies decides:
//!
//! 1. The host is ambiguous, or the path cannot be normalized: 400.
//! 2. The connection's certificate does not cover the host: 421.
//! 3. The request is an ACME challenge for a host that peer orders for: the answer, or 404.
//! 4. No route matches, or the route has `tls=off` and the connection has TLS: 404. But
//!    [`HEALTH_PATH`] gets 200 if no route matches.
//! 5. The route redirects to another host or to HTTPS: 308. But a proxy that is not trusted, and
//!    reports that its client already uses HTTPS, gets 508 instead of an endless redirect.
//! 6. The declared length of the body exceeds `max-body`: 413.
//! 7. The request is forwarded.
//!
//! `OPTIONS *` belongs to the route for the whole host.
//!
//! The *edge* is this node's proxy on the HTTP and HTTPS ports. A *trusted proxy* is a load
//! balancer in front of it whose forwarding headers it accepts.

#[cfg(test)]
pub mod tests;

use super::access_log::AccessEntry;
use super::challenge::{self, CHALLENGE_PREFIX};
use super::forwarded;
use crate::http::{BODY_TOO_LARGE, CLIENT_CLOSED, ProxyError, is_server_wide, remove_forged};
use crate::routing::{ActiveRoute, ActiveRoutes, RoutingState};
use hyper::body::Body;
use hyper::header::{HOST, HeaderValue};
use hyper::http::request::Parts;
use hyper::http::uri::PathAndQuery;
use hyper::{Request, StatusCode, Uri};
use peer_model::https::host::{HostName, MAX_HOST_BYTES, parent_domain};
use peer_model::https::url_path::{PathError, normalize_path, strip_path_prefix};
use peer_model::spec::{PlainHttp, ProxyRoute, RouteAction, TlsMode};
use peer_routing::{Frontend, ServedRoute};
use std::borrow::Cow;
use std::net::IpAddr;
use std::sync::Arc;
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
    route: Option<Arc<ActiveRoute>>,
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
            Self::HostMismatch | Self::Path(_) => StatusCode::BAD_REQUEST,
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
        let action = lookup.decide(routing).unwrap_or_else(Action::Refuse);

        // Record whether requests to this route end in a redirect loop or get through.
        if let Some(route) = lookup.route {
            match action {
                Action::Refuse(Refusal::RedirectLoop) => route.loops().record_loop(sender, started),
                Action::Forward(_) if lookup.is_secure() => route.loops().record_success(started),
                _ => {}
            }
        }

        Self {
            action,
            client_ip: client_ip.to_canonical(),
            route: lookup.route.cloned(),
            is_secure: lookup.is_secure(),
            is_trusted_proxy: client.is_trusted_proxy,
            started,
            status: CLIENT_CLOSED,
            log,
        }
    }

    /// Returns the route that has matched, with what its requests share.
    pub fn route(&self) -> Option<&ActiveRoute> {
        self.route.as_deref()
    }

    /// Returns the definition of the route that has matched.
    pub fn served(&self) -> Option<&ServedRoute> {
        self.route.as_ref().map(|route| route.served.as_ref())
    }

    /// Removes forged headers and sets the replica's path. Call this before the proxy's rewriting.
    pub fn sanitize(&self, parts: &mut Parts) -> Result<(), Refusal> {
        remove_forged(&mut parts.headers, self.is_trusted_proxy);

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
        if let Some(route) = &self.route {
            route.record(self.status, latency);
        }

        if let Some(entry) = self.log.take() {
            let service = self.served().map(|served| served.service_name.as_str());
            entry.write(self.client_ip, service, self.status, latency);
        }
    }
}

/// The inputs of the decision about one request.
struct Lookup<'a, B> {
    routes: &'a ActiveRoutes,
    client: &'a EdgeClient,
    request: &'a Request<B>,
    /// The normalized host. It is empty if the request has no valid one.
    host: &'a str,
    /// The port that the request names after its host.
    port: Option<u16>,
    /// Whether the client has used TLS, if a trusted proxy reports it.
    reported_tls: Option<bool>,
    /// The route, once it is found.
    route: Option<&'a Arc<ActiveRoute>>,
}

impl<'a, B: Body> Lookup<'a, B> {
    fn has_tls(&self) -> bool {
        self.client.certificate_hosts.is_some()
    }

    fn is_secure(&self) -> bool {
        self.reported_tls.unwrap_or(self.has_tls())
    }

    /// Returns the normalized path that selects the route.
    fn path_to_match(&self) -> Result<Cow<'a, str>, PathError> {
        let request = self.request;
        if is_server_wide(request.method(), request.uri()) {
            return Ok(Cow::Borrowed("/"));
        }

        match normalize_path(request.uri().path()) {
            // Servers disagree about such a path. That is harmless if the host has only one route.
            Err(PathError::AmbiguousDot) if self.routes.has_one_route_for(self.host) => {
                Ok(Cow::Borrowed("/"))
            }
            result => result,
        }
    }

    /// Applies the rules in the module's documentation.
    fn decide(&mut self, routing: &RoutingState) -> Result<Action, Refusal> {
        let request = self.request;
        let routes = self.routes;

        if has_two_hosts(request) {
            return Err(Refusal::HostMismatch);
        }
        let path = self.path_to_match()?;

        if let Some(names) = &self.client.certificate_hosts
            && !names.iter().any(|name| covers(name, self.host))
        {
            return Err(Refusal::Misdirected);
        }

        let token = path.strip_prefix(CHALLENGE_PREFIX);
        if let Some(token) = token
            && let Some(thumbprint) = routing.certificates().challenge_thumbprint(self.host)
        {
            let answer = challenge::answer(token, thumbprint).ok_or(Refusal::InvalidToken)?;
            return Ok(Action::Challenge(answer));
        }

        let active = match routes.find(self.host, &path) {
            Some(active) => active,
            None if path == HEALTH_PATH => return Ok(Action::ReportHealthy),
            None => return Err(Refusal::NoRoute),
        };
        let route = &active.served.route;
        if route.tls == TlsMode::Off && self.has_tls() {
            return Err(Refusal::NoRoute);
        }
        self.route = Some(active);

        let needs_tls = route.http == PlainHttp::Redirect && !self.is_secure();
        match &route.action {
            RouteAction::Redirect(host) => self.redirect(host.as_str(), needs_tls),
            // A challenge is not redirected, because an application's own ACME client may have no
            // certificate yet.
            RouteAction::Proxy(_) if needs_tls && token.is_none() => self.redirect_to_https(),
            RouteAction::Proxy(proxy) => self.forward(&active.served, *proxy, &path),
        }
    }

    /// Redirects to the same URL with HTTPS, unless the client has already requested that URL.
    fn redirect_to_https(&self) -> Result<Action, Refusal> {
        if forwarded::reports_tls(self.request.headers()) == Some(true) {
            return Err(Refusal::RedirectLoop);
        }

        self.redirect(self.host, true)
    }

    /// Redirects to the same path and query on `host`, and to HTTPS if `needs_tls` is set.
    fn redirect(&self, host: &str, needs_tls: bool) -> Result<Action, Refusal> {
        let (scheme, default_port) = if needs_tls || self.is_secure() {
            ("https", 443)
        } else {
            ("http", 80)
        };

        let port = if !needs_tls {
            self.port.unwrap_or(default_port)
        } else if self.reported_tls.is_some() {
            // The client connects to the proxy, whose HTTPS port is unknown.
            default_port
        } else {
            self.routes.settings.https_port
        };

        let uri = self.request.uri();
        let target = if is_server_wide(self.request.method(), uri) {
            // The URL of `OPTIONS *` has an empty path (RFC 9112, 3.2.4).
            String::new()
        } else {
            with_query(uri.path(), uri)
        };

        let url = if port == default_port {
            format!("{scheme}://{host}{target}")
        } else {
            format!("{scheme}://{host}:{port}{target}")
        };

        let location = HeaderValue::try_from(url).map_err(|_| PathError::InvalidCharacter)?;
        Ok(Action::Redirect(location))
    }

    /// Forwards the request, whose normalized path is `path`.
    fn forward(
        &self,
        served: &ServedRoute,
        proxy: ProxyRoute,
        path: &str,
    ) -> Result<Action, Refusal> {
        let declared_bytes = self.request.body().size_hint().lower();
        if proxy.max_body.is_some_and(|limit| declared_bytes > limit) {
            return Err(Refusal::BodyTooLarge);
        }

        let uri = self.request.uri();
        let prefix = served.route.path.as_str();
        let replica_path = if prefix == "/" {
            // Keep the client's spelling. No path can leave this prefix, and some applications
            // depend on `//` or escapes.
            uri.path()
        } else if proxy.strip_path {
            let rest = strip_path_prefix(path, prefix).filter(|rest| !rest.is_empty());
            rest.unwrap_or("/")
        } else {
            path
        };

        let mut target = None;
        if replica_path != uri.path() {
            // Normalization can triple the length of a path.
            let parsed = PathAndQuery::try_from(with_query(replica_path, uri));
            target = Some(parsed.map_err(|_| Refusal::UrlTooLong)?);
        }

        Ok(Action::Forward(Forward {
            frontend: served.frontend().ok_or(Refusal::NoRoute)?,
            proxy,
            target,
        }))
    }
}

/// Returns `path` followed by the query of `uri`.
fn with_query(path: &str, uri: &Uri) -> String {
    match uri.query() {
        Some(query) => format!("{path}?{query}"),
        None => path.to_owned(),
    }
}

/// Returns the authority in the URL, or else the `Host` header, or else an empty string.
fn authority_of<B>(request: &Request<B>) -> &str {
    match request.uri().authority() {
        Some(authority) => authority.as_str(),
        None => host_header(request).unwrap_or_default(),
    }
}

fn host_header<B>(request: &Request<B>) -> Option<&str> {
    request.headers().get(HOST)?.to_str().ok()
}

/// Returns true if the URL and the `Host` header name different hosts. A proxy in front of the edge
/// could then have applied its rules to the other one.
fn has_two_hosts<B>(request: &Request<B>) -> bool {
    let Some(in_url) = request.uri().host() else {
        return false;
    };
    let Some(header) = host_header(request) else {
        return false;
    };

    let (in_header, _) = split_authority(header);
    normalize_host(in_url) != normalize_host(in_header)
}

/// Splits an authority into its host and its port. A colon that no number follows stays in the
/// host, so that the user in `user:password@host` is not routed or logged as a host.
fn split_authority(authority: &str) -> (&str, Option<u16>) {
    let is_number = |text: &str| text.bytes().all(|byte| byte.is_ascii_digit());

    match authority.rsplit_once(':') {
        Some((host, port)) if is_number(port) => (host, port.parse().ok()),
        _ => (authority, None),
    }
}

/// Returns a DNS name in lowercase and without a trailing dot, or `None` for any other text. A
/// wildcard matches any first label, and a redirect repeats that label in its URL.
fn normalize_host(host: &str) -> Option<Cow<'_, str>> {
    let name = host.strip_suffix('.').unwrap_or(host);
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'.' | b'_');
    if name.len() > MAX_HOST_BYTES || !name.bytes().all(is_allowed) {
        return None;
    }

    if name.bytes().any(|byte| byte.is_ascii_uppercase()) {
        Some(Cow::Owned(name.to_ascii_lowercase()))
    } else {
        Some(Cow::Borrowed(name))
    }
}

/// Like [`HostName::covers`], for a normalized host.
fn covers(name: &HostName, host: &str) -> bool {
    match name.wildcard_base() {
        Some(base) => parent_domain(host) == Some(base),
        None => name.as_str() == host,
    }
}
