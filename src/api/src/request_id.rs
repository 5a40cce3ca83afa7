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
pub fn of(headers: &HeaderMap) -> String {
    let given = headers.get(HEADER).and_then(|value| value.to_str().ok());
    let fits = |id: &&str| {
        !id.is_empty() && id.len() <= MAX_CHARS && id.bytes().all(|b| b.is_ascii_alphanumeric() || b"-_.:".contains(&b))
    };
    // If the random source fails, all ids are the same, but the request still succeeds.
    let fresh = || format!("{:016x}", random::number().unwrap_or_default());
    given.filter(fits).map_or_else(fresh, str::to_owned)
}

/// Creates the span that covers all of this node's log lines for a request.
pub fn span(id: &str, method: &Method, path: &str) -> Span {
    tracing::info_span!("api", request = id, %method, path, change = tracing::field::Empty)
}

/// Adds the request id to the response headers.
pub fn tell(id: &str, headers: &mut HeaderMap) {
    if let Ok(id) = HeaderValue::from_str(id) {
        headers.insert(HEADER, id);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_clients_own_name_is_kept_if_it_can_stand_in_a_log() {
        let of = |text: &str| of(&HeaderMap::from_iter([("x-request-id".parse().unwrap(), text.parse().unwrap())]));
        for good in ["deploy-17", "0af7651916cd43dd8448eb211c80319c", "a.b_c:d"] {
            assert_eq!(of(good), good);
        }
        for bad in ["", "two words", "x\"y", &"long".repeat(20)] {
            let fresh = of(bad);
            assert!(fresh.len() == 16 && fresh.bytes().all(|b| b.is_ascii_hexdigit()), "{bad}: {fresh}");
            assert_ne!(fresh, of(bad), "each generated id is different");
        }
    }
}
