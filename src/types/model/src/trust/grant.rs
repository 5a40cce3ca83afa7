//! Grants: what a client certificate permits.
//!
//! A grant has a role, and may be *limited* to some stacks. It may also name the hosts, ports and
//! shared networks that those stacks may use, because these belong to no stack.

use super::access::ClientRole;
use crate::https::host::HostName;
use crate::stacks::is_valid_stack_name;
use serde::{Deserialize, Serialize};
use std::fmt;
use std::str::FromStr;

/// The protocol version that added grants other than an unlimited `read` or `admin`.
pub const GRANTS_SINCE: u16 = 5;
/// Maximum length of each list of a grant.
pub const MAX_GRANT_ITEMS: usize = 32;

/// The rights of one certificate.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Grant {
    /// The operations that the client may use.
    pub role: ClientRole,
    /// The stacks to which the role applies. Without any, it applies to all objects.
    pub stacks: Vec<Pattern>,
    /// The hosts that routes may have.
    pub hosts: Vec<Pattern>,
    /// The ports that services may publish.
    pub ports: Vec<PortRange>,
    /// The names of the networks outside its stacks that services may join.
    pub networks: Vec<String>,
}

/// The reason why a grant is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum GrantError {
    /// This text is no pattern for stacks.
    #[error("{0:?} is not a stack's name: use letters, digits and - _ . with at most one *")]
    Stack(String),
    /// This text is no pattern for hosts.
    #[error(
        "{0:?} is not a host: expected a name such as app.example.com, with at most one * in its \
         first part"
    )]
    Host(String),
    /// This text is no range of ports.
    #[error("{0:?} is not a port: expected a number from 1 to 65535, or a range such as 8000-8009")]
    Port(String),
}

impl Grant {
    /// Returns the grant of a role for all objects.
    pub fn of_role(role: ClientRole) -> Self {
        Self {
            role,
            stacks: Vec::new(),
            hosts: Vec::new(),
            ports: Vec::new(),
            networks: Vec::new(),
        }
    }

    /// Returns true if the client sees only some stacks.
    pub fn is_limited(&self) -> bool {
        !self.stacks.is_empty()
    }

    /// Returns true if the role applies to an object of `stack`. `None` is an object of no stack.
    pub fn covers(&self, stack: Option<&str>) -> bool {
        if !self.is_limited() {
            return true;
        }

        stack.is_some_and(|stack| self.stacks.iter().any(|it| it.wildcard_in(stack).is_some()))
    }

    /// Returns true if a route may have `host`. As in a route, a wildcard stands for one level.
    pub fn has_host(&self, host: &HostName) -> bool {
        let mut matches = self
            .hosts
            .iter()
            .filter_map(|it| it.wildcard_in(host.as_str()));
        matches.any(|matched| !matched.contains('.'))
    }

    /// Returns true if a service may publish `port`.
    pub fn has_port(&self, port: u16) -> bool {
        self.ports
            .iter()
            .any(|it| (it.first..=it.last).contains(&port))
    }
}

/// A name with at most one `*`, which stands for at least one character.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pattern(String);

impl Pattern {
    /// Parses a pattern for the names of stacks.
    pub fn for_stacks(text: &str) -> Result<Self, GrantError> {
        if !is_valid_stack_name(&text.replacen('*', "x", 1)) {
            return Err(GrantError::Stack(text.to_owned()));
        }
        Ok(Self(text.to_owned()))
    }

    /// Parses a pattern for hosts.
    pub fn for_hosts(text: &str) -> Result<Self, GrantError> {
        let pattern = text.strip_suffix('.').unwrap_or(text).to_ascii_lowercase();
        let (_, parent) = pattern.split_once('.').unwrap_or_default();

        let example = pattern.replacen('*', "x", 1);
        if parent.contains('*') || pattern == "*" || HostName::parse(&example).is_err() {
            return Err(GrantError::Host(text.to_owned()));
        }
        Ok(Self(pattern))
    }

    /// Returns the text before the wildcard, or the whole name.
    pub fn start(&self) -> &str {
        self.0.split('*').next().unwrap_or_default()
    }

    /// Returns the part of `name` that the wildcard stands for, or `None` if `name` does not match.
    /// That part is empty for a pattern without a wildcard.
    fn wildcard_in<'a>(&self, name: &'a str) -> Option<&'a str> {
        let Some((start, end)) = self.0.split_once('*') else {
            return (self.0 == name).then_some("");
        };

        let middle = name.strip_prefix(start)?.strip_suffix(end)?;
        (!middle.is_empty()).then_some(middle)
    }
}

impl fmt::Display for Pattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// Consecutive port numbers, for every protocol. It never includes 0.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct PortRange {
    first: u16,
    last: u16,
}

impl FromStr for PortRange {
    type Err = GrantError;

    fn from_str(text: &str) -> Result<Self, GrantError> {
        let (first, last) = text.split_once('-').unwrap_or((text, text));

        match (first.parse(), last.parse()) {
            (Ok(first @ 1..), Ok(last)) if first <= last => Ok(Self { first, last }),
            _ => Err(GrantError::Port(text.to_owned())),
        }
    }
}

impl fmt::Display for PortRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Self { first, last } if first == last => write!(f, "{first}"),
            Self { first, last } => write!(f, "{first}-{last}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stack_pattern_matches_whole_names() {
        let stacks = ["staging", "pr-*", "*-test"].map(|it| Pattern::for_stacks(it).unwrap());
        let grant = Grant {
            stacks: stacks.into(),
            ..Grant::of_role(ClientRole::Read)
        };

        for name in ["staging", "pr-1", "shop-test"] {
            assert!(grant.covers(Some(name)), "{name}");
        }
        for name in ["staging_x", "Staging", "pr-", "xpr-1", "shop-test2", ""] {
            assert!(!grant.covers(Some(name)), "{name}");
        }
        assert!(!grant.covers(None));
    }

    #[test]
    fn host_wildcard_covers_one_level() {
        let hosts = ["*.Staging.example.com.", "pr-*.example.com"];
        let grant = Grant {
            hosts: hosts.map(|it| Pattern::for_hosts(it).unwrap()).into(),
            ..Grant::of_role(ClientRole::Deploy)
        };
        let has = |host| grant.has_host(&HostName::parse(host).unwrap());

        assert!(has("a.staging.example.com"));
        assert!(has("*.staging.example.com"));
        assert!(has("pr-7.example.com"));
        for host in [
            "staging.example.com",
            "a.b.staging.example.com",
            "pr-7.shop.example.com",
            "*.example.com",
        ] {
            assert!(!has(host), "{host}");
        }
    }

    #[test]
    fn malformed_items_are_refused() {
        for text in ["", "a*b*", "a b", "a/b", "a,b"] {
            assert!(Pattern::for_stacks(text).is_err(), "{text}");
        }
        for text in ["", "*", "a.*.com", "**.a.com", "https://a.com", "a.com/x"] {
            assert!(Pattern::for_hosts(text).is_err(), "{text}");
        }
        for text in ["", "0", "0-5", "9-8", "65536", "80/tcp", "1-"] {
            assert!(text.parse::<PortRange>().is_err(), "{text}");
        }
    }
}
