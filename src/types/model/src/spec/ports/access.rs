//! Private ports: the options `listen` and `allow`, which restrict who can reach a published port.
//!
//! Each of these options is a *restriction*. Restrictions share the labels of [`PortOptions`], but
//! never get lost by accident:
//!
//! - A label for the published port hides the other options of the label for its target, but
//!   inherits `listen` and `allow` unless it has its own.
//! - A label that cannot be parsed closes the port.
//! - A restriction that peer cannot enforce is refused.

use crate::services::PORT_OWNER_LABEL;
use crate::spec::{
    PortOptions, PortOptionsError, PublishMode, PublishedPort, ServiceSpec, SpecError,
};
use ipnet::IpNet;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

/// Maximum number of `listen` and `allow` options of one port together.
const MAX_NETWORKS: usize = 64;
/// Maximum length of a label's value. It fits [`MAX_NETWORKS`] IPv6 networks.
const MAX_LABEL_BYTES: usize = 4_096;

/// The restrictions of a published port. The default has none, and any other value makes the port
/// *private*.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct PortAccess {
    /// Each node opens the port only on its own addresses that match this address or subnet. Repeat
    /// the option for several.
    ///
    /// Empty means all addresses.
    pub listen: BTreeSet<IpNet>,
    /// Only clients with this address or in this subnet are served. Repeat the option for several.
    ///
    /// Empty means all clients.
    pub allow: BTreeSet<IpNet>,
}

/// The value of a `peer.port.*` label.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct PortLabel {
    /// How the port is balanced.
    pub options: PortOptions,
    /// The restrictions of a private port.
    pub access: PortAccess,
}

/// The reason why the restrictions of a port cannot be enforced.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PortAccessError {
    /// A port in host mode has `allow`.
    #[error(
        "allow cannot be used in host mode, because the port bypasses the mesh: \
         use mode=ingress, or a firewall"
    )]
    AllowInHostMode,
    /// A port in host mode has `listen` with this network.
    #[error("listen={0} cannot be used in host mode: name single addresses, or use mode=ingress")]
    NetworkInHostMode(IpNet),
    /// The container is on the host network.
    #[error(
        "listen cannot be used on the host network, where the container opens its own ports: \
         set the address in the application"
    )]
    HostNetwork,
    /// The service has the label [`PORT_OWNER_LABEL`].
    #[error(
        "a port cannot be private during a migration, because Swarm would still serve it to \
         everyone: complete the migration, and then remove the label {PORT_OWNER_LABEL}"
    )]
    Migrating,
    /// No client that `allow` admits can connect to an address that `listen` selects.
    #[error(
        "listen and allow together admit no client: a client must have the IP version of the \
         address to which it connects, and both or neither must be loopback addresses; change or \
         remove one of the two options. `--publish-add` keeps an earlier allow or listen: to drop \
         it, also pass `--publish-rm` for the port"
    )]
    AdmitsNoClient,
}

impl PortAccess {
    /// Returns true if the port has a restriction.
    pub fn is_private(&self) -> bool {
        !self.listen.is_empty() || !self.allow.is_empty()
    }

    /// Returns true if `listen` selects the node's address `local`.
    pub fn listens_on(&self, local: IpAddr) -> bool {
        matches_list(&self.listen, local)
    }

    /// Returns true if `client` may use the port on the node's address `local`.
    pub fn admits(&self, client: IpAddr, local: IpAddr) -> bool {
        self.listens_on(local) && matches_list(&self.allow, client)
    }

    /// Returns true if a client in `allow` can connect to an address in `listen`.
    fn admits_any_client(&self) -> bool {
        if self.listen.is_empty() || self.allow.is_empty() {
            return true;
        }

        let mut addresses = self.listen.iter();
        addresses.any(|local| self.allow.iter().any(|clients| can_reach(clients, local)))
    }

    /// Takes `listen` and `allow` from `fallback` where this value has none.
    pub fn or(mut self, fallback: Self) -> Self {
        if self.listen.is_empty() {
            self.listen = fallback.listen;
        }
        if self.allow.is_empty() {
            self.allow = fallback.allow;
        }
        self
    }

