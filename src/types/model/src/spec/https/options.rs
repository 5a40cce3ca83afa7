//! Parser for the `key=value` options of one route.
//!
//! A route either sends requests to a container's port, or redirects them. `PROXY_OPTIONS` apply
//! only to the first kind, and `COMMON_OPTIONS` to both.

use super::error::{invalid, known_options};
use super::{
    MAX_BODY_LIMIT, MAX_TEXT_BYTES, PROXY_OPTIONS, PlainHttp, ProxyRoute, RULE_OPTIONS, RouteError,
    TlsMode,
};
use crate::https::host::HostName;
use crate::spec::{AppProtocol, PortOptions, PortOptionsError};
use crate::units::{Bytes, Nanos};
use std::borrow::Cow;
use std::time::Duration;

/// The options that may occur several times.
const REPEATABLE_OPTIONS: [&str; 3] = ["allow", "auth-header", "header"];

/// The keys and values of a route's options, in their order. Every key is known.
pub(super) struct Options<'a>(Vec<(&'a str, Cow<'a, str>)>);

impl<'a> Options<'a> {
    pub(super) fn parse(text: &'a str) -> Result<Self, RouteError> {
        if text.len() > MAX_TEXT_BYTES {
            return Err(RouteError::TooLong(text.len()));
        }

        let mut options = Self(Vec::new());
        let mut rest = text;
        loop {
            rest = rest.trim_start_matches(|c: char| c == ',' || c.is_whitespace());
            if rest.is_empty() {
                return Ok(options);
            }

            let (key, value) = take_pair(&mut rest).map_err(|error| options.explain(error))?;
            if !known_options().any(|known| known == key) {
                return Err(options.explain(RouteError::UnknownOption(key.to_owned())));
            }
            if !REPEATABLE_OPTIONS.contains(&key) && options.get(key).is_some() {
                return Err(PortOptionsError::DuplicateOption(key.to_owned()).into());
            }
            options.0.push((key, value));
        }
    }

    /// Returns the error for a text that is no option, and that follows the options so far. It may
    /// be the rest of the last one.
    fn explain(&self, error: RouteError) -> RouteError {
        let is_word = matches!(
            error,
            RouteError::Options(PortOptionsError::MissingValue(_))
        );

        match (self.0.last(), error) {
            (_, RouteError::UnclosedQuote) => RouteError::UnclosedQuote,
            (Some(("header", _)), error) => RouteError::AfterHeader(Box::new(error)),
            (Some(("allow", _)), _) if is_word => RouteError::ListInAllow,
            (_, error) => error,
        }
    }

    pub(super) fn get(&self, key: &str) -> Option<&str> {
        let found = self.0.iter().find(|(other, _)| *other == key);
        found.map(|(_, value)| value.as_ref())
    }

    /// Iterates over the values of a repeatable option.
    pub(super) fn all(&self, key: &'static str) -> impl Iterator<Item = &str> {
        let pairs = self.0.iter().filter(move |(other, _)| *other == key);
        pairs.map(|(_, value)| value.as_ref())
    }

    /// Parses an option that is `true` or `false`, and false by default.
    pub(super) fn flag(&self, key: &'static str) -> Result<bool, RouteError> {
        match self.get(key) {
            None | Some("false") => Ok(false),
            Some("true") => Ok(true),
            Some(other) => Err(invalid(key, other, "expected true or false")),
        }
    }

    /// Parses the host `to`, to which a route for the host `from` redirects.
    pub(super) fn redirect(&self, to: &str, from: &HostName) -> Result<HostName, RouteError> {
        let mut keys = PROXY_OPTIONS.into_iter().chain(RULE_OPTIONS);
        if let Some(key) = keys.find(|key| self.get(key).is_some()) {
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

        Ok(ProxyRoute {
            target,
            options: self.port_options()?,
            strip_path: self.flag("strip-path")?,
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

/// Removes one `key=value` from the start of `rest`. Double quotes around the value, or around the
/// pair as in Docker's flags, let the value contain commas. A doubled quote in them stands for one.
fn take_pair<'a>(rest: &mut &'a str) -> Result<(&'a str, Cow<'a, str>), RouteError> {
    let (field, _) = rest.split_once(',').unwrap_or((rest, ""));
    let Some((key, after_key)) = field.split_once('=') else {
        return Err(PortOptionsError::MissingValue(field.trim().to_owned()).into());
    };
    let tail = rest[key.len() + 1..].trim_start();

    let (key, quoted) = match (key.strip_prefix('"'), tail.strip_prefix('"')) {
        (Some(key), _) => (key, tail),
        (None, Some(quoted)) => (key, quoted),
        (None, None) => {
            *rest = &rest[field.len()..];
            return Ok((key.trim(), after_key.trim().into()));
        }
    };

    let mut value = String::new();
    *rest = quoted;
    loop {
        let (text, after) = rest.split_once('"').ok_or(RouteError::UnclosedQuote)?;
        value.push_str(text);
        *rest = after;

        match after.strip_prefix('"') {
            Some(after_pair) => *rest = after_pair,
            None if after.trim_start().chars().next().is_none_or(|it| it == ',') => break,
            None => return Err(RouteError::UnclosedQuote),
        }
        value.push('"');
    }
    Ok((key.trim(), value.into()))
}
