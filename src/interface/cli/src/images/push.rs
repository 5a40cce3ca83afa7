//! Sends an image to the agent, and prints the progress while the agent copies it to other nodes.
//!
//! A push first tries a shortcut without an upload, because the agent's engine may already have the
//! image. Otherwise it uploads the layers that the engine lacks. A *pinned* name ends with the
//! image's id, so it keeps its meaning after a later push.
//!
//! A large image is uploaded in *parts*, each of which ends with a layer. The nodes keep them, so a
//! repeated push continues after the last complete part.

use super::export::Export;
use super::{LocalImage, tagged_name};
use crate::client::{ApiError, Client, ResponseStream, Upload, parse_response, with_query};
use crate::console::Console;
use crate::error::CliError;
use crate::transfer::{IDLE_TIMEOUT, ProgressLines, StatusLine, reported_failure};
use futures_util::StreamExt;
use peer_api_types::{KnownLayers, PushProgress, PushResult};
use peer_engine::images::{ContentImage, ImageArchive, ImageError, LayerFile, pack, pack_files};
use peer_model::units::format_size;
use std::time::Instant;
use tokio::sync::mpsc;

/// The size from which the next layers make a part.
const MIN_PART_BYTES: u64 = 32 * 1024 * 1024;

/// Pushes a local image under `name`. Returns the name, pinned to what was pushed. With `is_quiet`,
/// it prints only warnings.
pub async fn push(
    name: &str,
    local: &LocalImage,
    is_quiet: bool,
    client: &Client,
    console: &mut Console,
) -> Result<String, CliError> {
    let name = tagged_name(name)?;
    if local.root_fs.layers.is_empty() {
        return Err(CliError::new(format!(
            "cannot push {name}: it has no files"
        )));
    }
    let started = Instant::now();

    // The agent's engine may already have the image. That shortcut sends only the id, so it cannot
    // select one of several platforms.
    let mut result = None;
    if local.selector.is_none() {
        result = push_if_present(&name, &local.id, is_quiet, client, console).await?;
    }

    let result = match result {
        Some(result) => result,
        None => {
            let mut uploader = Uploader {
                name: &name,
                local,
                is_quiet,
                client,
                console,
            };
            uploader.upload().await?
        }
    };
    Ok(report(&name, result, started, is_quiet, console))
}

/// Like [`push`], for the pinned result of an earlier push, which needs no upload.
pub async fn push_again(
    name: &str,
    pushed: &str,
    is_quiet: bool,
    client: &Client,
    console: &mut Console,
) -> Result<String, CliError> {
    let name = tagged_name(name)?;
    let started = Instant::now();

    let response = request_again(&name, pushed, client).await?;
    let result = follow_progress(response, &name, is_quiet, console).await?;
    Ok(report(&name, result, started, is_quiet, console))
}

async fn request_again(
    name: &str,
    pushed: &str,
    client: &Client,
) -> Result<ResponseStream, ApiError> {
    let path = with_query("/peer/images/push", &[("name", name), ("from", pushed)]);
    let response = client.post_stream(&path, None, IDLE_TIMEOUT).await;
    response.map_err(ApiError::for_single_attempt)
}

/// Pushes the files of a project under `name`. It prints only warnings.
pub async fn push_content(
    name: &str,
    image: ContentImage,
    client: &Client,
    console: &mut Console,
) -> Result<(), CliError> {
    let started = Instant::now();
    let is_quiet = true;

    let result = match push_if_present(name, &image.id, is_quiet, client, console).await? {
        Some(result) => result,
        None => {
            let path = with_query("/peer/images/upload", &[("name", name)]);
            let archive = into_upload(image.into_archive())?;
            let response = client
                .post_stream(&path, Some(archive), IDLE_TIMEOUT)
                .await
                .map_err(ApiError::for_single_attempt)?;
            follow_progress(response, name, is_quiet, console).await?
        }
    };

    report(name, result, started, is_quiet, console);
    Ok(())
}

/// Pushes the image `id` without an upload. Returns `None` if the agent's engine does not have it.
async fn push_if_present(
    name: &str,
    id: &str,
    is_quiet: bool,
    client: &Client,
    console: &mut Console,
) -> Result<Option<PushResult>, CliError> {
    let path = with_query("/peer/images/push", &[("name", name), ("id", id)]);

    match client.post_stream(&path, None, IDLE_TIMEOUT).await {
        Err(error) if error.is_not_found() => Ok(None),
        Err(error) => Err(error.for_single_attempt().into()),
        Ok(response) => Ok(Some(
            follow_progress(response, name, is_quiet, console).await?,
        )),
    }
}

