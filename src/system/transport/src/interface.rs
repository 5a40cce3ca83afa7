//! Parser for address arguments: an IP address or a network interface name, with an optional port.

use std::io;
use std::net::{IpAddr, SocketAddr};

/// The reason why an address argument is invalid.
#[derive(Debug, thiserror::Error)]
pub enum AddressError {
    /// This text follows the colon, but is not a port number.
    #[error("{0:?} is not a valid port")]
    InvalidPort(String),
    /// The network interfaces could not be listed.
    #[error("cannot list the interfaces: {0}")]
    ListInterfaces(io::Error),
    /// The argument is not an IP address and names no interface.
    #[error("neither an IP address nor a network interface of this machine ({})", known.join(", "))]
    UnknownInterface {
        /// The names of this machine's interfaces.
        known: Vec<String>,
    },
    /// The interface with this name has only link-local addresses.
    #[error("the interface {0} has no address that other nodes can reach")]
    NoUsableAddress(String),
    /// The interface has more than one usable address.
    #[error(
        "the interface {name} has several addresses; specify one of: {}",
        comma_separated(candidates)
    )]
    Ambiguous {
        /// The interface.
        name: String,
        /// Its usable addresses.
        candidates: Vec<IpAddr>,
    },
}

fn comma_separated(ips: &[IpAddr]) -> String {
    ips.iter()
        .map(IpAddr::to_string)
        .collect::<Vec<_>>()
        .join(", ")
}

/// Parses `IP`, `IP:PORT`, `[IPv6]:PORT`, `INTERFACE` or `INTERFACE:PORT`.
///
/// # Errors
/// Fails if `text` has none of these forms, or if the interface does not have exactly one usable
/// address.
pub fn parse_ip_and_port(text: &str) -> Result<(IpAddr, Option<u16>), AddressError> {
    if let Ok(addr) = text.parse::<SocketAddr>() {
        return Ok((addr.ip(), Some(addr.port())));
    }
    if let Ok(ip) = text.trim_start_matches('[').trim_end_matches(']').parse() {
        return Ok((ip, None));
    }

    let (name, port) = match text.rsplit_once(':') {
        Some((name, port_text)) => {
            let port = port_text
                .parse()
                .map_err(|_| AddressError::InvalidPort(port_text.to_owned()))?;
            (name, Some(port))
        }
        None => (text, None),
    };

    let interfaces = if_addrs::get_if_addrs().map_err(AddressError::ListInterfaces)?;
    let addresses: Vec<(String, IpAddr)> = interfaces
        .into_iter()
        .map(|interface| (interface.name.clone(), interface.ip()))
        .collect();
    Ok((interface_address(name, &addresses)?, port))
}

/// Selects the address of an interface as Swarm does: its only IPv4 address or, if it has none, its
/// only IPv6 address that is not link-local.
fn interface_address(name: &str, addresses: &[(String, IpAddr)]) -> Result<IpAddr, AddressError> {
    let ips: Vec<IpAddr> = addresses
        .iter()
        .filter(|(interface, _)| interface == name)
        .map(|(_, ip)| *ip)
        .collect();
    if ips.is_empty() {
        let mut known: Vec<String> = addresses.iter().map(|(name, _)| name.clone()).collect();
        known.sort_unstable();
        known.dedup();
        return Err(AddressError::UnknownInterface { known });
    }

    let has_ipv4 = ips.iter().any(IpAddr::is_ipv4);
    let candidates: Vec<IpAddr> = ips
        .into_iter()
        .filter(|ip| match ip {
            IpAddr::V4(_) => true,
            IpAddr::V6(ip) => !has_ipv4 && !ip.is_unicast_link_local(),
        })
        .collect();

    match candidates[..] {
        [ip] => Ok(ip),
        [] => Err(AddressError::NoUsableAddress(name.to_owned())),
        _ => Err(AddressError::Ambiguous {
            name: name.to_owned(),
            candidates,
        }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ip(text: &str) -> IpAddr {
        text.parse().unwrap()
    }

    #[test]
    fn literal_addresses_are_parsed() {
        assert_eq!(
            parse_ip_and_port("10.0.0.1").unwrap(),
            (ip("10.0.0.1"), None)
        );
        assert_eq!(
            parse_ip_and_port("10.0.0.1:80").unwrap(),
            (ip("10.0.0.1"), Some(80))
        );
        assert_eq!(parse_ip_and_port("::1").unwrap(), (ip("::1"), None));
        assert_eq!(
            parse_ip_and_port("[::1]:80").unwrap(),
            (ip("::1"), Some(80))
        );
    }

    #[test]
    fn interface_name_resolves_to_its_only_address() {
        let addresses = [
            "lo 127.0.0.1",
            "lo ::1",
            "eth0 10.0.0.5",
            "eth0 fe80::1",
            "eth1 10.0.1.5",
            "eth1 10.0.1.6",
            "six fd00::7",
            "link fe80::2",
        ];
        let addresses: Vec<(String, IpAddr)> = addresses
            .iter()
            .map(|text| text.split_once(' ').unwrap())
            .map(|(name, text)| (name.to_owned(), ip(text)))
            .collect();
        let resolve = |name| interface_address(name, &addresses);
        assert_eq!(resolve("lo").unwrap(), ip("127.0.0.1"));
        assert_eq!(resolve("eth0").unwrap(), ip("10.0.0.5"));
        assert_eq!(resolve("six").unwrap(), ip("fd00::7"));
        assert!(
            resolve("eth1")
                .unwrap_err()
                .to_string()
                .ends_with("specify one of: 10.0.1.5, 10.0.1.6")
        );
        assert!(
            resolve("link")
                .unwrap_err()
                .to_string()
                .contains("no address that other nodes can reach")
        );
        assert!(
            resolve("wlan0")
                .unwrap_err()
                .to_string()
                .ends_with("(eth0, eth1, link, lo, six)")
        );
    }

    #[test]
    fn interface_name_is_looked_up_on_this_host() {
        assert_eq!(
            parse_ip_and_port("lo:7").unwrap(),
            (ip("127.0.0.1"), Some(7))
        );
        assert!(
            parse_ip_and_port("lo:http")
                .unwrap_err()
                .to_string()
                .contains("not a valid port")
        );
        assert!(
            parse_ip_and_port("nowhere")
                .unwrap_err()
                .to_string()
                .starts_with("neither")
        );
    }
}
