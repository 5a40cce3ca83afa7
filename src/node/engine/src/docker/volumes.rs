//! Access to the content of volumes through the engine's archive endpoints.
//!
//! The agent may have no access to the engine's files, and it may be unable to pull an image. It
//! therefore mounts a volume in a *helper container* of an empty image, which is never started.
//!
//! A *copy* is a volume that was written from an archive, and that no task has used yet. The labels
//! of a volume cannot change, so the name of the helper container records the [`CopyState`]. The
//! container also keeps `docker volume prune` from removing the copy.
//!
//! A volume's name can stand for a [host directory](super::directories), or for an
//! [adopted volume](super::anonymous_volumes).

use super::cleanup::measure_file_system;
use super::directories::{self, identify_directory, writes_to_directory};
use super::relocation::relocate;
use super::remount::mount_points;
use super::{CALL_TIMEOUT, DockerEngine, ignore_already_done, status, to_op_error};
use crate::volumes::{
    ArchiveStream, CopyState, DISK_TIMEOUT, FoundVolume, Identity, LocalVolume, SERVICE_NAME_LABEL,
    Survey, VolumeSettings, VolumeUser, flush, named_mounts, on_disk,
};
use crate::{owned_task, refused};
use bollard::errors::Error;
use bollard::models::{
    ContainerCreateBody, ContainerSummary, ContainerSummaryStateEnum, HostConfig, Mount, MountType,
    MountVolumeOptions, MountVolumeOptionsDriverConfig, SystemInfo, Volume,
};
use bollard::query_parameters::{
    ContainerArchiveInfoOptionsBuilder, CreateContainerOptionsBuilder, CreateImageOptionsBuilder,
    DownloadFromContainerOptionsBuilder, ListVolumesOptions, RemoveContainerOptions,
    RemoveVolumeOptions, RenameContainerOptionsBuilder, UploadToContainerOptionsBuilder,
};
use futures_util::{StreamExt, TryFutureExt, TryStreamExt, future, stream};
use hyper::body::Bytes;
use peer_model::engine::{ContainerOwner, ContainerPlan, LABEL_TASK, OpError};
use peer_model::nodes::disk::DiskSpace;
use peer_model::volumes::names::directory_of;
use std::fs::{File, TryLockError};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::net::UnixStream;
use tokio::sync::mpsc;
use tokio::time::timeout;

const HELPER_IMAGE: &str = "peer-volume-helper";
/// The directory at which a helper container mounts the volume.
pub(super) const MOUNT_DIR: &str = "volume";
/// The engine responds to an upload only at its end. The caller detects an upload that stalls.
const UPLOAD_TIMEOUT: Duration = Duration::from_secs(30 * 24 * 3_600);
/// The states that a helper container can record. A reader's container records none.
const HELPER_STATES: [Option<CopyState>; 3] =
    [None, Some(CopyState::Unused), Some(CopyState::Incomplete)];

fn helper_name(volume: &str, state: Option<CopyState>) -> String {
    let role = match state {
        None => "reader",
        Some(CopyState::Incomplete) => "incomplete",
        Some(CopyState::Unused) => "unused",
    };
    format!("peer-volume-{role}.{volume}")
}

/// Returns the name of a volume's *reader*: the helper container that records no state.
fn reader_name(volume: &str) -> String {
    helper_name(volume, None)
}

/// Returns whether `container` is a helper container.
pub(super) fn is_helper(container: &ContainerSummary) -> bool {
    container.image.as_deref() == Some(HELPER_IMAGE)
}

