//! Encoder for PROXY protocol headers, versions 1 and 2 (haproxy.org, proxy-protocol.txt).
//!
//! If a port enables the protocol, each connection to a replica starts with a header that contains
//! the client's address. The mesh never accepts such a header from a client, because the client
//! could forge it.

use peer_model::spec::ProxyProtocol;
use std::net::{IpAddr, SocketAddr};

const V2_SIGNATURE: [u8; 12] = *b"\r\n\r\n\0\r\nQUIT\n";
/// Version 2 with the `PROXY` command, which marks a relayed connection.
const V2_PROXY: u8 = 0x21;
const V2_TCP4: u8 = 0x11;
const V2_TCP6: u8 = 0x21;

/// Encodes a header. `from` is the client's address, and `to` is the address to which it connected.
pub fn encode(version: ProxyProtocol, from: SocketAddr, to: SocketAddr) -> Vec<u8> {
    let (source, destination) = same_family(from.ip().to_canonical(), to.ip().to_canonical());
    match version {
        ProxyProtocol::V1 => {
            let family = if source.is_ipv4() { "TCP4" } else { "TCP6" };
            format!(
                "PROXY {family} {source} {destination} {} {}\r\n",
                from.port(),
                to.port()
            )
            .into_bytes()
        }
        ProxyProtocol::V2 => {
            let mut header = V2_SIGNATURE.to_vec();
            header.push(V2_PROXY);
            let mut addresses = Vec::new();
            for ip in [source, destination] {
                match ip {
                    IpAddr::V4(ip) => addresses.extend(ip.octets()),
                    IpAddr::V6(ip) => addresses.extend(ip.octets()),
                }
            }
            addresses.extend(from.port().to_be_bytes());
            addresses.extend(to.port().to_be_bytes());
            header.push(if source.is_ipv4() { V2_TCP4 } else { V2_TCP6 });
            // The address block has 12 bytes for IPv4 and 36 bytes for IPv6.
            header.extend(
                u16::try_from(addresses.len())
                    .unwrap_or_default()
                    .to_be_bytes(),
            );
            header.extend(addresses);
            header
        }
    }
}

/// Maps both addresses to IPv6 if their families differ. A header can have only one family.
fn same_family(source: IpAddr, destination: IpAddr) -> (IpAddr, IpAddr) {
    let to_ipv6 = |ip: IpAddr| match ip {
        IpAddr::V4(ip) => ip.to_ipv6_mapped().into(),
        IpAddr::V6(_) => ip,
    };
    if source.is_ipv4() == destination.is_ipv4() {
        (source, destination)
    } else {
        (to_ipv6(source), to_ipv6(destination))
    }
}

