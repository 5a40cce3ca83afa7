//! The headers with which proxies describe a request's origin.
//!
//! Anyone can send them to the edge, so they count only if the sender is a trusted proxy.

use crate::http::{FORWARDED_FOR, FORWARDED_PROTO};
use hyper::header::HeaderMap;
use peer_model::https::edge::EdgeSettings;
use std::net::{IpAddr, SocketAddr};

/// Returns the client of a request from the trusted proxy `sender`.
///
/// Each proxy appends its peer to `X-Forwarded-For`. The client is the last entry that is not a
/// trusted proxy, because it could have written all earlier ones.
pub fn client_address(headers: &HeaderMap, sender: IpAddr, settings: &EdgeSettings) -> IpAddr {
    let lines = headers.get_all(FORWARDED_FOR).into_iter().rev();
    let entries = lines.flat_map(|line| line.as_bytes().rsplit(|byte| *byte == b','));

    let mut client = sender;
    for entry in entries {
        let Some(address) = parse_address(entry) else {
            break;
        };

        client = address;
        if !settings.is_trusted_proxy(address) {
            break;
        }
    }
    client
}

/// Parses an address. Some load balancers add the port.
fn parse_address(entry: &[u8]) -> Option<IpAddr> {
    let text = std::str::from_utf8(entry.trim_ascii()).ok()?;
    if let Ok(address) = text.parse::<IpAddr>() {
        return Some(address);
    }

    text.parse::<SocketAddr>().ok().map(|address| address.ip())
}

/// Returns whether the client of a trusted proxy has used TLS, if the proxy reports it.
pub fn reports_tls(headers: &HeaderMap) -> Option<bool> {
    let line = headers.get(FORWARDED_PROTO)?.as_bytes();
    let scheme = line.split(|byte| *byte == b',').next()?.trim_ascii();

    if is_scheme_in(scheme, &["https", "wss"]) {
        return Some(true);
    }

    // Another value reports nothing. Taking it for plain HTTP would redirect a client endlessly.
    is_scheme_in(scheme, &["http", "ws"]).then_some(false)
}

/// Returns true if `scheme` is one of `names`. The case of a scheme has no meaning (RFC 3986, 3.1).
fn is_scheme_in(scheme: &[u8], names: &[&str]) -> bool {
    names
        .iter()
        .any(|name| scheme.eq_ignore_ascii_case(name.as_bytes()))
}
