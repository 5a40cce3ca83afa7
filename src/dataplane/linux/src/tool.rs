//! Runs the `nft` and `iptables` commands, each with a timeout.

use crate::namespace::Namespace;
use std::io;
use std::process::{Output, Stdio};
use std::time::Duration;
use tokio::io::AsyncWriteExt;
use tokio::process::Command;
use tokio::time::timeout;

const TOOL_TIMEOUT: Duration = Duration::from_secs(10);
/// The first command after a boot loads kernel modules, while the machine is at its busiest.
const SUPPORT_CHECK_TIMEOUT: Duration = Duration::from_secs(120);
/// The length to which a tool's error message is cut.
const MAX_ERROR_CHARS: usize = 300;

/// The reason why an `nft` or `iptables` command failed.
#[derive(Debug, thiserror::Error)]
pub enum ToolError {
    /// The program with this name was not found.
    #[error("{0} is not installed")]
    NotInstalled(&'static str),
    /// The program could not be run.
    #[error(transparent)]
    Io(io::Error),
    /// The program exited with an error.
    #[error("{}", stderr.as_deref().unwrap_or("the command failed without an error message"))]
    Failed {
        /// The start of the first line of its error output.
        stderr: Option<String>,
    },
    /// The program was killed because it took too long.
    #[error("{tool} did not finish within {} s", timeout.as_secs())]
    TimedOut {
        /// The program's name.
        tool: &'static str,
        /// The time limit.
        timeout: Duration,
    },
}

/// Runs `tool` with `input` on stdin. Returns its stdout.
pub async fn run(tool: &'static str, args: &[&str], input: &str) -> Result<String, ToolError> {
    run_in(None, tool, args, input).await
}

/// Like [`run`], but inside `namespace` if one is given.
pub async fn run_in(
    namespace: Option<&Namespace>,
    tool: &'static str,
    args: &[&str],
    input: &str,
) -> Result<String, ToolError> {
    run_with_timeout(namespace, tool, args, input, TOOL_TIMEOUT).await
}

/// Like [`run`], but waits much longer. It is for the checks at the agent's start: they are not
/// repeated, so a slow machine would otherwise lose a feature until the agent restarts.
pub async fn check_support(
    tool: &'static str,
    args: &[&str],
    input: &str,
) -> Result<String, ToolError> {
    run_with_timeout(None, tool, args, input, SUPPORT_CHECK_TIMEOUT).await
}

async fn run_with_timeout(
    namespace: Option<&Namespace>,
    tool: &'static str,
    args: &[&str],
    input: &str,
    limit: Duration,
) -> Result<String, ToolError> {
    let mut command = Command::new(tool);
    command
        .args(args)
        .kill_on_drop(true)
        .env("PATH", search_path())
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());

    let running = async {
        let mut child = match namespace {
            Some(namespace) => namespace.run(|| command.spawn())?,
            None => command.spawn()?,
        };
        if let Some(mut stdin) = child.stdin.take() {
            // The write fails if the tool exits early. Its stderr then contains the reason.
            let _ = stdin.write_all(input.as_bytes()).await;
        }
        child.wait_with_output().await
    };

    match timeout(limit, running).await {
        Ok(Ok(output)) => stdout_or_error(&output),
        Ok(Err(error)) if error.kind() == io::ErrorKind::NotFound => {
            Err(ToolError::NotInstalled(tool))
        }
        Ok(Err(error)) => Err(ToolError::Io(error)),
        Err(_elapsed) => Err(ToolError::TimedOut {
            tool,
            timeout: limit,
        }),
    }
}

fn stdout_or_error(output: &Output) -> Result<String, ToolError> {
    if output.status.success() {
        return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
    }

    let stderr = String::from_utf8_lossy(&output.stderr);
    let first_line = stderr.lines().find(|line| !line.trim().is_empty());
    Err(ToolError::Failed {
        stderr: first_line.map(|line| line.chars().take(MAX_ERROR_CHARS).collect()),
    })
}

/// Returns `PATH` plus the `sbin` directories, which some unit files and shells omit.
fn search_path() -> String {
    format!(
        "{}:/usr/sbin:/sbin",
        std::env::var("PATH").unwrap_or_default()
    )
}
