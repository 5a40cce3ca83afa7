//! Parser for address arguments: an IP address or a network interface name, with an optional port.

use std::net::{IpAddr, SocketAddr};

/// Parses `IP`, `IP:PORT`, `[IPv6]:PORT`, `INTERFACE` or `INTERFACE:PORT`.
///
/// # Errors
/// Returns a message for the user if `text` has none of these forms, or if the interface does not
/// have exactly one usable address.
pub fn parse_ip_and_port(text: &str) -> Result<(IpAddr, Option<u16>), String> {
    if let Ok(addr) = text.parse::<SocketAddr>() {
        return Ok((addr.ip(), Some(addr.port())));
    }
    if let Ok(ip) = text.trim_start_matches('[').trim_end_matches(']').parse() {
        return Ok((ip, None));
    }
    let (name, port) = match text.rsplit_once(':') {
        Some((name, port)) => (name, Some(port.parse().map_err(|_| format!("{port:?} is not a valid port"))?)),
        None => (text, None),
    };
    let interfaces = if_addrs::get_if_addrs().map_err(|error| format!("can't list the interfaces: {error}"))?;
    let addresses: Vec<(String, IpAddr)> = interfaces.into_iter().map(|i| (i.name.clone(), i.ip())).collect();
    Ok((interface_address(name, &addresses)?, port))
}

/// Selects the address of an interface as Swarm does: its only IPv4 address or, if it has none, its
/// only IPv6 address that is not link-local.
fn interface_address(name: &str, addresses: &[(String, IpAddr)]) -> Result<IpAddr, String> {
    let interface_ips = || addresses.iter().filter(|(interface, _)| interface == name).map(|(_, ip)| *ip);
    let v4: Vec<IpAddr> = interface_ips().filter(IpAddr::is_ipv4).collect();
    let v6: Vec<IpAddr> =
        interface_ips().filter(|ip| matches!(ip, IpAddr::V6(ip) if !ip.is_unicast_link_local())).collect();
    let candidates = if v4.is_empty() { v6 } else { v4 };
    match candidates[..] {
        [ip] => Ok(ip),
        [] if interface_ips().next().is_some() => {
            Err(format!("the interface {name} has no address that other nodes can reach"))
        }
        [] => {
            let mut names: Vec<&str> = addresses.iter().map(|(name, _)| name.as_str()).collect();
            names.sort_unstable();
            names.dedup();
            Err(format!("neither an IP address nor a network interface of this machine ({})", names.join(", ")))
        }
        _ => {
            let listed: Vec<String> = candidates.iter().map(IpAddr::to_string).collect();
            Err(format!("the interface {name} has several addresses; specify one of: {}", listed.join(", ")))
        }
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
        assert_eq!(parse_ip_and_port("10.0.0.1"), Ok((ip("10.0.0.1"), None)));
        assert_eq!(parse_ip_and_port("10.0.0.1:80"), Ok((ip("10.0.0.1"), Some(80))));
        assert_eq!(parse_ip_and_port("::1"), Ok((ip("::1"), None)));
        assert_eq!(parse_ip_and_port("[::1]:80"), Ok((ip("::1"), Some(80))));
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
        assert_eq!(resolve("lo"), Ok(ip("127.0.0.1")));
        assert_eq!(resolve("eth0"), Ok(ip("10.0.0.5")));
        assert_eq!(resolve("six"), Ok(ip("fd00::7")));
        assert!(resolve("eth1").unwrap_err().ends_with("specify one of: 10.0.1.5, 10.0.1.6"));
        assert!(resolve("link").unwrap_err().contains("no address that other nodes can reach"));
        assert!(resolve("wlan0").unwrap_err().ends_with("(eth0, eth1, link, lo, six)"));
    }

    #[test]
    fn interface_name_is_looked_up_on_this_host() {
        assert_eq!(parse_ip_and_port("lo:7"), Ok((ip("127.0.0.1"), Some(7))));
        assert!(parse_ip_and_port("lo:http").unwrap_err().contains("not a valid port"));
        assert!(parse_ip_and_port("nowhere").unwrap_err().starts_with("neither"));
    }
}
