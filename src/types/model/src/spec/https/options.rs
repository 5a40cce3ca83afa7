//! Parser for the `key=value` options of one route.
//!
//! A *route* sends the HTTP requests for a host and a path to a container's port, or redirects
//! them. `PROXY_OPTIONS` apply only to the first kind, and `COMMON_OPTIONS` to both.

use super::error::invalid;
use super::{
    COMMON_OPTIONS, MAX_BODY_LIMIT, MAX_TEXT_BYTES, PROXY_OPTIONS, PlainHttp, ProxyRoute,
    RouteError, TlsMode,
};
use crate::https::host::HostName;
use crate::spec::ports::options::split_pairs;
use crate::spec::{AppProtocol, PortOptions};
use crate::units::{Bytes, Nanos};
use std::collections::BTreeMap;
use std::time::Duration;

/// The values of a route's options by key. Every key is known.
pub(super) struct Options<'a>(BTreeMap<&'a str, &'a str>);

impl<'a> Options<'a> {
    pub(super) fn parse(text: &'a str) -> Result<Self, RouteError> {
        if text.len() > MAX_TEXT_BYTES {
            return Err(RouteError::TooLong(text.len()));
        }

        let pairs = split_pairs(text)?;
        for &(key, _) in &pairs {
            if !COMMON_OPTIONS.contains(&key) && !PROXY_OPTIONS.contains(&key) {
                return Err(RouteError::UnknownOption(key.to_owned()));
            }
        }
        Ok(Self(pairs.into_iter().collect()))
    }

    pub(super) fn get(&self, key: &str) -> Option<&'a str> {
        self.0.get(key).copied()
    }

    /// Parses the host `to`, to which a route for the host `from` redirects.
    pub(super) fn redirect(&self, to: &str, from: &HostName) -> Result<HostName, RouteError> {
        if let Some(key) = PROXY_OPTIONS
            .into_iter()
            .find(|key| self.get(key).is_some())
        {
            return Err(RouteError::ConflictsWithRedirect(key));
        }

        let host = HostName::parse(to).map_err(|error| invalid("redirect", to, error))?;
        if host.is_wildcard() {
            return Err(invalid("redirect", to, "expected a host, not a wildcard"));
        }
        if host == *from {
            let reason = "the route would redirect to itself: expected another host";
            return Err(invalid("redirect", to, reason));
        }
        Ok(host)
    }

    pub(super) fn proxy(&self) -> Result<ProxyRoute, RouteError> {
        let text = self.get("target").ok_or(RouteError::MissingTarget)?;
        let Ok(target @ 1..) = text.parse::<u16>() else {
            return Err(invalid("target", text, "expected a port from 1 to 65535"));
        };

        let strip_path = match self.get("strip-path") {
            None | Some("false") => false,
            Some("true") => true,
            Some(other) => return Err(invalid("strip-path", other, "expected true or false")),
        };

        Ok(ProxyRoute {
            target,
            options: self.port_options()?,
            strip_path,
            max_body: self.max_body()?,
        })
    }

    fn port_options(&self) -> Result<PortOptions, RouteError> {
        let protocol = match self.get("protocol") {
            None | Some("http") => AppProtocol::Http,
            Some("h2c") => AppProtocol::H2c,
            Some(other) => {
                let reason = "expected http or h2c, because a route connects without TLS; use the \
                              container's HTTP port, or publish its TLS port";
                return Err(invalid("protocol", other, reason));
            }
        };

        let mut options = PortOptions {
            protocol,
            ..PortOptions::default()
        };
        for key in ["sticky", "prefer", "preview"] {
            if let Some(value) = self.get(key) {
                options.set(key, value)?;
            }
        }
        Ok(options)
    }

    fn max_body(&self) -> Result<Option<u64>, RouteError> {
        let Some(text) = self.get("max-body") else {
            return Ok(None);
        };

        match text.parse::<Bytes>() {
            Ok(Bytes(bytes @ 1..=MAX_BODY_LIMIT)) => Ok(Some(bytes)),
            Ok(_) => {
                let reason = "expected 1 byte to 1 PiB: remove the option to allow any size";
                Err(invalid("max-body", text, reason))
            }
            Err(_) => Err(invalid("max-body", text, "expected a size such as 64m")),
        }
    }

    pub(super) fn tls(&self) -> Result<TlsMode, RouteError> {
        match self.get("tls") {
            None | Some("auto") => Ok(TlsMode::Auto),
            Some("custom") => Ok(TlsMode::Custom),
            Some("off") => Ok(TlsMode::Off),
            Some(other) => Err(invalid("tls", other, "expected auto, custom or off")),
        }
    }

    pub(super) fn plain_http(&self, tls: TlsMode) -> Result<PlainHttp, RouteError> {
        match (self.get("http"), tls) {
            (Some("allow"), _) | (None, TlsMode::Off) => Ok(PlainHttp::Allow),
            (Some("redirect"), TlsMode::Off) => Err(RouteError::RequiresTls("http=redirect")),
            (Some("redirect") | None, _) => Ok(PlainHttp::Redirect),
            (Some(other), _) => Err(invalid("http", other, "expected redirect or allow")),
        }
    }

    /// Zero is valid: it makes browsers forget an earlier header.
    pub(super) fn hsts(&self, tls: TlsMode) -> Result<Option<Duration>, RouteError> {
        let Some(text) = self.get("hsts") else {
            return Ok(None);
        };
        if tls == TlsMode::Off {
            return Err(RouteError::RequiresTls("hsts"));
        }

        match text.parse::<Nanos>().map(|age| Duration::from_nanos(age.0)) {
            Ok(age) if age.subsec_nanos() == 0 => Ok(Some(age)),
            _ => {
                let reason = "expected whole seconds in the units s, m or h: a year is 8760h";
                Err(invalid("hsts", text, reason))
            }
        }
    }
}
