//! Parser for published ports, in Docker's short form (`9000:5000/udp`, `8080-8082:80-82`) and
//! long form (`published=9000,target=5000`).
//!
//! The long form also accepts routing mesh options (`protocol=http,sticky=source`) and
//! *restrictions*, which make a port private: `listen` selects the nodes' addresses, and `allow`
//! the clients. `labels` stores both in a spec.

mod labels;

pub use labels::{options_label_of, port_label, remove_options, store_restrictions};

use super::{UnclosedQuote, split_fields};
use peer_api_types::{PortConfig, Protocol, PublishMode, omit_empty};
use peer_model::limits::MAX_PORTS;
use peer_model::spec::{PortAccess, PortAccessError, PortLabel, PortOptions, PortOptionsError};
use std::ops::RangeInclusive;

/// An invalid port specification.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PortError {
    /// A quote in the long form is not closed.
    #[error(transparent)]
    UnclosedQuote(#[from] UnclosedQuote),
    /// This field of the long form has no `=`.
    #[error("{0:?}: expected KEY=VALUE")]
    MissingValue(String),
    /// The long form has no field with this name.
    #[error(
        "unknown field {0:?}: expected target, published, protocol, mode, sticky, prefer, \
         proxy-protocol, preview, listen or allow"
    )]
    UnknownField(String),
    /// The long form has no `target`.
    #[error("target is missing: expected the port inside the container")]
    MissingTarget,
    /// The publish mode is unknown.
    #[error("invalid mode {0:?}: expected ingress or host")]
    InvalidMode(String),
    /// The transport protocol is unknown.
    #[error(
        "invalid protocol {0:?}: expected tcp, udp or sctp; for http or h2c, use the long form: \
         protocol=http,published=80,target=5000"
    )]
    InvalidProtocol(String),
    /// A routing mesh option is invalid.
    #[error(transparent)]
    Options(#[from] PortOptionsError),
    /// A port in host mode has routing mesh options.
    #[error("routing mesh options cannot be used in host mode, because the port bypasses the mesh")]
    OptionsInHostMode,
    /// The restrictions of a private port cannot be enforced.
    #[error(transparent)]
    Access(#[from] PortAccessError),
    /// The label in which restrictions are to be stored is invalid.
    #[error("the label {key} is invalid: {reason}")]
    InvalidLabel {
        /// The label's key.
        key: String,
        /// What is wrong with its value.
        reason: Box<PortOptionsError>,
    },
    /// Restrictions would also change this port, given as `53:53/tcp`.
    #[error(
        "listen and allow would also change port {0}, because ports with the same number share \
         them, and so do ports with the target of an unnumbered port: give all of these ports the \
         same listen and allow, or publish them on different numbers"
    )]
    SharedRestrictions(String),
    /// The PROXY protocol is enabled on a port with this transport protocol.
    #[error("proxy-protocol requires a TCP port, but this port has protocol={0}")]
    ProxyProtocolWithoutTcp(Protocol),
    /// A port number in the long form is invalid.
    #[error("invalid {field} port {text:?}: expected a number from {min} to 65535")]
    InvalidPortField {
        /// The name of the field.
        field: &'static str,
        /// The rejected value.
        text: String,
        /// The lowest valid port number.
        min: u16,
    },
    /// A port number in the short form is invalid.
    #[error("invalid port {0:?}: expected a number from 1 to 65535")]
    InvalidPort(String),
    /// The short form includes an address.
    #[error(
        "the short form has no address: use the long form, as in \
         published=5432,target=5432,listen=127.0.0.1"
    )]
    AddressNotSupported,
    /// A range ends before it starts.
    #[error("invalid range {0:?}: the first port is greater than the last")]
    ReversedRange(String),
    /// A range or a service has this many ports, which is too many.
    #[error(
        "{0} ports, more than the {MAX_PORTS} that a service can publish: use a smaller range, or \
         the host network"
    )]
    TooMany(usize),
    /// The published range and the target range can't be paired.
    #[error(
        "the port ranges differ in size: {published} published ports and {target} target ports"
    )]
    RangeSizesDiffer {
        /// The size of the published range.
        published: usize,
        /// The size of the target range.
        target: usize,
    },
}

