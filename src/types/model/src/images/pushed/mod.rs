//! Records of the images that operators have pushed to the cluster.
//!
//! A record holds no image data. The data is in the engines of the nodes.
//!
//! A revision of a service is *pinned* to a push if its image reference has that push's digest.

pub mod content;

use crate::ids::NodeId;
use crate::images::ImageRef;
use crate::time::WallTime;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// An image name that the cluster resolves without a registry.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PushedImage {
    /// The name and tag, in the form of [`normalize_name`].
    pub name: String,
    /// The latest push.
    pub current: ImageVersion,
    /// The earlier pushes that a revision or a release could still need at the time of the latest one.
    pub previous: Vec<ImageVersion>,
}

/// The result of one push.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImageVersion {
    /// The digest of the image's config, as `sha256:HEX`. The config has the digest of every layer.
    pub id: String,
    /// The size that the engine reported, in bytes.
    pub size: u64,
    /// The operating system, such as `linux`.
    pub os: String,
    /// The CPU architecture in the spelling of images, such as `amd64`.
    pub arch: String,
    /// When the image was pushed.
    pub pushed: WallTime,
    /// The nodes that the push has copied the image to. They are the first sources to try. Empty
    /// if the record was restored from a backup.
    pub nodes: BTreeSet<NodeId>,
}

impl ImageVersion {
    /// Returns true if the record is from a backup, so that only a repository may have the image.
    pub fn is_restored(&self) -> bool {
        self.nodes.is_empty()
    }
}

impl PushedImage {
    /// Returns the name, pinned to the latest push.
    pub fn current_reference(&self) -> String {
        format!("{}@{}", self.name, self.current.id)
    }

    /// Returns true if one of the versions has this id.
    pub fn has_id(&self, id: &str) -> bool {
        self.current.id == id || self.previous.iter().any(|version| version.id == id)
    }

    /// Returns the version that `image` refers to. A digest takes precedence over the tag.
    pub fn version_of(&self, image: ImageRef<'_>) -> Option<&ImageVersion> {
        let own = ImageRef::parse(&self.name);
        if own.name != image.familiar().name {
            return None;
        }

        match image.digest {
            Some(digest) => std::iter::once(&self.current)
                .chain(&self.previous)
                .find(|version| version.id == digest),
            None => (own.version() == image.version()).then_some(&self.current),
        }
    }
}

/// Returns the one spelling of an image's name and tag: with a tag, and without a digest or Docker
/// Hub's prefix.
pub fn normalize_name(image: &str) -> String {
    let without_digest = ImageRef {
        digest: None,
        ..ImageRef::parse(image)
    };

    without_digest.familiar().with_default_tag().to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reference_selects_version_by_digest_or_else_by_tag() {
        let version = |id: &str| ImageVersion {
            id: id.to_owned(),
            size: 1,
            os: String::new(),
            arch: String::new(),
            pushed: WallTime(0),
            nodes: BTreeSet::new(),
        };
        let name = normalize_name("docker.io/library/app");
        let image = PushedImage {
            name,
            current: version("sha256:new"),
            previous: vec![version("sha256:old")],
        };
        for (reference, expected) in [
            ("app", Some("sha256:new")),
            ("docker.io/library/app:latest", Some("sha256:new")),
            ("app:latest@sha256:old", Some("sha256:old")),
            ("app@sha256:new", Some("sha256:new")),
            ("app:2", None),
            ("app:latest@sha256:other", None),
            ("example.com/app", None),
            ("web@sha256:new", None),
        ] {
            let found = image.version_of(ImageRef::parse(reference));
            assert_eq!(
                found.map(|version| version.id.as_str()),
                expected,
                "{reference}"
            );
        }
    }
}
