//! Changes of a host path through a helper container: deleting its data, and placing a file there.
//!
//! The engine has no call for either, so both extract an archive over the path.

use super::{FILE_ENTRY, MODE_DIRECTORY, MODE_SYMLINK, PathState, mount_at, mount_existing};
use crate::docker::volumes::MOUNT_DIR;
use crate::docker::{DockerEngine, to_op_error};
use crate::refused;
use crate::volumes::{ArchiveStream, DISK_TIMEOUT, on_disk};
use bollard::models::{HostConfig, MountBindOptions};
use bollard::query_parameters::UploadToContainerOptionsBuilder;
use futures_util::StreamExt;
use peer_model::engine::OpError;
use std::path::Path;
use std::{fs, io};
use tar::EntryType;

impl DockerEngine {
    /// Deletes the data at `path`, and leaves an empty directory. `helper` is a free container
    /// name.
    ///
    /// The engine has no call for that. It does delete whatever is in the place of an archive's
    /// entry of another type.
    pub(in crate::docker) async fn clear_directory(
        &self,
        helper: &str,
        path: &str,
    ) -> Result<(), OpError> {
        let replaced = match self.examine(path).await? {
            PathState::Missing | PathState::EmptyDirectory => return Ok(()),
            PathState::File => {
                let (parent, name) = split(path);
                self.create_helper_named(helper, mount_existing(parent))
                    .await?;
                let entry = format!("{MOUNT_DIR}/{name}");
                self.replace_entry(helper, &entry, EntryType::Directory)
                    .await
            }

            // This deletes the content, and then fails at the mount point itself. The directory
            // thus stays, also if it is a link or the top of a disk.
            PathState::FilledDirectory => {
                self.create_helper_named(helper, mount_without_submounts(path))
                    .await?;
                self.replace_entry(helper, MOUNT_DIR, EntryType::Regular)
                    .await
            }
        };
        self.remove_helper_named(helper).await?;

        // The extraction can fail although the data is gone, so only the result decides.
        if self.examine(path).await? == PathState::EmptyDirectory {
            return Ok(());
        }
        let reason = replaced.err().map(|error| format!(" ({error})"));
        Err(refused(format!(
            "cannot delete the data in {path}{}: empty that directory, and repeat the command",
            reason.unwrap_or_default()
        )))
    }

    /// Extracts one empty entry at the root of a helper container.
    async fn replace_entry(
        &self,
        helper: &str,
        path: &str,
        kind: EntryType,
    ) -> Result<(), OpError> {
        let mut header = tar::Header::new_gnu();
        header.set_entry_type(kind);
        header.set_size(0);
        header.set_mode(0o755);
        header.set_uid(0);
        header.set_gid(0);

        self.extract_entry(helper, header, path).await
    }

    /// Replaces the directory `path` with the file in it, if `writer` has extracted the archive of
    /// a mounted file there. `reader` is a free container name.
    pub(in crate::docker) async fn unwrap_file(
        &self,
        writer: &str,
        reader: &str,
        path: &str,
    ) -> Result<(), OpError> {
        let entry = format!("/{MOUNT_DIR}/{FILE_ENTRY}");
        let Some(mode) = self.file_mode(writer, &entry).await? else {
            return Ok(());
        };

        // Any archive can have this name. The mount below would follow a link on the host.
        if mode & (MODE_DIRECTORY | MODE_SYMLINK) != 0 {
            return Ok(());
        }

        // A rename keeps the file's attributes and holes, which the engine's archive would lack.
        if let Some(directory) = self.reach_path(path, writer, "").await? {
            return on_disk("placing the file", move || unwrap_by_rename(&directory)).await;
        }

        // The reader's mount keeps the file's content while its directory is replaced.
        let (parent, name) = split(path);
        let renamed = format!("/{MOUNT_DIR}/{name}");
        let file = mount_at(&format!("{path}/{FILE_ENTRY}"), renamed.clone());
        self.create_helper_named(reader, file).await?;
        self.create_helper_named(writer, mount_existing(parent))
            .await?;

        let copied = self.upload(writer, self.download(reader, &renamed)?).await;
        self.remove_helper_named(reader).await?;
        copied
    }

    async fn upload(&self, helper: &str, mut archive: ArchiveStream) -> Result<(), OpError> {
        // The reader's mount exists only from its first response on.
        let first = archive.next().await.transpose()?;
        let parts = futures_util::stream::iter(first.map(Ok)).chain(archive);
        let body = bollard::body_try_stream(parts.map(|part| part.map_err(io::Error::other)));

        let options = UploadToContainerOptionsBuilder::default()
            .path(&format!("/{MOUNT_DIR}"))
            .build();
        let client = self.client(DISK_TIMEOUT)?;
        let uploaded = client
            .upload_to_container(helper, Some(options), body)
            .await;
        uploaded.map_err(|error| to_op_error(&error))
    }
}

/// Replaces `directory` with its only entry, [`FILE_ENTRY`]. Blocks.
fn unwrap_by_rename(directory: &Path) -> io::Result<()> {
    let beside = directory.with_added_extension(FILE_ENTRY);

    fs::rename(directory.join(FILE_ENTRY), &beside)?;
    fs::remove_dir(directory)?;
    fs::rename(beside, directory)
}

/// Like [`mount_existing`], but without the file systems that are mounted below `path`.
fn mount_without_submounts(path: &str) -> HostConfig {
    let mut config = mount_existing(path);
    for mount in config.mounts.iter_mut().flatten() {
        mount.bind_options = Some(MountBindOptions {
            non_recursive: Some(true),
            ..Default::default()
        });
    }
    config
}

/// Splits a path into its directory and its last part.
fn split(path: &str) -> (&str, &str) {
    match path.rsplit_once('/') {
        Some(("", name)) => ("/", name),
        Some(parts) => parts,
        None => ("/", path),
    }
}
