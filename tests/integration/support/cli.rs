//! Helpers that run the `peer` and `docker` programs.

use super::cluster::{Cluster, start_cluster};
use super::{TIMEOUT, require_program, wait_until};
use std::ffi::OsStr;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;
use tokio::io::{AsyncBufReadExt, BufReader, Lines};
use tokio::process::{Child, ChildStdout, Command};
use tokio::time::timeout;

/// The path of the `peer` binary under test.
pub const PEER: &str = env!("CARGO_BIN_EXE_peer");

/// Builds a command that ignores the user's Docker and `peer` settings. `dir` is its working
/// directory and its `DOCKER_CONFIG`.
pub fn command(program: impl AsRef<OsStr>, dir: &Path) -> Command {
    let mut command = Command::new(program);
    for variable in [
        "DOCKER_CONTEXT",
        "DOCKER_HOST",
        "PEER_CREDENTIAL",
        "PEER_HOST",
        "PEER_TOKEN",
    ] {
        command.env_remove(variable);
    }

    command
        .env("DOCKER_CONFIG", dir)
        .current_dir(dir)
        .stdin(Stdio::null())
        .kill_on_drop(true);
    command
}

/// Builds a `peer` [`command`].
pub fn peer(dir: &Path) -> Command {
    command(PEER, dir)
}

/// Builds a `docker` [`command`].
pub fn docker(dir: &Path) -> Command {
    require_program("docker");
    command("docker", dir)
}

/// Additional methods of [`Command`].
pub trait CliCommand {
    /// Connects the CLI to the agent at a Unix socket.
    fn socket(&mut self, socket: &Path) -> &mut Self;

    /// Splits `args` at spaces and appends the words as arguments.
    fn words(&mut self, args: &str) -> &mut Self;

    /// Runs the command to completion and logs its output. Panics after [`TIMEOUT`].
    async fn run(&mut self) -> Output;
}

impl CliCommand for Command {
    fn socket(&mut self, socket: &Path) -> &mut Self {
        self.arg("--host")
            .arg(format!("unix://{}", socket.display()))
    }

    fn words(&mut self, args: &str) -> &mut Self {
        self.args(args.split_whitespace())
    }

    async fn run(&mut self) -> Output {
        let words = std::iter::once(self.as_std().get_program()).chain(self.as_std().get_args());
        let line = words
            .map(OsStr::to_string_lossy)
            .collect::<Vec<_>>()
            .join(" ");

        let output = timeout(TIMEOUT, self.output())
            .await
            .unwrap_or_else(|_| panic!("{line} timed out"));
        let output = output.unwrap_or_else(|error| panic!("{line}: {error}"));

        let output = Output {
            code: output.status.code(),
            stdout: String::from_utf8_lossy(&output.stdout).into_owned(),
            stderr: String::from_utf8_lossy(&output.stderr).into_owned(),
        };

        println!("$ {line}\n{}", output.text());
        output
    }
}

/// The result of a finished command.
#[derive(Debug)]
pub struct Output {
    /// The exit code, or `None` if a signal ended the process.
    pub code: Option<i32>,
    pub stdout: String,
    pub stderr: String,
}

impl Output {
    /// Returns whether the exit code is 0.
    pub fn success(&self) -> bool {
        self.code == Some(0)
    }

    /// Returns the standard output followed by the standard error.
    pub fn text(&self) -> String {
        format!("{}{}", self.stdout, self.stderr)
    }

    /// Asserts that the command succeeded and returns its standard output.
    #[track_caller]
    pub fn expect_success(self) -> String {
        assert!(self.success(), "the command failed: {self:?}");
        self.stdout
    }

    /// Asserts that the command failed and returns its standard error.
    #[track_caller]
    pub fn expect_failure(self) -> String {
        assert!(!self.success(), "the command should have failed: {self:?}");
        self.stderr
    }

