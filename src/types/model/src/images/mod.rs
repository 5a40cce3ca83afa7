//! Image references: `[host[:port]/]path[:tag][@algorithm:hex]`.
//!
//! The grammar is that of distribution/reference. Splitting a reference never fails, so that any
//! text can be displayed. [`ImageRef::validate`] rejects clearly invalid references early. The
//! engine makes the final decision.

pub mod pushed;

use peer_api_types::{DistributionInspect, OciPlatform, Platform, ServiceSpec, omit_empty};

/// The registry of an image whose reference names none.
pub const DOCKER_HUB: &str = "docker.io";
/// The registry in a [local tag](ImageRef::local_tag). The domain is reserved for private use.
pub const LOCAL_REGISTRY: &str = "peer.internal";
const DEFAULT_TAG: &str = "latest";
const MAX_NAME_CHARS: usize = 255;
const MAX_TAG_CHARS: usize = 128;

/// An image reference, split into its parts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ImageRef<'a> {
    /// The registry, if the reference names one, and the repository.
    pub name: &'a str,
    /// The tag, without the colon.
    pub tag: Option<&'a str>,
    /// The digest, such as `sha256:...`.
    pub digest: Option<&'a str>,
}

/// The reason why an image reference is invalid.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ImageRefError {
    /// The digest is malformed.
    #[error("expected a digest like sha256:<hex> after the @")]
    Digest,
    /// The tag is malformed.
    #[error("expected a tag of letters, digits, _ . - after the colon, at most {MAX_TAG_CHARS}")]
    Tag,
    /// The name is too long.
    #[error("the name is longer than {MAX_NAME_CHARS} characters")]
    NameTooLong,
    /// The registry is not a valid host and port.
    #[error("the registry's host is malformed")]
    Registry,
    /// The repository contains an uppercase letter.
    #[error("the repository's name must be lower case")]
    Uppercase,
    /// The repository is malformed in another way.
    #[error("expected [HOST[:PORT]/]NAME[:TAG][@DIGEST]")]
    Repository,
}

impl<'a> ImageRef<'a> {
    /// Splits a reference into its parts without validating them.
    pub fn parse(text: &'a str) -> Self {
        let (rest, digest) = match text.split_once('@') {
            Some((rest, digest)) => (rest, Some(digest)),
            None => (text, None),
        };

        // A colon after the last slash starts the tag. A colon before it starts the registry's
        // port.
        let last_component = rest.rfind('/').map_or(0, |slash| slash + 1);
        let Some(offset) = rest[last_component..].find(':') else {
            return Self {
                name: rest,
                tag: None,
                digest,
            };
        };

        let colon = last_component + offset;
        Self {
            name: &rest[..colon],
            tag: Some(&rest[colon + 1..]),
            digest,
        }
    }

