//! A command of a backup or a restore, which runs in a task's container on any node.
//!
//! Docker cannot stop an exec, and it drops the unread output two seconds after the process has
//! ended. The command therefore runs inside a *wrapper*, `command.sh`, which stops it if the agent
//! closes its input early. The wrapper also ends the output with a *trailer*, which has a random
//! marker and the exit status, and it runs until the agent has read that trailer.

use super::command_error::{CommandError, start_error, unreachable};
use super::container::{TaskContainer, read_json};
use super::stderr::ErrorOutput;
use crate::backups::BackupContext;
use crate::engine_proxy::{self, Request, body};
use hyper::http::Method;
use hyper::http::header::{CONNECTION, CONTENT_TYPE, HeaderValue, UPGRADE};
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use peer_model::backups::BackupJob;
use peer_model::masking::Masker;
use peer_restic::Download;
use serde::Deserialize;
use serde_json::{Value, json};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt, BufReader, ReadHalf, WriteHalf};
use tokio::time::timeout;

const WRAPPER: &str = include_str!("command.sh");
const STATUS_DIGITS: usize = 3;
/// The type of a frame with standard output, in Docker's multiplexed stream.
const STDOUT_FRAME: u8 = 1;
/// Docker's frames have at most 32 KiB. The task's node may be a hostile worker.
const MAX_FRAME_BYTES: u32 = 1024 * 1024;
/// How much of a short output is kept.
const MAX_OUTPUT_BYTES: usize = 1024 * 1024;
/// How long the wrapper may take to exit after the trailer.
const EXIT_TIMEOUT: Duration = Duration::from_secs(5);
/// How the engine's message starts if it cannot start a process. It arrives as standard output.
const START_FAILURE: &[u8] = b"OCI runtime exec failed";

#[derive(Deserialize)]
struct CreatedExec {
    #[serde(rename = "Id")]
    id: String,
}

fn json_request(path: &str, body: &Value) -> Request {
    let mut request = engine_proxy::empty_request(Method::POST, path);
    request
        .headers_mut()
        .insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    *request.body_mut() = body::full(body.to_string());
    request
}

/// What the wrapper does with its standard input.
#[derive(Clone, Copy)]
enum Input {
    /// It stops the script if the input ends early.
    Control,
    /// It passes the input to the script.
    Data,
}

/// A running command. Dropping it stops the command, unless that reads data.
pub struct TaskCommand {
    input: WriteHalf<TokioIo<Upgraded>>,
    output: Output,
    masker: Arc<Masker>,
}

impl TaskCommand {
    /// Runs a script whose output is not data.
    pub async fn run(
        job: &BackupJob,
        script: &str,
        context: &Arc<BackupContext>,
    ) -> Result<(), CommandError> {
        let container = TaskContainer::of_job(job, context).await?;
        Self::output(&container, &format!("exec >&2; {script}")).await?;
        Ok(())
    }

    /// Runs a script, and returns the start of its output.
    pub async fn output(container: &TaskContainer, script: &str) -> Result<String, CommandError> {
        let mut command = Self::start(container, script).await?;

        let mut output = Vec::new();
        while let Some(part) = command.next_output().await? {
            output.extend(part);
            output.truncate(MAX_OUTPUT_BYTES);
        }
        Ok(String::from_utf8_lossy(&output).into_owned())
    }

    /// Runs a script with `dump` as its standard input. `sent` counts the bytes.
    pub async fn feed(
        container: &TaskContainer,
        script: &str,
        dump: Download,
        sent: &AtomicU64,
    ) -> Result<(), CommandError> {
        let mut command = Self::start_wrapper(container, script, Input::Data).await?;

        let status = tokio::select! {
            status = command.output.wait_for_status() => status?,
            Err(error) = send_dump(dump, &mut command.input, sent) => return Err(error),
        };
        command.finish(status).await?;

        // A database client can exit with status 0 after a statement has failed.
        match command.output.errors.failed_statement(&command.masker) {
            Some(line) => Err(CommandError::FailedStatement(line)),
            None => Ok(()),
        }
    }

    /// Starts a script, with the user and the environment of the container.
    pub async fn start(container: &TaskContainer, script: &str) -> Result<Self, CommandError> {
        Self::start_wrapper(container, script, Input::Control).await
    }

    async fn start_wrapper(
        container: &TaskContainer,
        script: &str,
        input: Input,
    ) -> Result<Self, CommandError> {
        let marker = peer_identity::random::command_id()
            .map_err(unreachable)?
            .to_string();
        let mode = match input {
            Input::Control => "control",
            Input::Data => "input",
        };
        let exec = json!({
            "AttachStdin": true,
            "AttachStdout": true,
            "AttachStderr": true,
            "Cmd": ["sh", "-c", WRAPPER, "peer-backup", script, marker, mode],
        });
        let create = json_request(&format!("/containers/{}/exec", container.id), &exec);
        let created: CreatedExec = read_json(container.send(create).await?).await?;

        let mut start = json_request(&format!("/exec/{}/start", created.id), &json!({}));
        start
            .headers_mut()
            .insert(CONNECTION, HeaderValue::from_static("Upgrade"));
        start
            .headers_mut()
            .insert(UPGRADE, HeaderValue::from_static("tcp"));
        let upgraded = hyper::upgrade::on(container.send(start).await?).await;

        let (reader, input) = tokio::io::split(TokioIo::new(upgraded.map_err(unreachable)?));
        Ok(Self {
            input,
            output: Output {
                reader: BufReader::new(reader),
                marker,
                held_back: Vec::new(),
                errors: ErrorOutput::default(),
            },
            masker: container.masker.clone(),
        })
    }

