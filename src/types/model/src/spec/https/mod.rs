//! HTTP routes, such as `host=app.example.com,target=8080`.
//!
//! A route sends the requests for a host and a path to a service. The *edge* serves the routes: it
//! consists of every node's listeners on the HTTP port and the HTTPS port.
//!
//! Each route is stored in a service label `peer.route.NAME`, so every API client can set it, and
//! changing it replaces no task.

mod error;
mod options;
mod rules;
mod service;

pub use error::RouteError;
pub use rules::{
    AuthService, Protection, RULES_SINCE, RateLimit, ResponseHeader, RouteFile, RouteRules,
};
pub(super) use service::parse_routes;

use super::{AppProtocol, PortOptions};
use crate::https::host::{HostName, MAX_HOST_BYTES};
use crate::https::url_path::normalize_path;
use crate::limits::MAX_ROUTE_PATH_BYTES;
use crate::units::format_duration;
use error::invalid;
use options::Options;
use std::fmt;
use std::str::FromStr;
use std::time::Duration;

/// One route, as a list of route options. The rest of the key is a name that only distinguishes the
/// routes of one service.
pub const ROUTE_LABEL_PREFIX: &str = "peer.route.";
/// Maximum length of a label's value.
const MAX_TEXT_BYTES: usize = 16 * 1_024;
/// The longest value that agents without rules read.
const MAX_TEXT_BYTES_WITHOUT_RULES: usize = 1_024;
/// Maximum length of a route's name. It fits every name that is derived from a host and a path.
const MAX_NAME_BYTES: usize = MAX_HOST_BYTES + MAX_ROUTE_PATH_BYTES;
/// Highest value of `max-body`.
const MAX_BODY_LIMIT: u64 = 1 << 50;

/// The options that every route can have. Their comments are the source of
/// `docs/reference/labels.md`.
const COMMON_OPTIONS: [&str; 6] = [
    // Required. A DNS name in ASCII, or a wildcard such as `*.example.com`, which covers exactly
    // one level. A name with an underscore needs `tls=custom` or `tls=off`.
    "host",
    // A prefix of whole segments: `/api` matches `/api/users`, but not `/apiary`. Default: `/`.
    "path",
    // In place of `target`: redirects clients to the same path on this host, which must not be a
    // wildcard.
    "redirect",
    // `auto` uses an added certificate that covers the host, or else orders one. `custom` never
    // orders one. `off` serves only plain HTTP. Default: `auto`.
    "tls",
    // `redirect` sends plain HTTP requests to HTTPS, and `allow` serves them. `tls=off` implies
    // `allow`. Default: `redirect`.
    "http",
    // Sends `Strict-Transport-Security` with this `max-age`, such as `8760h`. It cannot be used
    // with `tls=off`.
    "hsts",
];
/// The options of a route that has a target.
const PROXY_OPTIONS: [&str; 7] = [
    // Required. The container's TCP port. It need not be published.
    "target",
    // With `true`, the route's path is removed from the request, and sent in `X-Forwarded-Prefix`.
    // Default: `false`.
    "strip-path",
    // Limits the size of a request's body, such as `64m`.
    "max-body",
    // The protocol towards the container: `http`, or `h2c` for gRPC. Default: `http`.
    "protocol",
    // As on a port. Default: `none`.
    "sticky",
    // As on a port. Default: `none`.
    "prefer",
    // As on a port. Default: `false`.
    "preview",
];

/// The options of [`RouteRules`]. They need a target too.
const RULE_OPTIONS: [&str; 8] = [
    // An address or a network. Other clients get 403. It can be repeated.
    "allow",
    // The requests of each client in a second, a minute or an hour, such as `5/m`. Further ones get
    // 429.
    "rate-limit",
    // A secret in the format of `htpasswd`. Requests without one of its passwords get 401.
    "basic-auth",
    // `SERVICE:PORT/PATH` of a service that must approve each request.
    "forward-auth",
    // A further header that the application gets from that approval, and never from the client,
    // such as `Authorization`. It can be repeated.
    "auth-header",
    // A config with the HTML for the proxy's own 502, 503 and 504.
    "error-page",
    // With `true`, text is compressed with zstd or gzip. Default: `false`.
    "compress",
    // `NAME: VALUE` sets a header of every response. It can be repeated. Put a value with a comma
    // in double quotes: `header="Cache-Control: no-cache, private"`.
    "header",
];

