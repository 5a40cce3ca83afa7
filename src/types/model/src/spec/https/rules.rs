//! The *rules* of a route: the options that decide which requests reach its service, or that change
//! its responses.
//!
//! A route is *guarded* if a rule can refuse a request. No other way to its target may then exist.

use super::RouteError;
use super::error::invalid;
use super::options::Options;
use crate::https::edge::{IpNet, parse_client_network};
use crate::https::url_path;
use crate::limits::{MAX_ROUTE_HEADERS, MAX_ROUTE_NETWORKS};
use crate::secrets::ObjectKind;
use std::fmt;
use std::time::Duration;

/// The protocol version that added rules and maintenance.
pub const RULES_SINCE: u16 = 6;

/// The units of a rate.
const PERIODS: [(&str, Duration); 3] = [
    ("s", Duration::from_secs(1)),
    ("m", Duration::from_mins(1)),
    ("h", Duration::from_hours(1)),
];
/// These headers describe a response's framing or its connection.
const RESERVED_HEADERS: [&str; 8] = [
    "connection",
    "content-encoding",
    "content-length",
    "keep-alive",
    "te",
    "trailer",
    "transfer-encoding",
    "upgrade",
];

/// The rules of one route. The default has none.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RouteRules {
    /// The clients that may use the route. Without any, all may.
    pub allow: Vec<IpNet>,
    /// The name of the secret with the users and their hashes.
    pub basic_auth: Option<String>,
    /// The service that must approve each request.
    pub forward_auth: Option<AuthService>,
    /// The further headers that the application gets from that service, as they were written.
    pub auth_headers: Vec<String>,
    /// The rate of each client's requests.
    pub rate_limit: Option<RateLimit>,
    /// If true, suitable responses are compressed.
    pub compress: bool,
    /// The headers of every response.
    pub headers: Vec<ResponseHeader>,
    /// The name of the config with the body of the proxy's own 502, 503 and 504.
    pub error_page: Option<String>,
}

/// How much the rules of a route keep out. Each variant includes the earlier ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Protection {
    /// Every request passes.
    None,
    /// Every client passes, at a limited rate.
    Rate,
    /// Only some clients or users pass.
    Access,
}

/// The value of `forward-auth`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct AuthService {
    /// The service's name in the cluster.
    pub service: String,
    /// The container's port.
    pub port: u16,
    /// The path, with an optional query.
    pub path: String,
}

/// The value of `rate-limit`: a client may send `count` requests at once, and as many in each
/// `period`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct RateLimit {
    /// At least 1.
    pub count: u32,
    /// A second, a minute or an hour.
    pub period: Duration,
}

/// The value of `header`. Both parts are valid in HTTP.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ResponseHeader {
    /// The name, as it was written.
    pub name: String,
    /// The value, which is not empty.
    pub value: String,
}

/// A secret or config that a rule needs, by the name in the rule.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RouteFile {
    /// A secret has users, and a config an error page.
    pub kind: ObjectKind,
    /// The name of one version. A later one can replace it.
    pub name: String,
}

impl RouteRules {
    pub(super) fn parse(options: &Options<'_>) -> Result<Self, RouteError> {
        let network = |text| parse_client_network(text).map_err(|it| invalid("allow", text, it));
        let name = |key| {
            options
                .get(key)
                .map(|text| parse_name(key, text))
                .transpose()
        };

        let rules = Self {
            allow: options
                .all("allow")
                .map(network)
                .collect::<Result<_, _>>()?,
            basic_auth: name("basic-auth")?,
            forward_auth: options
                .get("forward-auth")
                .map(AuthService::parse)
                .transpose()?,
            auth_headers: options
                .all("auth-header")
                .map(parse_auth_header)
                .collect::<Result<_, _>>()?,
            rate_limit: options
                .get("rate-limit")
                .map(RateLimit::parse)
                .transpose()?,
            compress: options.flag("compress")?,
            headers: options
                .all("header")
                .map(ResponseHeader::parse)
                .collect::<Result<_, _>>()?,
            error_page: name("error-page")?,
        };

        if rules.allow.len() > MAX_ROUTE_NETWORKS {
            return Err(RouteError::TooMany("allow", MAX_ROUTE_NETWORKS));
        }
        if rules.headers.len() > MAX_ROUTE_HEADERS {
            return Err(RouteError::TooMany("header", MAX_ROUTE_HEADERS));
        }
        if rules.auth_headers.len() > MAX_ROUTE_HEADERS {
            return Err(RouteError::TooMany("auth-header", MAX_ROUTE_HEADERS));
        }
        if rules.forward_auth.is_none() && !rules.auth_headers.is_empty() {
            return Err(RouteError::MissingAuthService);
        }
        Ok(rules)
    }

    /// Returns the rules that can refuse a request, without the others.
    pub fn guards(&self) -> Self {
        Self {
            compress: false,
            headers: Vec::new(),
            error_page: None,
            ..self.clone()
        }
    }

    /// Returns true if a rule can refuse a request.
    pub fn is_guarded(&self) -> bool {
        self.protection() != Protection::None
    }

    /// Returns how much the rules keep out.
    pub fn protection(&self) -> Protection {
        if self.has_login() || !self.allow.is_empty() {
            Protection::Access
        } else if self.rate_limit.is_some() {
            Protection::Rate
        } else {
            Protection::None
        }
    }

    /// Returns true if a request must come from a known user.
    pub fn has_login(&self) -> bool {
        self.basic_auth.is_some() || self.forward_auth.is_some()
    }

