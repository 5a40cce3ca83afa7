//! The rules that decide the [`Action`] for one request.
//!
//! The first rule that applies decides. Invalid requests are refused first. ACME challenges come
//! next, because they must succeed whatever the route does. Then the route redirects or forwards.

use super::host::{covers, has_two_hosts};
use super::{Action, EdgeClient, Forward, HEALTH_PATH, Refusal};
use crate::http::is_server_wide;
use crate::https::challenge::{self, CHALLENGE_PREFIX};
use crate::https::forwarded;
use crate::routing::{ActiveRoute, ActiveRoutes, RoutingState};
use hyper::body::Body;
use hyper::header::HeaderValue;
use hyper::http::uri::PathAndQuery;
use hyper::{Request, Uri};
use peer_model::https::url_path::{PathError, normalize_path, strip_path_prefix};
use peer_model::spec::{PlainHttp, ProxyRoute, RouteAction, TlsMode};
use peer_routing::ServedRoute;
use std::borrow::Cow;
use std::sync::Arc;

/// The inputs of the decision about one request.
pub(super) struct Lookup<'a, B> {
    pub(super) routes: &'a ActiveRoutes,
    pub(super) client: &'a EdgeClient,
    pub(super) request: &'a Request<B>,
    /// The normalized host. It is empty if the request has no valid one.
    pub(super) host: &'a str,
    /// The port that the request names after its host.
    pub(super) port: Option<u16>,
    /// Whether the client has used TLS to a trusted proxy in front of this node. `None` if no such
    /// proxy reports it.
    pub(super) reported_tls: Option<bool>,
    /// The route, once it is found.
    pub(super) route: Option<&'a Arc<ActiveRoute>>,
}

impl<'a, B: Body> Lookup<'a, B> {
    /// Returns true if the connection to this node has TLS.
    fn has_tls(&self) -> bool {
        self.client.certificate_hosts.is_some()
    }

    /// Returns true if the client has used TLS. A trusted proxy's report overrides `has_tls`.
    pub(super) fn is_secure(&self) -> bool {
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

    /// Applies the rules in the order that this file's header gives. Sets `self.route` if a route
    /// matches.
    pub(super) fn decide(&mut self, routing: &RoutingState) -> Result<Action, Refusal> {
        let request = self.request;
        let routes = self.routes;

        if has_two_hosts(request) {
            return Err(Refusal::HostMismatch);
        }
        let path = self.path_to_match()?;

        // A client may reuse a TLS connection for a host that its certificate does not cover.
        if let Some(names) = &self.client.certificate_hosts
            && !names.iter().any(|name| covers(name, self.host))
        {
            return Err(Refusal::Misdirected);
        }

        // There is a thumbprint, of the ACME account's key, only for a host whose certificate the
        // cluster orders. Any other challenge goes to the route.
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
        if path == HEALTH_PATH && routes.may_refuse(self.host, active) {
            return Ok(Action::ReportHealthy);
        }
        if let Some(guarded) = routes.resembling_guarded(self.host, &path, active) {
            self.route = Some(guarded);
            return Err(Refusal::ResemblesGuarded);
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
        // Even an untrusted proxy's header counts here, because it can only cause a refusal.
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

        // The request's port stays, unless the scheme changes.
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