    /// Asserts that the command failed and that its standard error contains `expected`.
    #[track_caller]
    pub fn expect_error(self, expected: &str) {
        let error = self.expect_failure();
        assert!(
            error.contains(expected),
            "expected {expected:?} in: {error}"
        );
    }
}

/// Repeats `command` until it succeeds and its standard output satisfies `predicate`. Returns that
/// output.
pub async fn wait_for_output(command: &mut Command, predicate: impl Fn(&str) -> bool) -> String {
    wait_until("the expected output of the command", async || {
        let output = command.run().await;
        if output.success() && predicate(&output.stdout) {
            Ok(output.stdout)
        } else {
            Err(output.text())
        }
    })
    .await
}

/// A running command whose standard output is read line by line. Dropping it kills the process.
pub struct RunningCommand {
    pub child: Child,
    /// The lines that were read so far.
    pub output: Vec<String>,
    /// How long [`Self::wait_for_line`] waits.
    pub timeout: Duration,
    lines: Lines<BufReader<ChildStdout>>,
}

impl RunningCommand {
    /// Starts the command.
    pub fn spawn(command: &mut Command) -> Self {
        let mut child = command.stdout(Stdio::piped()).spawn().unwrap();
        let lines = BufReader::new(child.stdout.take().unwrap()).lines();
        Self {
            child,
            output: Vec::new(),
            timeout: TIMEOUT,
            lines,
        }
    }

    /// Reads lines until one satisfies `predicate`, and returns that line.
    pub async fn wait_for_line(
        &mut self,
        description: &str,
        predicate: impl Fn(&str) -> bool,
    ) -> String {
        let find_line = async {
            while let Some(line) = self.lines.next_line().await.unwrap() {
                self.output.push(line.clone());
                if predicate(&line) {
                    return Some(line);
                }
            }
            None
        };

        let problem = match timeout(self.timeout, find_line).await {
            Ok(Some(line)) => return line,
            Ok(None) => "the output ended before",
            Err(_) => "timed out waiting for",
        };
        panic!(
            "{problem} {description}; output:\n{}",
            self.output.join("\n")
        )
    }
}

/// A CLI program that is connected to a [`Cluster`].
pub struct CliHarness {
    program: &'static str,
    pub demo: Cluster,
    /// The CLI's working directory, also used as `DOCKER_CONFIG`.
    pub dir: tempfile::TempDir,
}

impl CliHarness {
    /// Starts a cluster that `program` will connect to.
    pub async fn start(program: &'static str, nodes: usize) -> Self {
        Self {
            program,
            demo: start_cluster(nodes).await,
            dir: tempfile::tempdir().unwrap(),
        }
    }

    /// Writes a file in the CLI's working directory.
    pub fn write_file(&self, name: &str, content: &str) {
        std::fs::write(self.dir.path().join(name), content).unwrap();
    }

    /// Builds a command that runs the CLI against the given node. `args` is split at spaces.
    pub fn command(&self, node: usize, args: &str) -> Command {
        let mut command = command(self.program, self.dir.path());
        command.socket(&self.demo.socket(node)).words(args);
        command
    }

    /// Runs the CLI, which may succeed or fail.
    pub async fn try_run(&self, node: usize, args: &str) -> Output {
        self.command(node, args).run().await
    }

    /// Runs the CLI, asserts that it succeeds and returns its standard output.
    pub async fn run(&self, node: usize, args: &str) -> String {
        self.try_run(node, args).await.expect_success()
    }

    /// Runs the CLI, asserts that it fails and returns its standard error.
    pub async fn run_failing(&self, node: usize, args: &str) -> String {
        self.try_run(node, args).await.expect_failure()
    }

    /// Repeats a command until its output satisfies `predicate`, for example until a write has
    /// replicated to `node`.
    pub async fn wait_for_output(
        &self,
        node: usize,
        args: &str,
        predicate: impl Fn(&str) -> bool,
    ) -> String {
        wait_for_output(&mut self.command(node, args), predicate).await
    }
}
