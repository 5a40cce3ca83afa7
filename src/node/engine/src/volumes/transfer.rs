//! Reading a volume as a tar archive, and writing an archive into a new copy.
//!
//! A copy goes through [`Volumes::write`], [`Volumes::complete_copy`] and [`Volumes::commit_copy`].

use super::archive::ArchiveScanner;
use super::settings::VolumeSettings;
use super::{
    Activity, ArchiveStream, COPY_LABEL, CopyState, STALL_TIMEOUT, Survey, VolumeContent, Volumes,
    cancelled, on_disk, tree,
};
use crate::{AnyEngine, DockerEngine, refused};
use futures_util::StreamExt;
use hyper::body::Bytes;
use peer_model::engine::OpError;
use peer_model::volumes::names::directory_of;
use ring::rand::SystemRandom;
use std::pin::pin;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::timeout;

/// How long the files of a volume are compared with its archive.
const COMPARE_TIMEOUT: Duration = Duration::from_secs(120);

impl Volumes {
    /// Sends the content of an existing volume to `out` as a tar archive. Fails if `out` is closed
    /// before the end, or if the archive lacks a part of the volume.
    pub async fn read(
        &self,
        name: &str,
        activity: Activity,
        out: mpsc::Sender<Bytes>,
    ) -> Result<(), OpError> {
        match &self.engine {
            AnyEngine::Docker(engine) => {
                let sent = self.read_from_docker(engine, name, activity, out).await;

                // The volume is closed after a failure too.
                let closed = engine.close_volume(name).await;
                sent.and(closed)
            }
            AnyEngine::Demo(engine) => {
                let archive = engine.open_volume(name).await?;
                forward_archive(archive, out).await.map(drop)
            }
        }
    }

    async fn read_from_docker(
        &self,
        engine: &DockerEngine,
        name: &str,
        activity: Activity,
        out: mpsc::Sender<Bytes>,
    ) -> Result<(), OpError> {
        match engine.open_volume(name).await? {
            VolumeContent::Directory(root) => {
                tree::run(out, move |writer| {
                    tree::write_directory(&root, activity, |_| None, writer)
                })
                .await
            }
            VolumeContent::File { path, entry } => {
                tree::run(out, move |writer| tree::write_file(&path, entry, writer)).await
            }
            VolumeContent::Archive(archive) => {
                let entries = forward_archive(archive, out).await?;

                // The files of a volume in use can change, so their number cannot be compared.
                let entries = (activity == Activity::Stopped).then_some(entries);
                check_survey(name, self.survey(name, COMPARE_TIMEOUT).await?, entries)
            }
        }
    }

    /// Creates a volume from the tar archive in `input`. The volume must not exist. Its state is
    /// [`CopyState::Incomplete`] afterwards, even if the call fails.
    pub async fn write(
        &self,
        name: &str,
        settings: &VolumeSettings,
        input: mpsc::Receiver<Bytes>,
    ) -> Result<(), OpError> {
        let settings = &self.begin_copy(name, settings).await?;

        let (checked, parts) = mpsc::channel(1);
        let scanning = scan_archive(input, checked);

        match &self.engine {
            AnyEngine::Docker(engine) => {
                engine.create_copy(name, settings).await?;
                extract_while_scanning(engine.extract(name, parts), scanning).await?;
            }
            AnyEngine::Demo(engine) => {
                extract_while_scanning(engine.write_volume(name, settings, parts), scanning)
                    .await?;
            }
        }
        Ok(())
    }

    /// Like [`Self::write`], with the content of the volume `staged`, which is then of no use.
    pub async fn write_from(
        &self,
        staged: &str,
        name: &str,
        settings: &VolumeSettings,
    ) -> Result<(), OpError> {
        // The tasks are stopped meanwhile, and a rename takes no time.
        let is_plain = directory_of(name).is_none() && settings.options.is_empty();
        if let AnyEngine::Docker(engine) = &self.engine
            && is_plain
            && engine.file_access_obstacle().await?.is_none()
        {
            engine
                .create_copy(name, &self.begin_copy(name, settings).await?)
                .await?;
            let from = engine.volume_directory(staged).await?;
            let to = engine.volume_directory(name).await?;
            let renaming = on_disk("renaming the copy", move || std::fs::rename(from, to));
            if renaming.await.is_ok() {
                return Ok(());
            }

            // The two may be on different file systems.
            self.remove(name).await?;
        }

        let (sender, parts) = mpsc::channel(1);
        let reading = self.read(staged, Activity::Stopped, sender);
        let (read, written) = tokio::join!(reading, self.write(name, settings, parts));
        written.and(read)
    }

