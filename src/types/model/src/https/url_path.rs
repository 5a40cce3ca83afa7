//! Normalization of URL paths, for the paths of routes and of requests alike.
//!
//! The path of a request selects a route, and then a server interprets the same path. Servers
//! differ in what they treat as a dot segment, so a path is refused if any common server could
//! resolve it to a place outside the route's prefix.

use std::borrow::Cow;
use std::str::Bytes;

/// The reason why a path is refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum PathError {
    /// The path does not start with a slash.
    #[error("a path must start with /")]
    NotAbsolute,
    /// The path has a space, a control character, an encoded NUL, a query or a fragment.
    #[error("a path cannot contain spaces, control characters, %00, ? or #")]
    InvalidCharacter,
    /// A `%` starts no valid escape, but some servers would decode it, as in `%u002e` or `%%32%65`.
    #[error("expected two hexadecimal digits after %")]
    InvalidEscape,
    /// The path has a `.` segment between slashes, or a `..` segment in some spelling.
    #[error("a path cannot contain the segments . and ..")]
    DotSegment,
    /// The path's only fault is a `.` that some servers take for a segment, as in `/.%2Fsrc`. It
    /// cannot lead to a parent, but it can hide a longer prefix.
    #[error("a path cannot contain a single . beside %2F, a backslash or a semicolon")]
    AmbiguousDot,
}

/// The texts that some servers treat as the end of a segment, in their normal form.
const SEPARATORS: [&str; 4] = ["/", "\\", "%2F", "%5C"];
/// The texts that start a segment's parameters, which servlet containers ignore.
const PARAMETER_STARTS: [&str; 2] = [";", "%3B"];

/// Returns the normal form of `path`, which has no query. It allocates only if that form differs.
///
/// As in RFC 3986, 6.2.2, unreserved characters are decoded and other escapes get uppercase digits.
/// In addition, bytes outside ASCII and a `%` that starts no escape are encoded, and repeated
/// slashes are merged. A trailing slash and an encoded slash stay.
///
/// Fails for a dot segment, also if it is encoded, has `;` parameters, or is delimited by a
/// backslash or by an encoded slash or backslash.
pub fn normalize_path(path: &str) -> Result<Cow<'_, str>, PathError> {
    if !path.starts_with('/') {
        return Err(PathError::NotAbsolute);
    }

    let mut output = Output::new(path);
    let mut bytes = path.bytes();
    let mut follows_slash = false;
    while let Some(byte) = bytes.next() {
        match byte {
            b'/' if follows_slash => {}
            b'%' => match decode_escape(&mut bytes) {
                Some(0) => return Err(PathError::InvalidCharacter),
                Some(decoded) if is_unreserved(decoded) => output.push(decoded),
                Some(decoded) => output.push_escaped(decoded),
                None if resembles_escape(bytes.clone()) => return Err(PathError::InvalidEscape),
                // Browsers send such a `%` as it is.
                None => output.push_escaped(b'%'),
            },
            0..=b' ' | 0x7f | b'?' | b'#' => return Err(PathError::InvalidCharacter),
            0x80.. => output.push_escaped(byte),
            _ => output.push(byte),
        }
        follows_slash = byte == b'/';
    }

    let normal = output.finish();
    check_dot_segments(&normal)?;
    Ok(normal)
}

/// Returns the rest of `path` if `prefix` consists of its first whole segments. The rest is empty
/// or starts with a slash.
///
/// Both must be in normal form, and `prefix` must be `/` or have no trailing slash.
pub fn strip_path_prefix<'a>(path: &'a str, prefix: &str) -> Option<&'a str> {
    let rest = path.strip_prefix(prefix.trim_end_matches('/'))?;
    (rest.is_empty() || rest.starts_with('/')).then_some(rest)
}

/// Returns true if `text` is a path with an optional query, which can be sent as it is.
pub fn is_request_target(text: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_graphic() && !b"\"#<>\\`".contains(&byte);
    text.starts_with('/') && text.bytes().all(is_allowed)
}

