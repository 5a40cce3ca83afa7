//! Reading a volume as an archive, and writing an archive into a new copy.

use super::{MOUNT_DIR, helper_name, reader_name};
use crate::docker::destination::Destination;
use crate::docker::relocation::relocate;
use crate::docker::{CALL_TIMEOUT, DockerEngine, directories, to_op_error};
use crate::refused;
use crate::volumes::{
    ArchiveStream, CopyState, DISK_TIMEOUT, VolumeContent, VolumeSettings, flush, on_disk,
    random_number,
};
use bollard::models::{
    HostConfig, Mount, MountType, MountVolumeOptions, MountVolumeOptionsDriverConfig,
};
use bollard::query_parameters::{
    DownloadFromContainerOptionsBuilder, RenameContainerOptionsBuilder,
    UploadToContainerOptionsBuilder,
};
use futures_util::{StreamExt, TryFutureExt, TryStreamExt, future, stream};
use hyper::body::Bytes;
use peer_model::engine::OpError;
use peer_model::volumes::names::directory_of;
use std::time::Duration;
use tokio::sync::mpsc;

/// The engine responds to an upload only at its end. The caller detects an upload that stalls.
const UPLOAD_TIMEOUT: Duration = Duration::from_secs(30 * 24 * 3_600);
impl DockerEngine {
    /// Starts to read a volume. [`Self::close_volume`] must follow.
    pub(crate) async fn open_volume(&self, name: &str) -> Result<VolumeContent, OpError> {
        let reader = reader_name(name);
        let file_entry = self.create_reader(name).await?;
        let path = self.reach_volume(name, &reader, file_entry.unwrap_or_default());

        Ok(match (path.await?, file_entry) {
            (Some(path), Some(entry)) => VolumeContent::File { path, entry },
            (Some(path), None) => VolumeContent::Directory(path),
            (None, _) => {
                VolumeContent::Archive(self.download(&reader, &format!("/{MOUNT_DIR}/."))?)
            }
        })
    }

    /// Creates the reader of a volume. If that is one file, returns its name in [`MOUNT_DIR`].
    pub(crate) async fn create_reader(&self, name: &str) -> Result<Option<&'static str>, OpError> {
        let (mount, file_entry) = match directory_of(name) {
            Some(path) => self.mount_for_reading(&path).await?,
            None => (mount_volume(&self.engine_name(name), None), None),
        };

        self.create_helper_named(&reader_name(name), mount).await?;
        Ok(file_entry)
    }

    /// Returns the archive of a path in a helper container.
    pub(in crate::docker) fn download(
        &self,
        helper: &str,
        path: &str,
    ) -> Result<ArchiveStream, OpError> {
        let options = DownloadFromContainerOptionsBuilder::default()
            .path(path)
            .build();
        let archive = self
            .client(CALL_TIMEOUT)?
            .download_from_container(helper, Some(options));
        Ok(archive.map_err(|error| to_op_error(&error)).boxed())
    }

    pub(crate) async fn close_volume(&self, name: &str) -> Result<(), OpError> {
        self.remove_helper(name, None).await
    }

    /// Creates an empty volume in the state [`CopyState::Incomplete`].
    pub(crate) async fn create_copy(
        &self,
        name: &str,
        settings: &VolumeSettings,
    ) -> Result<(), OpError> {
        let mount = match directory_of(name) {
            Some(path) => directories::mount_or_create(&path)?,
            None => mount_volume(&self.engine_name(name), Some(settings)),
        };
        self.create_helper_named(&helper_name(name, Some(CopyState::Incomplete)), mount)
            .await
    }

    /// Extracts an archive into an incomplete copy.
    pub(crate) async fn extract(
        &self,
        name: &str,
        parts: mpsc::Receiver<Bytes>,
    ) -> Result<(), OpError> {
        let helper = helper_name(name, Some(CopyState::Incomplete));
        let id = random_number()?;
        let root = self.reach_volume(name, &helper, "").await?;
        let destination = root.map(|root| Destination::new(root, id));

        let (sender, mut relocated) = mpsc::channel(1);
        let body = stream::poll_fn(move |context| relocated.poll_recv(context));

        let options = UploadToContainerOptionsBuilder::default().path("/").build();
        let client = self.client(UPLOAD_TIMEOUT)?;
        let uploading = client
            .upload_to_container(&helper, Some(options), bollard::body_stream(body))
            .map_err(|error| to_op_error(&error));

        let (destination, ()) =
            future::try_join(relocate(parts, sender, destination), uploading).await?;

        let Some(destination) = destination else {
            return Ok(());
        };
        on_disk("completing the files of the copy", move || {
            destination.finish()
        })
        .await
    }

    /// Extracts one entry without content at the root of a helper container.
    pub(in crate::docker) async fn extract_entry(
        &self,
        helper: &str,
        mut header: tar::Header,
        path: &str,
    ) -> Result<(), OpError> {
        let mut builder = tar::Builder::new(Vec::new());
        builder
            .append_data(&mut header, path, std::io::empty())
            .map_err(refused)?;
        let body = bollard::body_full(builder.into_inner().map_err(refused)?.into());

        let options = UploadToContainerOptionsBuilder::default().path("/").build();
        let uploaded = self
            .client(DISK_TIMEOUT)?
            .upload_to_container(helper, Some(options), body)
            .await;
        uploaded.map_err(|error| to_op_error(&error))
    }

    /// Flushes an incomplete copy to disk, and then changes its state to [`CopyState::Unused`].
    pub(crate) async fn complete_copy(&self, name: &str) -> Result<(), OpError> {
        let writer = helper_name(name, Some(CopyState::Incomplete));
        let host_path = directory_of(name);
        if let Some(path) = &host_path {
            self.unwrap_file(&writer, &reader_name(name), path).await?;
        }

        let directory = self.volume_directory(name).await?;
        on_disk("flushing the volume to disk", move || flush(&directory)).await?;

        // Anything on the host can write to a directory, so it never counts as unused.
        if host_path.is_some() {
            return self.remove_helper_named(&writer).await;
        }

        let options = RenameContainerOptionsBuilder::default()
            .name(&helper_name(name, Some(CopyState::Unused)))
            .build();
        let renamed = self
            .client(CALL_TIMEOUT)?
            .rename_container(&writer, options)
            .await;
        renamed.map_err(|error| to_op_error(&error))
    }

    /// Turns an unused copy into an ordinary volume, by removing the helper that marks it.
    pub(crate) async fn commit_copy(&self, name: &str) -> Result<(), OpError> {
        self.remove_helper(name, Some(CopyState::Unused)).await
    }
}

/// Mounts `volume` in a helper container. `settings` apply if the engine creates the volume.
fn mount_volume(volume: &str, settings: Option<&VolumeSettings>) -> HostConfig {
    let volume_options = MountVolumeOptions {
        no_copy: Some(true),
        labels: settings.map(|settings| settings.labels.clone().into_iter().collect()),
        driver_config: settings.map(|settings| MountVolumeOptionsDriverConfig {
            name: Some(settings.driver.clone()),
            options: Some(settings.options.clone().into_iter().collect()),
        }),
        subpath: None,
    };
    let mount = Mount {
        typ: Some(MountType::VOLUME),
        source: Some(volume.to_owned()),
        target: Some(format!("/{MOUNT_DIR}")),
        volume_options: Some(volume_options),
        ..Default::default()
    };

    HostConfig {
        mounts: Some(vec![mount]),
        ..Default::default()
    }
}
