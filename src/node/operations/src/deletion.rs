//! Carries out this node's part of the cluster's deletions of volumes and pushed images.
//!
//! A volume is retried until it is gone, and a failure becomes a problem of this node. An image
//! that the engine keeps is left to the regular cleanup, so that it never blocks a volume's name.

use crate::agent_handle::AgentHandle;
use crate::volumes::{VolumeError, VolumeService};
use peer_core::io::{BarrierKind, Request, RequestError};
use peer_core::work::WorkKind;
use peer_engine::{AnyEngine, DockerEngine};
use peer_model::deletion::{Deletion, DeletionRequest};
use peer_model::problem::{ConditionKind, NodeProblem, Subject};
use peer_model::record::Hlc;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::Instant;

/// The pause between two attempts.
const RETRY_PAUSE: Duration = Duration::from_millis(250);
/// The pause once a failure was reported.
const STUCK_PAUSE: Duration = Duration::from_secs(5);
/// How long a failure is only retried. The engine removes a task's container after the task ends.
const FAILURE_GRACE: Duration = Duration::from_secs(10);

/// The progress of one deletion on this node.
#[derive(Default)]
enum Progress {
    /// Nothing has failed yet. Tasks may still be stopping.
    #[default]
    New,
    /// The engine has refused since this time.
    Failing(Instant),
    /// The engine has refused to delete a volume for [`FAILURE_GRACE`].
    Stuck(NodeProblem),
    /// The data is gone. It must not be deleted again, because a confirmation without a reply may
    /// have been committed, and have freed the names.
    Deleted,
}

/// The background task that deletes this node's copies.
pub struct Deleter {
    agent: AgentHandle,
    volumes: VolumeService,
    /// `None` with the built-in engine, which has no image data.
    images: Option<DockerEngine>,
    progress: BTreeMap<Hlc, Progress>,
}

impl Deleter {
    /// Creates the task for the local node.
    pub fn new(agent: AgentHandle, volumes: VolumeService, engine: &AnyEngine) -> Self {
        let images = match engine {
            AnyEngine::Docker(engine) => Some(engine.clone()),
            AnyEngine::Demo(_) => None,
        };

        Self {
            agent,
            volumes,
            images,
            progress: BTreeMap::new(),
        }
    }

    /// Works until the agent stops.
    pub async fn run(mut self) {
        let agent = self.agent.clone();
        let mut work = agent.subscribe(WorkKind::Deletions, |query| query.assigned_deletions());

        while let Ok(assigned) = work.next(self.next_attempt()).await {
            let mut earlier = std::mem::take(&mut self.progress);

            for deletion in &assigned {
                let mut progress = earlier.remove(&deletion.id).unwrap_or_default();
                if let Err(error) = self.advance(deletion, &mut progress).await {
                    tracing::debug!(%error, "cannot finish a deletion; retrying later");
                }
                self.progress.insert(deletion.id, progress);
            }
            self.report_problems();
        }
    }

    fn next_attempt(&self) -> Option<Instant> {
        let pauses = self.progress.values().map(|progress| match progress {
            Progress::Stuck(_) => STUCK_PAUSE,
            Progress::New | Progress::Failing(_) | Progress::Deleted => RETRY_PAUSE,
        });
        Some(Instant::now() + pauses.min()?)
    }

    fn report_problems(&self) {
        let problems = self
            .progress
            .values()
            .filter_map(|progress| match progress {
                Progress::Stuck(problem) => Some(problem.clone()),
                Progress::New | Progress::Failing(_) | Progress::Deleted => None,
            });

        let reporter = self.agent.condition().problems();
        reporter.set(ConditionKind::DeletionPending, problems);
    }

    /// Makes one attempt to delete the data, and to confirm that.
    async fn advance(
        &self,
        deletion: &Deletion,
        progress: &mut Progress,
    ) -> Result<(), RequestError> {
        if !matches!(progress, Progress::Deleted) {
            if !self.may_start(deletion).await? {
                return Ok(());
            }
            *progress = self.delete(deletion, progress).await?;
        }

        if matches!(progress, Progress::Deleted) {
            let confirmation = DeletionRequest::Confirm(deletion.id);
            self.agent.request(Request::Deletion(confirmation)).await?;
        }
        Ok(())
    }

    /// Returns true if the tasks have stopped, and a quorum confirms that the deletion is pending.
    async fn may_start(&self, deletion: &Deletion) -> Result<bool, RequestError> {
        let id = deletion.id;
        let is_due = || {
            self.agent.query(move |core| {
                let query = core.query();
                let mut assigned = query.assigned_deletions().into_iter();
                assigned.any(|deletion| deletion.id == id && !query.has_tasks_using(&deletion))
            })
        };

        if !is_due().await? {
            return Ok(false);
        }
        self.agent
            .request(Request::Barrier(BarrierKind::Write))
            .await?;
        is_due().await
    }

    /// Deletes as much as the engine allows, and returns the progress that follows `before`.
    async fn delete(
        &self,
        deletion: &Deletion,
        before: &Progress,
    ) -> Result<Progress, RequestError> {
        let mut problem = None;
        for volume in &deletion.volumes {
            if let Err(error) = self.volumes.delete(volume).await {
                problem.get_or_insert_with(|| to_problem(volume, &error));
            }
        }
        let has_images_left = !self.delete_images(deletion).await?;

        if problem.is_none() && !has_images_left {
            return Ok(Progress::Deleted);
        }
        Ok(match before {
            Progress::New => Progress::Failing(Instant::now()),
            Progress::Failing(since) if since.elapsed() < FAILURE_GRACE => {
                Progress::Failing(*since)
            }
            _ => problem.map_or(Progress::Deleted, Progress::Stuck),
        })
    }

    /// Removes the copies of the images that were not pushed again. Returns true if none is left.
    async fn delete_images(&self, deletion: &Deletion) -> Result<bool, RequestError> {
        let Some(engine) = &self.images else {
            return Ok(true);
        };

        let mut is_complete = true;
        for image in &deletion.images {
            let reference = image.clone();
            let pushed = self
                .agent
                .query(move |core| core.query().pushed_version(&reference));
            if pushed.await?.is_some() {
                continue;
            }

            if let Err(error) = engine.remove_copy(image, deletion.id.wall()).await {
                tracing::debug!(image, %error, "cannot remove the copy of an image");
                is_complete = false;
            }
        }
        Ok(is_complete)
    }
}

fn to_problem(volume: &str, error: &VolumeError) -> NodeProblem {
    let cause = format!("the volume cannot be deleted: {error}");
    let fix = "remove the cause on that node, such as a container with `docker rm -f`; the deletion \
               then continues";

    NodeProblem::warning(ConditionKind::DeletionPending, cause, fix).about(Subject::volume(volume))
}