/// The handling of the requests for one host and path.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Route {
    /// The label's key after [`ROUTE_LABEL_PREFIX`].
    pub name: String,
    /// The host, which may be a wildcard.
    pub host: HostName,
    /// A prefix of whole segments in [normal form](normalize_path). Only `/` ends with a slash.
    pub path: String,
    /// The response to a request.
    pub action: RouteAction,
    /// The source of the host's certificate.
    pub tls: TlsMode,
    /// The handling of requests without TLS. It is [`PlainHttp::Allow`] with [`TlsMode::Off`].
    pub http: PlainHttp,
    /// The `max-age` of the `Strict-Transport-Security` header, in whole seconds.
    pub hsts: Option<Duration>,
    /// The rules. A redirect has none.
    pub rules: RouteRules,
}

/// The response of a route to a request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RouteAction {
    /// Forwards the request to a task of the service.
    Proxy(ProxyRoute),
    /// Redirects the client to the same path on this host, which is not a wildcard.
    Redirect(HostName),
}

/// The settings of a route that forwards requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ProxyRoute {
    /// The container's port. It need not be published.
    pub target: u16,
    /// Load balancing options. The protocol is HTTP or h2c, without the PROXY protocol.
    pub options: PortOptions,
    /// If true, the route's path is removed from the path of a request.
    pub strip_path: bool,
    /// Maximum size of a request's body in bytes.
    pub max_body: Option<u64>,
}

/// The source of a host's certificate. If the routes of a host differ, the greatest value applies.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum TlsMode {
    /// The route is served only over plain HTTP.
    Off,
    /// Only a certificate that an operator has added.
    Custom,
    /// An added certificate that covers the host, or else one from the ACME server.
    Auto,
}

/// The handling of a request on the HTTP port.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PlainHttp {
    /// Redirects the client to HTTPS.
    Redirect,
    /// Serves the request.
    Allow,
}

/// A host and a path, written as `HOST[/PATH]`. At most one route in a cluster serves it.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct RouteAddress {
    /// See [`Route::host`].
    pub host: HostName,
    /// See [`Route::path`].
    pub path: String,
}

impl Route {
    /// Parses comma-separated `key=value` pairs. The route's name is its [`RouteAddress`], so a
    /// later route for the same host and path gets the same label.
    pub fn parse(text: &str) -> Result<Self, RouteError> {
        let options = Options::parse(text)?;

        let host = options.get("host").ok_or(RouteError::MissingHost)?;
        let address = RouteAddress::new(host, options.get("path").unwrap_or("/"))?;
        let action = match options.get("redirect") {
            Some(to) => RouteAction::Redirect(options.redirect(to, &address.host)?),
            None => RouteAction::Proxy(options.proxy()?),
        };

        let tls = options.tls()?;
        if tls == TlsMode::Auto && host.contains('_') {
            let reason = "public CAs issue no certificate for a name with an underscore: use \
                          another name, tls=custom with your own certificate, or tls=off";
            return Err(invalid("host", host, reason));
        }

        Ok(Self {
            name: address.to_string(),
            host: address.host,
            path: address.path,
            action,
            tls,
            http: options.plain_http(tls)?,
            hsts: options.hsts(tls)?,
            rules: RouteRules::parse(&options)?,
        })
    }

    /// Parses a service label. Returns `None` if it is not the label of a route.
    pub fn from_label(key: &str, value: &str) -> Result<Option<Self>, RouteError> {
        let Some(name) = key.strip_prefix(ROUTE_LABEL_PREFIX) else {
            return Ok(None);
        };

        let is_printable = name.bytes().all(|byte| byte.is_ascii_graphic());
        if !is_printable || !(1..=MAX_NAME_BYTES).contains(&name.len()) {
            return Err(RouteError::InvalidName);
        }

        Ok(Some(Self {
            name: name.to_owned(),
            ..Self::parse(value)?
        }))
    }

    /// Returns true if agents before [`RULES_SINCE`] cannot read a service label.
    pub fn needs_rules(key: &str, value: &str) -> bool {
        if !key.starts_with(ROUTE_LABEL_PREFIX) {
            return false;
        }
        if value.len() > MAX_TEXT_BYTES_WITHOUT_RULES || value.contains('"') {
            return true;
        }

        let has_rule =
            |options: Options<'_>| RULE_OPTIONS.iter().any(|it| options.get(it).is_some());
        Options::parse(value).is_ok_and(has_rule)
    }

    /// Returns the key of the route's label. Its value is the route's [`Display`](fmt::Display).
    pub fn label_key(&self) -> String {
        format!("{ROUTE_LABEL_PREFIX}{}", self.name)
    }

