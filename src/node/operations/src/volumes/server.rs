//! Executes one request on this node's volumes.
//!
//! A request is not aborted when its client disappears. It detects that through a closed channel,
//! and cleans up before it releases the volume's lock.
//!
//! # Terms
//!
//! - The *coordinator* is the node that received the API request.
//! - A volume's *binding* is the record that names the node with its data. A *hold* on the binding
//!   keeps the volume's tasks stopped. The binding's version, `view.index`, identifies the hold.
//! - A *copy* is a volume that a transfer has begun to write, and that no task has used.
//! - A *staged* copy is written under a temporary name, and replaces the volume when complete.
//! - A *pre-copy* is a first pass over the files. Its hold lets the tasks run.

use super::hold::MAX_STOP_TIMEOUT;
use super::locks::NameGuard;
use super::protocol::{
    ArchiveItem, ArchiveReceiver, Checksum, Connection, Hasher, Message, MessageReader,
    MessageWriter, Request, Usage, WriteRequest, unexpected_message,
};
use super::space::MEASURE_TIME;
use super::{VolumeError, VolumeService};
use bytes::Bytes;
use peer_core::view::VolumeView;
use peer_engine::volumes::{CopyState, LocalVolume, Volumes};
use peer_model::backups::RepositoryAccess;
use peer_model::engine::OpError;
use peer_model::record::Hlc;
use peer_model::units::format_size;
use peer_model::volumes::is_valid_volume_name;
use peer_model::volumes::names::directory_of;
use peer_restic::Restic;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::{Instant, MissedTickBehavior, interval_at, sleep};

/// The interval between progress messages.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(500);
/// The number of an archive's parts that each queue holds. This bounds the memory of a transfer.
pub const QUEUE_CAPACITY: usize = 4;
/// How long a request waits for another one that uses the same volume. It is longer than the
/// transport needs to detect that the other request's client has died.
const LOCK_TIMEOUT: Duration = Duration::from_secs(30);
/// How long the engine may still list a container as running after its task has stopped.
const EXIT_TIMEOUT: Duration = Duration::from_secs(10);
/// How long this node may lag behind the coordinator in stopping a held volume's tasks.
const HOLD_TIMEOUT: Duration = Duration::from_secs(30);
/// How long this node's disk may take to store that those tasks have stopped.
const DISK_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How much of an archive is received before the free space is measured again.
const SPACE_CHECK_BYTES: u64 = 64 * 1024 * 1024;
/// The start of the name of a volume that holds an upload until it replaces another volume.
pub const STAGING_PREFIX: &str = "peer-import.";

/// Executes the request on a connection, and sends progress messages in the meantime.
pub(super) async fn serve(service: &VolumeService, Connection { mut reader, writer }: Connection) {
    let (out, messages) = mpsc::channel(QUEUE_CAPACITY);
    let received = AtomicU64::new(0);
    let session = Session {
        service,
        out,
        received: &received,
    };

    let responding = async move {
        let response = session
            .execute(&mut reader)
            .await
            .unwrap_or_else(|error| Message::Failed(error.to_string()));
        // The client may be gone.
        let _ = session.out.send(response).await;
    };
    tokio::join!(responding, send_messages(writer, messages, &received));
}

/// Sends `messages` and the progress until the request ends or the client is gone.
async fn send_messages(
    mut writer: MessageWriter,
    mut messages: mpsc::Receiver<Message>,
    received: &AtomicU64,
) {
    let mut ticks = interval_at(Instant::now() + PROGRESS_INTERVAL, PROGRESS_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);

    loop {
        let message = tokio::select! {
            message = messages.recv() => message,
            _ = ticks.tick() => Some(Message::Progress(received.load(Ordering::Relaxed))),
        };
        let Some(message) = message else { return };

        if writer.send(message).await.is_err() {
            return;
        }
    }
}

