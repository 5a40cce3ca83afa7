//! The parts that transfers of volumes and of images share: the agent's lines of progress, and
//! their display. [`volumes`] has the transfers that `peer volume` shares with backups.

pub mod volumes;

use crate::client::ResponseStream;
use crate::console::Console;
use crate::error::CliError;
use crate::escape;
use hyper::body::Bytes;
use peer_api_types::{ErrorBody, ErrorCode};
use std::io::IsTerminal;
use std::time::{Duration, Instant};
use tokio::time::timeout;

/// How long the agent may send nothing during a transfer. Its own timeouts are shorter.
pub const IDLE_TIMEOUT: Duration = Duration::from_secs(150);
/// The interval between progress lines if they cannot be redrawn.
const LOG_INTERVAL: Duration = Duration::from_secs(10);
/// Moves a terminal's cursor to the start of the line, and erases that line.
const ERASE_LINE: &str = "\r\x1b[K";
/// Maximum size of one line of progress.
const MAX_LINE_BYTES: usize = 64 * 1024;

/// Returns the next part of the response to a transfer, or `None` at its end.
pub async fn next_part(response: &mut ResponseStream) -> Result<Option<Bytes>, CliError> {
    match timeout(IDLE_TIMEOUT, response.next()).await {
        Ok(part) => Ok(part?),
        Err(_) => Err(CliError::new(format!(
            "the agent sent nothing for {} s",
            IDLE_TIMEOUT.as_secs()
        ))),
    }
}

/// Converts the error in the last line of progress. `context` precedes its message.
pub fn reported_failure(context: &str, error: &ErrorBody) -> CliError {
    let message = format!("{context}: {}", error.plain_message());
    if error.is(ErrorCode::OutcomeUnknown) {
        CliError::outcome_unknown(message)
    } else {
        CliError::new(message)
    }
}

/// The response to a transfer: lines of progress, of which the last one has the result.
pub struct ProgressLines {
    response: ResponseStream,
    buffer: Vec<u8>,
}

impl ProgressLines {
    pub fn new(response: ResponseStream) -> Self {
        Self {
            response,
            buffer: Vec::new(),
        }
    }

    /// Returns the next line. The caller stops at the result, so the end of the response is an
    /// error.
    pub async fn next(&mut self) -> Result<String, CliError> {
        loop {
            if let Some(end) = self.buffer.iter().position(|byte| *byte == b'\n') {
                let line: Vec<u8> = self.buffer.drain(..=end).collect();
                return Ok(String::from_utf8_lossy(&line).into_owned());
            }

            // A line that is too long is treated like the end of the response.
            match next_part(&mut self.response).await? {
                Some(part) if self.buffer.len() <= MAX_LINE_BYTES => {
                    self.buffer.extend_from_slice(&part)
                }
                _ => return Err(CliError::new("the agent's response ended without a result")),
            }
        }
    }
}

/// A line of progress on stderr. It is redrawn on a terminal, and repeated rarely otherwise.
pub struct StatusLine {
    pub is_terminal: bool,
    printed_at: Option<Instant>,
}

impl StatusLine {
    pub fn new() -> Self {
        Self {
            is_terminal: std::io::stderr().is_terminal(),
            printed_at: None,
        }
    }

    /// Shows `text`, unless the last update was too recent.
    pub fn update(&mut self, text: &str, console: &mut Console) {
        let interval = if self.is_terminal {
            Duration::from_millis(200)
        } else {
            LOG_INTERVAL
        };
        if self.printed_at.is_some_and(|at| at.elapsed() < interval) {
            return;
        }

        self.printed_at = Some(Instant::now());
        let text = escape::one_line(text);
        if self.is_terminal {
            console.print_to_err_raw(&format!("{ERASE_LINE}{text}"));
        } else {
            console.print_to_err_raw(&format!("{text}\n"));
        }
    }

    /// Erases the line from a terminal. The next update is shown at once.
    pub fn clear(&mut self, console: &mut Console) {
        if self.is_terminal && self.printed_at.is_some() {
            console.print_to_err_raw(ERASE_LINE);
        }
        self.printed_at = None;
    }
}