    /// Returns the host and the path.
    pub fn address(&self) -> RouteAddress {
        RouteAddress {
            host: self.host.clone(),
            path: self.path.clone(),
        }
    }

    /// Returns the URL at which clients reach the route.
    pub fn url(&self, settings: &crate::https::edge::EdgeSettings) -> String {
        let host = self.host.to_string();
        self.tls
            .url(&host, &self.path, settings.http_port, settings.https_port)
    }

    /// Returns the settings for forwarding, unless the route is a redirect.
    pub fn proxy(&self) -> Option<&ProxyRoute> {
        match &self.action {
            RouteAction::Proxy(proxy) => Some(proxy),
            RouteAction::Redirect(_) => None,
        }
    }
}

/// Formats the non-default options in the form that [`Route::parse`] reads.
impl fmt::Display for Route {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "host={}", self.host)?;
        if self.path != "/" {
            write!(f, ",path={}", self.path)?;
        }

        match &self.action {
            RouteAction::Proxy(proxy) => write!(f, ",{proxy}")?,
            RouteAction::Redirect(to) => write!(f, ",redirect={to}")?,
        }

        if self.tls != TlsMode::Auto {
            write!(f, ",tls={}", self.tls.as_str())?;
        }
        if self.http == PlainHttp::Allow && self.tls != TlsMode::Off {
            f.write_str(",http=allow")?;
        }
        if let Some(age) = self.hsts {
            let nanos = u64::try_from(age.as_nanos()).unwrap_or(u64::MAX);
            write!(f, ",hsts={}", format_duration(nanos))?;
        }

        for (key, value) in self.rules.options() {
            if value.contains(',') {
                write!(f, ",{key}=\"{}\"", value.replace('"', "\"\""))?;
            } else {
                write!(f, ",{key}={value}")?;
            }
        }
        Ok(())
    }
}

impl fmt::Display for ProxyRoute {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "target={}", self.target)?;

        // The default protocol of a route is HTTP, while that of a port is TCP.
        let mut options = self.options;
        if options.protocol == AppProtocol::Http {
            options.protocol = AppProtocol::default();
        }
        if options != PortOptions::default() {
            write!(f, ",{options}")?;
        }

        if self.strip_path {
            f.write_str(",strip-path=true")?;
        }
        if let Some(bytes) = self.max_body {
            write!(f, ",max-body={bytes}")?;
        }
        Ok(())
    }
}

impl TlsMode {
    /// Returns the value of the option `tls`.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Off => "off",
            Self::Custom => "custom",
            Self::Auto => "auto",
        }
    }

    /// Returns the URL of a route with this mode, if the nodes listen on these ports.
    pub fn url(self, host: &str, path: &str, http_port: u16, https_port: u16) -> String {
        match (self, http_port, https_port) {
            (Self::Off, 80, _) => format!("http://{host}{path}"),
            (Self::Off, port, _) => format!("http://{host}:{port}{path}"),
            (_, _, 443) => format!("https://{host}{path}"),
            (_, _, port) => format!("https://{host}:{port}{path}"),
        }
    }
}

impl RouteAddress {
    fn new(host: &str, path: &str) -> Result<Self, RouteError> {
        let host = HostName::parse(host).map_err(|error| invalid("host", host, error))?;

        let normal = normalize_path(path).map_err(|error| invalid("path", path, error))?;
        if normal.len() > MAX_ROUTE_PATH_BYTES {
            let reason = format!("expected at most {MAX_ROUTE_PATH_BYTES} bytes");
            return Err(invalid("path", path, reason));
        }
        if normal.contains('*') {
            let reason = "a path is a prefix and has no wildcards: /api also matches /api/users";
            return Err(invalid("path", path, reason));
        }

        let path = match normal.trim_end_matches('/') {
            "" => "/".to_owned(),
            segments => segments.to_owned(),
        };
        Ok(Self { host, path })
    }
}

impl FromStr for RouteAddress {
    type Err = RouteError;

    fn from_str(text: &str) -> Result<Self, RouteError> {
        match text.find('/') {
            // A URL is not split, so that `HostName` rejects it with its own error for URLs.
            Some(slash) if !text.contains("://") => Self::new(&text[..slash], &text[slash..]),
            _ => Self::new(text, "/"),
        }
    }
}

impl fmt::Display for RouteAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}", self.host, self.path.trim_end_matches('/'))
    }
}

#[cfg(test)]
mod tests;
