//! Definitions shared by the HTTP API's server and its clients.

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};

/// The prefix of the error message that `/peer` endpoints return on a standby node.
pub const ON_STANDBY: &str = "this node is on standby";

/// Percent-encodes `text` for use as one path segment or one query value.
pub fn escaped(text: &str) -> String {
    /// Everything except the unreserved characters of RFC 3986.
    const RESERVED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.').remove(b'~');
    utf8_percent_encode(text, RESERVED).to_string()
}