impl DockerEngine {
    /// Checks the existing volumes that `plan` mounts, and marks copies among them as used. Creates
    /// the missing host directories whose mount requests that.
    pub(super) async fn prepare_volumes(
        &self,
        owner: ContainerOwner,
        plan: &ContainerPlan,
    ) -> Result<(), OpError> {
        for mount in &plan.spec.container.mounts {
            let options = mount.options.get("BindOptions");
            let may_create = options.is_some_and(|options| options["CreateMountpoint"] == true);
            if may_create && let Some(path) = &mount.source {
                self.create_directory(path).await?;
            }
        }

        for (name, mount) in named_mounts(plan) {
            let volume = match self.inspect_volume(name).await? {
                Ok(volume) => describe(owner, name, volume, &self.containers_mounting(name).await?),
                // The client cannot parse the status that some plugins add. If the volume is
                // missing or its plugin fails, creating the container has the right outcome.
                Err(Error::JsonDataError { .. } | Error::DockerResponseServerError { .. }) => {
                    continue;
                }
                Err(error) => return Err(to_op_error(&error)),
            };

            volume.check_mount(mount, &plan.context.node_hostname)?;
            if volume.copy.is_some() {
                self.commit_copy(name).await?;
            }
        }
        Ok(())
    }

    /// The inner result is the engine's response.
    async fn inspect_volume(&self, name: &str) -> Result<Result<Volume, Error>, OpError> {
        let client = self.client(CALL_TIMEOUT)?;
        Ok(client.inspect_volume(&self.engine_name(name)).await)
    }

    pub(crate) async fn list_volumes(
        &self,
        owner: ContainerOwner,
    ) -> Result<Vec<LocalVolume>, OpError> {
        let client = self.client(CALL_TIMEOUT)?;
        let listed = client
            .list_volumes(None::<ListVolumesOptions>)
            .await
            .map_err(|error| to_op_error(&error))?;
        let containers = self.list_containers(&[]).await?;

        let volumes = listed.volumes.unwrap_or_default();
        Ok(volumes
            .into_iter()
            .filter_map(|volume| {
                let name = self.lasting_name(&volume.name)?;
                Some(describe(owner, &name, volume, &containers))
            })
            .collect())
    }

    pub(crate) async fn find_volume(
        &self,
        owner: ContainerOwner,
        name: &str,
    ) -> Result<Option<LocalVolume>, OpError> {
        if let Some(path) = directory_of(name) {
            return self.find_directory(owner, name, &path).await;
        }

        let volume = match self.inspect_volume(name).await? {
            Ok(volume) => volume,
            Err(error) if status(&error) == Some(404) => return Ok(None),
            Err(error) => return Err(to_op_error(&error)),
        };

        let containers = self.containers_mounting(name).await?;
        Ok(Some(describe(owner, name, volume, &containers)))
    }

    /// Returns the identity of a volume, or `None` if it does not exist.
    pub(crate) async fn identify_volume(&self, name: &str) -> Result<Option<FoundVolume>, OpError> {
        if let Some(path) = directory_of(name) {
            let reading = on_disk("examining the host directory", move || {
                Ok(identify_directory(Path::new(&path)))
            });
            return reading.await.map(Some);
        }

        let volume = match self.inspect_volume(name).await? {
            Ok(volume) => volume,
            Err(error) if status(&error) == Some(404) => return Ok(None),
            // The client cannot parse the status that some plugins add.
            Err(Error::JsonDataError { .. }) => return Ok(Some(Identity::External.into())),
            Err(error) => return Err(to_op_error(&error)),
        };

        let settings = settings_of(&volume);
        if !settings.is_stored_by_engine() {
            return Ok(Some(Identity::External.into()));
        }

        let reading = tokio::task::spawn_blocking(move || FoundVolume {
            identity: Identity::new(&settings, creation_time(&volume.mountpoint)),
            has_directory: has_directory(&volume.mountpoint),
            is_filled_host_directory: false,
        });
        reading.await.map(Some).map_err(refused)
    }

