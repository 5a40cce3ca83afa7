//! Checks that this node still has the data of the volumes that are bound to it.
//!
//! The engine creates a missing volume together with a container, so [`GuardedEngine`] checks
//! before each creation. [`VolumeService::watch`] checks regularly, and reports the result as a
//! problem of this node. That shows the loss while no task runs, and makes the core hold back the
//! volume's tasks.
//!
//! The regular check also removes what interrupted [transfers](super) have left behind.

mod engine;

pub use engine::GuardedEngine;

use super::VolumeService;
use super::protocol::Losses;
use super::server::{STAGING_PREFIX, discard};
use peer_core::io::RequestError;
use peer_model::engine::OpError;
use peer_model::ids::TaskId;
use peer_model::problem::{ConditionKind, Severity};
use peer_model::volumes::names::{directory_of, is_anonymous_volume};
use peer_model::volumes::{DataLoss, VolumeBinding};
use std::time::Duration;
use tokio::time::sleep;

/// The pause between two checks of all bound volumes.
const CHECK_INTERVAL: Duration = Duration::from_secs(3);

impl VolumeService {
    /// Checks the bound volumes until the agent stops.
    pub async fn watch(self) {
        let watching = async {
            while self.check_bound_volumes().await.is_ok() {
                self.remove_abandoned_copies().await;
                sleep(CHECK_INTERVAL).await;
            }
        };
        self.stop.run_until_cancelled(watching).await;
    }

    /// Checks all volumes that are bound to this node, reports their losses, and returns them.
    pub(super) async fn check_bound_volumes(&self) -> Result<Losses, RequestError> {
        // An anonymous volume looks missing until it is *adopted*, which maps the name in its
        // binding to Docker's random name.
        let is_adoption_done = self.adopt_anonymous_volumes().await.is_ok();

        let bindings = self.local_bindings(None).await?;
        self.remove_released_replacements(&bindings).await;
        self.volumes.forget_other_data(&bindings).await;

        // One check at a time, so that an older result never replaces a newer one.
        let mut losses = self.losses.lock().await;
        let previous = std::mem::take(&mut *losses);
        for binding in &bindings {
            // The data can be absent without being lost. An import removes the volume while a hold
            // keeps its tasks stopped.
            let is_held = binding.stopping_hold().is_some();
            let may_await_adoption = !is_adoption_done && is_anonymous_volume(&binding.name);

            // An inconclusive check keeps the last result. A failed engine is reported elsewhere.
            let loss = match self.find_loss(binding).await {
                Ok(loss) if !is_held && !may_await_adoption => loss,
                Ok(_) | Err(_) => previous.get(&binding.name).copied(),
            };
            if let Some(loss) = loss {
                losses.insert(binding.name.clone(), loss);
            }
        }

        // The report also depends on the services, so it is repeated while there is a loss.
        if !losses.is_empty() || !previous.is_empty() {
            self.report_losses(&losses).await?;
        }

        Ok(losses.clone())
    }

    /// Adopts the anonymous volumes of the containers whose service has begun to keep them.
    async fn adopt_anonymous_volumes(&self) -> Result<(), OpError> {
        if !self.volumes.has_random_names() {
            return Ok(());
        }

        let tasks = self
            .agent
            .query(|core| core.query().tasks_with_kept_volumes());
        let tasks = tasks
            .await
            .map_err(|error| OpError::Busy(error.to_string()))?;
        self.volumes.adopt_anonymous_volumes(&tasks).await
    }

    /// Replaces this node's reports of missing data.
    async fn report_losses(&self, losses: &Losses) -> Result<(), RequestError> {
        let node = self.node;
        let host = self.agent.query(move |core| core.query().hostname(node));
        let host = host.await?;
        let views = self.agent.query(|core| core.query().volumes()).await?;

        let mut problems = Vec::new();
        for view in &views {
            let name = &view.binding.name;
            let Some(loss) = losses.get(name) else {
                continue;
            };

            // A loss is only a warning if no service uses the volume, because removing the volumes
            // of a removed stack is ordinary cleanup.
            let mut problem = loss.to_problem(name, &host);
            if view.services.is_empty() {
                problem.severity = Severity::Warning;
            }
            problems.push(problem);
        }

        let reporter = self.agent.condition().problems();
        reporter.set(ConditionKind::VolumeMissing, problems);
        Ok(())
    }

    /// Returns why a task must not start on the volume of `binding`, if there is a reason.
    async fn find_loss(&self, binding: &VolumeBinding) -> Result<Option<DataLoss>, OpError> {
        let loss = self.volumes.check_data(binding).await?;
        if loss != Some(DataLoss::Missing) || !self.volumes.has_external_data(binding).await {
            return Ok(loss);
        }

        // The missing volume only referred to a host path or a device, whose data still exists.
        // This is a loss only if a task's mount lacks those options, because the engine would then
        // create an empty volume in its place.
        let name = binding.name.clone();
        let would_be_empty = self
            .agent
            .query(move |core| core.query().would_create_empty(&name))
            .await
            .map_err(|error| OpError::Busy(error.to_string()))?;
        Ok(would_be_empty.then_some(DataLoss::Missing))
    }

    /// Removes the remains of interrupted imports whose volume the operator has since released.
    async fn remove_released_replacements(&self, bindings: &[VolumeBinding]) {
        for name in self.volumes.released_replacements(bindings).await {
            let Some(_guard) = self.locks.lock(&name, Duration::ZERO).await else {
                continue;
            };

            // Another import may have been completed in the meantime.
            if !self.volumes.begun_copies().await.contains(&name) {
                continue;
            }
            if let Err(error) = self.volumes.abandon_replacement(&name).await {
                tracing::debug!(volume = name, %error, "cannot remove a copy; retrying later");
            }
        }
    }

    /// Removes the incomplete copies that no request is writing, if the disk is nearly full. A node
    /// with a full disk takes no tasks. It therefore could not be the destination of the repeated
    /// move that would replace those copies.
    async fn remove_abandoned_copies(&self) {
        for name in &self.volumes.begun_copies().await {
            // An operator may have put other files into a host directory since then.
            if directory_of(name).is_some() {
                continue;
            }

            // This selects the higher of the two thresholds, at which disk pressure ends.
            let was_under_pressure = true;
            let space = self.volumes.space(name).await;
            if !space.is_some_and(|space| space.is_under_pressure(was_under_pressure)) {
                continue;
            }

            // The request that writes a staged copy locks the name of the volume that it replaces.
            let locked_name = name.strip_prefix(STAGING_PREFIX).unwrap_or(name);
            let Some(_guard) = self.locks.lock(locked_name, Duration::ZERO).await else {
                continue;
            };

            // The copy may have been completed in the meantime.
            if self.volumes.begun_copies().await.contains(name) {
                discard(&self.volumes, name).await;
            }
        }
    }

    /// Returns the bindings that name this node. With `task`, only those of the volumes that this
    /// task mounts.
    pub(super) async fn local_bindings(
        &self,
        task: Option<TaskId>,
    ) -> Result<Vec<VolumeBinding>, RequestError> {
        self.agent
            .query(move |core| core.query().local_bindings(task))
            .await
    }
}
