//! The source's side of a transfer, which sends the archive of a volume.
//!
//! The [coordinator](crate::volumes) stops the volume's tasks by writing a hold into the volume's
//! binding. The files are then read only after those tasks have stopped and that stop is on disk. A
//! pre-copy runs earlier, under a hold that lets the tasks run.

use super::{EXIT_TIMEOUT, POLL_INTERVAL, QUEUE_CAPACITY, Session, THIS_NODE, check_readable};
use crate::volumes::VolumeError;
use crate::volumes::hold::MAX_STOP_TIMEOUT;
use crate::volumes::protocol::{Checksum, Hasher, Message};
use bytes::Bytes;
use peer_engine::volumes::Activity;
use peer_model::engine::OpError;
use peer_model::record::Hlc;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};

/// How long this node may lag behind the coordinator in stopping a held volume's tasks.
const HOLD_TIMEOUT: Duration = Duration::from_secs(30);
/// How long this node's disk may take to store that those tasks have stopped.
const DISK_TIMEOUT: Duration = Duration::from_secs(10);

impl Session<'_> {
    /// Sends the archive of a volume. Without a `hold`, the volume may be in use during the read.
    pub(super) async fn read(
        &self,
        name: &str,
        hold: Option<Hlc>,
    ) -> Result<Checksum, VolumeError> {
        if let Some(version) = hold {
            self.wait_until_stopped(name, version).await?;
        }

        let is_live = hold.is_none();
        let volumes = &self.service.volumes;
        let found = if is_live {
            volumes.find(name).await?
        } else {
            self.service.find_stopped(name, EXIT_TIMEOUT).await?
        };
        check_readable(found, name, THIS_NODE)?;

        let activity = if is_live {
            Activity::InUse
        } else {
            Activity::Stopped
        };
        let mut hasher = Hasher::default();
        self.send_archive(&mut hasher, |out| volumes.read(name, activity, out))
            .await?;

        if !is_live {
            // A container that is not a task may have started in the meantime.
            self.service.find_stopped(name, Duration::ZERO).await?;
        }
        Ok(hasher.finish())
    }

    /// Sends a pre-copy under `hold`, waits until the tasks have stopped, and sends the rest.
    pub(super) async fn read_with_pre_copy(
        &self,
        name: &str,
        hold: Hlc,
    ) -> Result<Checksum, VolumeError> {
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
            self.service.find_stopped(name, EXIT_TIMEOUT).await?,
            name,
            THIS_NODE,
        )?;

        self.send_archive(&mut hasher, |out| volumes.read_changes(name, pre_copy, out))
            .await?;

        // A container that is not a task may have started in the meantime.
        self.service.find_stopped(name, Duration::ZERO).await?;
        Ok(hasher.finish())
    }

    /// Waits until the hold with this `version` has stopped the volume's tasks, and that is on disk.
    pub(super) async fn wait_until_stopped(
        &self,
        name: &str,
        version: Hlc,
    ) -> Result<(), VolumeError> {
        self.wait_for_hold(name, version, HOLD_TIMEOUT).await?;
        self.wait_for_disk(name).await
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
            // `view.index` is the version of the volume's record. A later one means that this hold
            // has ended.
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
    pub(super) async fn wait_for_next_poll(&self) -> Result<(), VolumeError> {
        tokio::select! {
            () = sleep(POLL_INTERVAL) => Ok(()),
            () = self.out.closed() => Err(VolumeError::Cancelled),
        }
    }

    /// Sends the parts that `read` produces to the client, and returns its result.
    pub(super) async fn send_archive<T, F: Future<Output = Result<T, OpError>>>(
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
}
