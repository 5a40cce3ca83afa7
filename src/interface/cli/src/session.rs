//! Connects the standard streams of this process to a command in a container.

use crate::client::Client;
use crate::error::CliError;
use rustix::termios::{self, OptionalActions, Termios};
use serde::de::IgnoredAny;
use std::io::{self, IsTerminal, Read};
use std::time::Duration;
use tokio::io::{
    AsyncBufRead, AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader,
};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;

const BUFFER_BYTES: usize = 32 * 1024;
/// The engine refuses to resize a terminal until the process has started.
const RESIZE_ATTEMPTS: usize = 10;
const RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// The streams of a command that the user has requested.
#[derive(Debug, Clone, Copy)]
pub struct Session {
    /// True to pass standard input to the command.
    pub is_interactive: bool,
    /// True if the command has a pseudo-terminal.
    pub is_tty: bool,
}

/// Why a session has ended.
pub enum SessionEnd {
    OutputEnded,
    /// This process has received Ctrl-C or SIGTERM.
    Interrupted,
}

impl Session {
    /// Fails if the session needs a terminal, and this process has none.
    pub fn check_terminal(self) -> Result<(), CliError> {
        if self.is_tty && self.is_interactive && !io::stdin().is_terminal() {
            let error = CliError::usage("--tty: standard input is not a terminal");
            return Err(error.hint("use -i without -t"));
        }

        Ok(())
    }

    /// Connects the standard streams to `connection`, until its output ends. `resizer` runs
    /// meanwhile.
    pub async fn run(
        self,
        connection: impl AsyncRead + AsyncWrite,
        stdin: &mut StandardInput,
        resizer: impl Future<Output = ()>,
    ) -> io::Result<SessionEnd> {
        let (output, input) = tokio::io::split(connection);
        let output = BufReader::with_capacity(BUFFER_BYTES, output);

        // SIGTERM must not kill this process while the terminal is in raw mode.
        let mut terminate = signal(SignalKind::terminate())?;
        let _raw_terminal = if self.is_tty && self.is_interactive {
            Some(RawTerminal::enter()?)
        } else {
            None
        };

        // The session continues after the end of the input, so this never completes.
        let background = async {
            tokio::join!(send_input(self.is_interactive, stdin, input), resizer);
            std::future::pending::<SessionEnd>().await
        };

        // A slow reader of the output, such as a pager, must not block the caller's other futures.
        let mut stdout = tokio::io::stdout();
        let mut stderr = tokio::io::stderr();
        tokio::select! {
            result = copy_output(output, self.is_tty, &mut stdout, &mut stderr) => {
                result.map(|()| SessionEnd::OutputEnded)
            }
            end = background => Ok(end),
            _ = tokio::signal::ctrl_c() => Ok(SessionEnd::Interrupted),
            _ = terminate.recv() => Ok(SessionEnd::Interrupted),
        }
    }
}

/// The standard input of this process. Consecutive connections share it, so that they lose no key.
#[derive(Default)]
pub struct StandardInput {
    /// `None` until the first read.
    chunks: Option<mpsc::Receiver<Vec<u8>>>,
}

impl StandardInput {
    /// Returns the next bytes, or `None` at the end. Cancel-safe.
    async fn next_chunk(&mut self) -> Option<Vec<u8>> {
        // A read of standard input cannot be cancelled, so it has its own thread.
        if self.chunks.is_none() {
            let (sender, chunks) = mpsc::channel(1);
            std::thread::spawn(move || read_input(&sender));
            self.chunks = Some(chunks);
        }

        self.chunks.as_mut()?.recv().await
    }
}

/// Copies standard input if `is_interactive`, and then closes the sending half of the connection.
async fn send_input(
    is_interactive: bool,
    stdin: &mut StandardInput,
    mut connection: impl AsyncWrite + Unpin,
) {
    if !is_interactive {
        return;
    }

    // A write fails if the command has exited. Its output and its exit status are still needed.
    while let Some(chunk) = stdin.next_chunk().await {
        if connection.write_all(&chunk).await.is_err() {
            return;
        }
        if connection.flush().await.is_err() {
            return;
        }
    }

    let _ = connection.shutdown().await;
}