/// Checks that `volume` on `host` may be overwritten, apart from the tasks that still run on it.
pub(super) fn check_replaceable(
    volume: &LocalVolume,
    host: &str,
    replace: bool,
) -> Result<(), VolumeError> {
    let name = volume.name.clone();
    let host = host.to_owned();

    if !volume.settings.is_stored_by_engine() {
        return Err(VolumeError::External { volume: name, host });
    }

    // A hold stops only tasks, so any other container would keep using the volume.
    if let Some(user) = volume.users.iter().find(|user| user.service.is_none()) {
        return Err(VolumeError::Mounted {
            volume: name,
            host,
            container: user.container.clone(),
        });
    }

    // A copy that no task has used holds no data that could be lost.
    let is_unused_copy = volume.copy.is_some();
    if !is_unused_copy && !replace {
        return Err(VolumeError::Exists { volume: name, host });
    }

    Ok(())
}

/// Returns whether the new data must be complete before it replaces the `existing` volume.
/// `has_source` is true if this node reads that data from the volume's current node.
pub(super) fn needs_staging(existing: &LocalVolume, has_source: bool) -> bool {
    // A host directory can be on storage that the source shares, so it may be the source itself.
    if directory_of(&existing.name).is_some() {
        return existing.copy != Some(CopyState::Unused);
    }

    // The volume may hold the only copy of its data, so a failed upload must not change it.
    !has_source
}

/// The state of one request.
struct Session<'a> {
    service: &'a VolumeService,
    /// The messages for the client. It is closed when the client is gone.
    out: mpsc::Sender<Message>,
    /// The number of bytes of an archive that were received.
    received: &'a AtomicU64,
}

