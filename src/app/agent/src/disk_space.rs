//! The tasks that measure the engine's file system and remove unused images when it fills.
//!
//! They are separate, so that a slow removal does not delay the report of disk pressure.
//! [`start`] also starts the task that watches the disk of the data directory.
//!
//! The engine's *root* is the directory in which it stores images. The *ledger* lists those that
//! the agent has downloaded. An unused *copy*, which is an image from a push or from another node,
//! expires even on a disk with space.

use peer_engine::docker::EngineRoot;
use peer_engine::{AnyEngine, DockerEngine};
use peer_io_util::clock::aligned_interval;
use peer_io_util::task;
use peer_model::nodes::disk::DiskSpace;
use peer_operations::agent_handle::AgentHandle;
use std::path::Path;
use std::time::Duration;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

/// The file in the data directory that lists the images that the agent has downloaded.
const LEDGER_FILE: &str = "downloaded-images.json";
const MEASURE_INTERVAL: Duration = Duration::from_secs(4);
/// How often the engine is queried for its directory, which can change when it restarts.
const ROOT_REFRESH_INTERVAL: Duration = Duration::from_secs(5 * 60);
/// The pause after a cleanup. It limits the load on an engine whose disk stays full.
const CLEANUP_INTERVAL: Duration = Duration::from_secs(20);
/// How often old copies are removed while the disk has enough space. The first time is this long
/// after the start, so that the node has received the current records.
const EXPIRY_INTERVAL: Duration = Duration::from_secs(60 * 60);

/// Starts the tasks, and returns the queue of their measurements, in which `None` is a failed one.
/// For the built-in engine, which has no disk, the queue stays empty.
pub async fn start(
    engine: &AnyEngine,
    data_dir: &Path,
    agent: AgentHandle,
    stop: &CancellationToken,
) -> mpsc::Receiver<Option<DiskSpace>> {
    let (measurements, queue) = mpsc::channel(1);
    let AnyEngine::Docker(engine) = engine else {
        return queue;
    };

    engine.open_image_ledger(data_dir.join(LEDGER_FILE)).await;

    let reporter = agent.condition().problems().clone();
    let watching = crate::data_disk::watch(data_dir.to_owned(), reporter);
    task::spawn(stop.clone().run_until_cancelled_owned(watching));

    let (cleanup_trigger, triggers) = watch::channel(None);
    let measuring = measure(engine.clone(), measurements, cleanup_trigger);
    let cleaning = clean_up(engine.clone(), agent, triggers);
    task::spawn(stop.clone().run_until_cancelled_owned(measuring));
    task::spawn(stop.clone().run_until_cancelled_owned(cleaning));
    queue
}

/// Reports each measurement. Also sends the engine's directory to `cleanup` if it needs a cleanup.
async fn measure(
    engine: DockerEngine,
    measurements: mpsc::Sender<Option<DiskSpace>>,
    cleanup: watch::Sender<Option<EngineRoot>>,
) {
    let mut root = None;
    let mut refresh_at = Instant::now();
    let mut has_warned = false;
    let mut ticks = aligned_interval(MEASURE_INTERVAL);

    loop {
        // An unreachable engine is reported elsewhere. Its last directory is still measured.
        if refresh_at <= Instant::now()
            && let Ok(current) = engine.root().await
        {
            root = Some(current);
            refresh_at = Instant::now() + ROOT_REFRESH_INTERVAL;
        }

        if let Some(root) = &root {
            let result = root.measure().await;
            if !has_warned && let Err(error) = &result {
                tracing::warn!(
                    "{error}; this node removes no images and reports no shortage of disk space"
                );
                // The engine may have restarted with another directory.
                refresh_at = Instant::now();
            }
            has_warned = result.is_err();

            let space = result.ok();
            let needs_cleanup = space.is_some_and(|space| engine.needs_cleanup(space));
            cleanup.send_replace(needs_cleanup.then(|| root.clone()));
            if measurements.send(space).await.is_err() {
                return;
            }
        }

        ticks.tick().await;
    }
}

/// Removes unused images when triggered, and old copies regularly. Keeps the ledger's file current.
async fn clean_up(
    engine: DockerEngine,
    agent: AgentHandle,
    mut triggers: watch::Receiver<Option<EngineRoot>>,
) {
    let mut expiry_at = Instant::now() + EXPIRY_INTERVAL;

    while triggers.changed().await.is_ok() {
        // The engine's directory if it is short of space, and otherwise `None`.
        let root = triggers.borrow_and_update().clone();
        let is_short_of_space = root.is_some();

        if is_short_of_space || expiry_at <= Instant::now() {
            expiry_at = Instant::now() + EXPIRY_INTERVAL;

            if let Err(error) = remove_images(&engine, &agent, root.as_ref()).await {
                tracing::warn!(%error, "cannot remove unused images; retrying later");
            }
        }

        if let Err(error) = engine.save_image_ledger().await {
            tracing::debug!(%error, "cannot save the list of downloaded images; retrying later");
        }

        if is_short_of_space {
            sleep(CLEANUP_INTERVAL).await;
        }
    }
}

/// Removes the images that are not in use. `root` is `Some` if the disk is short of space. If it
/// still is afterwards, this also removes the images of old revisions, except the *essential* ones,
/// which allow a rollback by one revision.
///
/// With `None`, the disk has space, and only expired copies are removed.
async fn remove_images(
    engine: &DockerEngine,
    agent: &AgentHandle,
    root: Option<&EngineRoot>,
) -> anyhow::Result<()> {
    let in_use = agent.query(|core| core.query().images_in_use()).await?;
    engine.remove_unused_images(root, &in_use).await?;

    if let Some(root) = root
        && engine.needs_cleanup(root.measure().await?)
    {
        let essential = agent.query(|core| core.query().essential_images()).await?;
        engine.remove_unused_images(Some(root), &essential).await?;
    }
    Ok(())
}