/// Sends standard input to `chunks`, until it ends or the receiver is dropped. This blocks.
fn read_input(chunks: &mpsc::Sender<Vec<u8>>) {
    let mut buffer = vec![0; BUFFER_BYTES];
    loop {
        let length = match io::stdin().read(&mut buffer) {
            Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
            Ok(0) | Err(_) => return,
            Ok(length) => length,
        };
        if chunks.blocking_send(buffer[..length].to_vec()).is_err() {
            return;
        }
    }
}

/// Copies the command's output until it ends. Without a terminal, the output consists of frames: a
/// stream number, three zero bytes, a 32-bit big-endian length and the payload.
async fn copy_output(
    mut output: impl AsyncBufRead + Unpin,
    is_tty: bool,
    stdout: &mut (impl AsyncWrite + Unpin),
    stderr: &mut (impl AsyncWrite + Unpin),
) -> io::Result<()> {
    if is_tty {
        return copy(&mut output, stdout).await;
    }

    while !output.fill_buf().await?.is_empty() {
        let [stream, ..] = output.read_u32().await?.to_be_bytes();
        let length = output.read_u32().await?;

        let mut payload = (&mut output).take(length.into());
        match stream {
            // As in Docker, stream 0 (stdin) is written to stdout too.
            0 | 1 => copy(&mut payload, stdout).await?,
            _ => copy(&mut payload, stderr).await?,
        }

        // The output has ended in the middle of a frame.
        if payload.limit() > 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
    }

    Ok(())
}

async fn copy(
    from: &mut (impl AsyncBufRead + Unpin),
    to: &mut (impl AsyncWrite + Unpin),
) -> io::Result<()> {
    loop {
        let bytes = from.fill_buf().await?;
        let length = bytes.len();
        if length == 0 {
            return Ok(());
        }

        to.write_all(bytes).await?;
        to.flush().await?;
        from.consume(length);
    }
}

/// Keeps the size of the command's terminal equal to that of the local one. `path` is the API path
/// of the exec or the container.
pub async fn follow_window_size(is_tty: bool, client: &Client, path: &str) {
    if !is_tty {
        return;
    }
    let Ok(mut resized) = signal(SignalKind::window_change()) else {
        return;
    };

    while let Ok(size) =
        termios::tcgetwinsize(io::stdout()).or_else(|_| termios::tcgetwinsize(io::stdin()))
    {
        let resize = format!("{path}/resize?h={}&w={}", size.ws_row, size.ws_col);
        for _ in 0..RESIZE_ATTEMPTS {
            if client.post_empty::<IgnoredAny>(&resize).await.is_ok() {
                break;
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }

        resized.recv().await;
    }
}

/// The terminal in raw mode. Dropping this restores its settings.
struct RawTerminal(Termios);

impl RawTerminal {
    fn enter() -> io::Result<Self> {
        let saved = termios::tcgetattr(io::stdin())?;
        let mut raw = saved.clone();
        raw.make_raw();
        termios::tcsetattr(io::stdin(), OptionalActions::Now, &raw)?;
        Ok(Self(saved))
    }
}

impl Drop for RawTerminal {
    fn drop(&mut self) {
        // This fails if the terminal was closed.
        let _ = termios::tcsetattr(io::stdin(), OptionalActions::Now, &self.0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn output_frames_are_separated_and_truncation_is_an_error() {
        let frames = b"\x01\0\0\0\0\0\0\x03h\xffi\x02\0\0\0\0\0\0\x02no";
        let mut stdout = Vec::new();
        let mut stderr = Vec::new();
        copy_output(
            BufReader::with_capacity(1, &frames[..]),
            false,
            &mut stdout,
            &mut stderr,
        )
        .await
        .unwrap();
        assert_eq!((&stdout[..], &stderr[..]), (&b"h\xffi"[..], &b"no"[..]));
        for length in [3, 10] {
            assert!(
                copy_output(&frames[..length], false, &mut stdout, &mut stderr)
                    .await
                    .is_err()
            );
        }
    }
}
