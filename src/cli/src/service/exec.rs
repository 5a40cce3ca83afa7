//! `peer service exec`: runs a command in a task's container on any node.
//!
//! The command uses Docker's exec routes with the task's id, and the agent forwards them.

use super::running::{self, RunningTask};
use super::values::parse_env;
use crate::client::Client;
use crate::error::CliError;
use clap::Args;
use peer_api_types::percent_encode;
use rustix::termios::{self, OptionalActions, Termios};
use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};
use std::io::{self, IsTerminal, Read, Write};
use std::time::Duration;
use tokio::io::{
    AsyncBufRead, AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader,
};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;
use tokio::time::Instant;

const BUFFER_BYTES: usize = 32 * 1024;
/// The engine may close the output shortly before it records the exit status.
const EXIT_TIMEOUT: Duration = Duration::from_secs(3);
const RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// The engine refuses to resize a terminal until the process has started.
const RESIZE_ATTEMPTS: usize = 10;

const EXAMPLES: &str = "\
Examples:
  peer service exec web ls -l /etc        the running task with the lowest slot
  peer service exec -it web.2 sh          a shell in the second replica
  peer service exec agent.node3 uptime    the task of a global service on node3
  peer service exec -i -u postgres db psql < dump.sql";

/// Run a command in a running task of a service, on any node
///
/// The exit status is that of the command. The audit log records the access, but not the command.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct Exec {
    /// Name or ID of a service, optionally with a slot number or a node
    #[arg(value_name = "SERVICE[.SLOT]")]
    target: String,
    /// Command and its arguments
    #[arg(value_name = "COMMAND", required = true, trailing_var_arg = true)]
    command: Vec<String>,
    /// Pass standard input to the command
    #[arg(short, long)]
    interactive: bool,
    /// Allocate a pseudo-terminal
    #[arg(short, long)]
    tty: bool,
    /// Set an environment variable (KEY alone takes the value from this shell)
    #[arg(short, long, value_name = "KEY=VALUE", value_parser = parse_env)]
    env: Vec<String>,
    /// User name or UID, optionally with a group (USER[:GROUP])
    #[arg(short, long, value_name = "USER")]
    user: Option<String>,
    /// Working directory inside the container
    #[arg(short, long, value_name = "DIR")]
    workdir: Option<String>,
}

/// The body of `POST /containers/{id}/exec`.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct ExecCreateRequest<'a> {
    cmd: &'a [String],
    env: &'a [String],
    user: Option<&'a str>,
    working_dir: Option<&'a str>,
    tty: bool,
    attach_stdin: bool,
    attach_stdout: bool,
    attach_stderr: bool,
}

/// The body of `POST /exec/{id}/start`.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct ExecStartRequest {
    tty: bool,
}

/// The response of `POST /containers/{id}/exec`.
#[derive(Deserialize)]
struct CreatedExec {
    #[serde(rename = "Id")]
    id: String,
}

/// The response of `GET /exec/{id}/json`.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct ExecState {
    running: bool,
    exit_code: Option<i64>,
}

/// Runs `peer service exec`.
pub async fn exec(args: &Exec, client: &Client) -> Result<(), CliError> {
    if args.tty && args.interactive && !io::stdin().is_terminal() {
        return Err(
            CliError::usage("--tty: standard input is not a terminal").hint("use -i without -t")
        );
    }

    let task = running::find(client, &args.target).await?;
    let request = ExecCreateRequest {
        cmd: &args.command,
        env: &args.env,
        user: args.user.as_deref(),
        working_dir: args.workdir.as_deref(),
        tty: args.tty,
        attach_stdin: args.interactive,
        attach_stdout: true,
        attach_stderr: true,
    };
    let created: CreatedExec = client.post(&task.container_path("exec"), &request).await?;

    let path = format!("/exec/{}", percent_encode(&created.id));
    let start = ExecStartRequest { tty: args.tty };
    let connection = client.upgrade(&format!("{path}/start"), &start).await?;

    match run_session(args, connection, client, &path).await {
        Ok(SessionEnd::OutputEnded) => exit_status(client, &path, &task).await,
        Ok(SessionEnd::Interrupted) => Err(CliError::interrupted()),
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Err(CliError::silent()),
        Err(error) => Err(CliError::new(format!(
            "the session with {} on {} failed: {error}",
            task.name, task.hostname
        ))),
    }
}

