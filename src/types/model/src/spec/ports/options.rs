//! Load balancing options of a published port that Docker's spec has no fields for, such as
//! `protocol=http,sticky=source`.
//!
//! The options are stored in service labels, so every API client can set them and the stored spec
//! stays in Docker's format. `peer.port.80` applies to published port 80. `peer.port.target.8080`
//! applies to every published port with target port 8080, which is the only way to name a port
//! whose number the cluster assigns. If both labels exist, only the label for the published port is
//! used. The same labels hold the restrictions of a private port: see [`crate::spec::PortAccess`].

use crate::spec::{PortLabel, Protocol, PublishMode, PublishedPort};
use std::collections::BTreeMap;
use std::fmt;
use std::ops::Bound;

/// A list of port options. `peer.port.80` applies to the published port 80, and
/// `peer.port.target.8080` to every port with that target. If both apply, the first wins, but
/// inherits `listen` and `allow` unless it has its own.
pub(crate) const LABEL_PREFIX: &str = "peer.port.";
const TARGET_PREFIX: &str = "target.";
/// Maximum length of a label value. Every valid combination of options is shorter.
const MAX_TEXT_BYTES: usize = 256;

/// Load balancing options of one published port.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct PortOptions {
    /// The application protocol.
    pub protocol: AppProtocol,
    /// If true, all connections from one client address go to the same replica while it is
    /// routable.
    pub sticky_source: bool,
    /// If true, a replica on the node that accepted the connection is preferred.
    pub prefer_local: bool,
    /// If set, each connection to a replica starts with a PROXY protocol header that contains the
    /// client's address.
    pub proxy_protocol: Option<ProxyProtocol>,
    /// If true, the port reaches only the new revision during a canary release, and its traffic is
    /// not analyzed. At other times it reaches all tasks.
    pub preview: bool,
}

/// The application protocol that the load balancer, the *mesh*, assumes for a port.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub enum AppProtocol {
    /// An opaque byte stream, balanced per connection.
    #[default]
    Tcp,
    /// HTTP/1.1 or h2c from clients, and HTTP/1.1 to replicas. Balanced per request.
    Http,
    /// HTTP/1.1 or h2c from clients, and h2c with prior knowledge to replicas, as gRPC servers
    /// require. Balanced per request.
    H2c,
}

/// Version of the PROXY protocol.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum ProxyProtocol {
    /// The text format.
    V1,
    /// The binary format.
    V2,
}

/// The reason why port options, or the label that holds them, are invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PortOptionsError {
    /// The text has this many bytes, which is too many.
    #[error("{0} bytes, more than the {MAX_TEXT_BYTES} allowed")]
    TooLong(usize),
    /// This option has no `=`.
    #[error("{0:?}: expected key=value")]
    MissingValue(String),
    /// This address or network has no key, as in `allow=A,B`.
    #[error("{0:?} has no key: repeat allow or listen for each address, as in allow=A,allow=B")]
    NetworkWithoutKey(String),
    /// This option appears twice.
    #[error("{0} is given twice")]
    DuplicateOption(String),
    /// This option does not exist.
    #[error(
        "unknown option {0:?}: expected protocol, sticky, prefer, proxy-protocol, preview, listen \
         or allow"
    )]
    UnknownOption(String),
    /// An option has an invalid value.
    #[error("invalid {key} {value:?}: expected {expected}")]
    InvalidValue {
        /// The option.
        key: String,
        /// The invalid value.
        value: String,
        /// The valid values.
        expected: &'static str,
    },
    /// The PROXY protocol is combined with HTTP balancing.
    #[error(
        "proxy-protocol cannot be used with an HTTP port, \
         because clients share its connections to replicas: use the X-Forwarded-For header instead"
    )]
    ProxyProtocolWithHttp,
    /// The label's key does not end with a port number.
    #[error(
        "expected {LABEL_PREFIX}80 for the published port 80, \
         or {LABEL_PREFIX}{TARGET_PREFIX}80 for ports with that target"
    )]
    InvalidLabelKey,
    /// An option that requires TCP is set on another kind of port.
    #[error("protocol and proxy-protocol require a TCP port")]
    RequiresTcp,
    /// `listen` and `allow` appear more often than this.
    #[error("too many options: listen and allow can be given at most {0} times together")]
    TooManyNetworks(usize),
    /// A label with `listen` or `allow` names no port, while this port has no restriction.
    #[error(
        "listen and allow apply to no published port, so port {0} stays open to everyone: \
         correct the number in the label's key, or remove the label"
    )]
    RestrictsNoPort(u16),
}