/// One published port.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Port {
    /// The port inside the container.
    pub target: u16,
    /// The port on the nodes. With 0, a free port is assigned.
    pub published: u16,
    /// The transport protocol.
    pub protocol: Protocol,
    /// The publish mode.
    pub mode: PublishMode,
    /// True if the flag specified the mode. Otherwise `--publish-rm` matches both modes.
    pub mode_given: bool,
    /// The port's routing mesh options.
    pub options: PortOptions,
    /// The port's `listen` and `allow`.
    pub access: PortAccess,
}

/// The ports of one `--publish` flag, which may specify a range.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Ports(pub Vec<Port>);

impl std::str::FromStr for Ports {
    type Err = PortError;

    fn from_str(text: &str) -> Result<Self, PortError> {
        if text.contains('=') {
            parse_long_form(text).map(|port| Self(vec![port]))
        } else {
            parse_short_form(text).map(Self)
        }
    }
}

fn parse_long_form(text: &str) -> Result<Port, PortError> {
    // These are the defaults. The target is required, and is set at the end.
    let mut port = Port::ingress(0, 0, Protocol::Tcp);
    let mut options = Vec::new();
    let mut target = None;

    for field in split_fields(text)? {
        let (key, value) = field.split_once('=').ok_or_else(|| missing_value(&field))?;
        let value = value.trim().to_ascii_lowercase();

        match key.trim().to_ascii_lowercase().as_str() {
            "target" => target = Some(parse_port_field("target", &value, 1)?),
            "published" => port.published = parse_port_field("published", &value, 0)?,
            "protocol" if ["http", "h2c"].contains(&value.as_str()) => {
                options.push(format!("protocol={value}"))
            }
            "protocol" => port.protocol = parse_protocol(&value)?,
            key @ ("sticky" | "prefer" | "proxy-protocol" | "preview" | "listen" | "allow") => {
                options.push(format!("{key}={value}"))
            }
            "mode" => match PublishMode::from(value.as_str()) {
                PublishMode::Other(mode) => return Err(PortError::InvalidMode(mode)),
                mode => {
                    port.mode = mode;
                    port.mode_given = true;
                }
            },
            other => return Err(PortError::UnknownField(other.to_owned())),
        }
    }

    let label = PortLabel::parse(&options.join(","))?;
    port.options = label.options;
    port.access = label.access;

    if port.mode == PublishMode::Host {
        if port.options != PortOptions::default() {
            return Err(PortError::OptionsInHostMode);
        }
        // This fails if the engine, which binds a host-mode port, cannot enforce the restrictions.
        port.access.host_addresses()?;
    }
    if port.options.proxy_protocol.is_some() && port.protocol != Protocol::Tcp {
        return Err(PortError::ProxyProtocolWithoutTcp(port.protocol));
    }

    port.target = target.ok_or(PortError::MissingTarget)?;
    Ok(port)
}

/// Returns the error for a field of the long form that has no `=`.
fn missing_value(field: &str) -> PortError {
    match PortLabel::parse(field) {
        Err(error @ PortOptionsError::NetworkWithoutKey(_)) => error.into(),
        _ => PortError::MissingValue(field.to_owned()),
    }
}

/// Parses `[PUBLISHED:]TARGET[/PROTOCOL]`, where each port may be a range.
fn parse_short_form(text: &str) -> Result<Vec<Port>, PortError> {
    let (numbers, protocol) = text.split_once('/').unwrap_or((text, "tcp"));
    let protocol = parse_protocol(&protocol.to_ascii_lowercase())?;

    let pairs = match numbers.split(':').collect::<Vec<_>>().as_slice() {
        // The published port 0 lets the cluster assign one.
        [target] | ["", target] => parse_range(target)?.map(|target| (0, target)).collect(),
        [published, target] => pair_ranges(parse_range(published)?, parse_range(target)?)?,
        _ => return Err(PortError::AddressNotSupported),
    };

    let ports = pairs
        .into_iter()
        .map(|(published, target)| Port::ingress(published, target, protocol.clone()));
    Ok(ports.collect())
}

