//! Transfers of a volume's data: moves, failovers, imports and restores with their progress, and
//! downloads.

use super::{IDLE_TIMEOUT, ProgressLines, StatusLine, next_part, reported_failure};
use crate::client::{ApiError, Client, ResponseStream, Upload, parse_response, with_query};
use crate::console::Console;
use crate::error::CliError;
use peer_api_types::{
    EXPORT_COMPLETE, EXPORT_RESULT_TRAILER, TransferStage, VolumeProgress, percent_encode,
};
use peer_model::units::format_size;
use peer_model::volumes::names::directory_volume;
use std::collections::{BTreeMap, BTreeSet};
use std::io::IsTerminal;
use std::os::fd::AsFd;
use std::path::Path;
use std::time::{Duration, Instant};
use tokio::fs::File;
use tokio::io::AsyncWriteExt;

/// How long an export may take to start. The agent first waits for the volume's tasks to stop.
const EXPORT_START_TIMEOUT: Duration = Duration::from_secs(15 * 60);

/// Converts an argument to a volume's name. A path stands for the name of its host directory.
pub fn parse_volume(text: &str) -> Result<String, &'static str> {
    if text.is_empty() {
        return Err("expected the name of a volume, or the path of a host directory");
    }
    if !text.starts_with('/') {
        return Ok(text.to_owned());
    }

    directory_volume(text)
        .ok_or("this path is no volume: it belongs to the machine, or is too long")
}

pub fn volume_path(volume: &str) -> String {
    format!("/peer/volumes/{}", percent_encode(volume))
}

/// Returns the path of a request about one volume.
pub fn action_path(volume: &str, action: &str, parameters: &[(&str, &str)]) -> String {
    with_query(&format!("{}/{action}", volume_path(volume)), parameters)
}

/// Opens a standard stream as an asynchronous file.
pub fn duplicate(stream: impl AsFd) -> std::io::Result<File> {
    Ok(File::from_std(stream.as_fd().try_clone_to_owned()?.into()))
}

/// The result of a successful transfer.
#[derive(Debug, Default)]
pub struct TransferOutcome {
    /// The volumes that were copied as archives. After a move, their previous node keeps an
    /// outdated copy. That of a standby volume is deleted by the agent.
    pub archived: BTreeSet<String>,
}

/// Requests a move, a failover or an import, prints its progress, and returns its result.
pub async fn transfer(
    path: &str,
    archive: Option<Upload>,
    client: &Client,
    console: &mut Console,
) -> Result<TransferOutcome, CliError> {
    let response = client
        .post_stream(path, archive, IDLE_TIMEOUT)
        .await
        .map_err(ApiError::for_single_attempt)?;
    let mut lines = ProgressLines::new(response);
    let mut status = StatusLine::new();
    let mut outcome = TransferOutcome::default();

    // When each volume started its current pass. A move can copy twice: in advance while the task
    // runs, and again after it has stopped.
    let mut pass_starts = BTreeMap::new();

    loop {
        let line = match lines.next().await {
            Ok(line) => line,
            Err(error) => {
                status.clear(console);
                return Err(error.into_outcome_unknown().hint(
                    "see where the volume is bound with: peer volume ls; it is safe to repeat the \
                     command",
                ));
            }
        };

        let VolumeProgress {
            stage,
            volume,
            hostname,
            bytes,
            warning,
            error,
        } = parse_response(&line)?;
        let size = format_size(bytes);
        let pass_start = pass_starts
            .entry(volume.clone())
            .or_insert_with(Instant::now);
        let seconds = pass_start.elapsed().as_secs_f64();

        if let Some(warning) = warning {
            status.clear(console);
            console.warn(&format!("{volume}: {warning}"));
        }

        match stage {
            TransferStage::Loading => status.update(
                &format!("{volume}: loading the dump in a new instance: {size} so far"),
                console,
            ),
            TransferStage::Stopping => {
                status.clear(console);
                console.note_once(&format!("{volume}: stopping the tasks that use it"))
            }
            // A report without bytes marks the start of a pass.
            TransferStage::Copying if bytes == 0 => *pass_start = Instant::now(),
            TransferStage::Copying => status.update(
                &format!("{volume}: copying to {hostname}: {size} so far"),
                console,
            ),
            TransferStage::PreCopied => {
                *pass_start = Instant::now();
                status.clear(console);
                console.note(&format!(
                    "{volume}: copied {size} to {hostname} in advance, in {seconds:.1} s"
                ));
            }
            TransferStage::Copied => {
                status.clear(console);
                console.note(&format!(
                    "{volume}: copied {size} to {hostname} in {seconds:.1} s"
                ));
                outcome.archived.insert(volume);
            }
            TransferStage::Replacing => {
                console.note_once(&format!("{volume}: replacing the data on {hostname}"))
            }
            TransferStage::Synchronizing => status.update(
                &format!("{volume}: waiting for the standby on {hostname} to catch up"),
                console,
            ),
            TransferStage::Promoted => {
                status.clear(console);
                console.note(&format!("{volume}: promoted the standby on {hostname}"));
                outcome.archived.remove(&volume);
            }
            // A volume is *bound* to the node that has its data.
            TransferStage::Done => {
                console.note(&format!("{volume}: bound to {hostname}"));
                return Ok(outcome);
            }
            TransferStage::Failed => {
                status.clear(console);
                return Err(reported_failure(&volume, &error.unwrap_or_default()));
            }
            TransferStage::Planned | TransferStage::Other(_) => {}
        }
    }
}