impl Session<'_> {
    /// Reads the request, executes it, and returns the last message of the response.
    async fn execute(&self, reader: &mut MessageReader) -> Result<Message, VolumeError> {
        let _permit = self
            .service
            .running
            .try_acquire()
            .map_err(|_| VolumeError::Overloaded)?;
        let request = reader.request().await?;
        let volumes = &self.service.volumes;

        match request {
            Request::Find(name)
            | Request::Commit(name)
            | Request::Measure(name)
            | Request::Unstage(name)
            | Request::Read { name, .. }
            | Request::ReadWithPreCopy { name, .. }
            | Request::Write(WriteRequest { name, .. })
                if !is_valid_volume_name(&name) =>
            {
                Err(unexpected_message())
            }
            Request::List => {
                let views = self.service.agent.query(|core| core.query().volumes());
                let bound = Vec::from_iter(views.await?.into_iter().map(|view| view.binding.name));

                let mut listed = volumes.list(&bound).await?;
                for volume in &mut listed {
                    volume.settings.options.clear();
                    volume.settings.labels.clear();
                }
                Ok(Message::Volumes(listed))
            }
            Request::Find(name) => Ok(Message::Volumes(Vec::from_iter(volumes.find(&name).await?))),
            Request::Commit(name) => {
                volumes.commit_copy(&name).await?;
                self.service.check_bound_volumes().await?;
                Ok(acknowledgement())
            }
            Request::Losses => Ok(Message::Losses(self.service.check_bound_volumes().await?)),
            Request::OpenRepository { access, id } => open_repository(access, &id).await,
            Request::Measure(name) => {
                let survey = volumes.survey(&name, MEASURE_TIME).await?;
                Ok(Message::Usage(Usage {
                    volume_bytes: survey.bytes,
                    unreadable: survey.unreadable,
                    space: volumes.space(&name).await,
                }))
            }
            Request::CheckPreCopy(role) => {
                let obstacle = volumes.pre_copy_obstacle(role).await?;
                Ok(Message::PreCopyObstacle(obstacle))
            }
            Request::Read { name, hold } => {
                let _guard = self.lock(&name).await?;
                self.read(&name, hold).await.map(Message::End)
            }
            Request::ReadWithPreCopy { name, hold } => {
                let _guard = self.lock(&name).await?;
                self.read_with_pre_copy(&name, hold).await.map(Message::End)
            }
            Request::Write(request) => {
                let _guard = self.lock(&request.name).await?;
                self.write(&request, reader).await
            }
            Request::Replace(requests) => {
                self.replace(&requests).await?;
                Ok(acknowledgement())
            }
            Request::Unstage(name) => {
                let _guard = self.lock(&name).await?;
                discard(volumes, &staged_name(&name)).await;
                Ok(acknowledgement())
            }
        }
    }

    /// Waits until no other request reads or writes the volume `name`, and locks it.
    async fn lock(&self, name: &str) -> Result<NameGuard, VolumeError> {
        let guard = self.service.locks.lock(name, LOCK_TIMEOUT).await;
        guard.ok_or_else(|| VolumeError::Busy(name.to_owned()))
    }

    /// Returns a volume once no running container mounts it, or `None` if it does not exist. Fails
    /// if a container still runs after `max_wait`.
    async fn find_stopped(
        &self,
        name: &str,
        max_wait: Duration,
    ) -> Result<Option<LocalVolume>, VolumeError> {
        let deadline = Instant::now() + max_wait;
        loop {
            let volume = self.service.volumes.find(name).await?;
            let Some(user) = volume
                .iter()
                .flat_map(|volume| &volume.users)
                .find(|user| user.is_running)
            else {
                return Ok(volume);
            };

            if Instant::now() >= deadline {
                return Err(VolumeError::Mounted {
                    volume: name.to_owned(),
                    host: THIS_NODE.to_owned(),
                    container: user.container.clone(),
                });
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    async fn binding(&self, name: &str) -> Result<Option<VolumeView>, VolumeError> {
        let volumes = self
            .service
            .agent
            .query(|core| core.query().volumes())
            .await?;
        Ok(volumes.into_iter().find(|view| view.binding.name == name))
    }

    /// Waits until this node has the hold and no task that uses the volume. The coordinator may not
    /// have received a task that was assigned just before the hold.
    async fn wait_for_hold(
        &self,
        name: &str,
        version: Hlc,
        max_wait: Duration,
    ) -> Result<(), VolumeError> {
        let deadline = Instant::now() + max_wait;
        loop {
            match self.binding(name).await? {
                Some(view) if view.index == version && view.tasks.is_empty() => return Ok(()),
                Some(view) if view.index > version => {
                    return Err(VolumeError::HoldLost(name.to_owned()));
                }
                _ if Instant::now() >= deadline => {
                    return Err(VolumeError::NotStopped(name.to_owned()));
                }
                _ => self.wait_for_next_poll().await?,
            }
        }
    }

    /// Waits until the stop of the volume's tasks is on this node's disk. After a restart, the node
    /// would otherwise start them again on the data that has been copied.
    async fn wait_for_disk(&self, name: &str) -> Result<(), VolumeError> {
        let agent = &self.service.agent;
        let write = agent.query(|core| core.query().latest_write()).await?;
        let deadline = Instant::now() + DISK_TIMEOUT;

        loop {
            let is_durable = agent.query(move |core| core.query().is_durable(write));
            if is_durable.await? {
                return Ok(());
            }

            if Instant::now() >= deadline {
                return Err(VolumeError::StopNotSaved(name.to_owned()));
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Sends the archive of a volume. Without a `hold`, the volume may be in use during the read.
    async fn read(&self, name: &str, hold: Option<Hlc>) -> Result<Checksum, VolumeError> {
        if let Some(version) = hold {
            self.wait_for_hold(name, version, HOLD_TIMEOUT).await?;
            self.wait_for_disk(name).await?;
        }

        let is_live = hold.is_none();
        let volumes = &self.service.volumes;
        let found = if is_live {
            volumes.find(name).await?
        } else {
            self.find_stopped(name, EXIT_TIMEOUT).await?
        };
        check_readable(found, name, THIS_NODE)?;

        let mut hasher = Hasher::default();
        let entries = self
            .send_archive(&mut hasher, |out| volumes.read(name, out))
            .await?;

        if !is_live {
            // A container that is not a task may have started in the meantime.
            self.find_stopped(name, Duration::ZERO).await?;
        }

        // The files of a volume in use can change, so their number cannot be compared.
        let expected_entries = (!is_live).then_some(entries);
        volumes.check_archive(name, expected_entries).await?;
        Ok(hasher.finish())
    }

    /// Sends a pre-copy under `hold`, waits until the tasks have stopped, and sends the rest.
    async fn read_with_pre_copy(&self, name: &str, hold: Hlc) -> Result<Checksum, VolumeError> {
        let volumes = &self.service.volumes;
        check_readable(volumes.find(name).await?, name, THIS_NODE)?;

        let mut hasher = Hasher::default();
        let pre_copy = self
            .send_archive(&mut hasher, |out| volumes.read_pre_copy(name, hold.0, out))
            .await?;
        self.send(Message::PreCopied(hasher.bytes)).await?;

        let next_hold = self.wait_for_next_hold(name, hold).await?;
        self.wait_for_hold(name, next_hold, MAX_STOP_TIMEOUT + HOLD_TIMEOUT)
            .await?;
        self.wait_for_disk(name).await?;
        check_readable(
            self.find_stopped(name, EXIT_TIMEOUT).await?,
            name,
            THIS_NODE,
        )?;

        self.send_archive(&mut hasher, |out| volumes.read_changes(name, pre_copy, out))
            .await?;

        // A container that is not a task may have started in the meantime.
        self.find_stopped(name, Duration::ZERO).await?;
        Ok(hasher.finish())
    }

    /// Waits for the hold that follows a pre-copy, and returns its version. There is no time limit,
    /// because the coordinator first waits for the pre-copies of the task's other volumes.
    ///
    /// If this is the hold of another transfer, the coordinator fails to bind the copy.
    async fn wait_for_next_hold(&self, name: &str, previous: Hlc) -> Result<Hlc, VolumeError> {
        loop {
            match self.binding(name).await? {
                Some(view) if view.index <= previous => self.wait_for_next_poll().await?,
                Some(view) if view.binding.stopping_hold().is_some() => return Ok(view.index),
                _ => return Err(VolumeError::HoldLost(name.to_owned())),
            }
        }
    }

    /// Waits between two polls. Fails if the client is gone.
    async fn wait_for_next_poll(&self) -> Result<(), VolumeError> {
        tokio::select! {
            () = sleep(POLL_INTERVAL) => Ok(()),
            () = self.out.closed() => Err(VolumeError::Cancelled),
        }
    }

    async fn send(&self, message: Message) -> Result<(), VolumeError> {
        self.out
            .send(message)
            .await
            .map_err(|_| VolumeError::Cancelled)
    }

    /// Sends the parts that `read` produces to the client, and returns its result.
    async fn send_archive<T, F: Future<Output = Result<T, OpError>>>(
        &self,
        hasher: &mut Hasher,
        read: impl FnOnce(mpsc::Sender<Bytes>) -> F,
    ) -> Result<T, VolumeError> {
        let (sender, parts) = mpsc::channel(QUEUE_CAPACITY);
        let (read, sent) = tokio::join!(read(sender), self.send_parts(parts, hasher));

        sent?;
        Ok(read?)
    }

    async fn send_parts(
        &self,
        mut parts: mpsc::Receiver<Bytes>,
        hasher: &mut Hasher,
    ) -> Result<(), VolumeError> {
        loop {
            let part = tokio::select! {
                part = parts.recv() => part,
                () = self.out.closed() => return Err(VolumeError::Cancelled),
            };
            let Some(part) = part else {
                return Ok(());
            };

            hasher.update(&part);
            self.send(Message::Data(part.into())).await?;
        }
    }

    /// Checks that a write may happen now. Returns its volume, if that exists.
    async fn check_write(
        &self,
        request: &WriteRequest,
    ) -> Result<Option<LocalVolume>, VolumeError> {
        let name = request.name.as_str();
        if !is_valid_volume_name(name) || !request.settings.is_stored_by_engine() {
            return Err(unexpected_message());
        }

        // A later version of the binding means that the coordinator's hold has ended.
        let version = self.binding(name).await?.map(|view| view.index);
        if version > request.hold {
            return Err(VolumeError::HoldLost(name.to_owned()));
        }

        let existing = self.find_stopped(name, EXIT_TIMEOUT).await?;
        if let Some(volume) = &existing {
            check_replaceable(volume, THIS_NODE, request.replace)?;
        }
        Ok(existing)
    }

    /// Writes a volume, from the request's source or else from the client's archive.
    async fn write(
        &self,
        request: &WriteRequest,
        client: &mut MessageReader,
    ) -> Result<Message, VolumeError> {
        let name = request.name.as_str();
        let volumes = &self.service.volumes;
        let existing = self.check_write(request).await?;

        let is_staged =
            existing.is_some_and(|volume| needs_staging(&volume, request.source.is_some()));
        let target = if is_staged {
            staged_name(name)
        } else {
            name.to_owned()
        };

        // The archive is written to a new volume. `check_write` has allowed the overwrite.
        volumes.remove(&target).await?;

        let checksum = match &request.source {
            Some(source) => {
                let mut connection = source.send(self.service, request.to_read()).await?;
                let received = self.receive(&target, request, &mut connection.reader).await;
                received.map_err(|error| error.on_node(&source.host))?
            }
            None => self.receive(&target, request, client).await?,
        };

        Ok(if is_staged {
            Message::Staged(checksum)
        } else {
            Message::End(checksum)
        })
    }

    /// Replaces volumes with their staged copies. Docker cannot rename a volume.
    async fn replace(&self, requests: &[WriteRequest]) -> Result<(), VolumeError> {
        let volumes = &self.service.volumes;

        let mut guards = Vec::new();
        for request in requests {
            guards.push(self.lock(&request.name).await?);
        }

        if let Err(error) = self.check_replacements(requests).await {
            for request in requests {
                discard(volumes, &staged_name(&request.name)).await;
            }
            return Err(error);
        }

        // From here to the end, at least one volume is incomplete. After a failure or a crash, the
        // task therefore does not start on a mix of old and new data.
        for request in requests {
            volumes.remove_for_replacement(&request.name).await?;
        }

        for WriteRequest { name, settings, .. } in requests {
            let staged = staged_name(name);
            let (sender, parts) = mpsc::channel(QUEUE_CAPACITY);
            let (read, written) = tokio::join!(
                volumes.read(&staged, sender),
                volumes.write(name, settings, parts)
            );
            written.and(read)?;

            volumes.complete_copy(name).await?;
            discard(volumes, &staged).await;
        }
        Ok(())
    }

    /// Checks that each staged copy is complete, and that it fits once its volume is removed.
    async fn check_replacements(&self, requests: &[WriteRequest]) -> Result<(), VolumeError> {
        let volumes = &self.service.volumes;

        for request in requests {
            let staged = staged_name(&request.name);
            self.check_write(request).await?;
            check_readable(volumes.find(&staged).await?, &staged, THIS_NODE)?;

            let Some(space) = volumes.space(&request.name).await else {
                continue;
            };
            let new = volumes.survey(&staged, MEASURE_TIME).await?;
            let old = volumes.survey(&request.name, MEASURE_TIME).await?;
            if new.bytes.saturating_sub(old.bytes) > space.usable_bytes() {
                return Err(VolumeError::DiskFull(format_size(new.bytes)));
            }
        }
        Ok(())
    }

    /// Returns how much more may be received before the free space is measured again. Fails if
    /// `part_bytes` more would put this node under disk pressure.
    async fn allowance(&self, name: &str, part_bytes: u64) -> Result<u64, VolumeError> {
        let Some(space) = self.service.volumes.space(name).await else {
            return Ok(SPACE_CHECK_BYTES);
        };

        if space.usable_bytes() < part_bytes {
            let received = self.received.load(Ordering::Relaxed);
            return Err(VolumeError::DiskFull(format_size(received)));
        }
        Ok(space.usable_bytes().min(SPACE_CHECK_BYTES))
    }

    /// Creates the volume `name` from the archive that `reader` receives. Removes it on failure.
    async fn receive(
        &self,
        name: &str,
        request: &WriteRequest,
        reader: &mut MessageReader,
    ) -> Result<Checksum, VolumeError> {
        let result = self.try_receive(name, request, reader).await;
        if result.is_err() {
            discard(&self.service.volumes, name).await;
        }
        result
    }

    async fn try_receive(
        &self,
        name: &str,
        request: &WriteRequest,
        reader: &mut MessageReader,
    ) -> Result<Checksum, VolumeError> {
        let volumes = &self.service.volumes;
        let (sender, parts) = mpsc::channel(QUEUE_CAPACITY);
        let (received, written) = tokio::join!(
            self.receive_parts(name, reader, sender),
            volumes.write(name, &request.settings, parts)
        );

        // A failed connection also makes the engine fail, so its error comes first.
        let checksum = received?;
        written?;
        let checksum = checksum.ok_or(VolumeError::Checksum)?;

        if let Some(hold) = request.pre_copy_hold() {
            volumes.remove_pre_copy(name, hold.0).await?;
        }
        volumes.complete_copy(name).await?;
        Ok(checksum)
    }

    /// Passes an archive from `reader` to the engine, and returns its verified checksum. Returns
    /// `None` if the engine has stopped reading. The engine's own error then has the reason.
    async fn receive_parts(
        &self,
        name: &str,
        reader: &mut MessageReader,
        to_engine: mpsc::Sender<Bytes>,
    ) -> Result<Option<Checksum>, VolumeError> {
        let mut archive = ArchiveReceiver::new(reader);
        let mut allowance = 0;

        loop {
            let item = tokio::select! {
                item = archive.next() => item?,
                () = to_engine.closed() => return Ok(None),
                () = self.out.closed() => return Err(VolumeError::Cancelled),
            };
            let part = match item {
                ArchiveItem::Part(part) => part,
                ArchiveItem::PreCopied(bytes) => {
                    self.service.volumes.flush_pre_copy().await?;
                    self.send(Message::PreCopied(bytes)).await?;
                    continue;
                }
                ArchiveItem::End(checksum) => return Ok(Some(checksum)),
            };

            // The size of an upload may be unknown, and the node's tasks use the disk too.
            let part_bytes = part.len() as u64;
            if allowance < part_bytes {
                allowance = self.allowance(name, part_bytes).await?;
            }
            allowance = allowance.saturating_sub(part_bytes);

            self.received.fetch_add(part_bytes, Ordering::Relaxed);
            if to_engine.send(part).await.is_err() {
                return Ok(None);
            }
        }
    }
}

/// Returns the response to a request that has succeeded and has no result.
fn acknowledgement() -> Message {
    Message::Volumes(Vec::new())
}

fn staged_name(volume: &str) -> String {
    format!("{STAGING_PREFIX}{volume}")
}

/// Removes a copy that no task has used. If that fails, the next transfer replaces it.
pub(super) async fn discard(volumes: &Volumes, name: &str) {
    let removing = async {
        match volumes.find(name).await? {
            Some(volume) if volume.copy.is_none() => Ok(()),
            _ => volumes.remove(name).await,
        }
    };

    if let Err(error) = removing.await {
        tracing::warn!(volume = name, %error, "cannot remove an unused copy of a volume");
    }
}

/// How a server's errors refer to its node. The client adds the hostname.
const THIS_NODE: &str = "that node";

/// Returns the volume `name` that was looked up on `host`, if it exists and is complete.
pub(super) fn check_readable(
    found: Option<LocalVolume>,
    name: &str,
    host: &str,
) -> Result<LocalVolume, VolumeError> {
    let volume = name.to_owned();
    let host = host.to_owned();

    match found {
        None => Err(VolumeError::Missing { volume, host }),
        Some(found) if found.copy == Some(CopyState::Incomplete) => {
            Err(VolumeError::Incomplete { volume, host })
        }
        Some(found) => Ok(found),
    }
}

/// Executes [`Request::OpenRepository`].
async fn open_repository(access: RepositoryAccess, id: &str) -> Result<Message, VolumeError> {
    let opening = async {
        let init = false;
        Restic::new(access).await?.open(init).await
    };

    match opening.await {
        Ok(found) if found == id => Ok(acknowledgement()),
        Ok(_) => Err(VolumeError::Remote(
            "it has another repository there".to_owned(),
        )),
        Err(error) => Err(VolumeError::Remote(error.to_string())),
    }
}
