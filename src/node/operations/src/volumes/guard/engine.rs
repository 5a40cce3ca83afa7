//! An engine that checks a container's volumes before it creates the container.
//!
//! Docker creates a missing volume together with a container. Without this check, a task whose data
//! is lost would start on an empty volume.
//!
//! Before a container starts, this engine records which volumes have the data of their bindings.
//! Before one is removed, it *adopts* anonymous volumes: it maps the name in each binding to
//! Docker's random name.

use crate::volumes::VolumeService;
use crate::volumes::locks::NameGuard;
use peer_engine::{AnyEngine, ChangeStream, Engine, LiveRestoreStream};
use peer_model::engine::{
    ContainerOwner, ContainerPlan, EngineInfo, EngineOp, ObservedContainer, OpError,
};
use peer_model::ids::TaskId;
use peer_model::volumes::VolumeBinding;
use std::collections::BTreeSet;
use std::time::Duration;

/// How long the creation of a container waits for a conversion, or for another one on its volumes.
const CREATION_WAIT: Duration = Duration::from_secs(10);

/// An engine that creates no container on a volume that lacks its data.
pub struct GuardedEngine {
    engine: AnyEngine,
    service: VolumeService,
}

impl VolumeService {
    /// Returns `engine` with the checks of this module.
    pub fn guard(&self, engine: AnyEngine) -> GuardedEngine {
        GuardedEngine {
            engine,
            service: self.clone(),
        }
    }
}

impl Engine for GuardedEngine {
    async fn ping(&self) -> Result<(), OpError> {
        self.engine.ping().await
    }

    async fn info(&self) -> Result<EngineInfo, OpError> {
        self.engine.info().await
    }

    async fn execute(&self, owner: ContainerOwner, op: EngineOp) -> Result<(), OpError> {
        let mut _no_conversion = Vec::new();
        match &op {
            EngineOp::Create(plan) => {
                _no_conversion = self.lock_volumes(plan).await?;
                self.check_create(plan).await?;
            }
            EngineOp::Start { .. } => self.record_new_data().await?,
            EngineOp::Remove { .. } => self.service.adopt_anonymous_volumes().await?,
            _ => {}
        }

        self.engine.execute(owner, op).await
    }

    async fn list(&self, owner: ContainerOwner) -> Result<Vec<ObservedContainer>, OpError> {
        self.engine.list(owner).await
    }

    fn changes(&self, owner: ContainerOwner) -> ChangeStream {
        self.engine.changes(owner)
    }

    fn live_restore_changes(&self) -> LiveRestoreStream {
        self.engine.live_restore_changes()
    }

    fn pull_progress(&self, image: &str) -> Option<String> {
        self.engine.pull_progress(image)
    }
}

impl GuardedEngine {
    /// Keeps a conversion from switching the bound volumes of `plan` to other storage.
    async fn lock_volumes(&self, plan: &ContainerPlan) -> Result<Vec<NameGuard>, OpError> {
        if plan.spec.container.mounts.is_empty() && !plan.keeps_anonymous_volumes {
            return Ok(Vec::new());
        }

        // A common order keeps two creations from blocking each other.
        let bindings = self.bindings(Some(plan.task)).await?;
        let names = BTreeSet::from_iter(bindings.into_iter().map(|binding| binding.name));

        let mut guards = Vec::new();
        for name in names {
            let guard = self
                .service
                .container_creation
                .lock(&name, CREATION_WAIT)
                .await;
            guards.push(guard.ok_or_else(|| OpError::Busy(format!("volume {name} is in use")))?);
        }
        Ok(guards)
    }

    /// Fails if a volume of `plan` is incomplete, is bound and has lost its data, or has a writer
    /// that the executor cannot see.
    async fn check_create(&self, plan: &ContainerPlan) -> Result<(), OpError> {
        if plan.keeps_anonymous_volumes {
            self.service.adopt_anonymous_volumes().await?;
        } else if plan.spec.container.mounts.is_empty() {
            return Ok(());
        }

        let volumes = &self.service.volumes;
        for binding in self.bindings(Some(plan.task)).await? {
            // The task must wait instead of failing. The core holds it back after the next report.
            if let Some(loss) = self.service.find_loss(&binding).await? {
                let problem = loss.to_problem(&binding.name, &plan.context.node_hostname);
                let condition = problem.to_condition(&plan.context.node_hostname);
                return Err(OpError::Busy(condition.to_string()));
            }
        }

        let task = plan.task;
        let agent = &self.service.agent;
        let claims = agent.query(move |core| core.query().claims(task)).await;
        for claim in claims.map_err(|error| OpError::Busy(error.to_string()))? {
            if claim.binds() {
                volumes.check_no_leftover_writer(&claim.name).await?;
            }
        }

        volumes.check_mounts(plan).await
    }

    /// Records the volumes of new bindings, before a task writes to them. A task's first container
    /// is created before its volumes are bound, but it starts afterwards.
    async fn record_new_data(&self) -> Result<(), OpError> {
        let volumes = &self.service.volumes;

        for binding in self.bindings(None).await? {
            // `check_data` records a volume that it sees for the first time. The volume may be that
            // of another task, so its state must not fail this start.
            if !volumes.knows_data(&binding).await
                && let Err(error) = volumes.check_data(&binding).await
            {
                tracing::debug!(volume = binding.name, %error, "cannot identify a volume");
            }
        }
        Ok(())
    }

    async fn bindings(&self, task: Option<TaskId>) -> Result<Vec<VolumeBinding>, OpError> {
        let bindings = self.service.local_bindings(task).await;
        bindings.map_err(|error| OpError::Busy(error.to_string()))
    }
}