/// Returns a path as the most lenient server would read it, or `None` if that server would find a
/// parent segment in it.
///
/// Such a server decodes twice, ignores the case and `;` parameters, takes a backslash for a slash,
/// and ignores spaces and dots at the end of a segment. Two paths with the same result may lead to
/// the same place. Every segment of the result ends with a slash.
pub fn lenient_path(path: &str) -> Option<Vec<u8>> {
    let decoded = decode_all(&decode_all(path.as_bytes()));
    let mut lenient = vec![b'/'];

    for segment in decoded.split(|byte| b"/\\".contains(byte)) {
        let name = segment
            .split(|byte| b";?#\0".contains(byte))
            .next()?
            .trim_ascii();
        if name == b".." {
            return None;
        }

        if let Some(last) = name.iter().rposition(|byte| !b". ".contains(byte)) {
            // Some letters, such as the dotless i, meet others only in upper case.
            let upper = String::from_utf8_lossy(&name[..=last]).to_uppercase();
            lenient.extend(upper.to_lowercase().bytes());
            lenient.push(b'/');
        }
    }
    Some(lenient)
}

/// Decodes every valid escape.
fn decode_all(text: &[u8]) -> Vec<u8> {
    percent_encoding::percent_decode(text).collect()
}

/// An ASCII string that borrows from the input for as long as it is a prefix of the input.
struct Output<'a> {
    input: &'a str,
    text: Cow<'a, str>,
}

impl<'a> Output<'a> {
    fn new(input: &'a str) -> Self {
        Self {
            input,
            text: Cow::Borrowed(""),
        }
    }

    /// Appends an ASCII character.
    fn push(&mut self, byte: u8) {
        let length = self.text.len();
        let is_borrowed = matches!(self.text, Cow::Borrowed(_));

        if is_borrowed && self.input.as_bytes().get(length) == Some(&byte) {
            self.text = Cow::Borrowed(&self.input[..=length]);
        } else {
            self.text.to_mut().push(char::from(byte));
        }
    }

    fn push_escaped(&mut self, byte: u8) {
        const DIGITS: &[u8; 16] = b"0123456789ABCDEF";

        self.push(b'%');
        self.push(DIGITS[usize::from(byte >> 4)]);
        self.push(DIGITS[usize::from(byte & 0xf)]);
    }

    fn finish(self) -> Cow<'a, str> {
        self.text
    }
}

/// Reads the two hexadecimal digits that follow a `%`. Consumes nothing if they are missing.
fn decode_escape(bytes: &mut Bytes<'_>) -> Option<u8> {
    let mut rest = bytes.clone();
    let high = char::from(rest.next()?).to_digit(16)?;
    let low = char::from(rest.next()?).to_digit(16)?;

    *bytes = rest;
    Some((high * 16 + low) as u8)
}

/// Returns true if the `rest` after a `%` is `u` and four digits, which IIS decodes, or becomes two
/// digits when it is decoded (CVE-2021-42013).
fn resembles_escape(mut rest: Bytes<'_>) -> bool {
    let mut decoded = std::iter::from_fn(|| match rest.next()? {
        b'%' => decode_escape(&mut rest),
        byte => Some(byte),
    });

    let missing_digits = match decoded.next() {
        Some(b'u' | b'U') => 4,
        Some(byte) if byte.is_ascii_hexdigit() => 1,
        _ => return false,
    };
    let digits = decoded.take(missing_digits).filter(u8::is_ascii_hexdigit);
    digits.count() == missing_digits
}

/// Returns true for the characters whose escapes have no meaning of their own (RFC 3986, 2.3).
fn is_unreserved(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'.' | b'_' | b'~')
}

/// Fails if a server could find a `.` or `..` segment in a path that is in normal form.
fn check_dot_segments(path: &str) -> Result<(), PathError> {
    let mut result = Ok(());

    for (index, _) in path.match_indices('.') {
        let before = &path[..index];
        let after = &path[index + 1..];
        if !SEPARATORS.iter().any(|text| before.ends_with(text)) {
            continue;
        }

        let is_parent = after.strip_prefix('.').is_some_and(ends_segment);
        let is_between_slashes =
            before.ends_with('/') && (after.is_empty() || after.starts_with('/'));
        if is_parent || is_between_slashes {
            return Err(PathError::DotSegment);
        }

        if ends_segment(after) {
            result = Err(PathError::AmbiguousDot);
        }
    }

    result
}