    /// Returns the name of a running container of another node's task that writes to a volume.
    pub(crate) async fn leftover_writer(
        &self,
        owner: ContainerOwner,
        volume: &str,
    ) -> Result<Option<String>, OpError> {
        let directory = directory_of(volume);
        let engine_name = self.engine_name(volume);

        for container in self.containers_mounting(volume).await? {
            let label = |key: &str| container.labels.as_ref()?.get(key).map(String::as_str);
            let is_other_nodes_task =
                label(LABEL_TASK).is_some() && owned_task(owner, label).is_none();
            if !is_other_nodes_task {
                continue;
            }

            let mut mounts = container.mounts.iter().flatten();
            let is_writer = match &directory {
                Some(path) => writes_to_directory(&container, path),
                None => mounts.any(|mount| {
                    mount.name.as_ref() == Some(&engine_name) && mount.rw == Some(true)
                }),
            };
            let user = describe_user(owner, container_name(&container), &container);
            if is_writer && user.is_running {
                return Ok(Some(user.container));
            }
        }

        Ok(None)
    }

    pub(crate) async fn volume_space(&self, name: &str) -> Option<DiskSpace> {
        if let Some(path) = directory_of(name) {
            let measuring = on_disk("measuring the host directory", move || {
                let mut ancestors = Path::new(&path).ancestors();
                Ok(ancestors.find_map(|ancestor| measure_file_system(ancestor).ok()))
            });
            return measuring.await.ok()?;
        }

        let root = self.root().await.ok()?;
        root.volumes().measure().await.ok()
    }

    /// Returns the engine's path of all volumes.
    pub(crate) async fn directory_of_volumes(&self) -> Result<PathBuf, OpError> {
        volumes_path(&self.system_info().await?)
    }

    /// Returns why the agent cannot change the files of volumes as a container does, if it cannot.
    pub(crate) async fn file_access_obstacle(&self) -> Result<Option<String>, OpError> {
        if !cfg!(target_os = "linux") || !rustix::process::geteuid().is_root() {
            return Ok(Some("the agent does not run as root on Linux".to_owned()));
        }

        // In a user namespace, the files have other owners.
        let info = self.system_info().await?;
        let mut features = info.security_options.iter().flatten();
        if features.any(|feature| matches!(feature.as_str(), "name=userns" | "name=rootless")) {
            return Ok(Some(
                "the engine is rootless or uses userns-remap".to_owned(),
            ));
        }

        // With socket activation, this finds systemd, whose mounts the engine normally shares.
        let connection = UnixStream::connect(&self.inner.socket)
            .await
            .map_err(refused)?;
        let engine_pid = connection.peer_cred().map_err(refused)?.pid();

        let directory = volumes_path(&info)?;
        on_disk("examining the volumes", move || {
            Ok(directory_obstacle(&directory).or_else(|| mount_obstacle(&directory, engine_pid)))
        })
        .await
    }

    /// Returns the engine's path of a volume's files.
    pub(crate) async fn volume_directory(&self, name: &str) -> Result<PathBuf, OpError> {
        if let Some(path) = directory_of(name) {
            return Ok(path.into());
        }

        let volume = self.inspect_volume(name).await?;
        Ok(volume
            .map_err(|error| to_op_error(&error))?
            .mountpoint
            .into())
    }

    /// Returns whether the agent finds the files of an unused volume at the engine's path.
    ///
    /// The two may have different mounts. The modification time in nanoseconds reveals that.
    pub(crate) async fn sees_same_directory(&self, name: &str) -> Result<bool, OpError> {
        let directory = self.volume_directory(name).await?;
        let reading = on_disk("examining the volume", move || directory.metadata());
        let Ok(own) = reading.await else {
            return Ok(false);
        };

        self.create_reader(name).await?;
        let options = ContainerArchiveInfoOptionsBuilder::default()
            .path(&format!("/{MOUNT_DIR}"))
            .build();
        let info = self
            .client(CALL_TIMEOUT)?
            .get_container_archive_info(&reader_name(name), Some(options))
            .await;
        self.close_volume(name).await?;

        let text = info.ok().and_then(|info| info.modification_time);
        let engine_time = text.and_then(|text| text.parse::<jiff::Timestamp>().ok());
        let own_time =
            jiff::Timestamp::new(own.mtime(), own.mtime_nsec() as i32).map_err(refused)?;
        Ok(engine_time == Some(own_time))
    }

