//! Answers to the HTTP-01 challenges of ACME (RFC 8555, 8.3).
//!
//! Every node answers without knowing the order, because the answer is the token followed by the
//! thumbprint of the account's key. That echoes a part of the request, so a token must be base64url
//! and the response is never of a type that a browser renders.

use std::ops::RangeInclusive;

/// The start of a challenge's path. The token follows it.
pub const CHALLENGE_PREFIX: &str = "/.well-known/acme-challenge/";
/// The lengths of a token. It has at least 128 bits.
const TOKEN_BYTES: RangeInclusive<usize> = 22..=128;

/// Returns the answer to `token`, or `None` if it is invalid.
pub fn answer(token: &str, thumbprint: &str) -> Option<String> {
    is_token(token).then(|| format!("{token}.{thumbprint}"))
}

fn is_token(text: &str) -> bool {
    let is_base64url = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_');
    TOKEN_BYTES.contains(&text.len()) && text.bytes().all(is_base64url)
}
