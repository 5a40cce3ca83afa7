//! The run of one conversion.
//!
//! The engine's driver copies the data. This module stops the volumes' tasks for the last pass, with
//! a hold, and then records the result in the bindings, which ends that hold.
//!
//! Invariant: no container is created on the volumes from the last pass until the switch. A local
//! lock ensures that, so the data is safe even if the leader ends the hold.

use super::conversions::Conversion;
use crate::SnapshotScope;
use crate::volumes::hold::{Holds, check_interruptible};
use crate::volumes::locks::NameGuard;
use crate::volumes::server::{EXIT_TIMEOUT, LOCK_TIMEOUT, THIS_NODE};
use crate::volumes::{Coordinator, VolumeError, VolumeService};
use peer_core::io::Request;
use peer_engine::volumes::ConversionTarget;
use peer_model::engine::OpError;
use peer_model::volumes::HoldPurpose;
use peer_model::volumes::standby::StandbyChange;
use std::sync::Arc;

impl VolumeService {
    /// Converts volumes. After a failure, their old data is still in use.
    pub(super) async fn convert(
        &self,
        conversion: &Conversion,
        coordinator: Arc<Coordinator>,
    ) -> Result<(), VolumeError> {
        let mut guards = Vec::new();
        for name in conversion.volumes.keys() {
            let guard = self.conversions.lock(name, LOCK_TIMEOUT).await;
            guards.push(guard.ok_or_else(|| VolumeError::Busy(name.clone()))?);
        }

        let mut holds = Holds::new(coordinator);
        let result = self.try_convert(conversion, &mut holds).await;
        holds.resume().await;
        result
    }

    async fn try_convert(
        &self,
        conversion: &Conversion,
        holds: &mut Holds,
    ) -> Result<(), VolumeError> {
        self.check_still_due(conversion).await?;

        if !conversion.copied.is_empty() {
            self.check_convertible(conversion).await?;

            // The engine's driver takes only its own errors, so the precise one is kept here.
            let mut stop_error = None;
            let stopping = async {
                self.stop_users(conversion, holds).await.map_err(|error| {
                    let message = error.to_string();
                    stop_error = Some(error);
                    OpError::Refused(message)
                })
            };

            let names = &conversion.copied;
            let converted = self.volumes.convert(names, conversion.target, stopping);
            if let Err(error) = converted.await {
                return Err(stop_error.unwrap_or(error.into()));
            }
        }

        self.record_conversion(conversion).await
    }

    /// Fails if the confirmed records no longer request `conversion`.
    async fn check_still_due(&self, conversion: &Conversion) -> Result<(), VolumeError> {
        let work = self.confirmed_standby_work().await?;
        let due = self.due_conversions(&work).await;
        if due.iter().any(|due| due.is_same_change(conversion)) {
            return Ok(());
        }

        let first = conversion.volumes.keys().next();
        Err(VolumeError::HoldLost(first.cloned().unwrap_or_default()))
    }

    /// Checks what can be known before anything is copied or stopped.
    async fn check_convertible(&self, conversion: &Conversion) -> Result<(), VolumeError> {
        if conversion.target != ConversionTarget::Plain
            && let Some(reason) = self.volumes.standby_support().await?.obstacle()
        {
            return Err(VolumeError::NoStandbySupport {
                host: THIS_NODE.to_owned(),
                reason: reason.to_owned(),
            });
        }

        let losses = self.check_bound_volumes().await?;
        let snapshot = self.agent.snapshot(SnapshotScope::VOLUMES).await?;
        for name in &conversion.copied {
            self.volumes.discard_conversion(name).await?;
            if let Some(view) = snapshot.volume(name) {
                check_interruptible(view)?;
            }

            // A volume that is missing must not become an empty primary.
            if let Some(loss) = losses.get(name) {
                let condition = loss.to_problem(name, THIS_NODE).to_condition(THIS_NODE);
                return Err(VolumeError::Lost(Box::new(condition)));
            }

            // A hold stops only tasks, and the old volume must be removable.
            let users = self.volumes.find(name).await?.map(|volume| volume.users);
            if let Some(user) = users.iter().flatten().find(|user| user.service.is_none()) {
                return Err(VolumeError::Mounted {
                    volume: name.clone(),
                    host: THIS_NODE.to_owned(),
                    container: user.container.clone(),
                });
            }
        }
        Ok(())
    }

    /// Stops the tasks of the copied volumes. Nothing else uses those until the result is dropped.
    async fn stop_users(
        &self,
        conversion: &Conversion,
        holds: &mut Holds,
    ) -> Result<Vec<NameGuard>, VolumeError> {
        // The pre-copy may have taken hours.
        self.check_still_due(conversion).await?;

        let mut guards = Vec::new();
        let mut has_containers = false;
        for name in &conversion.copied {
            for locks in [&self.locks, &self.container_creation] {
                let guard = locks.lock(name, LOCK_TIMEOUT).await;
                guards.push(guard.ok_or_else(|| VolumeError::Busy(name.clone()))?);
            }

            let volume = self.volumes.find(name).await?;
            has_containers |= volume.is_some_and(|volume| !volume.users.is_empty());
        }

        // The first task of a new service has only waited, and need not be replaced.
        if !has_containers {
            return Ok(guards);
        }

        for name in &conversion.copied {
            let purpose = HoldPurpose::Convert;
            holds.acquire(name, Some(self.node), purpose).await?;
        }
        for name in &conversion.copied {
            holds.wait_stopped(name, self.node, || {}).await?;
            self.find_stopped(name, EXIT_TIMEOUT).await?;
        }
        Ok(guards)
    }

    /// Changes the bindings of volumes whose data is in its new storage.
    async fn record_conversion(&self, conversion: &Conversion) -> Result<(), VolumeError> {
        let work = self.standby_work().await?;

        let mut volumes = Vec::new();
        let mut primary = None;
        for (name, since) in &conversion.volumes {
            let item = work.get(name).filter(|item| item.binding.since == *since);
            let item = item.ok_or_else(|| VolumeError::HoldLost(name.clone()))?;

            volumes.push((name.clone(), item.version));
            primary = self.volumes.primary_of(name).await;
        }

        let change = primary.map_or(StandbyChange::Disable, StandbyChange::Enable);
        let request = Request::UpdateStandby { volumes, change };
        self.agent.request(request).await?;
        Ok(())
    }
}
