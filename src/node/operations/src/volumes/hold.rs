//! The holds of one [transfer](super), which keep its volumes' tasks stopped while the data is
//! copied. Only the hold of a pre-copy lets the tasks run.
//!
//! A hold is a field of the volume's binding. Each write names the version on which it is based, so
//! it fails if the hold has ended in the meantime.
//!
//! Every hold ends. [`Holds::end`] or [`Holds::resume`] ends it while this agent runs, and the
//! leader ends it otherwise.

use super::VolumeError;
use super::locks::NameGuard;
use super::placement::services_of;
use crate::agent_handle::LIMITS;
use crate::volumes::Coordinator;
use crate::{Snapshot, SnapshotScope};
use peer_core::io::{BarrierKind, Request, RequestError, VolumeChange, WriteReceipt};
use peer_core::view::VolumeView;
use peer_model::ids::NodeId;
use peer_model::record::Hlc;
use peer_model::volumes::HoldPurpose;
use peer_model::volumes::standby::{CompleteStandby, StandbyChange};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// How long to wait for the end of another transfer. That is enough for the leader to end the hold
/// of a coordinator that has died, so that an interrupted command can be repeated at once.
const BUSY_TIMEOUT: Duration = Duration::from_secs(20);
/// How long the tasks may take to stop, in addition to their grace period.
const STOP_MARGIN: Duration = Duration::from_secs(120);
pub const MAX_STOP_TIMEOUT: Duration = Duration::from_secs(10 * 60);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The interval between attempts to take or end a hold.
const RETRY_INTERVAL: Duration = Duration::from_millis(250);

/// Fails if a hold would stop a job that must not run twice.
pub fn check_interruptible(view: &VolumeView) -> Result<(), VolumeError> {
    match &view.uninterruptible_job {
        Some(job) => Err(VolumeError::JobRunning {
            volume: view.binding.name.clone(),
            job: job.clone(),
        }),
        None => Ok(()),
    }
}

/// The volumes that one transfer holds.
pub struct Holds {
    coordinator: Arc<Coordinator>,
    held: BTreeMap<String, Held>,
}

/// One volume of a transfer.
struct Held {
    /// The binding's version with this hold. It is `None` until the hold is confirmed, and for a
    /// volume without a binding.
    version: Option<Hlc>,
    /// Keeps this agent's other transfers from taking a hold, so every hold of this agent on the
    /// volume belongs to this transfer.
    _guard: NameGuard,
}

impl Holds {
    pub fn new(coordinator: Arc<Coordinator>) -> Self {
        Self {
            coordinator,
            held: BTreeMap::new(),
        }
    }

    async fn snapshot(&self) -> Result<Snapshot, RequestError> {
        self.coordinator
            .agent
            .snapshot(SnapshotScope::VOLUMES)
            .await
    }

    async fn update(
        &self,
        name: &str,
        version: Option<Hlc>,
        change: VolumeChange,
    ) -> Result<WriteReceipt, RequestError> {
        self.coordinator
            .agent
            .request(Request::UpdateVolumes {
                volumes: vec![(name.to_owned(), version)],
                change,
            })
            .await
    }

    /// Holds a volume, provided that it is still bound to `node`. Without `node`, the volume has no
    /// binding to hold, and [`Self::end`] fails if it gets one.
    ///
    /// This must not be cancelled, because the hold may already be written.
    pub async fn acquire(
        &mut self,
        name: &str,
        node: Option<NodeId>,
        purpose: HoldPurpose,
    ) -> Result<(), VolumeError> {
        let deadline = Instant::now() + BUSY_TIMEOUT;
        let locked = self.coordinator.transfers.lock(name, BUSY_TIMEOUT).await;
        let guard = locked.ok_or_else(|| VolumeError::Busy(name.to_owned()))?;

        // The volume is recorded before the write, so that `resume` also ends a hold whose outcome
        // was unknown and that takes effect later.
        self.held.insert(
            name.to_owned(),
            Held {
                version: None,
                _guard: guard,
            },
        );

        loop {
            let snapshot = self.snapshot().await?;
            let view = snapshot.volume(name);

            // The volume has moved, or has gained or lost its binding, since the transfer was
            // planned.
            if view.map(|view| view.binding.node) != node {
                return Err(VolumeError::HoldLost(name.to_owned()));
            }

            let Some(view) = view else { return Ok(()) };
            check_interruptible(view)?;

            let change = VolumeChange::Hold(purpose);
            match self.update(name, Some(view.index), change).await {
                Ok(receipt) => {
                    if let Some(held) = self.held.get_mut(name) {
                        held.version = Some(receipt.index);
                    }
                    return Ok(());
                }
                // Another transfer has changed the binding or still holds it, so try again.
                Err(RequestError::OutOfSequence | RequestError::VolumeHeld { .. })
                    if Instant::now() < deadline => {}
                Err(error) => return Err(error.into()),
            }

            sleep(RETRY_INTERVAL).await;
        }
    }

    /// Replaces the holds of a pre-copy with those of a move, which stop the tasks. Fails if a hold
    /// has not lasted until now.
    pub async fn end_pre_copy(&mut self) -> Result<(), VolumeError> {
        let names: Vec<String> = self.held.keys().cloned().collect();

        for name in &names {
            let change = VolumeChange::Hold(HoldPurpose::Move);
            let result = self.update(name, self.version(name), change).await;
            if let Ok(receipt) = &result
                && let Some(held) = self.held.get_mut(name)
            {
                held.version = Some(receipt.index);
            }
            check_write_under_hold(name, result)?;
        }
        Ok(())
    }