/// The upload of one local image.
struct Uploader<'a> {
    name: &'a str,
    local: &'a LocalImage,
    is_quiet: bool,
    client: &'a Client,
    console: &'a mut Console,
}

impl Uploader<'_> {
    /// Uploads the layers that the agent's engine lacks, or all if it cannot load only those.
    async fn upload(&mut self) -> Result<PushResult, CliError> {
        let known = self.known_layers().await?;
        let mut last_line = self.upload_after(known).await?;

        if last_line.needs_all_layers {
            self.note("the node cannot reuse its layers; sending all layers");
            last_line = self.upload_after(KnownLayers::default()).await?;
        }
        into_result(last_line, self.name)
    }

    async fn known_layers(&self) -> Result<KnownLayers, CliError> {
        let path = with_query("/peer/images/layers", &[("name", self.name)]);
        Ok(self.client.post(&path, &self.local.root_fs).await?)
    }

    /// Uploads the layers after the `known` ones, and returns the last line of the response.
    async fn upload_after(&mut self, known: KnownLayers) -> Result<PushProgress, CliError> {
        let console = (!self.is_quiet).then_some(&mut *self.console);

        match Export::read(self.local, known.count, console).await {
            Ok(export) => match self.push_if_unchanged(&export).await {
                Some(last_line) => Ok(last_line),
                None => self.send_parts(&export, known).await,
            },
            Err(error) => {
                self.note(&format!("reading all layers, because {error}"));

                let local = self.local.clone();
                let archive = pack(move || local.save(), known.count);
                self.send(archive, &known, false).await
            }
        }
    }

    /// Repeats an earlier push of the same image, if the cluster still has it. The first shortcut
    /// misses that with the containerd store, whose own id of an image is not the cluster's.
    async fn push_if_unchanged(&mut self, export: &Export) -> Option<PushProgress> {
        if !export.layers.is_empty() {
            return None;
        }

        let pushed = format!("{}@{}", self.name, export.id());
        let response = request_again(self.name, &pushed, self.client).await.ok()?;
        let last_line = read_progress(response, self.name, self.is_quiet, self.console).await;
        last_line.ok().filter(|line| line.result.is_some())
    }

    async fn send_parts(
        &mut self,
        export: &Export,
        mut known: KnownLayers,
    ) -> Result<PushProgress, CliError> {
        let mut layers = &export.layers[..];
        let mut earlier = PushResult::default();

        while let Some(length) = first_part(layers).filter(|_| known.accepts_parts) {
            let count = known.count + length;
            let config = export.config_of_first(count);
            let archive = pack_files(config, known.count, layers[..length].to_vec());

            let last_line = self.send(Ok(archive), &known, true).await?;
            let Some(part) = &last_line.result else {
                return Ok(last_line);
            };
            earlier.uploaded_bytes += part.uploaded_bytes;
            earlier.copied_bytes += part.copied_bytes;

            // The engine may have removed the part again, to make room.
            let now_known = self.known_layers().await?;
            if now_known.count < count {
                break;
            }
            known = KnownLayers { count, ..now_known };
            layers = &layers[length..];
        }

        let archive = pack_files(export.config.clone(), known.count, layers.to_vec());
        let mut last_line = self.send(Ok(archive), &known, false).await?;
        if let Some(result) = &mut last_line.result {
            result.uploaded_bytes += earlier.uploaded_bytes;
            result.copied_bytes += earlier.copied_bytes;
        }
        Ok(last_line)
    }

    /// Sends an archive that omits the `known` layers, and returns the last line of the response.
    async fn send(
        &mut self,
        archive: Result<ImageArchive<'static>, ImageError>,
        known: &KnownLayers,
        is_partial: bool,
    ) -> Result<PushProgress, CliError> {
        let parameters = [
            ("name", self.name),
            ("base", &known.base),
            ("omitted", &known.count.to_string()),
            ("size", &self.local.size.to_string()),
            ("partial", &is_partial.to_string()),
        ];
        let path = with_query("/peer/images/upload", &parameters);

        let body = Some(into_upload(archive)?);
        let response = self.client.post_stream(&path, body, IDLE_TIMEOUT).await;
        let response = response.map_err(ApiError::for_single_attempt)?;
        read_progress(response, self.name, self.is_quiet, self.console).await
    }

    fn note(&mut self, text: &str) {
        if !self.is_quiet {
            self.console.note(&format!("{}: {text}", self.name));
        }
    }
}