/// Pairs each published port with its target port. A single target serves all published ports.
fn pair_ranges(
    published: RangeInclusive<u16>,
    target: RangeInclusive<u16>,
) -> Result<Vec<(u16, u16)>, PortError> {
    if published.len() == target.len() {
        return Ok(published.zip(target).collect());
    }
    if target.len() == 1 {
        return Ok(published.map(|port| (port, *target.start())).collect());
    }

    Err(PortError::RangeSizesDiffer {
        published: published.len(),
        target: target.len(),
    })
}

fn parse_protocol(text: &str) -> Result<Protocol, PortError> {
    match Protocol::from(text) {
        Protocol::Other(text) => Err(PortError::InvalidProtocol(text)),
        protocol => Ok(protocol),
    }
}

fn parse_port_field(field: &'static str, text: &str, min: u16) -> Result<u16, PortError> {
    match text.parse() {
        Ok(port) if port >= min => Ok(port),
        _ => Err(PortError::InvalidPortField {
            field,
            text: text.to_owned(),
            min,
        }),
    }
}

fn parse_range(text: &str) -> Result<RangeInclusive<u16>, PortError> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    let first = parse_port(first)?;
    let last = parse_port(last)?;

    if first > last {
        return Err(PortError::ReversedRange(text.to_owned()));
    }

    let range = first..=last;
    if range.len() > MAX_PORTS {
        return Err(PortError::TooMany(range.len()));
    }
    Ok(range)
}

fn parse_port(text: &str) -> Result<u16, PortError> {
    match text.parse() {
        Ok(port) if port > 0 => Ok(port),
        _ => Err(PortError::InvalidPort(text.to_owned())),
    }
}

impl Port {
    fn ingress(published: u16, target: u16, protocol: Protocol) -> Self {
        Self {
            target,
            published,
            protocol,
            mode: PublishMode::Ingress,
            mode_given: false,
            options: PortOptions::default(),
            access: PortAccess::default(),
        }
    }

    /// Returns the port as an entry of a spec.
    pub fn to_config(&self) -> PortConfig {
        PortConfig {
            protocol: Some(self.protocol.clone()),
            target_port: Some(self.target),
            published_port: omit_empty(self.published),
            publish_mode: Some(self.mode.clone()),
            ..PortConfig::default()
        }
    }

