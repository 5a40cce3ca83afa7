//! The access log, which has one line for each request to the edge.
//!
//! A line has no query string and no header, because those often contain credentials.

use hyper::{Method, Request, StatusCode, Version};
use std::net::IpAddr;
use std::time::Duration;

/// Maximum length of a method and of a path in the log.
const MAX_FIELD_BYTES: usize = 1_024;

/// A request as the client sent it.
pub struct AccessEntry {
    method: Method,
    version: Version,
    host: String,
    path: String,
}

impl AccessEntry {
    /// Copies what the log needs from `request`. `host` is empty if the request has no valid one.
    pub fn new<B>(request: &Request<B>, host: &str) -> Self {
        Self {
            method: request.method().clone(),
            version: request.version(),
            host: host.to_owned(),
            path: shorten(request.uri().path()).to_owned(),
        }
    }

    /// Logs the request. `service` is absent if no route has matched.
    pub fn write(
        &self,
        client: IpAddr,
        service: Option<&str>,
        status: StatusCode,
        latency: Duration,
    ) {
        tracing::info!(
            target: "peer::access",
            client = %client,
            method = shorten(self.method.as_str()),
            host = self.host.as_str(),
            path = self.path.as_str(),
            version = ?self.version,
            status = status.as_u16(),
            latency_ms = latency.as_micros() as f64 / 1_000.0,
            service,
            "request"
        );
    }
}

fn shorten(text: &str) -> &str {
    &text[..text.floor_char_boundary(MAX_FIELD_BYTES)]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entry_has_no_query_and_a_bounded_path() {
        let path_of = |uri: &str| AccessEntry::new(&Request::get(uri).body(()).unwrap(), "a").path;

        assert_eq!(path_of("/login?password=1"), "/login");
        assert_eq!(path_of(&"/a".repeat(2_000)).len(), MAX_FIELD_BYTES);
    }
}