impl PortOptions {
    /// Parses comma-separated `key=value` pairs. Fails on unknown, repeated or conflicting options.
    pub fn parse(text: &str) -> Result<Self, PortOptionsError> {
        if text.len() > MAX_TEXT_BYTES {
            return Err(PortOptionsError::TooLong(text.len()));
        }

        let mut options = Self::default();
        for (key, value) in split_pairs(text)? {
            options.set(key, value)?;
        }

        if options.is_http() && options.proxy_protocol.is_some() {
            return Err(PortOptionsError::ProxyProtocolWithHttp);
        }
        Ok(options)
    }

    /// Applies one option.
    pub(crate) fn set(&mut self, key: &str, value: &str) -> Result<(), PortOptionsError> {
        let invalid = |expected| {
            Err(PortOptionsError::InvalidValue {
                key: key.to_owned(),
                value: value.to_owned(),
                expected,
            })
        };

        match (key, value) {
            // `tcp` balances connections. `http` balances and retries requests, and sends HTTP/1.1
            // to the tasks. `h2c` does the same with HTTP/2, which gRPC needs. Default: `tcp`.
            ("protocol", "tcp") => self.protocol = AppProtocol::Tcp,
            ("protocol", "http") => self.protocol = AppProtocol::Http,
            ("protocol", "h2c") => self.protocol = AppProtocol::H2c,
            ("protocol", _) => return invalid("tcp, http or h2c"),

            // `source` sends each client address to the same task from every node. Default: `none`.
            ("sticky", "source") => self.sticky_source = true,
            ("sticky", "none") => self.sticky_source = false,
            ("sticky", _) => return invalid("source or none"),

            // `local` prefers a task on the node that accepted the connection. Default: `none`.
            ("prefer", "local") => self.prefer_local = true,
            ("prefer", "none") => self.prefer_local = false,
            ("prefer", _) => return invalid("local or none"),

            // `v1` or `v2` sends a PROXY protocol header to the task. It needs `protocol=tcp`.
            // Default: `none`.
            ("proxy-protocol", "v1") => self.proxy_protocol = Some(ProxyProtocol::V1),
            ("proxy-protocol", "v2") => self.proxy_protocol = Some(ProxyProtocol::V2),
            ("proxy-protocol", "none") => self.proxy_protocol = None,
            ("proxy-protocol", _) => return invalid("v1, v2 or none"),

            // With `true`, only the new revision is reached during a canary release. Default:
            // `false`.
            ("preview", "true") => self.preview = true,
            ("preview", "false") => self.preview = false,
            ("preview", _) => return invalid("true or false"),

            _ => return Err(PortOptionsError::UnknownOption(key.to_owned())),
        }

        Ok(())
    }

    /// Returns true if the mesh balances individual HTTP requests.
    pub fn is_http(&self) -> bool {
        self.protocol != AppProtocol::Tcp
    }

    /// Returns the label key for a port's options. The key uses `target` if `published` is 0.
    pub fn label_key(published: u16, target: u16) -> String {
        if published == 0 {
            format!("{LABEL_PREFIX}{TARGET_PREFIX}{target}")
        } else {
            format!("{LABEL_PREFIX}{published}")
        }
    }

    /// Returns the options of `port` from a service's labels. An invalid label gives the defaults,
    /// but the spec parser rejects such labels.
    pub fn from_labels(labels: &BTreeMap<String, String>, port: &PublishedPort) -> Self {
        Self::from_numbers(labels, port.published, port.target)
    }

    /// Like [`Self::from_labels`], for the port with these numbers.
    pub(crate) fn from_numbers(
        labels: &BTreeMap<String, String>,
        published: u16,
        target: u16,
    ) -> Self {
        if !Self::has_labels(labels) {
            return Self::default();
        }

        let by_number = labels.get(&Self::label_key(published, target));
        let text = by_number.or_else(|| labels.get(&Self::label_key(0, target)));
        let label = text.and_then(|text| PortLabel::parse(text).ok());
        label.unwrap_or_default().options
    }

    /// Returns true if there is any port label. This is faster than formatting a port's keys.
    pub(crate) fn has_labels(labels: &BTreeMap<String, String>) -> bool {
        let first_candidate = labels
            .range::<str, _>((Bound::Included(LABEL_PREFIX), Bound::Unbounded))
            .next();
        first_candidate.is_some_and(|(key, _)| key.starts_with(LABEL_PREFIX))
    }