    /// Returns the version of the hold on `name`, or `None` if the volume has no binding.
    pub fn version(&self, name: &str) -> Option<Hlc> {
        self.held.get(name)?.version
    }

    /// Waits until no task on `node` uses the volume. Calls `on_waiting` regularly until then.
    pub async fn wait_stopped(
        &self,
        name: &str,
        node: NodeId,
        on_waiting: impl Fn(),
    ) -> Result<(), VolumeError> {
        // A volume without a binding has no hold, so no task is being stopped for it.
        let Some(version) = self.version(name) else {
            return Ok(());
        };

        let started = Instant::now();
        loop {
            let snapshot = self.coordinator.agent.snapshot(SnapshotScope::ALL).await?;
            // `index` is the binding's version. Any other version counts as the end of the hold.
            let view = snapshot.volume(name).filter(|view| view.index == version);
            let view = view.ok_or_else(|| VolumeError::HoldLost(name.to_owned()))?;

            let mut tasks = snapshot
                .tasks
                .iter()
                .filter(|task| view.tasks.contains(&task.task.id));
            let Some(task) = tasks.find(|task| task.task.node == Some(node)) else {
                return Ok(());
            };

            let limit = stop_timeout(&snapshot, view);
            if started.elapsed() >= limit {
                return Err(VolumeError::StillRunning {
                    volume: name.to_owned(),
                    service: task.service_name.clone(),
                    seconds: limit.as_secs(),
                });
            }

            on_waiting();
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Binds all held volumes to `node` in one write, so that a kill cannot separate them. Fails if
    /// a hold has not lasted until now.
    pub async fn bind_all(&self, node: NodeId) -> Result<(), VolumeError> {
        // `first` only names the volume in an error.
        let Some(first) = self.held.keys().next() else {
            return Ok(());
        };

        let volumes = self
            .held
            .iter()
            .map(|(name, held)| (name.clone(), held.version))
            .collect();
        let request = Request::UpdateVolumes {
            volumes,
            change: VolumeChange::Bind(node),
        };
        check_write_under_hold(first, self.coordinator.agent.request(request).await)
    }

    /// Like [`Self::bind_all`], for a move in which the `standbys` on `node` become primaries.
    pub async fn hand_over(
        &self,
        node: NodeId,
        standbys: Vec<CompleteStandby>,
    ) -> Result<(), VolumeError> {
        let mut volumes = Vec::new();
        for (name, held) in &self.held {
            let version = held.version;
            let version = version.ok_or_else(|| VolumeError::HoldLost(name.clone()))?;
            volumes.push((name.clone(), version));
        }

        let first = self.held.keys().next().map_or("", String::as_str);
        let change = StandbyChange::HandOver { node, standbys };
        let request = Request::UpdateStandby { volumes, change };
        check_write_under_hold(first, self.coordinator.agent.request(request).await)
    }

    /// Ends the hold on `name` with `change`. Fails if the hold has not lasted until now.
    pub async fn end(&self, name: &str, change: VolumeChange) -> Result<(), VolumeError> {
        check_write_under_hold(name, self.update(name, self.version(name), change).await)
    }

    /// Ends the remaining holds. If that fails, it is retried in the background.
    pub async fn resume(mut self) {
        self.try_resume().await;
        if self.held.is_empty() {
            return;
        }

        let stop = self.coordinator.stop.clone();
        peer_io_util::task::spawn(stop.run_until_cancelled_owned(async move {
            while !self.held.is_empty() {
                sleep(RETRY_INTERVAL).await;
                self.try_resume().await;
            }
        }));
    }

    /// Tries to end each hold once, and keeps those that could not be ended.
    async fn try_resume(&mut self) {
        for (name, held) in std::mem::take(&mut self.held) {
            // The hold must end even if the client's certificate was revoked in the meantime.
            let resuming = LIMITS.scope(None, self.resume_volume(&name));
            if resuming.await.is_err() {
                self.held.insert(name, held);
            }
        }
    }

    /// Ends the hold on `name`, if the volume has one that belongs to this node.
    async fn resume_volume(&self, name: &str) -> Result<(), RequestError> {
        // A hold whose outcome was unknown is visible only after a barrier, which waits until this
        // node has applied all committed writes.
        let barrier = Request::Barrier(BarrierKind::Write);
        self.coordinator.agent.request(barrier).await?;

        let snapshot = self.snapshot().await?;
        let Some(view) = snapshot.volume(name) else {
            return Ok(());
        };
        let holder = view.binding.hold.map(|hold| hold.node);
        if holder != Some(snapshot.cluster.node) {
            return Ok(());
        }

        self.update(name, Some(view.index), VolumeChange::Resume)
            .await?;
        Ok(())
    }
}

/// Returns how long the tasks that use `volume` may take to stop.
fn stop_timeout(snapshot: &Snapshot, volume: &VolumeView) -> Duration {
    let longest_grace = services_of(snapshot, volume)
        .filter_map(|service| service.spec.task.container.stop_grace)
        .max()
        .unwrap_or_default();

    longest_grace
        .saturating_add(STOP_MARGIN)
        .min(MAX_STOP_TIMEOUT)
}

/// Converts the reply to a write that is based on the hold on `name`. A conflict means that the
/// hold has already ended.
fn check_write_under_hold(
    name: &str,
    result: Result<WriteReceipt, RequestError>,
) -> Result<(), VolumeError> {
    match result {
        Ok(_) => Ok(()),
        Err(RequestError::OutOfSequence | RequestError::NotFound(_)) => {
            Err(VolumeError::HoldLost(name.to_owned()))
        }
        Err(error) => Err(error.into()),
    }
}
