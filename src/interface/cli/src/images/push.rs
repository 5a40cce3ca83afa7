//! Sends an image to the agent, and prints the progress while the agent copies it to other nodes.
//!
//! A push first tries a shortcut without an upload, because the agent's engine may already have the
//! image. Otherwise it uploads the layers that the engine lacks. A *pinned* name ends with the
//! image's id, so it keeps its meaning after a later push.

use super::{LocalImage, tagged_name};
use crate::client::{ApiError, Client, ResponseStream, Upload, parse_response, with_query};
use crate::console::Console;
use crate::error::CliError;
use crate::transfer::{IDLE_TIMEOUT, ProgressLines, StatusLine, reported_failure};
use futures_util::StreamExt;
use peer_api_types::{KnownLayers, PushProgress, PushResult};
use peer_engine::images::{ContentImage, ImageArchive, ImageError, pack};
use peer_model::units::format_size;
use std::time::Instant;
use tokio::sync::mpsc;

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
    let started = Instant::now();

    // The agent's engine may already have the image. That shortcut sends only the id, so it cannot
    // select one of several platforms.
    let mut result = None;
    if local.selector.is_none() {
        result = push_if_present(&name, &local.id, is_quiet, client, console).await?;
    }

    let result = match result {
        Some(result) => result,
        None => upload(&name, local, is_quiet, client, console).await?,
    };
    Ok(report(&name, result, started, is_quiet, console))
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

/// Uploads the layers that the agent's engine lacks, or all if it cannot load only those.
async fn upload(
    name: &str,
    local: &LocalImage,
    is_quiet: bool,
    client: &Client,
    console: &mut Console,
) -> Result<PushResult, CliError> {
    let path = with_query("/peer/images/layers", &[("name", name)]);
    let mut known: KnownLayers = client.post(&path, &local.root_fs).await?;

    // There are at most two attempts: the second one omits no layer.
    loop {
        // The engine has the first `known.count` layers in its image `known.base`.
        let omitted = known.count.to_string();
        let parameters = [
            ("name", name),
            ("base", known.base.as_str()),
            ("omitted", omitted.as_str()),
        ];
        let path = with_query("/peer/images/upload", &parameters);
        let archive = pack_local(local, known.count)?;
        let response = client
            .post_stream(&path, Some(archive), IDLE_TIMEOUT)
            .await
            .map_err(ApiError::for_single_attempt)?;

        let last_line = read_progress(response, name, is_quiet, console).await?;
        if !last_line.needs_all_layers || known.count == 0 {
            return into_result(last_line, name);
        }

        if !is_quiet {
            console.note(&format!(
                "{name}: the node cannot reuse its layers; sending all layers"
            ));
        }
        known = KnownLayers::default();
    }
}

/// Returns the compressed archive of a local image, without its first `known_layers`.
fn pack_local(image: &LocalImage, known_layers: usize) -> Result<Upload, CliError> {
    let image = image.clone();
    into_upload(pack(move || image.save(), known_layers))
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
