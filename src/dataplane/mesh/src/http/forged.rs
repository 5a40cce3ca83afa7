//! Removal of forwarding headers, such as `X-Forwarded-For`, that a client may have forged.

use hyper::header::{HeaderMap, HeaderName};

const PROXY: HeaderName = HeaderName::from_static("proxy");

/// Removes the forwarding headers that a replica must not believe.
///
/// CGI and WSGI servers read `X_Real_IP` as `X-Real-IP`, and PHP also `X.Real.IP`. A proxy passes
/// such a spelling on from its client, so it is removed even if the sender is trusted.
pub fn remove_forged(headers: &mut HeaderMap, is_trusted_proxy: bool) {
    let forged: Vec<HeaderName> = headers
        .keys()
        .filter(|name| is_forwarding_header(name.as_str()))
        .filter(|name| !is_trusted_proxy || name.as_str().contains(is_unusual_separator))
        .cloned()
        .collect();

    for name in forged {
        headers.remove(name);
    }

    // CGI turns this into `HTTP_PROXY`, which diverts the replica's own requests (CVE-2016-5385).
    headers.remove(PROXY);
}

fn is_separator(character: char) -> bool {
    !character.is_ascii_alphanumeric()
}

fn is_unusual_separator(character: char) -> bool {
    is_separator(character) && character != '-'
}

/// Returns true for `Forwarded`, `X-Real-IP` and `X-Forwarded-*`, with any separators.
pub fn is_forwarding_header(name: &str) -> bool {
    let mut words = name.split(is_separator);
    match words.next() {
        Some("forwarded") => words.next().is_none(),
        Some("x") => match words.next() {
            Some("forwarded") => true,
            Some("real") => words.eq(["ip"]),
            _ => false,
        },
        _ => false,
    }
}

/// The starts of the headers in which Authelia, authentik, oauth2-proxy and similar services
/// describe a user.
const IDENTITY_PREFIXES: [&str; 12] = [
    "remote-",
    "x-auth-request-",
    "x-authentik-",
    "x-forwarded-access-token",
    "x-forwarded-email",
    "x-forwarded-groups",
    "x-forwarded-preferred-username",
    "x-forwarded-user",
    "x-pomerium-",
    "x-remote-",
    "x-vouch-",
    "x-webauth-",
];

/// Returns true for a header that describes a user who has logged in, with any separators.
pub fn is_identity_header(name: &HeaderName) -> bool {
    let normal = || {
        name.as_str()
            .chars()
            .map(|it| if is_separator(it) { '-' } else { it })
    };
    let has_prefix = |prefix: &&str| normal().take(prefix.len()).eq(prefix.chars());
    IDENTITY_PREFIXES.iter().any(has_prefix)
}

/// Removes the headers with which a client could pose as a user. Even a trusted proxy passes them
/// on.
pub fn remove_identity(headers: &mut HeaderMap) {
    let forged = Vec::from_iter(headers.keys().filter(|it| is_identity_header(it)).cloned());
    for name in forged {
        headers.remove(name);
    }
}

/// Removes the header `name`, with any separators.
pub fn remove_spellings(headers: &mut HeaderMap, name: &HeaderName) {
    let is_spelling = |other: &&HeaderName| {
        let words = other.as_str().split(is_separator);
        words.eq(name.as_str().split(is_separator))
    };

    let spellings = Vec::from_iter(headers.keys().filter(is_spelling).cloned());
    for spelling in spellings {
        headers.remove(spelling);
    }
}
