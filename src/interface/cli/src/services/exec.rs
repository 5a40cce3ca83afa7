//! `peer service exec`: runs a command in a task's container on any node.
//!
//! The command uses Docker's exec routes with the task's id, and the agent forwards them.

use super::running::{self, RunningTask};
use crate::client::Client;
use crate::error::CliError;
use crate::flag_values::parse_env;
use crate::session::{Session, SessionEnd, StandardInput, follow_window_size};
use clap::Args;
use peer_api_types::percent_encode;
use serde::{Deserialize, Serialize};
use std::io;
use std::time::Duration;
use tokio::time::Instant;

/// The engine may close the output shortly before it records the exit status.
const EXIT_TIMEOUT: Duration = Duration::from_secs(3);
const RETRY_INTERVAL: Duration = Duration::from_millis(50);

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
    let session = Session {
        is_interactive: args.interactive,
        is_tty: args.tty,
    };
    session.check_terminal()?;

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
    let created: CreatedExec = match client.post(&task.container_path("exec"), &request).await {
        Err(error) if error.is_not_found() => {
            let message = format!(
                "{} has no running container on {}",
                task.name, task.hostname
            );
            return Err(CliError::new(message).hint("it is starting or has just ended: try again"));
        }
        result => result?,
    };

    let path = format!("/exec/{}", percent_encode(&created.id));
    let start = ExecStartRequest { tty: args.tty };
    let connection = client.upgrade(&format!("{path}/start"), &start).await?;

    let resizer = follow_window_size(args.tty, client, &path);
    let mut stdin = StandardInput::default();
    match session.run(connection, &mut stdin, resizer).await {
        Ok(SessionEnd::OutputEnded) => exit_status(client, &path, &task).await,
        Ok(SessionEnd::Interrupted) => Err(CliError::interrupted()),
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Err(CliError::silent()),
        Err(error) => Err(CliError::new(format!(
            "the session with {} on {} failed: {error}",
            task.name, task.hostname
        ))),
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