/// Why a session has ended.
enum SessionEnd {
    OutputEnded,
    /// This process has received Ctrl-C or SIGTERM.
    Interrupted,
}

/// Connects the standard streams to the exec at `path`, until its output ends.
async fn run_session(
    args: &Exec,
    connection: impl AsyncRead + AsyncWrite,
    client: &Client,
    path: &str,
) -> io::Result<SessionEnd> {
    let (output, input) = tokio::io::split(connection);
    let output = BufReader::with_capacity(BUFFER_BYTES, output);

    // SIGTERM must not kill this process while the terminal is in raw mode.
    let mut terminate = signal(SignalKind::terminate())?;
    let _raw_terminal = if args.tty && args.interactive {
        Some(RawTerminal::enter()?)
    } else {
        None
    };

    // The session continues after the end of the input, so this never completes.
    let background = async {
        tokio::join!(
            send_input(args.interactive, input),
            follow_window_size(args.tty, client, path)
        );
        std::future::pending::<SessionEnd>().await
    };

    let mut stdout = io::stdout();
    let mut stderr = io::stderr();
    tokio::select! {
            result = copy_output(output, args.tty, &mut stdout, &mut stderr) => {
                result.map(|()| SessionEnd::OutputEnded)
            }
            end = background => Ok(end),
            _ = tokio::signal::ctrl_c() => Ok(SessionEnd::Interrupted),
            _ = terminate.recv() => Ok(SessionEnd::Interrupted),
    }
}

/// Returns the command's exit status as the result of this command.
async fn exit_status(client: &Client, path: &str, task: &RunningTask) -> Result<(), CliError> {
    let deadline = Instant::now() + EXIT_TIMEOUT;
    loop {
        let state: ExecState = client
            .get(&format!("{path}/json"))
            .await
            .map_err(|error| no_exit_status(task, CliError::from(error).message()))?;

        if !state.running
            && let Some(code) = state.exit_code
        {
            return match code {
                0 => Ok(()),
                _ => Err(CliError::exit_status(u8::try_from(code).unwrap_or(u8::MAX))),
            };
        }

        if Instant::now() >= deadline {
            return Err(no_exit_status(task, "the command is still running"));
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

fn no_exit_status(task: &RunningTask, reason: &str) -> CliError {
    CliError::new(format!(
        "the session with {} ended without an exit status: {reason}",
        task.name
    ))
}

/// Copies standard input if `is_interactive`, and then closes the sending half of the connection.
async fn send_input(is_interactive: bool, mut connection: impl AsyncWrite + Unpin) {
    if !is_interactive {
        return;
    }

    // A read of standard input cannot be cancelled, so it has its own thread.
    let (sender, mut chunks) = mpsc::channel(1);
    std::thread::spawn(move || read_input(&sender));

    // A write fails if the command has exited. Its output and its exit status are still needed.
    while let Some(chunk) = chunks.recv().await {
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
    stdout: &mut impl Write,
    stderr: &mut impl Write,
) -> io::Result<()> {
    if is_tty {
        return copy(&mut output, stdout).await;
    }

    while !output.fill_buf().await?.is_empty() {
        let [stream, ..] = output.read_u32().await?.to_be_bytes();
        let length = output.read_u32().await?;

        let mut payload = (&mut output).take(length.into());
        match stream {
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

async fn copy(from: &mut (impl AsyncBufRead + Unpin), to: &mut impl Write) -> io::Result<()> {
    loop {
        let bytes = from.fill_buf().await?;
        let length = bytes.len();
        if length == 0 {
            return Ok(());
        }

        to.write_all(bytes).and_then(|()| to.flush())?;
        from.consume(length);
    }
}

/// Keeps the size of the command's terminal equal to that of the local one.
async fn follow_window_size(is_tty: bool, client: &Client, path: &str) {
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
