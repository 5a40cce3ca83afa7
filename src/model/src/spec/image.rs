//! Syntax check for image references: `[host[:port]/]path[:tag][@algorithm:hex]`.
//!
//! It follows the grammar of distribution/reference. It only rejects clearly invalid references
//! early. The engine makes the final decision.

const MAX_NAME_CHARS: usize = 255;
const MAX_TAG_CHARS: usize = 128;

/// Returns the reason why `text` is not a valid image reference, or `None` if it is valid.
pub(super) fn syntax_error(text: &str) -> Option<&'static str> {
    let (name_and_tag, digest) = match text.split_once('@') {
        Some((before, digest)) => (before, Some(digest)),
        None => (text, None),
    };
    if digest.is_some_and(|d| !is_digest(d)) {
        return Some("expected a digest like sha256:<hex> after the @");
    }
    // A colon after the last slash starts the tag. A colon before it starts the registry's port.
    let slash = name_and_tag.rfind('/').map_or(0, |at| at + 1);
    let (name, tag) = match name_and_tag[slash..].find(':') {
        Some(colon) => (&name_and_tag[..slash + colon], Some(&name_and_tag[slash + colon + 1..])),
        None => (name_and_tag, None),
    };
    if tag.is_some_and(|t| !is_tag(t)) {
        return Some("expected a tag of letters, digits, _ . - after the colon, at most 128");
    }
    if name.len() > MAX_NAME_CHARS {
        return Some("the name is longer than 255 characters");
    }
    let path = match name.split_once('/') {
        Some((first, rest)) if is_host_like(first) => {
            if !is_host(first) {
                return Some("the registry's host is malformed");
            }
            rest
        }
        _ => name,
    };
    if path.chars().any(|c| c.is_ascii_uppercase()) {
        return Some("the repository's name must be lower case");
    }
    if !path.split('/').all(is_component) {
        return Some("expected [HOST[:PORT]/]NAME[:TAG][@DIGEST]");
    }
    None
}

/// Returns true if the first part of a name is a registry host and not a path component.
fn is_host_like(first: &str) -> bool {
    first == "localhost" || first.contains(['.', ':', '[']) || first.chars().any(|c| c.is_ascii_uppercase())
}

fn is_host(text: &str) -> bool {
    let (host, port) = match text.strip_prefix('[') {
        Some(inner) => match inner.split_once(']') {
            Some((v6, rest)) if v6.parse::<std::net::Ipv6Addr>().is_ok() => {
                (None, rest.strip_prefix(':').or(if rest.is_empty() { None } else { Some("") }))
            }
            _ => return false,
        },
        None => match text.split_once(':') {
            Some((host, port)) => (Some(host), Some(port)),
            None => (Some(text), None),
        },
    };
    let is_dns_label = |l: &str| {
        !l.is_empty()
            && l.chars().all(|c| c.is_ascii_alphanumeric() || c == '-')
            && !l.starts_with('-')
            && !l.ends_with('-')
    };
    host.is_none_or(|h| h.split('.').all(is_dns_label)) && port.is_none_or(|p| p.parse::<u16>().is_ok())
}

/// Returns true if `text` consists of lowercase letters and digits, separated by `.`, `_`, `__` or
/// dashes.
fn is_component(text: &str) -> bool {
    let is_alphanumeric = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit();
    let is_separator = |run: &str| run.is_empty() || matches!(run, "." | "_" | "__") || run.chars().all(|c| c == '-');
    text.starts_with(is_alphanumeric)
        && text.ends_with(is_alphanumeric)
        && text.split(is_alphanumeric).all(is_separator)
}

fn is_tag(text: &str) -> bool {
    let is_word_char = |c: char| c.is_ascii_alphanumeric() || c == '_';
    text.len() <= MAX_TAG_CHARS
        && text.starts_with(is_word_char)
        && text.chars().all(|c| is_word_char(c) || c == '.' || c == '-')
}

fn is_digest(text: &str) -> bool {
    let Some((algorithm, hex)) = text.split_once(':') else { return false };
    algorithm.starts_with(|c: char| c.is_ascii_alphabetic())
        && algorithm.chars().all(|c| c.is_ascii_alphanumeric() || "+._-".contains(c))
        && hex.len() >= 32
        && hex.len() <= 256
        && hex.chars().all(|c| c.is_ascii_hexdigit())
}

#[cfg(test)]
mod tests {
    use super::syntax_error;

    #[test]
    fn valid_references_are_accepted() {
        let digest = "sha256:89bf70a62683777aabfb609f05f83103e0ec999a04dd4c6d596a1e8e77070ec8";
        for image in [
            "nginx",
            "nginx:1",
            "library/nginx:1.27-alpine",
            "localhost/a/b/c",
            "registry.example:5555/greeter:1",
            "10.0.0.1:5000/x__y/z-w--v:T_1.0",
            "[2001:db8::1]:5000/x",
            "[::1]/x",
            "HOST/x",
        ] {
            assert_eq!(syntax_error(image), None, "{image}");
            assert_eq!(syntax_error(&format!("{image}@{digest}")), None, "{image}");
        }
    }

    #[test]
    fn invalid_references_are_rejected() {
        for image in [
            "",
            " nginx",
            "Nginx",
            "a/B",
            "nginx:",
            "nginx:la test",
            "nginx@sha256:123",
            "nginx@",
            "/nginx",
            "a//b",
            "a/",
            "-a",
            "a..b",
            "a___b",
            "host.:80/x",
            "h:99999/x",
            "[::1/x",
            "[::1]x/y",
            "https://host.example/x",
            "ünïx",
        ] {
            assert!(syntax_error(image).is_some(), "{image}");
        }
        assert!(syntax_error(&"a".repeat(256)).is_some());
        assert!(syntax_error(&format!("a:{}", "t".repeat(129))).is_some());
    }
}