    /// Records a new copy as incomplete. Returns `settings` with the label that identifies it.
    async fn begin_copy(
        &self,
        name: &str,
        settings: &VolumeSettings,
    ) -> Result<VolumeSettings, OpError> {
        let random = ring::rand::generate::<[u8; 16]>(&SystemRandom::new()).map_err(refused)?;
        let id = hex::encode(random.expose());

        let mut settings = settings.clone();
        settings.labels.insert(COPY_LABEL.to_owned(), id.clone());

        // A host directory has no labels.
        self.change_ledger(|entries| {
            entries.moved.remove(name);

            let copy = entries.incomplete.entry(name.to_owned()).or_default();
            copy.id = directory_of(name).is_none().then_some(id);
        })
        .await?;
        Ok(settings)
    }

    /// Flushes a written volume to disk and changes its state to [`CopyState::Unused`].
    pub async fn complete_copy(&self, name: &str) -> Result<(), OpError> {
        match &self.engine {
            AnyEngine::Docker(engine) => engine.complete_copy(name).await?,
            AnyEngine::Demo(engine) => {
                engine
                    .change_copy_state(name, CopyState::Incomplete, Some(CopyState::Unused))
                    .await?;
            }
        }

        self.change_ledger(|entries| {
            entries.incomplete.remove(name);
        })
        .await
    }

    /// Turns a [`CopyState::Unused`] copy into an ordinary volume. Has no effect on other volumes.
    pub async fn commit_copy(&self, name: &str) -> Result<(), OpError> {
        match &self.engine {
            AnyEngine::Docker(engine) => engine.commit_copy(name).await,
            AnyEngine::Demo(engine) => {
                engine
                    .change_copy_state(name, CopyState::Unused, None)
                    .await
            }
        }
    }
}

/// Fails if `survey` shows that the engine's archive of the volume `name` is incomplete. `entries`
/// is the number of its entries, unless the files may have changed.
fn check_survey(name: &str, survey: Survey, entries: Option<u64>) -> Result<(), OpError> {
    let survey = survey.through_engine();
    if !survey.unreadable.is_empty() {
        return Err(refused(format!(
            "volume {name} has files that cannot be read, so its archive is incomplete: {}",
            survey.unreadable.join(", ")
        )));
    }

    if let Some(file) = survey.ambiguous_link {
        return Err(refused(format!(
            "the engine's archive of volume {name} confuses hard links in different subvolumes \
                 or mounts; replace the link {file:?} with a copy"
        )));
    }

    match entries {
        Some(entries) if entries < survey.entries => Err(refused(format!(
            "the engine omitted {} files of volume {name}; its log names them: journalctl -u \
                 docker",
            survey.entries - entries
        ))),
        _ => Ok(()),
    }
}

fn stalled() -> OpError {
    OpError::TimedOut(format!(
        "the engine made no progress for {} s",
        STALL_TIMEOUT.as_secs()
    ))
}

/// Sends an archive to `out`, and checks that it is complete. Returns the number of its entries.
async fn forward_archive(
    mut archive: ArchiveStream,
    out: mpsc::Sender<Bytes>,
) -> Result<u64, OpError> {
    let mut scanner = ArchiveScanner::default();
    loop {
        let part = tokio::select! {
            part = timeout(STALL_TIMEOUT, archive.next()) => part.map_err(|_| stalled())?,
            () = out.closed() => return Err(cancelled()),
        };

        let Some(part) = part.transpose()? else {
            scanner.finish().map_err(refused)?;
            return Ok(scanner.entries);
        };

        scanner.scan(&part).map_err(refused)?;
        out.send(part).await.map_err(|_| cancelled())?;
    }
}

/// Passes `input` to `out` up to the end of the archive, and checks that only padding follows.
async fn scan_archive(
    mut input: mpsc::Receiver<Bytes>,
    out: mpsc::Sender<Bytes>,
) -> Result<(), OpError> {
    let mut scanner = ArchiveScanner::default();

    while !scanner.has_ended()
        && let Some(part) = input.recv().await
    {
        scanner.scan(&part).map_err(refused)?;
        // If the extraction has ended, its own result reports the reason.
        let _ = timeout(STALL_TIMEOUT, out.send(part))
            .await
            .map_err(|_| stalled())?;
    }

    // Closing `out` ends the archive for the engine. The rest of the input is only checked.
    drop(out);
    while let Some(part) = input.recv().await {
        scanner.scan(&part).map_err(refused)?;
    }
    scanner.finish().map_err(refused)
}

/// Runs both futures, and stops at the first error.
async fn extract_while_scanning(
    extracting: impl Future<Output = Result<(), OpError>>,
    scanning: impl Future<Output = Result<(), OpError>>,
) -> Result<(), OpError> {
    let mut extracting = pin!(extracting);
    let mut scanning = pin!(scanning);

    tokio::select! {
        // The scanner's error is more precise than the engine's.
        biased;
        scanned = &mut scanning => {
            scanned?;
            timeout(STALL_TIMEOUT, extracting).await.map_err(|_| stalled())?
        }
        extracted = &mut extracting => {
            extracted?;
            scanning.await
        }
    }
}