    /// Returns the registry's host and port, or [`DOCKER_HUB`].
    pub fn registry(self) -> &'a str {
        self.split_registry()
            .map_or(DOCKER_HUB, |(registry, _)| registry)
    }

    /// Returns the name without the registry.
    pub fn repository(self) -> &'a str {
        self.split_registry()
            .map_or(self.name, |(_, repository)| repository)
    }

    /// Splits the name into registry and repository. The first component is a registry only if it
    /// is `localhost` or contains a dot or a colon.
    fn split_registry(self) -> Option<(&'a str, &'a str)> {
        self.name
            .split_once('/')
            .filter(|(first, _)| *first == "localhost" || first.contains(['.', ':']))
    }

    /// Returns the image's version within its repository: the digest, or else the tag, or else
    /// `latest`.
    pub fn version(self) -> &'a str {
        self.digest.or(self.tag).unwrap_or(DEFAULT_TAG)
    }

    /// Adds the tag `latest` if the reference has neither a tag nor a digest.
    pub fn with_default_tag(self) -> Self {
        if self.digest.is_some() {
            self
        } else {
            Self {
                tag: Some(self.version()),
                ..self
            }
        }
    }

    /// Returns the short form that tables show. It omits Docker Hub's prefix, and the digest if
    /// there is a tag.
    pub fn familiar(self) -> Self {
        let name = match self.split_registry() {
            Some((DOCKER_HUB, path)) => path.strip_prefix("library/").unwrap_or(path),
            _ => self.name,
        };

        Self {
            name,
            tag: self.tag,
            digest: self.digest.filter(|_| self.tag.is_none()),
        }
    }

    /// Returns the tag under which an engine stores this image if it did not come from a registry.
    /// Such an image cannot be looked up by digest. Returns `None` unless there is a SHA-256
    /// digest.
    pub fn local_tag(self) -> Option<String> {
        let hex = self.digest?.strip_prefix("sha256:")?;
        let repository = self.familiar().repository();

        Some(format!("{LOCAL_REGISTRY}/{repository}:{hex}"))
    }

    /// Returns the reference under which nodes exchange an image that has only a tag. Its digest
    /// is derived from the name and the tag, so it stands for whatever a node has under that tag.
    pub fn tag_alias(self) -> String {
        let tagged = Self {
            digest: None,
            ..self
        };
        let name = tagged.familiar().with_default_tag().to_string();
        // The cluster id is a constant, so that the digest depends only on the name.
        let hash = crate::ids::hash_name(crate::ids::ClusterId::from_u128(0), &name);

        format!("{name}@sha256:{hash:064x}")
    }

    /// Returns true if this reference is a [`Self::tag_alias`].
    pub fn is_tag_alias(self) -> bool {
        self.to_string() == self.tag_alias()
    }

    /// Returns the reference of the copy that a node stores for a [`Self::tag_alias`].
    pub fn without_tag(self) -> Self {
        Self { tag: None, ..self }
    }

    /// Checks the syntax of every part.
    pub fn validate(self) -> Result<(), ImageRefError> {
        if !self.digest.is_none_or(is_digest) {
            return Err(ImageRefError::Digest);
        }
        if !self.tag.is_none_or(is_tag) {
            return Err(ImageRefError::Tag);
        }
        if self.name.len() > MAX_NAME_CHARS {
            return Err(ImageRefError::NameTooLong);
        }

        let path = match self.split_host() {
            Some((host, path)) if is_host(host) => path,
            Some(_) => return Err(ImageRefError::Registry),
            None => self.name,
        };

        if path.contains(|c: char| c.is_ascii_uppercase()) {
            return Err(ImageRefError::Uppercase);
        }
        if !path.split('/').all(is_component) {
            return Err(ImageRefError::Repository);
        }
        Ok(())
    }

    /// Like [`Self::split_registry`], but also splits off a first component with an uppercase
    /// letter or a `[`. The grammar reads it as a host, because it cannot be part of a repository.
    fn split_host(self) -> Option<(&'a str, &'a str)> {
        if let Some(parts) = self.split_registry() {
            return Some(parts);
        }

        let (first, path) = self.name.split_once('/')?;
        let cannot_be_path = first.contains(|c: char| c == '[' || c.is_ascii_uppercase());
        cannot_be_path.then_some((first, path))
    }
}

impl std::fmt::Display for ImageRef<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.name)?;
        if let Some(tag) = self.tag {
            write!(f, ":{tag}")?;
        }
        if let Some(digest) = self.digest {
            write!(f, "@{digest}")?;
        }
        Ok(())
    }
}

/// Returns true if `text` is a DNS name or an IPv6 address in brackets, with an optional port.
fn is_host(text: &str) -> bool {
    if let Some(bracketed) = text.strip_prefix('[') {
        let Some((address, rest)) = bracketed.split_once(']') else {
            return false;
        };

        let is_valid_suffix = rest.is_empty() || rest.strip_prefix(':').is_some_and(is_port);
        return address.parse::<std::net::Ipv6Addr>().is_ok() && is_valid_suffix;
    }

    match text.split_once(':') {
        Some((name, port)) => is_dns_name(name) && is_port(port),
        None => is_dns_name(text),
    }
}

fn is_port(text: &str) -> bool {
    text.parse::<u16>().is_ok()
}

fn is_dns_name(text: &str) -> bool {
    text.split('.').all(is_dns_label)
}

fn is_dns_label(label: &str) -> bool {
    !label.is_empty()
        && label.chars().all(|c| c.is_ascii_alphanumeric() || c == '-')
        && !label.starts_with('-')
        && !label.ends_with('-')
}

/// Returns true if `text` consists of lowercase letters and digits, separated by `.`, `_`, `__` or
/// dashes.
fn is_component(text: &str) -> bool {
    let is_alphanumeric = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit();
    let is_separator = |run: &str| {
        run.is_empty() || matches!(run, "." | "_" | "__") || run.chars().all(|c| c == '-')
    };

    text.starts_with(is_alphanumeric)
        && text.ends_with(is_alphanumeric)
        && text.split(is_alphanumeric).all(is_separator)
}

fn is_tag(text: &str) -> bool {
    let is_word_char = |c: char| c.is_ascii_alphanumeric() || c == '_';

    text.len() <= MAX_TAG_CHARS
        && text.starts_with(is_word_char)
        && text
            .chars()
            .all(|c| is_word_char(c) || c == '.' || c == '-')
}

/// Returns true if `text` has the form `algorithm:hex`.
fn is_digest(text: &str) -> bool {
    let Some((algorithm, hex)) = text.split_once(':') else {
        return false;
    };

    let is_algorithm_char = |c: char| c.is_ascii_alphanumeric() || "+._-".contains(c);
    let is_valid_algorithm = algorithm.starts_with(|c: char| c.is_ascii_alphabetic())
        && algorithm.chars().all(is_algorithm_char);
    let is_valid_hex =
        (32..=256).contains(&hex.len()) && hex.chars().all(|c| c.is_ascii_hexdigit());

    is_valid_algorithm && is_valid_hex
}

