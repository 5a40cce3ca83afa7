//! Mounts of *content*: a file or a folder of a project that travels with `peer deploy`.
//!
//! Content is pushed as an image of its own, which has nothing but [`CONTENT_DIR`]. A spec refers to
//! it with a read-only volume whose driver is [`DRIVER`]. No engine has that driver, so an agent
//! that does not know content rejects the task, instead of starting it without its files.

use crate::spec::{ContainerSpec, Mount, MountKind};
use serde_json::Value;

/// The volume driver of a mount of content.
pub const DRIVER: &str = "peer-content";
/// Driver option with the image's name and digest.
pub const IMAGE_OPTION: &str = "image";
/// Driver option that is `true` if the content is a single file.
pub const FILE_OPTION: &str = "file";
/// Driver option with the modification time of all files, in seconds since the Unix epoch.
pub const MODIFIED_OPTION: &str = "modified";

/// The start of the name of every image of content.
pub const IMAGE_PREFIX: &str = "peer-content/";
/// The top-level directory of such an image. It is the mounted folder, or it holds [`FILE_NAME`].
pub const CONTENT_DIR: &str = "content";
/// The name of a single file in [`CONTENT_DIR`].
pub const FILE_NAME: &str = "file";

/// The content that a mount refers to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Content<'a> {
    /// The image's name and digest.
    pub image: &'a str,
    /// True for a single file, and false for a folder.
    pub is_file: bool,
}

impl Mount {
    /// Returns the content of this mount, unless it is another kind of mount.
    pub fn content(&self) -> Option<Content<'_>> {
        let driver = self.options.get("VolumeOptions")?.get("DriverConfig")?;
        if self.kind != MountKind::Volume || driver["Name"] != DRIVER {
            return None;
        }

        let option = |key: &str| driver["Options"].get(key).and_then(Value::as_str);
        Some(Content {
            image: option(IMAGE_OPTION)?,
            is_file: option(FILE_OPTION) == Some("true"),
        })
    }

    /// Returns true if the mount shows the image's own files at its target, and lets no task write
    /// there. That is a read-only anonymous volume, which older engines refuse. The agent therefore
    /// fills it like a volume of content.
    pub fn protects_image_files(&self) -> bool {
        let is_anonymous = self.kind == MountKind::Volume && self.source.is_none();
        is_anonymous && self.read_only && self.options.is_empty()
    }
}

impl ContainerSpec {
    /// Returns the images that a node needs to create the container: its own, and then those of its
    /// content.
    pub fn images(&self) -> impl Iterator<Item = &str> {
        let contents = self.mounts.iter().filter_map(Mount::content);

        std::iter::once(self.image.as_str()).chain(contents.map(|content| content.image))
    }
}

/// Returns true if `image` is the name of content.
pub fn is_content_image(image: &str) -> bool {
    image.starts_with(IMAGE_PREFIX)
}
