//! Spare copies of images, which let a service survive the loss of the only node that runs it.
//!
//! The core selects the images that this node must hold. This task gets them, checks regularly that
//! they are still there, and reports those that it cannot get.

use crate::agent_handle::AgentHandle;
use peer_core::view::SpareImage;
use peer_engine::DockerEngine;
use peer_io_util::clock::aligned_interval;
use peer_model::limits::PULL_TIMEOUT;
use peer_model::problem::{ConditionKind, NodeProblem, Subject};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::{Instant, timeout};

/// How often the selection is read.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// How often a copy is checked, or a failure is retried.
const CHECK_INTERVAL: Duration = Duration::from_secs(30);

/// The state of one selected image.
struct Spare {
    check_at: Instant,
    problem: Option<NodeProblem>,
}

/// Holds the selected images until the agent stops.
pub(super) async fn keep_copies(engine: DockerEngine, agent: AgentHandle) {
    let mut spares: BTreeMap<SpareImage, Spare> = BTreeMap::new();
    let mut ticks = aligned_interval(POLL_INTERVAL);

    loop {
        ticks.tick().await;
        let Ok(selected) = agent.query(|core| core.query().spare_images()).await else {
            return;
        };

        spares.retain(|image, _| selected.contains(image));
        for image in selected {
            // The first check is delayed, because further replicas may be starting.
            let spare = spares.entry(image.clone()).or_insert_with(|| Spare {
                check_at: Instant::now() + POLL_INTERVAL / 2,
                problem: None,
            });

            if spare.check_at <= Instant::now() {
                let failure = hold(&engine, &image).await.err();
                spare.problem = failure.map(|failure| problem(&image, &failure));
                spare.check_at = Instant::now() + CHECK_INTERVAL;
            }
        }

        let problems = spares.values().filter_map(|spare| spare.problem.clone());
        agent
            .condition()
            .problems()
            .set(ConditionKind::ImageAtRisk, problems);
    }
}

/// The reason why this node has no spare copy.
#[derive(Debug, thiserror::Error)]
enum HoldError {
    #[error("the node is short of disk space")]
    DiskPressure,
    #[error("the download has timed out")]
    TimedOut,
    #[error(transparent)]
    Engine(#[from] peer_model::engine::OpError),
}

async fn hold(engine: &DockerEngine, spare: &SpareImage) -> Result<(), HoldError> {
    if spare.has_disk_pressure {
        let is_present = engine.holds_image(&spare.image).await?;
        return is_present.then_some(()).ok_or(HoldError::DiskPressure);
    }

    timeout(
        PULL_TIMEOUT,
        engine.hold_image(&spare.image, spare.auth.clone()),
    )
    .await
    .map_err(|_| HoldError::TimedOut)??;
    Ok(())
}

fn problem(spare: &SpareImage, failure: &HoldError) -> NodeProblem {
    let name = peer_model::image::ImageRef::parse(&spare.image).familiar();
    let cause = format!(
        "there is no spare copy of the image {name}, so the service may not survive the loss of a \
         node: {failure}"
    );
    let fix = match failure {
        HoldError::DiskPressure => "free disk space; `docker system df` shows its use".to_owned(),
        _ => format!("run `peer image push {name}` on a machine that has the image"),
    };

    NodeProblem::warning(ConditionKind::ImageAtRisk, cause, fix)
        .about(Subject::service(&spare.service))
}