/// Returns the number of `layers` in their first part, or `None` if they make only one. A small rest
/// is no part of its own.
fn first_part(layers: &[LayerFile]) -> Option<usize> {
    let size = |layers: &[LayerFile]| layers.iter().map(|layer| layer.blob.size).sum::<u64>();

    let length = (1..layers.len()).find(|length| size(&layers[..*length]) >= MIN_PART_BYTES)?;
    (size(&layers[length..]) >= MIN_PART_BYTES).then_some(length)
}

/// Returns an archive as the body of a request.
fn into_upload(archive: Result<ImageArchive<'static>, ImageError>) -> Result<Upload, CliError> {
    let mut archive = archive.map_err(|error| CliError::new(error.to_string()))?;

    let (sender, parts) = mpsc::channel(1);
    tokio::spawn(async move {
        // After a failure, the agent rejects the incomplete archive.
        while let Some(Ok(part)) = archive.next().await {
            if sender.send(part).await.is_err() {
                break;
            }
        }
    });
    Ok(Upload::Parts(parts))
}

/// Prints the progress of a push, and returns its result.
async fn follow_progress(
    response: ResponseStream,
    name: &str,
    is_quiet: bool,
    console: &mut Console,
) -> Result<PushResult, CliError> {
    into_result(
        read_progress(response, name, is_quiet, console).await?,
        name,
    )
}

/// Prints the progress of a push, and returns its last line.
async fn read_progress(
    response: ResponseStream,
    name: &str,
    is_quiet: bool,
    console: &mut Console,
) -> Result<PushProgress, CliError> {
    let mut status = StatusLine::new();
    let mut lines = ProgressLines::new(response);

    let result = loop {
        let line = match lines.next().await {
            Ok(line) => line,
            Err(error) => {
                break Err(error.into_outcome_unknown().hint(
                    "see the pushed images with: peer image ls; it is safe to repeat the command",
                ));
            }
        };

        let progress: PushProgress = parse_response(&line)?;
        if progress.result.is_some() || progress.error.is_some() {
            break Ok(progress);
        }

        // A node that already has the image is listed too, but receives nothing.
        let is_copying = !progress.nodes.is_empty() && progress.bytes > 0;
        if is_copying && !is_quiet {
            let sent = format_size(progress.bytes);
            let nodes = progress.nodes.join(", ");
            status.update(&format!("{name}: copying to {nodes}: {sent}"), console);
        }
    };

    status.clear(console);
    result
}

/// Returns the result or the error in the last line of a push.
fn into_result(last_line: PushProgress, name: &str) -> Result<PushResult, CliError> {
    if let Some(error) = last_line.error {
        let error = reported_failure(&format!("cannot push {name}"), &error);
        return Err(
            error.hint("check the nodes with `peer doctor`; it is safe to repeat the command")
        );
    }

    last_line
        .result
        .ok_or_else(|| CliError::new("the agent's response ended without a result"))
}

/// Prints the result of a push, and returns the pinned name.
fn report(
    name: &str,
    result: PushResult,
    started: Instant,
    is_quiet: bool,
    console: &mut Console,
) -> String {
    let PushResult {
        reference,
        nodes,
        failed_copies,
        uploaded_bytes,
        copied_bytes,
        warnings,
    } = result;

    for reason in failed_copies {
        console.warn(&format!(
            "{name} was not copied to {reason}; that node fetches it when a task needs it"
        ));
    }

    if !is_quiet {
        let nodes = nodes.join(", ");
        let outcome = if uploaded_bytes == 0 && copied_bytes == 0 {
            format!("already on {nodes}")
        } else {
            let seconds = started.elapsed().as_secs_f64();
            format!("pushed to {nodes} in {seconds:.1} s")
        };
        console.note(&format!(
            "{name}: {outcome} (sent {} to the cluster, {} between nodes)",
            format_size(uploaded_bytes),
            format_size(copied_bytes)
        ));
    }

    console.print_warnings(&warnings);
    reference
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn part_ends_once_it_and_the_rest_are_large() {
        let first = |sizes: &[u64]| {
            let layer = |size: &u64| LayerFile {
                digest: String::new(),
                blob: peer_engine::images::BlobFile {
                    file: tempfile::tempfile().unwrap().into(),
                    size: size * MIN_PART_BYTES / 10,
                },
                is_compressed: true,
            };
            first_part(&Vec::from_iter(sizes.iter().map(layer)))
        };

        assert_eq!(first(&[6, 6, 30, 1]), Some(2));
        assert_eq!(first(&[30, 1, 1]), None);
        assert_eq!(first(&[]), None);
    }
}