    /// Validates one service label against the published ports. Fails if it is an invalid port
    /// label. Returns a warning if the label has no effect, and otherwise `None`.
    pub(crate) fn check_label(
        key: &str,
        value: &str,
        ports: &[PublishedPort],
    ) -> Result<Option<&'static str>, PortOptionsError> {
        let Some(name) = key.strip_prefix(LABEL_PREFIX) else {
            return Ok(None);
        };
        let selector = PortSelector::parse(name)?;
        let PortLabel { options, access } = PortLabel::parse(value)?;

        // Unlike the other options, `listen` also applies in host mode.
        let only_restricts = access.is_private() && options == Self::default();
        if only_restricts && ports.iter().any(|port| selector.matches(port)) {
            return Ok(None);
        }

        let routed: Vec<&PublishedPort> = ports
            .iter()
            .filter(|port| selector.matches(port) && port.mode == PublishMode::Ingress)
            .collect();
        if routed.is_empty() {
            return Ok(Some(
                "has no effect: no such port is published in ingress mode",
            ));
        }

        let needs_tcp = options.is_http() || options.proxy_protocol.is_some();
        let has_tcp = routed.iter().any(|port| port.protocol == Protocol::Tcp);
        if needs_tcp && !has_tcp {
            return Err(PortOptionsError::RequiresTcp);
        }

        Ok(None)
    }

    /// Returns true if a label has `listen` or `allow`, but applies to none of `ports`.
    pub(crate) fn restricts_no_port(key: &str, value: &str, ports: &[PublishedPort]) -> bool {
        let Some(Ok(selector)) = key.strip_prefix(LABEL_PREFIX).map(PortSelector::parse) else {
            return false;
        };

        let restricts = PortLabel::parse(value).is_ok_and(|label| label.access.is_private());
        restricts && !ports.iter().any(|port| selector.matches(port))
    }
}

/// Splits comma-separated `key=value` pairs. Fails if a key has no value or is repeated.
pub(crate) fn split_pairs(text: &str) -> Result<Vec<(&str, &str)>, PortOptionsError> {
    let mut pairs: Vec<(&str, &str)> = Vec::new();

    for pair in text
        .split(',')
        .map(str::trim)
        .filter(|pair| !pair.is_empty())
    {
        let Some((key, value)) = pair.split_once('=') else {
            return Err(PortOptionsError::MissingValue(pair.to_owned()));
        };

        let key = key.trim();
        if pairs.iter().any(|(seen, _)| *seen == key) {
            return Err(PortOptionsError::DuplicateOption(key.to_owned()));
        }
        pairs.push((key, value.trim()));
    }

    Ok(pairs)
}

/// The ports that a label applies to.
#[derive(Clone, Copy)]
enum PortSelector {
    Published(u16),
    Target(u16),
}

impl PortSelector {
    /// Parses the part of a label's key after [`LABEL_PREFIX`].
    fn parse(name: &str) -> Result<Self, PortOptionsError> {
        match name.strip_prefix(TARGET_PREFIX) {
            Some(number) => parse_port_number(number).map(Self::Target),
            None => parse_port_number(name).map(Self::Published),
        }
    }

    fn matches(self, port: &PublishedPort) -> bool {
        match self {
            Self::Published(number) => port.published == number,
            Self::Target(number) => port.target == number,
        }
    }
}

/// Accepts only the canonical spelling of a number, so that two labels cannot name the same port.
fn parse_port_number(text: &str) -> Result<u16, PortOptionsError> {
    match text.parse::<u16>() {
        Ok(number) if number > 0 && number.to_string() == text => Ok(number),
        _ => Err(PortOptionsError::InvalidLabelKey),
    }
}

