//! Spare copies of images, which let a service survive the loss of the only node that runs it.
//!
//! The core selects the images that this node must hold. This task gets them, checks regularly that
//! they are still there, and reports those that it cannot get.

use crate::agent_handle::AgentHandle;
use peer_core::view::SpareImage;
use peer_core::work::WorkKind;
use peer_engine::DockerEngine;
use peer_model::limits::PULL_TIMEOUT;
use peer_model::problem::{ConditionKind, NodeProblem, Subject};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

/// The wait before the first check of an image, because further replicas may be starting.
const FIRST_CHECK_DELAY: Duration = Duration::from_secs(3);
/// How long a check runs before disk pressure can end it. It confirms an existing copy sooner.
const DISK_PRESSURE_GRACE: Duration = Duration::from_secs(2);
/// How often a copy is checked. It is also the shortest wait after a failure.
const CHECK_INTERVAL: Duration = Duration::from_secs(30);
/// The wait after a failure, as a multiple of the time that the attempt took. A large download that
/// fails is thus not repeated all the time.
const FAILURE_WAIT_FACTOR: u32 = 20;
const MAX_FAILURE_WAIT: Duration = Duration::from_secs(3_600);

/// The state of one selected image.
struct Spare {
    check_at: Instant,
    problem: Option<NodeProblem>,
}

/// Holds the selected images until the agent stops.
pub(super) async fn keep_copies(engine: DockerEngine, agent: AgentHandle) {
    let mut spares: BTreeMap<String, Spare> = BTreeMap::new();
    let mut work = agent.subscribe(WorkKind::SpareImages, |query| query.spare_images());

    loop {
        let next_check = spares.values().map(|spare| spare.check_at).min();
        let Ok(selected) = work.next(next_check).await else {
            return;
        };

        // A download that fills the disk ends this node's selection for a moment. The wait after
        // that failure must outlast it.
        spares.retain(|image, spare| {
            spare.check_at > Instant::now() || selected.iter().any(|other| other.image == *image)
        });

        let mut problems = Vec::new();
        for image in &selected {
            let spare = spares.entry(image.image.clone()).or_insert_with(|| Spare {
                check_at: Instant::now() + FIRST_CHECK_DELAY,
                problem: None,
            });

            if spare.check_at <= Instant::now() {
                *spare = check(&engine, &agent, image).await;
            }
            problems.extend(spare.problem.clone());
        }

        agent
            .condition()
            .problems()
            .set(ConditionKind::ImageAtRisk, problems);
    }
}

/// Gets an image if it is missing, and returns its new state.
async fn check(engine: &DockerEngine, agent: &AgentHandle, image: &SpareImage) -> Spare {
    let started = Instant::now();
    let result = hold(engine, image, disk_pressure_begins(agent)).await;

    match result {
        Ok(()) => Spare {
            check_at: Instant::now() + CHECK_INTERVAL,
            problem: None,
        },
        Err(failure) => Spare {
            check_at: Instant::now() + wait_after_failure(started.elapsed()),
            problem: Some(problem(image, &failure)),
        },
    }
}

fn wait_after_failure(attempt: Duration) -> Duration {
    (attempt * FAILURE_WAIT_FACTOR).clamp(CHECK_INTERVAL, MAX_FAILURE_WAIT)
}

/// Returns once this node is under disk pressure, or the agent has stopped.
async fn disk_pressure_begins(agent: &AgentHandle) {
    sleep(DISK_PRESSURE_GRACE).await;

    let mut work = agent.subscribe(WorkKind::SpareImages, |query| query.has_disk_pressure());
    while let Ok(has_pressure) = work.next(None).await {
        if has_pressure {
            return;
        }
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

/// Ensures that the engine has the image. The download is cancelled when `disk_pressure` completes,
/// because a spare copy must not take the space that tasks need.
async fn hold(
    engine: &DockerEngine,
    spare: &SpareImage,
    disk_pressure: impl Future<Output = ()>,
) -> Result<(), HoldError> {
    if spare.has_disk_pressure {
        let is_present = engine.has_image_or_copy(&spare.image).await?;
        return is_present.then_some(()).ok_or(HoldError::DiskPressure);
    }

    let download = engine.ensure_spare_image(&spare.image, spare.auth.clone());
    tokio::select! {
        result = timeout(PULL_TIMEOUT, download) => {
            result.map_err(|_| HoldError::TimedOut)??;
            Ok(())
        }
        () = disk_pressure => Err(HoldError::DiskPressure),
    }
}

fn problem(spare: &SpareImage, failure: &HoldError) -> NodeProblem {
    let name = peer_model::images::ImageRef::parse(&spare.image).familiar();
    let cause = format!(
        "there is no spare copy of the image {name}, so the service's next task may not start: \
         {failure}"
    );
    let fix = match failure {
        HoldError::DiskPressure => "free disk space; `docker system df` shows its use".to_owned(),
        _ => format!("run `peer image push {name}` on a machine that has the image"),
    };

    NodeProblem::warning(ConditionKind::ImageAtRisk, cause, fix)
        .about(Subject::service(&spare.service))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn download_ends_when_disk_pressure_begins() {
        // This engine never responds.
        let dir = tempfile::tempdir().unwrap();
        let socket = dir.path().join("s");
        let listener = tokio::net::UnixListener::bind(&socket).unwrap();
        let spare = SpareImage {
            image: "app:1".to_owned(),
            service: "web".to_owned(),
            auth: None,
            has_disk_pressure: false,
        };

        let mut connection = None;
        let disk_pressure = async {
            connection = Some(listener.accept().await.unwrap());
        };
        let result = hold(&DockerEngine::new(&socket), &spare, disk_pressure).await;

        assert!(matches!(result, Err(HoldError::DiskPressure)), "{result:?}");
        assert!(connection.is_some());
    }

    #[test]
    fn wait_after_failure_grows_with_its_cost() {
        let wait = |secs| wait_after_failure(Duration::from_secs(secs)).as_secs();

        assert_eq!([0, 60, 1_800].map(wait), [30, 1_200, 3_600]);
    }
}
