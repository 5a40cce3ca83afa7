//! Reader for the PROXY protocol header, version 1 or 2, with which a trusted proxy starts a
//! connection. [`crate::proxy_protocol`] writes such headers for replicas.
//!
//! The header is required, as the specification demands. A TCP load balancer that omits it would
//! otherwise seem to work, while its clients could send a header of their own.

use crate::http::RawStream;
use crate::tcp::canonical;
use ppp::{PartialResult, v1, v2};
use serde::{Deserialize, Serialize};
use std::io;
use std::net::SocketAddr;

/// Version 2 allows 64 KiB of extensions, but load balancers send a few hundred bytes at most.
const MAX_HEADER_BYTES: usize = 4096;
const V1_PREFIX: &[u8] = b"PROXY ";

/// The two ends of a client's own TCP connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ClientAddresses {
    /// The client's address.
    pub from: SocketAddr,
    /// The address to which the client connected.
    pub to: SocketAddr,
}

/// A complete header.
#[derive(Debug, PartialEq, Eq)]
pub struct ProxyHeader {
    /// The header's size in bytes.
    pub length: usize,
    /// `None` if the header names no client, as in the proxy's own health check.
    pub client: Option<ClientAddresses>,
}

/// What the first bytes of a connection are.
#[derive(Debug, PartialEq, Eq)]
pub enum Parsed {
    /// More bytes are needed.
    Incomplete,
    /// They are not a header.
    Absent,
    /// They start like a header, but are malformed.
    Invalid,
    /// They start with this header.
    Complete(ProxyHeader),
}

/// Removes the header from the start of `stream`. The caller limits the time.
pub async fn read(stream: &mut RawStream) -> io::Result<ProxyHeader> {
    let mut received = Vec::new();

    loop {
        stream.read_more(&mut received, MAX_HEADER_BYTES).await?;

        match parse(&received) {
            Parsed::Incomplete => {}
            Parsed::Invalid => return Err(io::Error::other("invalid PROXY protocol header")),
            Parsed::Absent => return Err(io::Error::other("missing PROXY protocol header")),
            Parsed::Complete(header) => {
                stream.unread(&received[header.length..]);
                return Ok(header);
            }
        }
    }
}

/// Parses the first bytes of a connection.
pub fn parse(bytes: &[u8]) -> Parsed {
    if bytes.starts_with(V1_PREFIX) {
        parse_v1(bytes)
    } else if bytes.starts_with(v2::PROTOCOL_PREFIX) {
        parse_v2(bytes)
    } else if V1_PREFIX.starts_with(bytes) || v2::PROTOCOL_PREFIX.starts_with(bytes) {
        Parsed::Incomplete
    } else {
        Parsed::Absent
    }
}

fn parse_v1(bytes: &[u8]) -> Parsed {
    // The parser reports an address that is cut short as invalid, so it needs the whole line.
    let Some(end) = bytes.iter().position(|byte| *byte == b'\n') else {
        return Parsed::Incomplete;
    };

    // The parser also accepts a space in place of the CR, and can then take the payload too.
    let line = &bytes[..=end];
    if !line.ends_with(b"\r\n") {
        return Parsed::Invalid;
    }
    let Ok(header) = v1::Header::try_from(line) else {
        return Parsed::Invalid;
    };

    let client = match header.addresses {
        v1::Addresses::Tcp4(addresses) => Some(addresses.into()),
        v1::Addresses::Tcp6(addresses) => Some(addresses.into()),
        v1::Addresses::Unknown => None,
    };
    let length = header.header.len();
    Parsed::Complete(ProxyHeader { length, client })
}

fn parse_v2(bytes: &[u8]) -> Parsed {
    let header = match v2::Header::try_from(bytes) {
        Ok(header) => header,
        Err(error) if error.is_incomplete() => return Parsed::Incomplete,
        Err(_) => return Parsed::Invalid,
    };

    let client = match (header.command, header.addresses) {
        (v2::Command::Proxy, v2::Addresses::IPv4(addresses)) => Some(addresses.into()),
        (v2::Command::Proxy, v2::Addresses::IPv6(addresses)) => Some(addresses.into()),
        _ => None,
    };
    let length = header.header.len();
    Parsed::Complete(ProxyHeader { length, client })
}

impl From<v2::IPv4> for ClientAddresses {
    fn from(addresses: v2::IPv4) -> Self {
        Self {
            from: (addresses.source_address, addresses.source_port).into(),
            to: (addresses.destination_address, addresses.destination_port).into(),
        }
    }
}

impl From<v2::IPv6> for ClientAddresses {
    fn from(addresses: v2::IPv6) -> Self {
        Self {
            from: canonical((addresses.source_address, addresses.source_port).into()),
            to: canonical((addresses.destination_address, addresses.destination_port).into()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::proxy_protocol::encode;
    use peer_model::spec::ProxyProtocol;

    #[test]
    fn header_is_incomplete_until_its_last_byte_and_ends_before_the_payload() {
        let to = "198.51.100.1:443".parse().unwrap();

        for version in [ProxyProtocol::V1, ProxyProtocol::V2] {
            for from in ["192.0.2.1:5000", "[2001:db8::1]:5000"] {
                let from = from.parse().unwrap();
                let mut bytes = encode(version, from, to);
                let length = bytes.len();
                for cut in 0..length {
                    assert_eq!(parse(&bytes[..cut]), Parsed::Incomplete, "{cut}");
                }

                bytes.extend(b"\x16\x03\x01\xff\r\n");
                let client = Some(ClientAddresses { from, to });
                assert_eq!(
                    parse(&bytes),
                    Parsed::Complete(ProxyHeader { length, client })
                );
            }
        }
    }

    #[test]
    fn line_without_carriage_return_is_invalid() {
        for text in [
            "PROXY TCP4 192.0.2.7 192.0.2.1 5000 443 \n",
            "PROXY UNKNOWN \n GET / HTTP/1.1\r\n",
        ] {
            assert_eq!(parse(text.as_bytes()), Parsed::Invalid, "{text:?}");
        }
    }

    #[test]
    fn other_bytes_name_no_client() {
        let without_client = |length| {
            Parsed::Complete(ProxyHeader {
                length,
                client: None,
            })
        };

        assert_eq!(parse(b"PROPFIND /"), Parsed::Absent);
        assert_eq!(parse(b"\x16"), Parsed::Absent);
        assert_eq!(parse(b"PROXY TCP4 a b 1 2\r\n"), Parsed::Invalid);
        assert_eq!(parse(b"PROXY UNKNOWN\r\n"), without_client(15));
        assert_eq!(parse(b"\r\n\r\n\0\r\nQUIT\n\x20\0\0\0"), without_client(16));
    }
}