/// Returns true if a segment's name ends where `rest` starts.
fn ends_segment(rest: &str) -> bool {
    let mut delimiters = SEPARATORS.iter().chain(&PARAMETER_STARTS);
    rest.is_empty() || delimiters.any(|text| rest.starts_with(text))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn normal_path_is_borrowed() {
        for path in [
            "/",
            "/api/v1/",
            "/.well-known/a.b",
            "/a../...",
            "/a%20b/@scope%2Fname;v=1",
            "/%252e%252e",
        ] {
            let normal = normalize_path(path).unwrap();
            assert!(matches!(normal, Cow::Borrowed(_)), "{path}");
            assert_eq!(normal, path);
        }
    }

    #[test]
    fn equivalent_spellings_get_one_form() {
        for (path, expected) in [
            ("//api///v1//", "/api/v1/"),
            ("/%61pi/%7Euser", "/api/~user"),
            ("/a%2fb", "/a%2Fb"),
            ("/café", "/caf%C3%A9"),
            ("/caf%c3%a9", "/caf%C3%A9"),
            ("/%25%32%65", "/%252e"),
            ("/50%-off.pdf", "/50%25-off.pdf"),
            ("/100%%20off%", "/100%25%20off%25"),
            ("/5%up/%2", "/5%25up/%252"),
        ] {
            assert_eq!(normalize_path(path).unwrap(), expected);
        }
    }

    #[test]
    fn dot_segment_is_refused_in_every_spelling() {
        for path in [
            "/.",
            "/api/..",
            "/api/../admin",
            "/api/./admin",
            "/api/%2e%2E/admin",
            "/api/.%2e/admin",
            "/api/..;x=1/admin",
            "/api/..%3bx/admin",
            "/api/..%2fadmin",
            "/api/a%2f..%2f..%2fadmin",
            "/api/..\\admin",
            "/api/a%5c..%5cadmin",
            "/api/.%2f..%2fadmin",
            "/api/%/../admin",
        ] {
            assert_eq!(normalize_path(path), Err(PathError::DotSegment), "{path}");
        }
    }

    #[test]
    fn malformed_path_reports_specific_error() {
        for (path, expected) in [
            ("", PathError::NotAbsolute),
            ("*", PathError::NotAbsolute),
            ("/a b", PathError::InvalidCharacter),
            ("/a?b", PathError::InvalidCharacter),
            ("/..%00", PathError::InvalidCharacter),
            ("/.%2fadmin", PathError::AmbiguousDot),
            ("/.;x/admin", PathError::AmbiguousDot),
            ("/a%5c./b", PathError::AmbiguousDot),
            ("/%2%65", PathError::InvalidEscape),
            ("/%%32%65", PathError::InvalidEscape),
            ("/%u002e", PathError::InvalidEscape),
        ] {
            assert_eq!(normalize_path(path), Err(expected), "{path}");
        }
    }

    #[test]
    fn prefix_matches_only_whole_segments() {
        assert_eq!(strip_path_prefix("/api", "/api"), Some(""));
        assert_eq!(strip_path_prefix("/api/v1", "/api"), Some("/v1"));
        assert_eq!(strip_path_prefix("/api/v1", "/"), Some("/api/v1"));
        assert_eq!(strip_path_prefix("/apiary", "/api"), None);
        assert_eq!(strip_path_prefix("/api%2Fv1", "/api"), None);
    }

    proptest! {
        #[test]
        fn normalization_is_idempotent(path in "/([/a.;é%2e]|%2e|%2f|%25){0,12}") {
            if let Ok(normal) = normalize_path(&path) {
                prop_assert!(normal.split('/').all(|segment| segment != "." && segment != ".."));
                prop_assert_eq!(normalize_path(&normal), Ok(normal.clone()));
            }
        }
    }
}
