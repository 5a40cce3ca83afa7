//! Host names of routes and certificates.

use serde::{Deserialize, Serialize};
use std::borrow::Borrow;
use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;

/// Maximum length of a name, including the `*.` of a wildcard (RFC 1035, 2.3.4).
pub const MAX_HOST_BYTES: usize = 253;
/// Maximum length of the text between two dots.
const MAX_LABEL_BYTES: usize = 63;
const WILDCARD_PREFIX: &str = "*.";

/// A DNS name in lowercase ASCII without a trailing dot, or a wildcard: `*.` and such a name.
///
/// It compares and hashes like its text, so a map with these keys can be searched with a `&str`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct HostName(String);

/// The reason why a text is not a [`HostName`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum HostNameError {
    /// The text is empty.
    #[error("expected a host name, for example app.example.com")]
    Empty,
    /// The text has a scheme or a path.
    #[error("expected a host name, not a URL: remove the scheme and the path")]
    Url,
    /// The text is an IP address, or ends in a number as only an address does.
    #[error("expected a host name, not an IP address: use a DNS name that points to the nodes")]
    IpAddress,
    /// The text has a port.
    #[error("a host name has no port: remove the colon and the number")]
    Port,
    /// The text is not ASCII.
    #[error("a host name must be ASCII: use its Punycode form, which has labels with xn--")]
    NotAscii,
    /// The text is longer than [`MAX_HOST_BYTES`].
    #[error("a host name has at most {MAX_HOST_BYTES} characters")]
    TooLong,
    /// A `*` is not the whole first label.
    #[error("a wildcard must be the whole first label, as in *.example.com")]
    MisplacedWildcard,
    /// A label is empty, is too long, or has an invalid character.
    #[error(
        "expected 1 to {MAX_LABEL_BYTES} letters, digits, hyphens and underscores between the \
         dots, with no hyphen at either end"
    )]
    InvalidLabel,
}

impl HostName {
    /// Parses a name as a user writes it: in any case, and with or without a trailing dot.
    pub fn parse(text: &str) -> Result<Self, HostNameError> {
        let name = text.strip_suffix('.').unwrap_or(text);
        Self::try_from(name.to_ascii_lowercase())
    }

    /// Returns the name, with the `*.` of a wildcard.
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Returns true if the name starts with `*.`.
    pub fn is_wildcard(&self) -> bool {
        self.wildcard_base().is_some()
    }

    /// Returns the name after the `*.`, if this is a wildcard.
    pub fn wildcard_base(&self) -> Option<&str> {
        self.0.strip_prefix(WILDCARD_PREFIX)
    }

    /// Returns true if `other` is this name, or if this is a wildcard and `other` is exactly one
    /// level below its base.
    pub fn covers(&self, other: &HostName) -> bool {
        match self.wildcard_base() {
            Some(base) => parent_domain(other.as_str()) == Some(base),
            None => self == other,
        }
    }

    /// Returns the wildcard that covers this name. A wildcard and a name with one label have none.
    pub fn wildcard(&self) -> Option<HostName> {
        if self.is_wildcard() {
            return None;
        }

        let parent = parent_domain(self.as_str())?;
        Some(Self(format!("{WILDCARD_PREFIX}{parent}")))
    }
}

/// Returns `name` without its first label, which must not be empty.
pub fn parent_domain(name: &str) -> Option<&str> {
    let (first, parent) = name.split_once('.')?;
    (!first.is_empty()).then_some(parent)
}

/// Detects the texts that users most often pass in place of a name.
fn check_common_mistakes(name: &str) -> Result<(), HostNameError> {
    if name.is_empty() {
        return Err(HostNameError::Empty);
    }
    if name.contains('/') {
        return Err(HostNameError::Url);
    }
    if name.starts_with('[') || name.parse::<IpAddr>().is_ok() {
        return Err(HostNameError::IpAddress);
    }
    if name.contains(':') {
        return Err(HostNameError::Port);
    }
    if !name.is_ascii() {
        return Err(HostNameError::NotAscii);
    }
    Ok(())
}

fn is_valid_label(label: &str) -> bool {
    if label.is_empty() || label.len() > MAX_LABEL_BYTES {
        return false;
    }
    if label.starts_with('-') || label.ends_with('-') {
        return false;
    }

    label
        .bytes()
        .all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-' | b'_'))
}