/// A POST request whose response is the data of a volume.
pub struct ExportSource<'a> {
    /// The volume's name, for messages.
    pub volume: &'a str,
    /// The path and the query of the request. The query must have `trailer=1`, so that the agent
    /// confirms the end of the data in an HTTP trailer.
    pub request_path: String,
}

/// Writes the data to the file `output`, or else to standard output.
pub async fn save(
    source: &ExportSource<'_>,
    output: Option<&Path>,
    client: &Client,
    console: &mut Console,
) -> Result<(), CliError> {
    if let Some(path) = output {
        return export_to_file(source, path, client, console).await;
    }

    if std::io::stdout().is_terminal() {
        return Err(CliError::usage("cannot write the data to a terminal")
            .hint("use --output FILE, or a pipe"));
    }

    let mut stdout = duplicate(std::io::stdout())
        .map_err(|error| CliError::new(format!("cannot write to standard output: {error}")))?;
    download(source, &mut stdout, client, console).await
}

/// Writes the archive to `PATH.partial`, and renames that to `path` once it is complete. A failed
/// export must not replace an earlier backup.
async fn export_to_file(
    source: &ExportSource<'_>,
    path: &Path,
    client: &Client,
    console: &mut Console,
) -> Result<(), CliError> {
    let metadata = tokio::fs::metadata(path).await;
    if metadata.is_ok_and(|metadata| !metadata.is_file()) {
        return Err(
            CliError::usage(format!("--output {}: not a regular file", path.display()))
                .hint("redirect standard output instead"),
        );
    }

    let mut partial = path.as_os_str().to_owned();
    partial.push(".partial");
    let write_error = |error| CliError::new(format!("cannot write {}: {error}", path.display()));

    // The file exists only if an earlier export was killed.
    let _ = tokio::fs::remove_file(&partial).await;
    let mut file = tokio::fs::OpenOptions::new()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(&partial)
        .await
        .map_err(write_error)?;

    let saving = async {
        download(source, &mut file, client, console).await?;
        file.sync_all().await.map_err(write_error)?;
        tokio::fs::rename(&partial, path).await.map_err(write_error)
    };
    let result = saving.await;
    if result.is_err() {
        // The export's own error is the one to report.
        let _ = tokio::fs::remove_file(&partial).await;
    }

    result
}

/// Requests the volume's archive, and writes it to `out`.
async fn download(
    source: &ExportSource<'_>,
    out: &mut File,
    client: &Client,
    console: &mut Console,
) -> Result<(), CliError> {
    let volume = source.volume;
    let mut response = client
        .post_stream(&source.request_path, None, EXPORT_START_TIMEOUT)
        .await?;

    let mut status = StatusLine::new();
    let copied = copy_archive(volume, &mut response, out, &mut status, console).await;
    status.clear(console);

    let bytes = copied?;
    console.note(&format!("{volume}: exported {}", format_size(bytes)));
    Ok(())
}

/// Copies the body of `response` to `out`, and returns its size in bytes.
async fn copy_archive(
    volume: &str,
    response: &mut ResponseStream,
    out: &mut File,
    status: &mut StatusLine,
    console: &mut Console,
) -> Result<u64, CliError> {
    let write_error = |error| CliError::new(format!("cannot write the archive: {error}"));

    let mut bytes = 0;
    loop {
        let part = next_part(response)
            .await
            .map_err(|error| incomplete(volume, error))?;
        let Some(part) = part else { break };

        out.write_all(&part).await.map_err(write_error)?;
        bytes += part.len() as u64;
        if status.is_terminal {
            status.update(
                &format!("{volume}: exporting: {}", format_size(bytes)),
                console,
            );
        }
    }

    out.flush().await.map_err(write_error)?;
    match response.trailer(EXPORT_RESULT_TRAILER).as_deref() {
        Some(EXPORT_COMPLETE) => Ok(bytes),
        Some(reason) => Err(incomplete(volume, peer_model::problem::printable(reason))),
        None => Err(incomplete(volume, "the agent did not confirm its end")),
    }
}

fn incomplete(volume: &str, reason: impl std::fmt::Display) -> CliError {
    CliError::new(format!("the archive of {volume} is incomplete: {reason}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{FakeAgent, HANG_UP, console, json_lines_response};
    use peer_api_types::{ErrorBody, ErrorCode};
    use serde_json::{Value, json};

    /// Returns the exit status of a move that gets this response.
    async fn exit_status(status: u16, lines: &[Value]) -> u8 {
        let body = json_lines_response(lines);
        let agent = FakeAgent::start(move |_| (status, body.clone()));
        let (mut console, _, _) = console(false);

        let path = "/peer/volumes/data/move";
        let result = transfer(path, None, &agent.client(), &mut console).await;
        result.unwrap_err().code()
    }

    #[tokio::test]
    async fn move_exits_with_5_if_outcome_of_step_is_unknown() {
        let failed = |code| json!({ "Stage": "failed", "Error": ErrorBody::new(code, "text") });

        assert_eq!(
            exit_status(200, &[failed(ErrorCode::OutcomeUnknown)]).await,
            5
        );
        assert_eq!(exit_status(200, &[failed(ErrorCode::NoQuorum)]).await, 1);
    }

    #[tokio::test]
    async fn move_exits_with_5_if_connection_ends_without_result() {
        assert_eq!(exit_status(HANG_UP, &[]).await, 5);
        assert_eq!(exit_status(200, &[json!({ "Stage": "stopping" })]).await, 5);
    }
}