    pub(crate) async fn survey_volume(
        &self,
        name: &str,
        max_time: Duration,
    ) -> Result<Survey, OpError> {
        let directory = match directory_of(name) {
            Some(path) => path,
            None => match self.inspect_volume(name).await? {
                Ok(volume) => volume.mountpoint,
                Err(error) if status(&error) == Some(404) => return Ok(Survey::default()),
                Err(error) => return Err(to_op_error(&error)),
            },
        };

        // A plugin has no directory while nothing mounts its volume, and a host path can be a file.
        let walk = move || match Path::new(&directory) {
            path if path.is_dir() => Survey::of(path, max_time),
            _ => Survey::default(),
        };
        timeout(max_time + CALL_TIMEOUT, tokio::task::spawn_blocking(walk))
            .await
            .map_err(|_| OpError::TimedOut(format!("examining the files of volume {name}")))?
            .map_err(refused)
    }

    /// Returns at least the containers that mount a volume. The engine cannot select by host path.
    async fn containers_mounting(&self, volume: &str) -> Result<Vec<ContainerSummary>, OpError> {
        match directory_of(volume) {
            Some(_) => self.list_containers(&[]).await,
            None => {
                self.list_containers(&[("volume", &self.engine_name(volume))])
                    .await
            }
        }
    }

    /// Starts to read a volume. [`Self::close_volume`] must follow.
    pub(crate) async fn open_volume(&self, name: &str) -> Result<ArchiveStream, OpError> {
        self.create_reader(name).await?;
        self.download(&reader_name(name), &format!("/{MOUNT_DIR}/."))
    }

    async fn create_reader(&self, name: &str) -> Result<(), OpError> {
        let mount = match directory_of(name) {
            Some(path) => self.mount_for_reading(&path).await?,
            None => mount_volume(&self.engine_name(name), None),
        };
        self.create_helper_named(&reader_name(name), mount).await
    }

    /// Returns the archive of a path in a helper container.
    pub(super) fn download(&self, helper: &str, path: &str) -> Result<ArchiveStream, OpError> {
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
        let (sender, mut relocated) = mpsc::channel(1);
        let body = stream::poll_fn(move |context| relocated.poll_recv(context));

        let options = UploadToContainerOptionsBuilder::default().path("/").build();
        let helper = helper_name(name, Some(CopyState::Incomplete));
        let client = self.client(UPLOAD_TIMEOUT)?;
        let uploading = client
            .upload_to_container(&helper, Some(options), bollard::body_stream(body))
            .map_err(|error| to_op_error(&error));

        future::try_join(relocate(parts, sender).map_err(refused), uploading).await?;
        Ok(())
    }