    /// Returns the next part of standard output, which may be empty. Returns `None` only after the
    /// whole output of a command that has succeeded.
    pub async fn next_output(&mut self) -> Result<Option<Vec<u8>>, CommandError> {
        if let Some(status) = self.output.exit_status() {
            self.finish(status).await?;
            return Ok(None);
        }
        self.output.next_part().await.map(Some)
    }

    /// Lets the wrapper exit, and converts the status.
    async fn finish(&mut self, status: u16) -> Result<(), CommandError> {
        // Standard error has its own pipe, so its end can arrive after the trailer.
        let exiting = async {
            // The wrapper exits on this line or on the end of its input, and may already have.
            let _ = self.input.write_all(b"done\n").await;
            let _ = self.input.shutdown().await;

            while self.output.read_frame().await.is_ok() {
                self.output.held_back.clear();
            }
        };
        let _ = timeout(EXIT_TIMEOUT, exiting).await;

        if status == 0 {
            return Ok(());
        }
        let errors = self.output.errors.quote(&self.masker);
        Err(CommandError::Failed { status, errors })
    }
}

/// Sends a dump, and ends the input. Fails only if the dump cannot be read. The command's output
/// reports every other outcome.
async fn send_dump(
    mut dump: Download,
    input: &mut WriteHalf<TokioIo<Upgraded>>,
    sent: &AtomicU64,
) -> Result<(), CommandError> {
    while let Some(part) = dump.next().await.map_err(CommandError::Input)? {
        if input.write_all(&part).await.is_err() {
            return Ok(());
        }
        sent.fetch_add(part.len() as u64, Ordering::Relaxed);
    }

    let _ = input.shutdown().await;
    Ok(())
}

/// The output streams of a command.
struct Output {
    reader: BufReader<ReadHalf<TokioIo<Upgraded>>>,
    marker: String,
    /// The end of standard output, which may be the trailer or a part of it.
    held_back: Vec<u8>,
    errors: ErrorOutput,
}

impl Output {
    /// Reads one frame, and returns the part of standard output that cannot be the trailer.
    async fn next_part(&mut self) -> Result<Vec<u8>, CommandError> {
        let is_at_start = self.held_back.is_empty();
        if self.read_frame().await.is_err() {
            return Err(unreachable(
                "the container or the connection ended before the command",
            ));
        }
        if is_at_start && self.held_back.starts_with(START_FAILURE) {
            let message = String::from_utf8_lossy(&self.held_back);
            return Err(start_error(message.trim()));
        }

        // Keep as many bytes as a trailer has, and return those before them.
        let data_bytes = self
            .held_back
            .len()
            .saturating_sub(self.marker.len() + STATUS_DIGITS);
        let end = self.held_back.split_off(data_bytes);
        Ok(std::mem::replace(&mut self.held_back, end))
    }

    async fn wait_for_status(&mut self) -> Result<u16, CommandError> {
        loop {
            if let Some(status) = self.exit_status() {
                return Ok(status);
            }
            self.next_part().await?;
        }
    }

    /// Returns the status in the trailer, once that has arrived.
    fn exit_status(&self) -> Option<u16> {
        let digits = self.held_back.strip_prefix(self.marker.as_bytes())?;
        let digits = str::from_utf8(digits)
            .ok()
            .filter(|digits| digits.len() == STATUS_DIGITS)?;
        digits.parse().ok()
    }

    /// Appends one frame to `held_back` or to `errors`.
    async fn read_frame(&mut self) -> std::io::Result<()> {
        // A frame's header has the stream's type, three unused bytes, and the data's length.
        let [kind, ..] = self.reader.read_u32().await?.to_be_bytes();
        let length = self.reader.read_u32().await?;
        if length > MAX_FRAME_BYTES {
            return Err(std::io::ErrorKind::InvalidData.into());
        }

        let mut data = vec![0; length as usize];
        self.reader.read_exact(&mut data).await?;

        if kind == STDOUT_FRAME {
            self.held_back.append(&mut data);
        } else {
            self.errors.push(&data);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn container_that_exits_during_the_start_counts_as_missing_task() {
        let exited = "Container 4612 is not running: Exited (137) Less than a second ago";
        assert!(matches!(start_error(exited), CommandError::NoTask));

        let no_shell = "OCI runtime exec failed: exec: \"sh\": executable file not found";
        assert!(matches!(start_error(no_shell), CommandError::NotStarted(_)));
    }
}
