//! Encoder for PROXY protocol headers, versions 1 and 2 (haproxy.org, proxy-protocol.txt).
//!
//! If a port enables the protocol, each connection to a replica starts with a header that contains
//! the client's address. A published port never accepts such a header, because the client could
//! forge it. The proxy for HTTP routes accepts one from a trusted proxy.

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
            let mut addresses = Vec::new();
            for ip in [source, destination] {
                match ip {
                    IpAddr::V4(ip) => addresses.extend(ip.octets()),
                    IpAddr::V6(ip) => addresses.extend(ip.octets()),
                }
            }

            addresses.extend(from.port().to_be_bytes());
            addresses.extend(to.port().to_be_bytes());

            // The address block has 12 bytes for IPv4 and 36 bytes for IPv6.
            let length = u16::try_from(addresses.len()).unwrap_or_default();

            let mut header = V2_SIGNATURE.to_vec();
            header.push(V2_PROXY);
            header.push(if source.is_ipv4() { V2_TCP4 } else { V2_TCP6 });
            header.extend(length.to_be_bytes());
            header.extend(addresses);
            header
        }
    }
}

/// Maps both addresses to IPv6 if their families differ. A header can have only one family.
fn same_family(source: IpAddr, destination: IpAddr) -> (IpAddr, IpAddr) {
    match (source, destination) {
        (IpAddr::V4(source), IpAddr::V6(_)) => (source.to_ipv6_mapped().into(), destination),
        (IpAddr::V6(_), IpAddr::V4(destination)) => (source, destination.to_ipv6_mapped().into()),
        _ => (source, destination),
    }
}

/// Decodes a header as a replica would, following the specification. Returns the source, the
/// destination and the header's length, or `None` if `bytes` does not start with a valid header.
#[cfg(any(test, feature = "fuzz"))]
pub fn decode(bytes: &[u8]) -> Option<(SocketAddr, SocketAddr, usize)> {
    match bytes.strip_prefix(&V2_SIGNATURE) {
        Some(rest) => decode_v2(rest),
        None => decode_v1(bytes),
    }
}

/// Like [`decode`], for the bytes after the signature of version 2.
#[cfg(any(test, feature = "fuzz"))]
fn decode_v2(bytes: &[u8]) -> Option<(SocketAddr, SocketAddr, usize)> {
    let (&[version, family, high, low], rest) = bytes.split_first_chunk::<4>()?;
    if version != V2_PROXY {
        return None;
    }
    let length = usize::from(u16::from_be_bytes([high, low]));

    let mut addresses = rest.get(..length)?;
    let from_ip = take_ip(&mut addresses, family)?;
    let to_ip = take_ip(&mut addresses, family)?;
    let from_port = u16::from_be_bytes(take(&mut addresses)?);
    let to_port = u16::from_be_bytes(take(&mut addresses)?);

    let from = SocketAddr::new(from_ip, from_port);
    let to = SocketAddr::new(to_ip, to_port);
    Some((from, to, V2_SIGNATURE.len() + 4 + length))
}

/// Removes an address of `family` from the start of `bytes`.
#[cfg(any(test, feature = "fuzz"))]
fn take_ip(bytes: &mut &[u8], family: u8) -> Option<IpAddr> {
    match family {
        V2_TCP4 => take::<4>(bytes).map(IpAddr::from),
        V2_TCP6 => take::<16>(bytes).map(IpAddr::from),
        _ => None,
    }
}

/// Removes the first `N` of `bytes`.
#[cfg(any(test, feature = "fuzz"))]
fn take<const N: usize>(bytes: &mut &[u8]) -> Option<[u8; N]> {
    let (first, rest) = bytes.split_first_chunk()?;
    *bytes = rest;
    Some(*first)
}

#[cfg(any(test, feature = "fuzz"))]
fn decode_v1(bytes: &[u8]) -> Option<(SocketAddr, SocketAddr, usize)> {
    // A version 1 header has at most 107 bytes, including the CRLF.
    let end = bytes.iter().take(107).position(|b| *b == b'\n')?;
    let line = std::str::from_utf8(bytes.get(..end)?)
        .ok()?
        .strip_suffix('\r')?;

    let fields: Vec<&str> = line.split(' ').collect();
    let &["PROXY", family, from_ip, to_ip, from_port, to_port] = fields.as_slice() else {
        return None;
    };
    let from = SocketAddr::new(from_ip.parse().ok()?, from_port.parse().ok()?);
    let to = SocketAddr::new(to_ip.parse().ok()?, to_port.parse().ok()?);

    let family_matches = match family {
        "TCP4" => from.is_ipv4() && to.is_ipv4(),
        "TCP6" => from.is_ipv6() && to.is_ipv6(),
        _ => false,
    };
    family_matches.then_some((from, to, end + 1))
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
