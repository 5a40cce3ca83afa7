//! Executes one request on this node's volumes.
//!
//! A request is not aborted when its client disappears. It detects that through a closed channel,
//! and cleans up before it releases the volume's lock.
//!
//! `read` sends the archive of a volume, and `write` receives one. `snapshots` sends those of a
//! standby volume, and `promotion` completes its failover.
//!
//! The [parent module](super) defines the terms of a transfer. A binding's version, `view.index`,
//! identifies its hold.

mod promotion;
mod read;
mod snapshots;
mod write;

use super::coordinator::has_latest_protocol;
use super::locks::NameGuard;
use super::protocol::{
    Connection, Message, MessageReader, MessageWriter, Request, Usage, WriteRequest,
    unexpected_message,
};
use super::space::MEASURE_TIME;
use super::{VolumeError, VolumeService};
use crate::SnapshotScope;
use peer_api_types::{AnonymousVolumes, SwarmVolume};
use peer_core::view::VolumeView;
use peer_engine::volumes::{CopyState, LocalVolume, Volumes};
use peer_model::backups::RepositoryAccess;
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
pub(super) const LOCK_TIMEOUT: Duration = Duration::from_secs(30);
/// How long the engine may still list a container as running after its task has stopped.
pub(super) const EXIT_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The start of the name of a volume that holds an upload until it replaces another volume.
pub const STAGING_PREFIX: &str = "peer-import.";
/// How a server's errors refer to its node. The client adds the hostname.
pub(super) const THIS_NODE: &str = "that node";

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

async fn anonymous_volumes(volumes: &Volumes) -> Result<AnonymousVolumes, VolumeError> {
    let mut of_swarm = Vec::new();
    for (task_id, by_path) in volumes.of_swarm().await? {
        for (path, name) in by_path {
            of_swarm.push(SwarmVolume {
                task_id: task_id.clone(),
                path,
                name,
            });
        }
    }

    Ok(AnonymousVolumes {
        of_swarm,
        engine_names: volumes.engine_names().await,
    })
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
            | Request::Lineage(name)
            | Request::SetLineage(name, _)
            | Request::Adopt { name, .. }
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
            Request::Measure(name) => self.measure(&name).await.map(Message::Usage),
            Request::Lineage(name) => Ok(Message::Lineage(
                volumes.lineage(&name, MEASURE_TIME).await?,
            )),
            Request::SetLineage(name, lineage) => {
                volumes.set_lineage(&name, lineage).await?;
                Ok(acknowledgement())
            }
            Request::AnonymousVolumes => {
                Ok(Message::AnonymousVolumes(anonymous_volumes(volumes).await?))
            }
            Request::Adopt { name, engine_name } => {
                let _guard = self.lock(&name).await?;
                volumes.adopt_from_swarm(&name, &engine_name).await?;
                Ok(acknowledgement())
            }
            Request::CheckPreCopy(role) => {
                let obstacle = volumes.pre_copy_obstacle(role).await?;
                Ok(Message::PreCopyObstacle(obstacle))
            }
            Request::Snapshot(request) => self.send_snapshot(&request).await.map(Message::End),
            Request::CatchUp { primary, holds } => {
                let standby = self.service.catch_up(primary, holds).await?;
                Ok(Message::CaughtUp(standby))
            }
            Request::ReadSnapshot(names) => self.read_snapshot(&names).await.map(Message::End),
            // A snapshot is consistent, unlike the files of a volume in use.
            Request::Read { name, hold: None } if volumes.primary_of(&name).await.is_some() => {
                self.read_snapshot(&[name]).await.map(Message::End)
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
                self.replace(&requests, &[]).await?;
                Ok(acknowledgement())
            }
            Request::ReplaceOutdated { writes, outdated } => {
                self.replace(&writes, &outdated).await?;
                Ok(acknowledgement())
            }
            Request::Promote(volumes) => self.promote(&volumes).await.map(Message::Losses),
            Request::Unstage(name) => {
                let _guard = self.lock(&name).await?;
                discard(volumes, &staged_name(&name)).await;
                Ok(acknowledgement())
            }
        }
    }

    async fn measure(&self, name: &str) -> Result<Usage, VolumeError> {
        let volumes = &self.service.volumes;
        let survey = volumes.survey(name, MEASURE_TIME).await?;

        // The destination may run an earlier release, which fills the holes of sparse files.
        let cluster = self.service.agent.snapshot(SnapshotScope::NODES).await?;
        let mut volume_bytes = survey.bytes;
        if !cluster.nodes.iter().all(has_latest_protocol) {
            volume_bytes = volume_bytes.saturating_add(survey.hole_bytes);
        }

        Ok(Usage {
            volume_bytes,
            unreadable: survey.unreadable,
            space: volumes.space(name).await,
        })
    }

    /// Waits until no other request reads or writes the volume `name`, and locks it.
    async fn lock(&self, name: &str) -> Result<NameGuard, VolumeError> {
        let guard = self.service.locks.lock(name, LOCK_TIMEOUT).await;
        guard.ok_or_else(|| VolumeError::Busy(name.to_owned()))
    }

    async fn binding(&self, name: &str) -> Result<Option<VolumeView>, VolumeError> {
        let volumes = self
            .service
            .agent
            .query(|core| core.query().volumes())
            .await?;
        Ok(volumes.into_iter().find(|view| view.binding.name == name))
    }

    async fn send(&self, message: Message) -> Result<(), VolumeError> {
        self.out
            .send(message)
            .await
            .map_err(|_| VolumeError::Cancelled)
    }
}

impl VolumeService {
    /// Returns a volume once no running container mounts it, or `None` if it does not exist. Fails
    /// if a container still runs after `max_wait`.
    pub(super) async fn find_stopped(
        &self,
        name: &str,
        max_wait: Duration,
    ) -> Result<Option<LocalVolume>, VolumeError> {
        let deadline = Instant::now() + max_wait;
        loop {
            let volume = self.volumes.find(name).await?;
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
}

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

    // A failed transfer must not cost the existing data, which may then be the only copy.
    existing.copy.is_none() || !has_source
}

/// Returns the response to a request that has succeeded and has no result.
fn acknowledgement() -> Message {
    Message::Volumes(Vec::new())
}

pub(super) fn staged_name(volume: &str) -> String {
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