    /// Returns the restrictions of a port from its service's labels. `published` is 0 if the port
    /// has no number yet.
    pub fn from_labels(labels: &BTreeMap<String, String>, published: u16, target: u16) -> Self {
        if !PortOptions::has_labels(labels) {
            return Self::default();
        }

        // With 0 as the published port, `label_key` returns the key of the label for the target.
        let by_number = Self::from_label(labels.get(&PortOptions::label_key(published, target)));
        let by_target = Self::from_label(labels.get(&PortOptions::label_key(0, target)));
        by_number.or(by_target)
    }

    fn from_label(text: Option<&String>) -> Self {
        let Some(text) = text else {
            return Self::default();
        };

        match PortLabel::parse(text) {
            Ok(label) => label.access,
            // No node has this address, so the port opens nowhere.
            Err(_) => Self {
                listen: BTreeSet::from([IpNet::from(IpAddr::V4(Ipv4Addr::UNSPECIFIED))]),
                allow: BTreeSet::new(),
            },
        }
    }

    /// Returns the addresses to which the engine binds a port in host mode. Empty means all.
    ///
    /// # Errors
    /// Fails if the engine cannot enforce the restrictions.
    pub fn host_addresses(&self) -> Result<Vec<IpAddr>, PortAccessError> {
        if !self.allow.is_empty() {
            return Err(PortAccessError::AllowInHostMode);
        }

        let mut addresses = Vec::new();
        for network in &self.listen {
            if !is_single_address(network) {
                return Err(PortAccessError::NetworkInHostMode(*network));
            }
            addresses.push(network.addr());
        }
        Ok(addresses)
    }
}

/// Returns true if `networks` has an address outside `limit`. An empty list stands for all.
pub fn admits_more<'a>(
    networks: impl IntoIterator<Item = &'a IpNet>,
    limit: impl IntoIterator<Item = &'a IpNet>,
) -> bool {
    let limit = Vec::from_iter(limit);
    if limit.is_empty() {
        return false;
    }

    let networks = Vec::from_iter(networks);
    let is_covered = |network: &&IpNet| limit.iter().any(|outer| outer.contains(*network));
    networks.is_empty() || !networks.iter().all(is_covered)
}

/// Returns true if `networks` is empty, or if one of them contains `ip`.
fn matches_list(networks: &BTreeSet<IpNet>, ip: IpAddr) -> bool {
    // A dual-stack socket reports IPv4 addresses in their IPv6 form.
    let ip = ip.to_canonical();
    networks.is_empty() || networks.iter().any(|network| network.contains(&ip))
}

/// Returns true if a client in `clients` can connect to an address in `local`.
fn can_reach(clients: &IpNet, local: &IpNet) -> bool {
    if clients.addr().is_ipv4() != local.addr().is_ipv4() {
        return false;
    }

    // A network that starts with a loopback address consists only of loopback addresses. Those
    // connect only to each other, so the other network must contain one too.
    if clients.addr().is_loopback() || local.addr().is_loopback() {
        return has_loopback(clients) && has_loopback(local);
    }

    true
}

fn has_loopback(network: &IpNet) -> bool {
    let localhost = match network {
        IpNet::V4(_) => IpAddr::V4(Ipv4Addr::LOCALHOST),
        IpNet::V6(_) => IpAddr::V6(Ipv6Addr::LOCALHOST),
    };
    network.addr().is_loopback() || network.contains(&localhost)
}

fn is_single_address(network: &IpNet) -> bool {
    network.prefix_len() == network.max_prefix_len()
}

