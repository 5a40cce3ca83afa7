//! `peer service exec`: runs a command in a task's container on any node.
//!
//! The command uses Docker's exec routes with the task's id, and the agent forwards them.

use super::running::{self, RunningTask};
use super::values::parse_env;
use crate::client::{ApiError, Client};
use crate::error::CliError;
use clap::Args;
use peer_api_types::percent_encode;
use rustix::termios::{self, OptionalActions, Termios};
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::json;
use std::io::{self, IsTerminal, Read, Write};
use std::time::Duration;
use tokio::io::{
    AsyncBufRead, AsyncBufReadExt, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader,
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

#[derive(Deserialize)]
struct CreatedExec {
    #[serde(rename = "Id")]
    id: String,
}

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
    let body = json!({
        "Cmd": args.command, "Env": args.env, "User": args.user, "WorkingDir": args.workdir, "Tty": args.tty,
        "AttachStdin": args.interactive, "AttachStdout": true, "AttachStderr": true,
    });
    let created: CreatedExec = client.post(&task.container_path("exec"), &body).await?;
    let path = format!("/exec/{}", percent_encode(&created.id));
    let connection = client
        .upgrade(&format!("{path}/start"), &json!({ "Tty": args.tty }))
        .await?;
    let (output, input) = tokio::io::split(connection);
    let failed = |error: io::Error| match error.kind() {
        io::ErrorKind::BrokenPipe => CliError::silent(),
        _ => CliError::new(format!(
            "the session with {} on {} failed: {error}",
            task.name, task.hostname
        )),
    };
    let mut terminate = signal(SignalKind::terminate()).map_err(failed)?;
    let terminal = (args.tty && args.interactive)
        .then(RawTerminal::enter)
        .transpose()
        .map_err(failed)?;
    let background = async {
        tokio::join!(
            send_input(args.interactive, input),
            follow_window_size(args.tty, client, &path)
        );
        std::future::pending::<()>().await;
    };
    let (mut stdout, mut stderr) = (io::stdout(), io::stderr());
    tokio::select! {
        result = copy_output(BufReader::with_capacity(BUFFER_BYTES, output), args.tty, &mut stdout, &mut stderr) => {
            result.map_err(failed)?;
        }
        () = background => {}
        _ = tokio::signal::ctrl_c() => return Err(CliError::interrupted()),
        _ = terminate.recv() => return Err(CliError::interrupted()),
    }
    drop(terminal);
    exit_status(client, &path, &task).await
}

/// Returns the command's exit status as the result of this command.
async fn exit_status(client: &Client, path: &str, task: &RunningTask) -> Result<(), CliError> {
    let deadline = Instant::now() + EXIT_TIMEOUT;
    let unknown = |reason: &str| {
        CliError::new(format!(
            "the session with {} ended without an exit status: {reason}",
            task.name
        ))
    };
    loop {
        let state = client.get(&format!("{path}/json")).await;
        match state.map_err(|error: ApiError| unknown(CliError::from(error).message()))? {
            ExecState {
                running: false,
                exit_code: Some(0),
            } => return Ok(()),
            ExecState {
                running: false,
                exit_code: Some(code),
            } => {
                return Err(CliError::exit_status(u8::try_from(code).unwrap_or(u8::MAX)));
            }
            _ if Instant::now() >= deadline => return Err(unknown("the command is still running")),
            _ => tokio::time::sleep(RETRY_INTERVAL).await,
        }
    }
}

/// Copies standard input if `is_interactive`, and then closes the sending half of the connection.
async fn send_input(is_interactive: bool, mut connection: impl AsyncWrite + Unpin) {
    if !is_interactive {
        return;
    }
    let (sender, mut chunks) = mpsc::channel(1);
    // A read of standard input cannot be cancelled, so it has its own thread.
    std::thread::spawn(move || {
        let mut buffer = vec![0; BUFFER_BYTES];
        loop {
            match io::stdin().read(&mut buffer) {
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Ok(length @ 1..) if sender.blocking_send(buffer[..length].to_vec()).is_ok() => {}
                _ => return,
            }
        }
    });
    // A write fails if the command has exited. Its output and its exit status are still needed.
    while let Some(chunk) = chunks.recv().await {
        if connection.write_all(&chunk).await.is_err() || connection.flush().await.is_err() {
            return;
        }
    }
    let _ = connection.shutdown().await;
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
    let Some(Ok(mut resized)) = is_tty.then(|| signal(SignalKind::window_change())) else {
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
        let (mut stdout, mut stderr) = (Vec::new(), Vec::new());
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