    /// Extracts one entry without content at the root of a helper container.
    pub(super) async fn extract_entry(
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

    pub(crate) async fn remove_volume(
        &self,
        owner: ContainerOwner,
        volume: &LocalVolume,
    ) -> Result<(), OpError> {
        for state in HELPER_STATES {
            self.remove_helper(&volume.name, state).await?;
        }

        if let Some(path) = directory_of(&volume.name) {
            let helper = reader_name(&volume.name);
            return self.clear_directory(&helper, &path).await;
        }

        for user in &volume.users {
            self.remove(owner, &user.container).await?;
        }

        let client = self.client(DISK_TIMEOUT)?;
        let removed = client
            .remove_volume(&self.engine_name(&volume.name), None::<RemoveVolumeOptions>)
            .await;
        ignore_already_done(removed)
    }

    /// Creates a helper container with the mount of `config`. The engine creates a missing volume
    /// in the same call.
    pub(super) async fn create_helper_named(
        &self,
        helper: &str,
        config: HostConfig,
    ) -> Result<(), OpError> {
        let created = self.replace_helper(helper, config).await?;
        created.map_err(|error| to_op_error(&error))
    }

    /// Like [`Self::create_helper_named`]. The inner result is the engine's response.
    pub(super) async fn replace_helper(
        &self,
        helper: &str,
        config: HostConfig,
    ) -> Result<Result<(), Error>, OpError> {
        // A crash may have left the container behind.
        self.remove_helper_named(helper).await?;

        let _guard = self.inner.helper_creation.lock().await;
        let body = ContainerCreateBody {
            image: Some(HELPER_IMAGE.to_owned()),
            cmd: Some(vec!["/never-started".to_owned()]),
            host_config: Some(HostConfig {
                network_mode: Some("none".to_owned()),
                ..config
            }),
            ..Default::default()
        };
        let options = CreateContainerOptionsBuilder::default()
            .name(helper)
            .build();

        let client = self.client(CALL_TIMEOUT)?;
        let mut created = client
            .create_container(Some(options.clone()), body.clone())
            .await;
        let lacks_image = matches!(&created, Err(error) if status(error) == Some(404));
        if lacks_image {
            self.import_helper_image().await?;
            created = client.create_container(Some(options), body).await;
        }

        Ok(created.map(drop))
    }

    async fn import_helper_image(&self) -> Result<(), OpError> {
        let options = CreateImageOptionsBuilder::default()
            .from_src("-")
            .repo(HELPER_IMAGE)
            .build();
        let empty_archive = bollard::body_full(Bytes::from_static(&[0; 1024]));
        let progress =
            self.client(CALL_TIMEOUT)?
                .create_image(Some(options), Some(empty_archive), None);

        let importing = progress.try_for_each(|_| std::future::ready(Ok(())));
        timeout(CALL_TIMEOUT, importing)
            .await
            .map_err(|_| OpError::TimedOut(format!("importing the image {HELPER_IMAGE}")))?
            .map_err(|error| to_op_error(&error))
    }

    async fn remove_helper(&self, volume: &str, state: Option<CopyState>) -> Result<(), OpError> {
        self.remove_helper_named(&helper_name(volume, state)).await
    }

    pub(super) async fn remove_helper_named(&self, helper: &str) -> Result<(), OpError> {
        let client = self.client(CALL_TIMEOUT)?;
        match client
            .remove_container(helper, None::<RemoveContainerOptions>)
            .await
        {
            // Another removal is already in progress.
            Err(error) if status(&error) == Some(409) => Ok(()),
            other => ignore_already_done(other),
        }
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

/// Returns the path of all volumes of the engine that has reported `info`.
fn volumes_path(info: &SystemInfo) -> Result<PathBuf, OpError> {
    let root = info.docker_root_dir.as_deref();
    let root = root.ok_or_else(|| refused("the engine does not report its data directory"))?;
    Ok(Path::new(root).join("volumes"))
}

/// Returns when the volume at `mountpoint` was created, if the agent can access it.
///
/// The engine's own `CreatedAt` is unusable: in Docker 20.10 it changes with the volume's content.
/// The modification time of the parent directory does not, and it survives a copy of the engine's
/// data to another disk.
fn creation_time(mountpoint: &str) -> Option<i64> {
    let metadata = std::fs::metadata(Path::new(mountpoint).parent()?).ok()?;
    Some(metadata.mtime())
}

/// Returns whether `mountpoint` exists, if the agent can access the directory of all volumes.
fn has_directory(mountpoint: &str) -> Option<bool> {
    let mountpoint = Path::new(mountpoint);
    let all_volumes = mountpoint.parent()?.parent()?;
    if !all_volumes.exists() {
        return None;
    }

    mountpoint.try_exists().ok()
}

/// Returns why the agent cannot work in this directory of volumes, if it cannot.
fn directory_obstacle(volumes: &Path) -> Option<String> {
    let path = volumes.display();
    match rustix::fs::access(volumes, rustix::fs::Access::WRITE_OK) {
        Ok(()) => {}
        Err(rustix::io::Errno::ROFS) => {
            return Some(format!(
                "the volumes are read-only for the agent (add `ReadWritePaths={path}` to its \
                 systemd unit, and restart it)"
            ));
        }
        Err(error) => return Some(format!("the agent cannot write to {path}: {error}")),
    }

    // The agent may not see a disk that was mounted there after its start. It then finds an old
    // directory, whose database no running engine keeps locked.
    let database = File::open(volumes.join("metadata.db"));
    let is_in_use =
        database.is_ok_and(|file| matches!(file.try_lock_shared(), Err(TryLockError::WouldBlock)));
    if !is_in_use {
        return Some(format!(
            "the agent and the engine see different files in {path}"
        ));
    }

    None
}

/// Returns why the agent may miss files that are mounted inside a volume, if it may.
fn mount_obstacle(volumes: &Path, engine_pid: Option<i32>) -> Option<String> {
    let engine_mounts = engine_pid.and_then(|pid| mount_points(&pid.to_string()).ok());
    let Some(engine_mounts) = engine_mounts else {
        return Some("the agent cannot see the engine's process".to_owned());
    };
    let own_mounts = mount_points("self").unwrap_or_default();

    let hidden = engine_mounts
        .iter()
        .filter(|path| *path != volumes && path.starts_with(volumes))
        .find(|path| !own_mounts.contains(path))?;
    Some(format!(
        "only the engine sees the mount at {}",
        hidden.display()
    ))
}

fn settings_of(volume: &Volume) -> VolumeSettings {
    VolumeSettings {
        driver: volume.driver.clone(),
        options: volume.options.clone().into_iter().collect(),
        labels: volume.labels.clone().into_iter().collect(),
    }
}

/// Combines the volume that the cluster knows as `name` with those of `containers` that mount it.
fn describe(
    owner: ContainerOwner,
    name: &str,
    volume: Volume,
    containers: &[ContainerSummary],
) -> LocalVolume {
    let mut copy = None;
    let mut users = Vec::new();
    for container in containers {
        let mut mounts = container.mounts.iter().flatten();
        if !mounts.any(|mount| mount.name.as_ref() == Some(&volume.name)) {
            continue;
        }

        let user = container_name(container);

        // A helper container is not a user. Its name records the state of the copy.
        let helper_state = HELPER_STATES
            .into_iter()
            .find(|state| helper_name(name, *state) == user);
        match helper_state {
            Some(state) => copy = copy.or(state),
            None => users.push(describe_user(owner, user, container)),
        }
    }

    let settings = settings_of(&volume);
    LocalVolume {
        name: name.to_owned(),
        settings,
        copy,
        users,
    }
}

pub(super) fn container_name(container: &ContainerSummary) -> &str {
    let first_name = container.names.iter().flatten().next();
    first_name.map_or("", |name| name.trim_start_matches('/'))
}

pub(super) fn has_process(container: &ContainerSummary) -> bool {
    use ContainerSummaryStateEnum::{PAUSED, RESTARTING, RUNNING};

    matches!(container.state, Some(RUNNING | PAUSED | RESTARTING))
}

pub(super) fn describe_user(
    owner: ContainerOwner,
    name: &str,
    container: &ContainerSummary,
) -> VolumeUser {
    let label = |key: &str| container.labels.as_ref()?.get(key).map(String::as_str);
    let is_own_task = owned_task(owner, label).is_some();
    let service = if is_own_task {
        label(SERVICE_NAME_LABEL)
    } else {
        None
    };

    VolumeUser {
        container: name.to_owned(),
        is_running: has_process(container),
        service: service.map(str::to_owned),
    }
}