    /// Returns true if this port, given to `--publish-rm`, matches a port entry of a spec. The
    /// target and the protocol must match. The mode and the published port must match if they were
    /// specified.
    pub fn matches(&self, entry: &PortConfig) -> bool {
        let protocol = match &entry.protocol {
            Some(protocol) if !protocol.as_str().is_empty() => protocol,
            _ => &Protocol::Tcp,
        };
        if entry.target_port != Some(self.target) || *protocol != self.protocol {
            return false;
        }

        let mode = match &entry.publish_mode {
            Some(mode) if !mode.as_str().is_empty() => mode,
            _ => &PublishMode::Ingress,
        };
        if self.mode_given && *mode != self.mode {
            return false;
        }

        self.published == 0 || entry.published_port == Some(self.published)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use peer_api_types::ServiceSpec;
    use serde_json::json;

    fn ports(text: &str) -> Result<Vec<(u16, u16, Protocol, PublishMode)>, PortError> {
        text.parse().map(|ports: Ports| {
            ports
                .0
                .into_iter()
                .map(|p| (p.published, p.target, p.protocol, p.mode))
                .collect()
        })
    }

    fn ingress(published: u16, target: u16, protocol: &str) -> (u16, u16, Protocol, PublishMode) {
        (published, target, protocol.into(), PublishMode::Ingress)
    }

    #[test]
    fn short_form_is_parsed() {
        assert_eq!(ports("9000:5000").unwrap(), [ingress(9000, 5000, "tcp")]);
        assert_eq!(ports("53:53/udp").unwrap(), [ingress(53, 53, "udp")]);
        assert_eq!(ports("5000").unwrap(), [ingress(0, 5000, "tcp")]);
        assert_eq!(
            ports("8080-8081:80-81").unwrap(),
            [ingress(8080, 80, "tcp"), ingress(8081, 81, "tcp")]
        );
        assert_eq!(
            ports("8080-8081:80").unwrap(),
            [ingress(8080, 80, "tcp"), ingress(8081, 80, "tcp")]
        );
        for input in [
            "",
            "0:80",
            "80:0",
            "70000:80",
            "a:b",
            "80/icmp",
            "127.0.0.1:80:80",
            "80-81:90-99",
            "81-80:1",
        ] {
            assert!(ports(input).is_err(), "{input}");
        }
    }

    #[test]
    fn long_form_is_parsed() {
        let host = (9002, 5000, Protocol::Tcp, PublishMode::Host);
        assert_eq!(
            ports("mode=host,published=9002,target=5000,protocol=tcp").unwrap(),
            [host]
        );
        assert_eq!(ports("target=80").unwrap(), [ingress(0, 80, "tcp")]);
        for input in [
            "published=80",
            "target=80,mode=mesh",
            "target=80,colour=red",
            "target=x",
        ] {
            assert!(ports(input).is_err(), "{input}");
        }
    }

    #[test]
    fn mesh_options_are_stored_in_label() {
        let port = |text: &str| text.parse::<Ports>().map(|ports| ports.0[0].clone());
        let http = port("published=80,target=8080,protocol=http,prefer=local").unwrap();
        assert_eq!(
            (http.protocol.as_str(), http.options_label().as_str()),
            ("tcp", "peer.port.80")
        );
        let mut spec = ServiceSpec::default();
        http.store_options(&mut spec);
        port("target=9,sticky=source")
            .unwrap()
            .store_options(&mut spec);
        let labels = json!({ "peer.port.80": "protocol=http,prefer=local", "peer.port.target.9": "sticky=source" });
        assert_eq!(json!(spec.labels), labels);
        let options = |published, target| port_label(&spec, published, target).to_string();
        assert_eq!(options(80, 8080), "protocol=http,prefer=local");
        assert_eq!(options(30_000, 9), "sticky=source");
        assert_eq!(options(81, 8080), "");
        port("80:8080").unwrap().store_options(&mut spec);
        assert_eq!(spec.labels.unwrap().len(), 1);
        for (input, expected) in [
            ("target=80,sticky=cookie", "source or none"),
            (
                "target=80,protocol=http,proxy-protocol=v1",
                "X-Forwarded-For",
            ),
            ("target=53,protocol=udp,proxy-protocol=v2", "protocol=udp"),
            ("published=80,target=0", "from 1 to 65535"),
            ("published=80", "target is missing"),
            ("target=80,listen=any", "an IP address or a network"),
            ("target=80,mode=host,allow=::1", "allow cannot be used"),
            ("127.0.0.1:80:80", "listen=127.0.0.1"),
            (
                "published=80,target=80,mode=host,protocol=http",
                "host mode",
            ),
        ] {
            assert!(
                port(input).unwrap_err().to_string().contains(expected),
                "{input}"
            );
        }
    }

    #[test]
    fn publish_rm_matches_only_specified_fields() {
        let entry = json!({ "Protocol": "tcp", "TargetPort": 5000, "PublishedPort": 9002, "PublishMode": "host" });
        let entry: PortConfig = serde_json::from_value(entry).unwrap();
        let removes = |text: &str| text.parse::<Ports>().unwrap().0[0].matches(&entry);
        assert!(removes("5000") && removes("9002:5000") && removes("target=5000,mode=host"));
        assert!(
            !removes("5000/udp") && !removes("9000:5000") && !removes("target=5000,mode=ingress")
        );
    }

    #[test]
    fn list_of_addresses_gets_hint_to_repeat_option() {
        let error = ports("target=80,allow=10.0.0.1,10.0.0.2").unwrap_err();
        assert!(error.to_string().contains("allow=A,allow=B"), "{error}");
    }
}