/// Accepts only the canonical form, so that a decoded name encodes to the same bytes.
impl TryFrom<String> for HostName {
    type Error = HostNameError;

    fn try_from(name: String) -> Result<Self, HostNameError> {
        check_common_mistakes(&name)?;
        if name.len() > MAX_HOST_BYTES {
            return Err(HostNameError::TooLong);
        }

        let base = name.strip_prefix(WILDCARD_PREFIX).unwrap_or(&name);
        if base.contains('*') {
            return Err(HostNameError::MisplacedWildcard);
        }
        if !base.split('.').all(is_valid_label) {
            return Err(HostNameError::InvalidLabel);
        }

        // Browsers read a name such as `10.1` as an address.
        let last_label = base.rsplit('.').next().unwrap_or(base);
        if last_label.bytes().all(|byte| byte.is_ascii_digit()) {
            return Err(HostNameError::IpAddress);
        }

        Ok(Self(name))
    }
}

impl FromStr for HostName {
    type Err = HostNameError;

    fn from_str(text: &str) -> Result<Self, HostNameError> {
        Self::parse(text)
    }
}

impl From<HostName> for String {
    fn from(name: HostName) -> Self {
        name.0
    }
}

impl Borrow<str> for HostName {
    fn borrow(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for HostName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn host(text: &str) -> HostName {
        HostName::parse(text).unwrap()
    }

    #[test]
    fn name_is_lowercased_and_loses_trailing_dot() {
        assert_eq!(host("App.Example.COM.").as_str(), "app.example.com");
        assert_eq!(host("*.Example.com").as_str(), "*.example.com");
        assert_eq!(host("localhost").as_str(), "localhost");
        assert_eq!(host("My_App.example.com").as_str(), "my_app.example.com");
        assert_eq!(host("1.xn--bcher-kva.de").as_str(), "1.xn--bcher-kva.de");
    }

    #[test]
    fn invalid_name_reports_specific_error() {
        let long_name = "a.".repeat(126) + "bc";
        let long_label = "a".repeat(64);

        for (text, expected) in [
            ("", HostNameError::Empty),
            ("https://example.com", HostNameError::Url),
            ("example.com/api", HostNameError::Url),
            ("example.com:443", HostNameError::Port),
            ("192.0.2.1", HostNameError::IpAddress),
            ("10.1", HostNameError::IpAddress),
            ("2001:db8::1", HostNameError::IpAddress),
            ("[::1]", HostNameError::IpAddress),
            ("bücher.de", HostNameError::NotAscii),
            (long_name.as_str(), HostNameError::TooLong),
            ("*", HostNameError::MisplacedWildcard),
            ("*.*.example.com", HostNameError::MisplacedWildcard),
            ("app*.example.com", HostNameError::MisplacedWildcard),
            ("a..com", HostNameError::InvalidLabel),
            ("-a.com", HostNameError::InvalidLabel),
            ("a b.com", HostNameError::InvalidLabel),
            (long_label.as_str(), HostNameError::InvalidLabel),
        ] {
            assert_eq!(HostName::parse(text), Err(expected), "{text}");
        }
    }

    #[test]
    fn wildcard_covers_itself_and_exactly_one_level() {
        let wildcard = host("*.example.com");

        assert!(wildcard.covers(&wildcard));
        assert!(wildcard.covers(&host("app.example.com")));
        assert!(!wildcard.covers(&host("example.com")));
        assert!(!wildcard.covers(&host("a.b.example.com")));
        assert!(!wildcard.covers(&host("*.b.example.com")));
        assert!(!host("app.example.com").covers(&wildcard));

        assert_eq!(wildcard.wildcard(), None);
        assert_eq!(host("localhost").wildcard(), None);
        assert_eq!(host("app.example.com").wildcard(), Some(wildcard));
    }

    #[test]
    fn decoding_accepts_only_canonical_names() {
        let decode = |json| serde_json::from_str::<HostName>(json).ok();

        assert_eq!(decode(r#""a.com""#), Some(host("a.com")));
        assert_eq!(decode(r#""A.com""#), None);
        assert_eq!(decode(r#""a.com.""#), None);
    }

    proptest! {
        #[test]
        fn parsed_name_round_trips(text in "[aB1*.:ü-]{0,8}") {
            if let Ok(name) = HostName::parse(&text) {
                prop_assert_eq!(HostName::parse(name.as_str()), Ok(name));
            }
        }
    }
}