impl PortLabel {
    /// Parses comma-separated `key=value` pairs. Only `listen` and `allow` may be repeated.
    pub fn parse(text: &str) -> Result<Self, PortOptionsError> {
        if text.len() > MAX_LABEL_BYTES {
            return Err(PortOptionsError::TooManyNetworks(MAX_NETWORKS));
        }

        let mut access = PortAccess::default();
        let mut other_pairs = Vec::new();
        for pair in text.split(',') {
            let (key, value) = pair.split_once('=').unwrap_or((pair, ""));
            let key = key.trim();
            let networks = match key {
                "listen" => &mut access.listen,
                "allow" => &mut access.allow,
                // An address in place of a key is the `B` of a list such as `allow=A,B`.
                _ if parse_network(key, key).is_ok() => {
                    return Err(PortOptionsError::NetworkWithoutKey(key.to_owned()));
                }
                _ => {
                    other_pairs.push(pair);
                    continue;
                }
            };
            networks.insert(parse_network(key, value.trim())?);
        }

        if access.listen.len() + access.allow.len() > MAX_NETWORKS {
            return Err(PortOptionsError::TooManyNetworks(MAX_NETWORKS));
        }
        let options = PortOptions::parse(&other_pairs.join(","))?;
        Ok(Self { options, access })
    }

    /// Returns the settings that apply to a port, from its service's labels. `published` is 0 if
    /// the port has no number yet.
    pub fn from_labels(labels: &BTreeMap<String, String>, published: u16, target: u16) -> Self {
        Self {
            options: PortOptions::from_numbers(labels, published, target),
            access: PortAccess::from_labels(labels, published, target),
        }
    }
}

/// Parses the value of the option `key`, which is an address or a network in CIDR notation.
fn parse_network(key: &str, value: &str) -> Result<IpNet, PortOptionsError> {
    let invalid = |expected| PortOptionsError::InvalidValue {
        key: key.to_owned(),
        value: value.to_owned(),
        expected,
    };

    let parsed = match value.parse::<IpAddr>() {
        Ok(ip) => Ok(IpNet::from(ip)),
        Err(_) => value.parse::<IpNet>(),
    };
    let Ok(network) = parsed else {
        return Err(invalid(
            "an IP address or a network, such as 127.0.0.1, ::1 or 10.0.0.0/8",
        ));
    };

    // Neither of these would ever match.
    let ip = network.addr();
    if ip.is_unspecified() && is_single_address(&network) {
        return Err(invalid("a specific address; omit the option to mean all"));
    }
    if ip.to_canonical() != ip {
        return Err(invalid("an IPv4 address without the prefix ::ffff:"));
    }

    Ok(network.trunc())
}

/// Formats the non-default options in the form that [`PortLabel::parse`] reads.
impl fmt::Display for PortLabel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut pairs = Vec::new();
        if self.options != PortOptions::default() {
            pairs.push(self.options.to_string());
        }

        for (key, networks) in [
            ("listen", &self.access.listen),
            ("allow", &self.access.allow),
        ] {
            for network in networks {
                if is_single_address(network) {
                    pairs.push(format!("{key}={}", network.addr()));
                } else {
                    pairs.push(format!("{key}={network}"));
                }
            }
        }

        f.write_str(&pairs.join(","))
    }
}

/// Checks that peer can enforce the restrictions of each port. Returns the value of
/// [`crate::spec::ContainerSpec::host_port_addresses`].
pub(crate) fn check_private_ports(
    spec: &ServiceSpec,
) -> Result<BTreeMap<PublishedPort, Vec<IpAddr>>, SpecError> {
    check_unused_restrictions(spec)?;

    let mut host_port_addresses = BTreeMap::new();
    for port in &spec.ports {
        let access = spec.port_access(port);
        if !access.is_private() {
            continue;
        }
        let refuse = |error: PortAccessError| SpecError::in_label(&label_of(spec, port), error);

        if port.mode == PublishMode::Ingress {
            if spec.labels.contains_key(PORT_OWNER_LABEL) {
                return Err(refuse(PortAccessError::Migrating));
            }
            if !access.admits_any_client() {
                return Err(refuse(PortAccessError::AdmitsNoClient));
            }
            continue;
        }

        // The port is in host mode, where the engine and not the mesh enforces `listen`.
        let addresses = access.host_addresses().map_err(refuse)?;
        if spec.task.container.host_network {
            return Err(refuse(PortAccessError::HostNetwork));
        }
        host_port_addresses.insert(port.clone(), addresses);
    }

    Ok(host_port_addresses)
}

