//! Request ids for correlating logs.
//!
//! A request keeps the client's id if it is safe to log, and gets a random id otherwise. The id
//! appears in the tracing span and in a response header. For a write, the span also records the
//! change id, which other nodes use in their logs and events.

use axum::http::{HeaderMap, HeaderValue, Method};
use peer_identity::random;
use tracing::Span;

/// The request and response header that carries the id.
pub const HEADER: &str = "x-request-id";
const MAX_CHARS: usize = 64;

/// Returns the client's request id if it is valid, or a random id.
pub fn from_headers(headers: &HeaderMap) -> String {
    let given = headers.get(HEADER).and_then(|value| value.to_str().ok());
    if let Some(id) = given
        && is_safe_to_log(id)
    {
        return id.to_owned();
    }

    // If the random source fails, all ids are the same, but the request still succeeds.
    format!("{:016x}", random::number().unwrap_or_default())
}

/// Returns whether an id is short, and has no character that could forge a part of a log line.
fn is_safe_to_log(id: &str) -> bool {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.:".contains(&byte);
    (1..=MAX_CHARS).contains(&id.len()) && id.bytes().all(is_plain)
}

/// Creates the span that covers all of this node's log lines for a request.
pub fn span(id: &str, method: &Method, path: &str) -> Span {
    tracing::info_span!("api", request = id, %method, path, change = tracing::field::Empty)
}

/// Adds the request id to the response headers.
pub fn set_header(id: &str, headers: &mut HeaderMap) {
    if let Ok(id) = HeaderValue::from_str(id) {
        headers.insert(HEADER, id);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn client_id_is_kept_only_if_valid() {
        let id_for = |text: &str| {
            from_headers(&HeaderMap::from_iter([(
                "x-request-id".parse().unwrap(),
                text.parse().unwrap(),
            )]))
        };
        for valid in ["deploy-17", "0af7651916cd43dd8448eb211c80319c", "a.b_c:d"] {
            assert_eq!(id_for(valid), valid);
        }
        for invalid in ["", "two words", "x\"y", &"long".repeat(20)] {
            let generated = id_for(invalid);
            assert!(
                generated.len() == 16 && generated.bytes().all(|b| b.is_ascii_hexdigit()),
                "{invalid}: {generated}"
            );
            assert_ne!(generated, id_for(invalid), "each generated id is different");
        }
    }
}