/// Formats the non-default options in the form that [`PortOptions::parse`] reads.
impl fmt::Display for PortOptions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let protocol = match self.protocol {
            AppProtocol::Tcp => None,
            AppProtocol::Http => Some("protocol=http"),
            AppProtocol::H2c => Some("protocol=h2c"),
        };
        let proxy = self.proxy_protocol.map(|version| match version {
            ProxyProtocol::V1 => "proxy-protocol=v1",
            ProxyProtocol::V2 => "proxy-protocol=v2",
        });
        let sticky = self.sticky_source.then_some("sticky=source");
        let prefer = self.prefer_local.then_some("prefer=local");
        let preview = self.preview.then_some("preview=true");

        let pairs: Vec<&str> = [protocol, sticky, prefer, proxy, preview]
            .into_iter()
            .flatten()
            .collect();
        f.write_str(&pairs.join(","))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::spec::Protocol;
    use proptest::prelude::*;

    #[test]
    fn options_parse_and_invalid_ones_report_specific_error() {
        let all = PortOptions::parse("protocol=tcp, sticky=source,prefer=local,proxy-protocol=v2")
            .unwrap();
        assert!(
            all.sticky_source && all.prefer_local && all.proxy_protocol == Some(ProxyProtocol::V2)
        );
        assert_eq!(
            all.to_string(),
            "sticky=source,prefer=local,proxy-protocol=v2"
        );
        assert_eq!(PortOptions::parse("").unwrap(), PortOptions::default());
        for (text, expected) in [
            ("protocol=smtp", "expected tcp, http or h2c"),
            ("colour=red", "unknown option \"colour\""),
            ("sticky=cookie", "expected source or none"),
            ("prefer", "expected key=value"),
            ("sticky=source,sticky=none", "given twice"),
            ("protocol=http,proxy-protocol=v1", "X-Forwarded-For"),
            (&"x".repeat(257), "more than the 256"),
        ] {
            let error = PortOptions::parse(text).unwrap_err().to_string();
            assert!(error.contains(expected), "{text}: {error}");
        }
    }

    fn port(published: u16, target: u16) -> PublishedPort {
        PublishedPort {
            name: String::new(),
            protocol: Protocol::Tcp,
            target,
            published,
            mode: PublishMode::Ingress,
        }
    }

    #[test]
    fn published_port_label_overrides_target_label() {
        let label = |(k, v): (&str, &str)| (k.to_owned(), v.to_owned());
        let labels = [
            ("peer.port.80", "protocol=http"),
            ("peer.port.target.8080", "prefer=local"),
        ]
        .map(label)
        .into();
        assert!(PortOptions::from_labels(&labels, &port(80, 8080)).is_http());
        assert!(!PortOptions::from_labels(&labels, &port(80, 8080)).prefer_local);
        assert!(PortOptions::from_labels(&labels, &port(30_001, 8080)).prefer_local);
        assert_eq!(
            PortOptions::from_labels(&labels, &port(81, 81)),
            PortOptions::default()
        );
    }

    #[test]
    fn label_must_name_a_port_and_warns_if_unpublished() {
        let ports = [
            port(80, 8080),
            PublishedPort {
                protocol: Protocol::Udp,
                ..port(53, 53)
            },
        ];
        let check = |key: &str, value: &str| PortOptions::check_label(key, value, &ports);
        assert_eq!(check("tier", "nonsense"), Ok(None));
        assert_eq!(check("peer.port.80", "protocol=http"), Ok(None));
        assert_eq!(check("peer.port.target.8080", "protocol=http"), Ok(None));
        assert!(
            check("peer.port.81", "protocol=http")
                .unwrap()
                .unwrap()
                .contains("no effect")
        );
        assert!(
            check("peer.port.53", "protocol=http")
                .unwrap_err()
                .to_string()
                .contains("TCP")
        );
        assert_eq!(check("peer.port.53", "sticky=source"), Ok(None));
        for key in [
            "peer.port.",
            "peer.port.http",
            "peer.port.080",
            "peer.port.0",
            "peer.port.70000",
            "peer.port.+80",
        ] {
            assert!(
                check(key, "prefer=local")
                    .unwrap_err()
                    .to_string()
                    .contains("expected peer.port.80"),
                "{key}"
            );
        }
    }

    proptest! {
        #[test]
        fn arbitrary_text_never_panics(text in ".{0,300}") {
            let _ = PortOptions::parse(&text);
        }

        #[test]
        fn formatted_options_round_trip(
            protocol in 0..3usize, sticky: bool, local: bool, preview: bool, proxy in 0..3usize
        ) {
            let options = PortOptions {
                protocol: [AppProtocol::Tcp, AppProtocol::Http, AppProtocol::H2c][protocol],
                sticky_source: sticky,
                prefer_local: local,
                proxy_protocol: [None, Some(ProxyProtocol::V1), Some(ProxyProtocol::V2)][proxy],
                preview,
            };
            let parsed = PortOptions::parse(&options.to_string());
            prop_assert_eq!(parsed.is_ok(), !(options.is_http() && options.proxy_protocol.is_some()));
            prop_assert!(parsed.is_err() || parsed == Ok(options));
        }

        /// The generated keys and values include near misses.
        #[test]
        fn only_known_keys_and_values_are_accepted(
            key in "protocol|sticky|prefer|proxy-protocol|proxy|Protocol", value in "http|h2c|tcp|source|local|v1|v2|none|HTTP|"
        ) {
            let known = matches!(
                (key.as_str(), value.as_str()),
                ("protocol", "http" | "h2c" | "tcp") | ("sticky", "source" | "none") | ("prefer", "local" | "none")
                    | ("proxy-protocol", "v1" | "v2" | "none")
            );
            prop_assert_eq!(PortOptions::parse(&format!("{key}={value}")).is_ok(), known);
        }
    }
}
