//! Sends the [content](peer_model::images::pushed::content) of a project to the cluster.

use crate::client::Client;
use crate::console::Console;
use crate::error::CliError;
use crate::images;
use peer_api_types::{Driver, Mount, MountType, Node, StringMap, VolumeOptions};
use peer_compose::Stack;
use peer_engine::images::{ContentFiles, ContentImage};
use peer_model::images::normalize_arch;
use peer_model::images::pushed::content::{
    DRIVER, FILE_OPTION, IMAGE_OPTION, IMAGE_PREFIX, MODIFIED_OPTION,
};
use std::collections::BTreeSet;

/// The files of one path.
pub struct Content {
    /// The source of its mounts, which identifies the path in the stack.
    pub source: String,
    /// The name and tag of its image.
    pub image: String,
    pub files: ContentFiles,
    /// The versions that the deployed services mount.
    pub deployed: BTreeSet<Version>,
    /// True for a folder without files whose files Git would ignore. Another checkout may have them.
    pub is_unbuilt: bool,
}

/// One state of the files of a path.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Version {
    /// When this state was first deployed, in seconds since the Unix epoch.
    modified: u64,
    /// The image's name and digest.
    image: String,
}

impl Version {
    /// Returns the version in a mount of content, or `None` for any other mount.
    pub fn of(mount: &Mount) -> Option<Self> {
        let driver = mount.volume_options.as_ref()?.driver_config.as_ref()?;
        if driver.name.as_deref() != Some(DRIVER) {
            return None;
        }

        let options = driver.options.as_ref()?;
        Some(Self {
            modified: options.get(MODIFIED_OPTION)?.parse().ok()?,
            image: options.get(IMAGE_OPTION)?.clone(),
        })
    }
}

/// Returns a mount of content. [`Content::pin`] adds the version.
pub fn mount(source: &str, target: &str) -> Mount {
    Mount {
        kind: Some(MountType::Volume),
        source: Some(source.to_owned()),
        target: Some(target.to_owned()),
        read_only: Some(true),
        ..Mount::default()
    }
}

impl Content {
    /// Packs the files. Unchanged files give a deployed version again, so they replace no task.
    ///
    /// Changed files get the time `now`. Their local times differ between checkouts, and with a
    /// constant time, a web server would report a changed file as not modified.
    pub fn pack(&self, arch: &str, now: u64) -> Result<(Version, ContentImage), CliError> {
        let mut modified = now;

        // The time is part of the digest, so the files are packed with the time of each deployed
        // version, newest first. An equal digest then means equal files.
        for deployed in self.deployed.iter().rev() {
            let (version, image) = self.pack_at(deployed.modified, arch)?;
            if version == *deployed {
                return Ok((version, image));
            }
            // A new version must be later than all deployed ones, even if this machine's clock is
            // behind.
            modified = modified.max(deployed.modified.saturating_add(1));
        }

        if let ContentFiles::Folder { root, .. } = &self.files
            && self.is_unbuilt
            && !self.deployed.is_empty()
        {
            let root = root.display();
            let message = format!("{root} is empty, so the service would lose its deployed files");
            return Err(CliError::new(message).hint("build its files, or remove the mount"));
        }

        self.pack_at(modified, arch)
    }

    fn pack_at(&self, modified: u64, arch: &str) -> Result<(Version, ContentImage), CliError> {
        let image = ContentImage::new(&self.files, modified, arch)
            .map_err(|error| CliError::new(error.to_string()))?;

        let version = Version {
            modified,
            image: format!("{}@{}", self.image, image.id),
        };
        Ok((version, image))
    }

    /// Makes the mounts of this content in `stack` refer to `version`.
    pub fn pin(&self, version: &Version, stack: &mut Stack) {
        let mut options = StringMap::from([
            (IMAGE_OPTION.to_owned(), version.image.clone()),
            (MODIFIED_OPTION.to_owned(), version.modified.to_string()),
        ]);
        if let ContentFiles::File(_) = self.files {
            options.insert(FILE_OPTION.to_owned(), true.to_string());
        }

        // A mount has no field for content, so the version goes into the options of a reserved
        // driver name. The agent fills the volume itself.
        let volume_options = VolumeOptions {
            driver_config: Some(Driver {
                name: Some(DRIVER.to_owned()),
                options: Some(options),
                ..Driver::default()
            }),
            ..VolumeOptions::default()
        };
        for service in &mut stack.services {
            for mount in service.spec.container_mut().mounts.iter_mut().flatten() {
                if mount.source.as_ref() == Some(&self.source) {
                    mount.volume_options = Some(volume_options.clone());
                }
            }
        }
    }
}

/// Packs each content and pins `stack` to it. Pushes it too, unless this is a dry run.
pub async fn provide_content(
    contents: &mut [Content],
    stack: &mut Stack,
    is_dry_run: bool,
    client: &Client,
    console: &mut Console,
) -> Result<(), CliError> {
    if contents.is_empty() {
        return Ok(());
    }

    // Every node can use the image, whatever its architecture.
    let nodes: Vec<Node> = client.get("/nodes").await?;
    let arch = nodes
        .iter()
        .filter_map(|node| node.description.platform.architecture.as_deref())
        .filter(|arch| !arch.is_empty())
        .map(normalize_arch)
        .min()
        .unwrap_or("amd64");
    let now = u64::try_from(console.now().as_second()).unwrap_or(0);

    let is_admin = client.is_admin().await?;
    for content in contents {
        if !is_admin {
            let name = content.image.trim_start_matches(IMAGE_PREFIX);
            content.image = format!("{IMAGE_PREFIX}{}", stack.own_name(name));
        }

        let (version, image) = content.pack(arch, now)?;
        if !is_dry_run {
            images::push_content(&content.image, image, client, console).await?;
        }
        content.pin(&version, stack);
    }

    Ok(())
}