/// Decodes a header as a replica would, following the specification. Returns the source, the
/// destination and the header's length, or `None` if `bytes` does not start with a valid header.
#[cfg(any(test, feature = "fuzz"))]
pub fn decode(bytes: &[u8]) -> Option<(SocketAddr, SocketAddr, usize)> {
    if let Some(rest) = bytes.strip_prefix(&V2_SIGNATURE) {
        let (&[version, family, high, low], rest) = rest.split_first_chunk::<4>()?;
        let length = usize::from(u16::from_be_bytes([high, low]));
        let addresses = rest.get(..length).filter(|_| version == V2_PROXY)?;
        let port = |offset: usize| {
            Some(u16::from_be_bytes(
                *addresses.get(offset..offset + 2)?.first_chunk()?,
            ))
        };
        let (from, to, ports): (IpAddr, IpAddr, usize) = match family {
            V2_TCP4 => {
                let ip = |offset: usize| {
                    Some(std::net::Ipv4Addr::from(
                        *addresses.get(offset..offset + 4)?.first_chunk::<4>()?,
                    ))
                };
                (ip(0)?.into(), ip(4)?.into(), 8)
            }
            V2_TCP6 => {
                let ip = |offset: usize| {
                    Some(std::net::Ipv6Addr::from(
                        *addresses.get(offset..offset + 16)?.first_chunk::<16>()?,
                    ))
                };
                (ip(0)?.into(), ip(16)?.into(), 32)
            }
            _ => return None,
        };
        return Some((
            SocketAddr::new(from, port(ports)?),
            SocketAddr::new(to, port(ports + 2)?),
            16 + length,
        ));
    }
    // A version 1 header has at most 107 bytes, including the CRLF.
    let end = bytes.iter().take(107).position(|b| *b == b'\n')?;
    let line = std::str::from_utf8(bytes.get(..end)?)
        .ok()?
        .strip_suffix('\r')?;
    let fields: Vec<&str> = line.split(' ').collect();
    let &["PROXY", family, from, to, from_port, to_port] = fields.as_slice() else {
        return None;
    };
    let (from, to): (IpAddr, IpAddr) = (from.parse().ok()?, to.parse().ok()?);
    let family_matches = match family {
        "TCP4" => from.is_ipv4() && to.is_ipv4(),
        "TCP6" => from.is_ipv6() && to.is_ipv6(),
        _ => false,
    };
    let socket_addr = |ip, port: &str| Some(SocketAddr::new(ip, port.parse().ok()?));
    Some((
        socket_addr(from, from_port)?,
        socket_addr(to, to_port)?,
        end + 1,
    ))
    .filter(|_| family_matches)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn encoding_matches_specification() {
        let addr = |text: &str| text.parse::<SocketAddr>().unwrap();
        let v1 = encode(
            ProxyProtocol::V1,
            addr("192.168.0.1:56324"),
            addr("192.168.0.11:443"),
        );
        assert_eq!(v1, b"PROXY TCP4 192.168.0.1 192.168.0.11 56324 443\r\n");
        let mapped = encode(
            ProxyProtocol::V1,
            addr("[::ffff:192.168.0.1]:56324"),
            addr("192.168.0.11:443"),
        );
        assert_eq!(mapped, v1, "an IPv4-mapped address must be encoded as IPv4");
        let v2 = encode(
            ProxyProtocol::V2,
            addr("[2001:db8::1]:1"),
            addr("[2001:db8::2]:2"),
        );
        assert_eq!(
            (&v2[..12], v2[12], v2[13], &v2[14..16], v2.len()),
            (&V2_SIGNATURE[..], 0x21, 0x21, &[0, 36][..], 52)
        );
    }

    fn address() -> impl Strategy<Value = SocketAddr> {
        let v4 = any::<[u8; 4]>().prop_map(IpAddr::from);
        let v6 = any::<[u8; 16]>().prop_map(IpAddr::from);
        (prop_oneof![v4, v6], any::<u16>()).prop_map(|(ip, port)| SocketAddr::new(ip, port))
    }

    proptest! {
        #[test]
        fn header_round_trips_and_truncated_header_is_rejected(from in address(), to in address(), v2: bool, rest: Vec<u8>) {
            let version = if v2 { ProxyProtocol::V2 } else { ProxyProtocol::V1 };
            let header = encode(version, from, to);
            let (read_from, read_to, length) = decode(&[&header[..], &rest].concat()).unwrap();
            let same = |a: SocketAddr, b: SocketAddr| (a.ip().to_canonical(), a.port()) == (b.ip().to_canonical(), b.port());
            prop_assert!(same(read_from, from) && same(read_to, to), "{read_from} {read_to}");
            prop_assert_eq!(length, header.len());
            for cut in 0..header.len() {
                prop_assert_eq!(decode(&header[..cut]), None, "cut at {}", cut);
            }
        }

        #[test]
        fn decoder_does_not_panic_on_arbitrary_input(bytes: Vec<u8>) {
            let _ = decode(&bytes);
            let _ = decode(&[&V2_SIGNATURE[..], &bytes].concat());
        }
    }
}
