//! The messages on restic's standard error, and the error that they and its exit status amount to.
//!
//! restic retries a failed request to its storage for a long time. The messages show earlier that
//! it cannot succeed.
//!
//! The *source script* is the command that feeds restic the data of a backup. `patience` is how
//! long a request may keep failing before the command is ended.

use super::{SOURCE_STARTED, wait_for_stall};
use crate::retries::Retries;
use crate::{Error, Restic};
use serde::Deserialize;
use std::os::unix::process::ExitStatusExt;
use std::process::ExitStatus;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, BufReader};
use tokio::net::unix::OwnedReadHalf;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

const MAX_LINE_BYTES: u64 = 64 * 1024;
/// The number of restic's messages that an error quotes.
const QUOTED_MESSAGES: usize = 3;
/// The length to which each of them is shortened.
const QUOTED_CHARS: usize = 300;

/// Reads restic's standard error.
pub(super) struct MessageLog {
    restic: Restic,
    reader: BufReader<OwnedReadHalf>,
    /// The received part of the current line.
    line: Vec<u8>,
    /// The first messages, which have the cause, and the latest one. They have no credentials.
    quoted: Vec<String>,
    pid: u32,
    retries: Retries,
    source_started: CancellationToken,
}

/// The final error of a command with `--json`.
#[derive(Deserialize)]
struct ExitError {
    message: String,
}

/// Why [`MessageLog::read`] has returned.
pub(super) enum ReadEnd {
    /// There are no more messages.
    Closed,
    /// restic retries without progress, or has given up on an upload.
    StorageFailed,
}

impl MessageLog {
    /// Creates the log of the process `pid`. It cancels `source_started` once the source script has
    /// reported its start.
    pub(super) fn new(
        restic: &Restic,
        messages: OwnedReadHalf,
        pid: u32,
        source_started: CancellationToken,
    ) -> Self {
        Self {
            restic: restic.clone(),
            reader: BufReader::new(messages),
            line: Vec::new(),
            quoted: Vec::new(),
            pid,
            retries: Retries::default(),
            source_started,
        }
    }

    /// Removes and returns the latest message, or an empty string if there is none.
    pub(super) fn take_latest(&mut self) -> String {
        self.quoted.pop().unwrap_or_default()
    }

    /// Reads messages until they end or show that restic cannot succeed.
    pub(super) async fn read(&mut self) -> ReadEnd {
        let patience = self.restic.patience;
        let mut stall = Box::pin(wait_for_stall(self.pid, patience));

        loop {
            let was_retrying = self.retries.is_retrying();
            let mut limited = (&mut self.reader).take(MAX_LINE_BYTES);

            // A repeated upload may take any time, as long as data moves.
            let read = tokio::select! {
                read = limited.read_until(b'\n', &mut self.line) => read,
                () = &mut stall, if was_retrying => return ReadEnd::StorageFailed,
            };
            if matches!(read, Ok(0) | Err(_)) {
                return ReadEnd::Closed;
            }

            let line = std::mem::take(&mut self.line);
            let line = String::from_utf8_lossy(&line);

            // restic 0.18.1 hangs after this error. It stops reading from `SOURCE_SCRIPT`, but
            // still waits for its exit: https://github.com/restic/restic/issues/5683
            if let Some(cause) = cause_of_failed_upload(&line) {
                self.quote(cause);
                return ReadEnd::StorageFailed;
            }

            self.record(line.trim());
            if self.retries.is_hopeless(patience, Instant::now()) {
                return ReadEnd::StorageFailed;
            }

            // A stall counts only from the first failure, so its timer restarts until then.
            if !was_retrying {
                stall.set(wait_for_stall(self.pid, patience));
            }
        }
    }

    /// Applies one line of standard error. `request` is restic's name for a call to its storage.
    fn record(&mut self, line: &str) {
        if line == SOURCE_STARTED {
            self.source_started.cancel();
        } else if let Some((request, _)) = line.split_once(" operation successful after") {
            self.retries.end(request);

            // The storage has recovered, so the earlier messages explain no later error.
            if !self.retries.is_retrying() {
                self.quoted.clear();
            }
        } else if let Some((request, rest)) = line.split_once(" returned error, retrying after") {
            self.retries.record_failure(request, Instant::now());
            self.quote(rest.split_once(": ").map_or(rest, |(_, cause)| cause));
        } else if let Ok(error) = serde_json::from_str::<ExitError>(line) {
            self.quote(&error.message);
        } else if !line.is_empty() && !line.starts_with('{') {
            // This is a plain message. It may report that restic has given up on a request.
            if let Some((request, _)) = line.split_once(" failed: ") {
                self.retries.end(request);
            }
            self.quote(line);
        }
    }

    /// Keeps `message` for the error, without credentials. If the list is full, the message
    /// replaces the latest one.
    fn quote(&mut self, message: &str) {
        if self.quoted.len() == QUOTED_MESSAGES {
            self.quoted.pop();
        }

        let masked = self.restic.access.mask(message.trim());
        let text = masked.replace("Fatal: ", "").replace('\n', "; ");
        self.quoted.push(format!("{text:.QUOTED_CHARS$}"));
    }

    /// Converts an exit status, as restic's manual lists them under "Scripting".
    pub(super) fn interpret(self, status: ExitStatus) -> Result<(), Error> {
        // The latest message is the conclusion, so it comes first.
        let mut messages = self.quoted;
        if let Some(conclusion) = messages.pop() {
            messages.insert(0, conclusion);
        }
        let message = messages.join("; ");

        match status.code() {
            // restic also exits with 0 if the storage has refused to delete a file.
            Some(0) if message.contains("unable to remove") => Err(Error::Failed(message)),
            Some(0) => Ok(()),
            Some(10) => Err(Error::NoRepository(self.restic.access.location())),
            Some(11) => Err(Error::Locked(message)),
            Some(12) => Err(Error::WrongPassword),
            Some(_) if message.is_empty() => Err(Error::Failed(status.to_string())),
            Some(_) => Err(Error::Failed(message)),
            None => Err(Error::Killed(status.signal().unwrap_or_default())),
        }
    }
}

/// Returns the cause if `line` reports that restic will not retry an upload of data or of an index.
///
/// restic cannot continue without those files. It can continue after it fails to refresh its lock.
fn cause_of_failed_upload(line: &str) -> Option<&str> {
    let (request, result) = line.split_once(">) ")?;
    let (file_type, _id) = request.strip_prefix("Save(<")?.split_once('/')?;
    if !matches!(file_type, "data" | "index") {
        return None;
    }

    result.strip_prefix("failed: ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_upload_of_data_or_index_is_fatal() {
        for file in ["data/c066c1018c", "index/c2f8e8f7f4"] {
            let line = format!("Save(<{file}>) failed: write /r: no space left on device");

            let cause = cause_of_failed_upload(&line);

            assert_eq!(cause, Some("write /r: no space left on device"));
        }
    }

    #[test]
    fn retries_and_other_requests_are_not_fatal() {
        for line in [
            "Save(<data/c066c1018c>) returned error, retrying after 1s: login failed: timeout",
            "Save(<data/c066c1018c>) operation successful after 1 retries",
            "Save(<lock/c066c1018c>) failed: permission denied",
            "Remove(<data/c066c1018c>) failed: permission denied",
        ] {
            assert_eq!(cause_of_failed_upload(line), None, "{line}");
        }
    }
}