/// Refuses a label whose `listen` or `allow` matches no published port, if the service also has a
/// port without restrictions. The label's key probably has a typo, which leaves that port open.
fn check_unused_restrictions(spec: &ServiceSpec) -> Result<(), SpecError> {
    let mut ports = spec.ports.iter();
    let Some(open) = ports.find(|port| !spec.port_access(port).is_private()) else {
        return Ok(());
    };
    let number = match open.published {
        0 => open.target,
        published => published,
    };

    for (key, value) in &spec.labels {
        if PortOptions::restricts_no_port(key, value, &spec.ports) {
            let error = PortOptionsError::RestrictsNoPort(number);
            return Err(SpecError::in_label(key, error));
        }
    }
    Ok(())
}

/// Returns the key of a label that makes `port` private.
fn label_of(spec: &ServiceSpec, port: &PublishedPort) -> String {
    let by_number = PortOptions::label_key(port.published, port.target);
    if PortAccess::from_label(spec.labels.get(&by_number)).is_private() {
        by_number
    } else {
        PortOptions::label_key(0, port.target)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::spec::parse_with_warnings;
    use proptest::prelude::*;
    use serde_json::{Value, json};

    fn access(text: &str) -> PortAccess {
        PortLabel::parse(text).unwrap().access
    }

    fn ip(text: &str) -> IpAddr {
        text.parse().unwrap()
    }

    fn spec_json(labels: Value, ports: Value) -> Value {
        json!({
            "Name": "db",
            "Labels": labels,
            "TaskTemplate": {"ContainerSpec": {"Image": "db"}},
            "EndpointSpec": {"Ports": ports},
        })
    }

    fn with_port(mode: &str, labels: Value) -> Value {
        let port = json!({"PublishedPort": 80, "TargetPort": 8080, "PublishMode": mode});
        spec_json(labels, json!([port]))
    }

    fn accepted(json: &Value) -> ServiceSpec {
        let (spec, warnings) = parse_with_warnings(&json.to_string()).unwrap();
        assert_eq!(warnings, []);
        spec
    }

    fn refusal(json: &Value) -> String {
        let error = parse_with_warnings(&json.to_string()).unwrap_err();
        error.to_string()
    }

    #[test]
    fn label_with_repeated_options_is_normalized() {
        let text = "allow=10.1.2.3/8, listen=::1,protocol=http,listen=127.0.0.1,allow=fd00::/8";
        let label = PortLabel::parse(text).unwrap();

        let expected = "protocol=http,listen=127.0.0.1,listen=::1,allow=10.0.0.0/8,allow=fd00::/8";
        assert_eq!(label.to_string(), expected);
        assert_eq!(PortLabel::parse(expected), Ok(label));
    }

    #[test]
    fn invalid_label_reports_specific_error() {
        let many: Vec<String> = (0..65).map(|n| format!("allow=10.0.0.{n}")).collect();
        let many = many.join(",");

        for (text, expected) in [
            ("listen=", "an IP address or a network"),
            ("listen", "an IP address or a network"),
            ("listen=localhost", "an IP address or a network"),
            ("allow=10.0.0.0/33", "an IP address or a network"),
            ("listen=0.0.0.0", "omit the option"),
            ("allow=::ffff:10.0.0.1", "without the prefix"),
            ("allow=10.0.0.1,10.0.0.2", "allow=A,allow=B"),
            ("Listen=127.0.0.1", "unknown option"),
            (many.as_str(), "at most 64"),
        ] {
            let error = PortLabel::parse(text).unwrap_err().to_string();
            assert!(error.contains(expected), "{text}: {error}");
        }
    }

    #[test]
    fn client_must_match_both_lists_in_either_address_form() {
        let access = access("listen=10.0.0.0/24,allow=192.168.0.0/16");

        assert!(access.admits(ip("192.168.1.1"), ip("10.0.0.1")));
        assert!(access.admits(ip("::ffff:192.168.1.1"), ip("::ffff:10.0.0.1")));
        assert!(!access.admits(ip("192.169.1.1"), ip("10.0.0.1")));
        assert!(!access.admits(ip("192.168.1.1"), ip("10.0.1.1")));
        assert!(!access.admits(ip("fd00::1"), ip("10.0.0.1")));
    }

    #[test]
    fn label_for_published_port_inherits_restrictions_of_target() {
        let labels = json!({
            "peer.port.80": "protocol=http,allow=127.0.0.0/8",
            "peer.port.target.8080": "listen=127.0.0.1,allow=::1,prefer=local",
        });
        let spec = accepted(&with_port("ingress", labels));

        assert_eq!(
            PortLabel::from_labels(&spec.labels, 80, 8080).to_string(),
            "protocol=http,listen=127.0.0.1,allow=127.0.0.0/8"
        );
    }

    #[test]
    fn unparsable_label_closes_port() {
        let labels = BTreeMap::from([("peer.port.80".to_owned(), "lisen=::1".to_owned())]);
        let access = PortAccess::from_labels(&labels, 80, 80);

        assert!(access.is_private());
        assert!(!access.listens_on(ip("10.0.0.1")));
    }

    #[test]
    fn restriction_for_no_port_is_refused_while_a_port_is_open() {
        let misplaced = json!({"peer.port.8080": "listen=127.0.0.1"});

        let error = refusal(&with_port("ingress", misplaced.clone()));
        assert!(error.contains("port 80 stays open"), "{error}");

        let without_ports = spec_json(misplaced, json!([])).to_string();
        let (_, warnings) = parse_with_warnings(&without_ports).unwrap();
        assert_eq!(warnings.len(), 1);
    }

    #[test]
    fn private_port_is_not_part_of_a_range() {
        let ports: Vec<Value> = (1_000..2_000)
            .map(|port| json!({"PublishedPort": port, "TargetPort": port}))
            .collect();
        let labels = json!({"peer.port.1500": "allow=10.0.0.0/8"});
        let spec = accepted(&spec_json(labels, json!(ports)));

        let groups = spec.port_groups(&spec.ports);
        assert_eq!(groups.len(), 3);
        assert_eq!((groups[0].first.published, groups[0].last), (1_500, None));
    }

    #[test]
    fn changed_address_replaces_tasks_only_in_host_mode() {
        for (mode, is_replaced) in [("host", true), ("ingress", false)] {
            let open = accepted(&with_port(mode, json!({})));
            let private = accepted(&with_port(mode, json!({"peer.port.80": "listen=::1"})));

            assert_eq!(private.needs_replacement(&open), is_replaced, "{mode}");
        }
    }

    #[test]
    fn restriction_that_cannot_be_enforced_is_refused() {
        let host = |value: &str| with_port("host", json!({"peer.port.80": value}));
        assert!(refusal(&host("allow=10.0.0.0/8")).contains("allow cannot be used in host mode"));
        assert!(refusal(&host("listen=10.0.0.0/8")).contains("name single addresses"));

        let mut on_host_network = host("listen=::1");
        on_host_network["TaskTemplate"]["Networks"] = json!([{"Target": "host"}]);
        assert!(refusal(&on_host_network).contains("on the host network"));

        let labels = json!({"peer.port.80": "listen=::1", "com.peer.migration.ports": "peer"});
        assert!(refusal(&with_port("ingress", labels)).contains("Swarm would still serve it"));
    }

    #[test]
    fn restriction_that_admits_no_client_is_refused() {
        let port = |value: &str| with_port("ingress", json!({"peer.port.80": value}));

        for value in [
            "listen=127.0.0.1,allow=10.77.0.3",
            "listen=127.0.0.1,allow=::1",
            "listen=10.0.0.1,allow=127.0.0.1",
            "listen=10.0.0.1,allow=fd00::/8",
        ] {
            assert!(refusal(&port(value)).contains("admit no client"), "{value}");
        }

        for value in [
            "listen=127.0.0.1,allow=0.0.0.0/0",
            "listen=127.0.0.2,allow=127.0.0.1",
            "listen=::/0,allow=::1",
            "listen=127.0.0.1,listen=10.0.0.1,allow=192.168.0.0/16",
        ] {
            accepted(&port(value));
        }
    }

    proptest! {
        #[test]
        fn accepted_text_round_trips(text in "((listen|allow)=[01:./]{0,12},){0,3}.{0,9}") {
            if let Ok(label) = PortLabel::parse(&text) {
                prop_assert_eq!(PortLabel::parse(&label.to_string()), Ok(label));
            }
        }
    }
}