/// Converts a kernel architecture name (`x86_64`), as engines report it, to the Go name (`amd64`)
/// that images use.
pub fn normalize_arch(name: &str) -> &str {
    const ALIASES: [(&str, &str); 8] = [
        ("x86_64", "amd64"),
        ("x86-64", "amd64"),
        ("aarch64", "arm64"),
        ("armv6l", "arm"),
        ("armv7l", "arm"),
        ("armhf", "arm"),
        ("i386", "386"),
        ("i686", "386"),
    ];

    ALIASES
        .iter()
        .find(|(alias, _)| name.eq_ignore_ascii_case(alias))
        .map_or(name, |(_, normalized)| normalized)
}

/// The registry returned no digest for this image. The text is the docker CLI's warning.
#[derive(Debug, thiserror::Error)]
#[error(
    "image {0} could not be accessed on a registry to record\n\
     its digest. Each node will access {0} independently,\n\
     possibly leading to different nodes running different\n\
     versions of the image.\n"
)]
pub struct UnresolvedImage(String);

/// Writes the digest and the platforms that a `lookup` of the spec's image found into `spec`. If
/// the lookup has failed, `spec` is unchanged.
pub fn pin(
    spec: &mut ServiceSpec,
    lookup: Option<DistributionInspect>,
) -> Result<(), UnresolvedImage> {
    let image = spec.image().to_owned();
    let Some(found) = lookup.filter(|found| !found.descriptor.digest.is_empty()) else {
        return Err(UnresolvedImage(image));
    };

    if ImageRef::parse(&image).digest.is_none() {
        spec.container_mut().image = Some(format!("{image}@{}", found.descriptor.digest));
    }
    if !found.platforms.is_empty() {
        let platforms = found.platforms.into_iter().map(platform).collect();
        spec.task_mut().placement.get_or_insert_default().platforms = Some(platforms);
    }

    Ok(())
}

/// Converts a registry platform to a placement platform. Like the docker CLI, it omits the
/// architecture `arm`, because nodes report ARM variants under other names.
fn platform(registry_platform: OciPlatform) -> Platform {
    let architecture =
        omit_empty(registry_platform.architecture).filter(|architecture| architecture != "arm");
    Platform {
        architecture,
        os: Some(registry_platform.os),
        ..Default::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn syntax_error(text: &str) -> Option<ImageRefError> {
        ImageRef::parse(text).validate().err()
    }

    #[test]
    fn reference_splits_into_its_parts() {
        for (text, expected) in [
            ("nginx", ("docker.io", "nginx", None, None)),
            (
                "acme/web:1.25",
                ("docker.io", "acme/web", Some("1.25"), None),
            ),
            ("host:5000/team/app", ("host:5000", "team/app", None, None)),
            ("localhost/app:v2", ("localhost", "app", Some("v2"), None)),
            (
                "app:v2@sha256:ab",
                ("docker.io", "app", Some("v2"), Some("sha256:ab")),
            ),
        ] {
            let image = ImageRef::parse(text);
            assert_eq!(
                (
                    image.registry(),
                    image.repository(),
                    image.tag,
                    image.digest
                ),
                expected
            );
            assert_eq!(image.to_string(), text);
        }
    }

    #[test]
    fn references_are_expanded_and_shortened() {
        let tagged = |text| ImageRef::parse(text).with_default_tag().to_string();
        assert_eq!(tagged("nginx"), "nginx:latest");
        assert_eq!(tagged("localhost:5000/a"), "localhost:5000/a:latest");
        assert_eq!(tagged("a:1"), "a:1");
        assert_eq!(tagged("a@sha256:0"), "a@sha256:0");
        let familiar = |text| ImageRef::parse(text).familiar().to_string();
        assert_eq!(
            familiar("localhost:5000/a:1@sha256:0"),
            "localhost:5000/a:1"
        );
        assert_eq!(familiar("a@sha256:0"), "a@sha256:0");
        assert_eq!(familiar("docker.io/library/nginx:1"), "nginx:1");
        assert_eq!(familiar("library/nginx:1"), "library/nginx:1");
    }

    #[test]
    fn local_tag_depends_only_on_repository_and_digest() {
        for text in [
            "app@sha256:ab",
            "docker.io/library/app:1@sha256:ab",
            "host:5000/app:2@sha256:ab",
        ] {
            assert_eq!(
                ImageRef::parse(text).local_tag().as_deref(),
                Some("peer.internal/app:ab"),
                "{text}"
            );
        }
        assert_eq!(ImageRef::parse("app:1").local_tag(), None);
    }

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