    /// Returns the secret of `basic-auth`.
    pub fn user_file(&self) -> Option<RouteFile> {
        let kind = ObjectKind::Secret;
        self.basic_auth.clone().map(|name| RouteFile { kind, name })
    }

    /// Returns the config of `error-page`.
    pub fn page_file(&self) -> Option<RouteFile> {
        let kind = ObjectKind::Config;
        self.error_page.clone().map(|name| RouteFile { kind, name })
    }

    /// Iterates over the secret and the config that the rules need.
    pub fn files(&self) -> impl Iterator<Item = RouteFile> + use<> {
        self.user_file().into_iter().chain(self.page_file())
    }

    /// Iterates over the names of that secret and that config, to change them.
    pub fn file_names_mut(&mut self) -> impl Iterator<Item = (ObjectKind, &mut String)> {
        let secret = self
            .basic_auth
            .iter_mut()
            .map(|it| (ObjectKind::Secret, it));
        secret.chain(
            self.error_page
                .iter_mut()
                .map(|it| (ObjectKind::Config, it)),
        )
    }

    /// Returns the key and the value of each option, in the order in which a request meets them.
    pub fn options(&self) -> Vec<(&'static str, String)> {
        let mut options = Vec::from_iter(self.allow.iter().map(|it| ("allow", it.to_string())));
        options.extend(self.rate_limit.map(|it| ("rate-limit", it.to_string())));
        options.extend(self.basic_auth.clone().map(|it| ("basic-auth", it)));
        options.extend(
            self.forward_auth
                .iter()
                .map(|it| ("forward-auth", it.to_string())),
        );
        for name in &self.auth_headers {
            options.push(("auth-header", name.clone()));
        }
        options.extend(self.error_page.clone().map(|it| ("error-page", it)));

        if self.compress {
            options.push(("compress", true.to_string()));
        }
        for ResponseHeader { name, value } in &self.headers {
            options.push(("header", format!("{name}: {value}")));
        }
        options
    }
}

fn is_name(text: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
    !text.is_empty() && text.bytes().all(is_allowed)
}

/// Parses the name of a secret or config. The error does not quote the text, which may be a
/// password.
fn parse_name(key: &'static str, text: &str) -> Result<String, RouteError> {
    if !is_name(text) {
        return Err(RouteError::ExpectedName(key));
    }
    Ok(text.to_owned())
}

/// Parses the value of `auth-header`.
fn parse_auth_header(text: &str) -> Result<String, RouteError> {
    if !is_name(text) {
        let reason = "expected the name of one header, such as Authorization";
        return Err(invalid("auth-header", text, reason));
    }

    let name = text.to_ascii_lowercase();
    if name == "host" || RESERVED_HEADERS.contains(&name.as_str()) {
        let reason = "the proxy sets this header itself";
        return Err(invalid("auth-header", text, reason));
    }
    Ok(text.to_owned())
}

impl AuthService {
    fn parse(text: &str) -> Result<Self, RouteError> {
        let malformed = || {
            let reason =
                "expected SERVICE:PORT/PATH without a scheme, such as sso:4180/oauth2/auth";
            invalid("forward-auth", text, reason)
        };

        let (address, path) = text.split_at(text.find('/').unwrap_or(text.len()));
        let (service, port) = address.split_once(':').ok_or_else(malformed)?;
        let Ok(port @ 1..) = port.parse::<u16>() else {
            return Err(malformed());
        };

        let path = if path.is_empty() { "/" } else { path };
        if !is_name(service) || !url_path::is_request_target(path) {
            return Err(malformed());
        }

        Ok(Self {
            service: service.to_owned(),
            port,
            path: path.to_owned(),
        })
    }
}

impl fmt::Display for AuthService {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}{}", self.service, self.port, self.path)
    }
}

impl RateLimit {
    fn parse(text: &str) -> Result<Self, RouteError> {
        let (count, unit) = text.split_once('/').unwrap_or_default();
        let period = PERIODS.into_iter().find(|(name, _)| *name == unit.trim());

        match (count.trim().parse(), period) {
            (Ok(count @ 1..=1_000_000), Some((_, period))) => Ok(Self { count, period }),
            _ => {
                let reason = "expected 1 to 1000000 requests and the unit s, m or h, such as 5/m";
                Err(invalid("rate-limit", text, reason))
            }
        }
    }
}

impl fmt::Display for RateLimit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let unit = PERIODS
            .into_iter()
            .find(|(_, period)| *period == self.period);
        write!(f, "{}/{}", self.count, unit.unwrap_or_default().0)
    }
}

impl ResponseHeader {
    fn parse(text: &str) -> Result<Self, RouteError> {
        let refuse = |reason| Err(invalid("header", text, reason));
        let (name, value) = text.split_once(':').unwrap_or_default();
        let name = name.trim();
        let value = value.trim();

        let is_token = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
        if name.is_empty() || value.is_empty() || !name.bytes().all(is_token) {
            return refuse("expected NAME: VALUE, such as X-Frame-Options: DENY");
        }
        if !value.bytes().all(|byte| (b' '..=b'~').contains(&byte)) {
            return refuse("a value can contain only printable ASCII characters, on one line");
        }
        if RESERVED_HEADERS.contains(&name.to_ascii_lowercase().as_str()) {
            return refuse("the proxy sets this header itself");
        }

        Ok(Self {
            name: name.to_owned(),
            value: value.to_owned(),
        })
    }
}
