//! `peer run`: runs a one-off command in a new task with the settings of a service.
//!
//! The task does not start until this client has attached to its container, so no output is lost.
//! The cluster stops it if the client's keep-alive signals cease. After a broken connection, the
//! client attaches again, so the restart of an agent does not stop a command halfway.
//!
//! # Invariants
//!
//! - Unless the command is detached, stdout has only the command's output.
//! - Exit status 0 needs the run's committed result. Without a terminal, it also needs all of the
//!   output, which may be a database's dump.

use crate::client::{ApiError, ApiResult, Client, POLL_INTERVAL};
use crate::console::Console;
use crate::error::CliError;
use crate::flag_values::parse_env;
use crate::images::reference;
use crate::jobs;
use crate::jobs::RunRef;
use crate::logs;
use crate::session::{Session, SessionEnd, StandardInput, follow_window_size};
use crate::suggestion::suggest_full_name;
use clap::Args;
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use peer_api_types::{
    ErrorCode, RunCommand, RunCreated, RunSignal, RunState, RunStatus, SignalRun, Task, TaskState,
    percent_encode,
};
use peer_compose::syntax::ShellWords;
use peer_model::limits::RUN_CLIENT_TIMEOUT;
use peer_model::units::Nanos;
use serde::Deserialize;
use serde::de::IgnoredAny;
use std::io::ErrorKind;
use std::pin::pin;
use std::time::{Duration, Instant};
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::{sleep, timeout};

const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(10);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// How long a keep-alive signal or a cancellation may take.
const SIGNAL_TIMEOUT: Duration = Duration::from_secs(5);
/// A task that is prepared sooner causes no progress output.
const PROGRESS_DELAY: Duration = Duration::from_secs(1);
/// The engine may close the output shortly before it records the exit.
const EXIT_TIMEOUT: Duration = Duration::from_secs(1);
/// How long the cluster may take to commit a result. It covers the election of a leader.
const RESULT_TIMEOUT: Duration = Duration::from_secs(60);
/// How long the output may continue after a result that does not come from the command's exit.
const LAST_OUTPUT_TIMEOUT: Duration = Duration::from_secs(2);

const EXAMPLES: &str = "\
Examples:
  peer run web ./manage.py createsuperuser --noinput
  peer run -it web ./manage.py shell
  peer run -i --no-volumes db psql -h db -U postgres < dump.sql
  peer run -d --timeout 12h web ./manage.py reindex";

/// Run a command in a new task with the image, environment, secrets and networks of a service
///
/// The exit status is that of the command, or 125 if peer fails. Unless it is detached, the command
/// is stopped 30 s after this client is gone.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct RunArgs {
    /// Name or ID of a service, which need not have a running task
    #[arg(value_name = "SERVICE")]
    service: String,
    /// Command and its arguments, which are passed to the entrypoint
    #[arg(value_name = "COMMAND", required = true, trailing_var_arg = true)]
    command: Vec<String>,
    /// Pass standard input to the command
    #[arg(short, long)]
    interactive: bool,
    /// Allocate a pseudo-terminal
    #[arg(short, long)]
    tty: bool,
    /// Print the name of the command's job, and do not wait for it
    #[arg(short, long, conflicts_with = "interactive")]
    detach: bool,
    /// Set an environment variable (KEY alone takes the value from this shell)
    #[arg(short, long, value_name = "KEY=VALUE", value_parser = parse_env)]
    env: Vec<String>,
    /// User name or UID, optionally with a group (USER[:GROUP])
    #[arg(short, long, value_name = "USER")]
    user: Option<String>,
    /// Working directory inside the container
    #[arg(short, long, value_name = "DIR")]
    workdir: Option<String>,
    /// Use another image than the service's
    #[arg(long, value_name = "IMAGE")]
    image: Option<String>,
    /// Override the entrypoint of the service and the image
    #[arg(long, value_name = "WORDS")]
    entrypoint: Option<ShellWords>,
    /// Mount none of the service's volumes
    #[arg(long)]
    no_volumes: bool,
    /// Stop the command after this time, which includes the pull of its image
    #[arg(long, value_name = "DURATION", default_value = "1h")]
    timeout: Nanos,
}

impl RunArgs {
    fn to_request(&self) -> RunCommand {
        RunCommand {
            cmd: self.command.clone(),
            entrypoint: self.entrypoint.clone().map(|words| words.0),
            image: self.image.as_deref().map(reference::with_default_tag),
            user: self.user.clone(),
            working_dir: self.workdir.clone(),
            env: self.env.clone(),
            tty: self.tty,
            open_stdin: self.interactive,
            no_volumes: self.no_volumes,
            timeout: Some(self.timeout.0),
            detach: self.detach,
        }
    }
}

/// Runs `peer run`.
pub async fn run(args: &RunArgs, client: &Client, console: &mut Console) -> Result<(), CliError> {
    let session = Session {
        is_interactive: args.interactive,
        is_tty: args.tty,
    };
    session.check_terminal()?;

    let path = jobs::endpoint(&args.service, "run");
    let created: RunCreated = match client.post(&path, &args.to_request()).await {
        Ok(created) => created,
        Err(error) => return Err(suggest_full_name(error, &args.service, client).await),
    };
    let reference = RunRef::of_created(created, client).await?;

    if args.detach {
        let job = &reference.job;
        console.line(job)?;
        console.note(&format!(
            "  see its output with: peer service logs -f {job}"
        ));
        console.note(&format!("  see its result with: peer service runs {job}"));
        console.note(&format!("  cancel it with:      peer service cancel {job}"));
        return Ok(());
    }

    let command = AttachedCommand {
        reference,
        session,
        timeout: Duration::from_nanos(args.timeout.0),
        client,
    };
    let result = tokio::select! {
        result = Box::pin(command.follow(console)) => result,
        never = command.keep_alive() => match never {},
        _ = tokio::signal::ctrl_c() => Err(CliError::interrupted()),
        () = terminated() => Err(CliError::interrupted()),
    };

    match result {
        Ok(run) => exit_status(&run, console),
        Err(error) => {
            // The error is about the connection, and would hide that the command stops too.
            let is_cancelled = command.cancel(console).await;
            if is_cancelled && !error.is_interrupt() && !error.message().is_empty() {
                console.note(&format!(
                    "{}: cancellation requested",
                    command.reference.job
                ));
            }

            Err(error)
        }
    }
}

/// Completes when this process receives SIGTERM.
async fn terminated() {
    let Ok(mut terminate) = signal(SignalKind::terminate()) else {
        return std::future::pending().await;
    };

    terminate.recv().await;
}

/// Converts the result of the run to the result of this process.
fn exit_status(run: &RunStatus, console: &mut Console) -> Result<(), CliError> {
    let summary = format!("{}: {}", run.job, jobs::describe(run));

    match (&run.state, run.exit_code) {
        (RunState::Succeeded, _) => Ok(()),
        (RunState::Failed, Some(code)) if code != 0 => {
            console.note(&summary);
            Err(CliError::exit_status(u8::try_from(code).unwrap_or(u8::MAX)))
        }
        _ => Err(CliError::new(summary)),
    }
}

/// A command whose client waits for it.
struct AttachedCommand<'a> {
    reference: RunRef,
    session: Session,
    /// The run's timeout.
    timeout: Duration,
    client: &'a Client,
}

/// A connection to the standard streams of a container.
type Connection = TokioIo<Upgraded>;

/// How much of a command's output this client has received.
#[derive(PartialEq, Eq)]
enum Output {
    Complete,
    /// The client was not attached for some time.
    HasGaps,
}

/// How the wait for a command's task ends.
enum Preparation {
    Ready(PreparedTask),
    /// The run has ended without starting, for example because its image is missing.
    Ended(Box<RunStatus>),
}

impl AttachedCommand<'_> {
    /// Attaches to the command, starts it and returns its result.
    async fn follow(&self, console: &mut Console) -> Result<RunStatus, CliError> {
        let preparation = timeout(self.timeout + RESULT_TIMEOUT, self.prepare(console)).await;
        let task = match preparation.map_err(|_| self.no_result_error())?? {
            Preparation::Ready(task) => task,
            Preparation::Ended(run) => return Ok(*run),
        };

        let connection = match self.attach(&task).await {
            Err(ApiError::Rejected { status: 501, .. }) if !self.session.is_interactive => {
                return self.follow_without_attaching(console).await;
            }
            connection => connection?,
        };
        self.send(RunSignal::Start, self.client).await?;

        // The output does not end if the container never starts, so the run is watched too.
        let mut relay = pin!(self.relay(connection, &task, console));
        let output = tokio::select! {
            output = &mut relay => output?,
            run = self.result_without_exit() => {
                let _ = timeout(LAST_OUTPUT_TIMEOUT, &mut relay).await;
                return run;
            }
        };

        let result = timeout(RESULT_TIMEOUT, self.reference.result(self.client, |_| {})).await;
        let run = result.map_err(|_| self.no_result_error())??;

        let is_output_lost = output == Output::HasGaps && !self.session.is_tty;
        if is_output_lost && run.state == RunState::Succeeded {
            let cause = "the command has succeeded, but the connection was interrupted";
            return Err(self.incomplete_output_error(cause));
        }
        Ok(run)
    }

    /// Starts the command on the built-in engine, which has only logs, and prints them at the end.
    async fn follow_without_attaching(&self, console: &mut Console) -> Result<RunStatus, CliError> {
        self.send(RunSignal::Start, self.client).await?;

        let run = self.reference.result(self.client, |_| {}).await?;
        logs::print_output(&run, self.client, console).await?;
        Ok(run)
    }

    async fn attach(&self, task: &PreparedTask) -> ApiResult<Connection> {
        let container = task.container_path();
        let stdin = u8::from(self.session.is_interactive);

        let path = format!("{container}/attach?stream=1&stdout=1&stderr=1&stdin={stdin}");
        self.client.upgrade_empty(&path).await
    }

    /// Connects the standard streams to the command until it has ended.
    async fn relay(
        &self,
        mut connection: Connection,
        task: &PreparedTask,
        console: &mut Console,
    ) -> Result<Output, CliError> {
        let job = &self.reference.job;
        let mut stdin = StandardInput::default();
        let mut output = Output::Complete;

        loop {
            let resizer = self.resize_once_started(task);
            match self.session.run(connection, &mut stdin, resizer).await {
                Ok(SessionEnd::Interrupted) => return Err(CliError::interrupted()),
                Ok(SessionEnd::OutputEnded) if self.exits_soon(task).await => return Ok(output),
                Ok(SessionEnd::OutputEnded) => {}
                Err(error) => match error.kind() {
                    ErrorKind::UnexpectedEof | ErrorKind::ConnectionReset => {}
                    ErrorKind::BrokenPipe => return Err(CliError::silent()),
                    _ => return Err(self.incomplete_output_error(&error.to_string())),
                },
            }

            // The engine closes the input of such a command together with the connection.
            if self.session.is_interactive && !self.session.is_tty {
                let message = format!(
                    "lost the connection to {job}: the command may have taken a part of its input \
                     for all of it, even if it succeeds"
                );
                let hint =
                    format!("check what it has done, starting with: peer service logs {job}");
                return Err(CliError::new(message).hint(hint));
            }

            console.warn(&format!(
                "lost the connection to {job}, which continues: reconnecting"
            ));
            output = Output::HasGaps;
            match self.reattach(task).await? {
                Some(next) => connection = next,
                None => return Ok(output),
            }
            console.note(&format!(
                "reconnected; see the missing output with: peer service logs {job}"
            ));
        }
    }

    /// Returns a new connection to the command, or `None` if it has ended meanwhile.
    async fn reattach(&self, task: &PreparedTask) -> Result<Option<Connection>, CliError> {
        while !jobs::has_ended(&self.reference.read(self.client).await?) {
            // The engine also attaches to a stopped container, whose output would never end.
            if let Ok(connection) = self.attach(task).await
                && let Ok(false) = self.has_exited(task).await
            {
                return Ok(Some(connection));
            }

            sleep(RETRY_INTERVAL).await;
        }

        Ok(None)
    }

    /// Waits until the task's container exists.
    async fn prepare(&self, console: &mut Console) -> Result<Preparation, CliError> {
        let start = Instant::now();
        loop {
            let run = self.reference.read(self.client).await?;
            if jobs::has_ended(&run) {
                return Ok(Preparation::Ended(Box::new(run)));
            }

            for id in &run.tasks {
                if let Some(task) = self.read_task(id).await.and_then(prepared) {
                    return Ok(Preparation::Ready(task));
                }
            }

            if start.elapsed() >= PROGRESS_DELAY {
                console.note_once(&format!("{}: {}", run.job, jobs::describe(&run)));
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns a task. Errors are left to the next read of the run, which reports those that last.
    async fn read_task(&self, id: &str) -> Option<Task> {
        let path = format!("/tasks/{}", percent_encode(id));
        self.client.get(&path).await.ok()
    }

    /// Follows the size of the local terminal. The engine refuses a size before the start.
    async fn resize_once_started(&self, task: &PreparedTask) {
        if !self.session.is_tty {
            return;
        }

        let has_started = |task: Task| task.status.state.rank() > TaskState::Ready.rank();
        while !self.read_task(&task.id).await.is_some_and(has_started) {
            sleep(POLL_INTERVAL).await;
        }

        follow_window_size(true, &self.client.without_retries(), &task.container_path()).await;
    }

    /// Returns the run's result if it has no exit code. Otherwise the output ends by itself, after
    /// a time that depends on its reader, and this never completes.
    async fn result_without_exit(&self) -> Result<RunStatus, CliError> {
        let run = self.reference.result(self.client, |_| {}).await?;
        if run.exit_code.is_some() {
            return std::future::pending().await;
        }

        Ok(run)
    }

    /// Returns true if the command's exit has ended its output. An agent that stops ends the output
    /// in the same way, and then fails the next request.
    async fn exits_soon(&self, task: &PreparedTask) -> bool {
        let start = Instant::now();
        loop {
            match self.has_exited(task).await {
                Ok(true) => return true,
                Ok(false) if start.elapsed() < EXIT_TIMEOUT => sleep(POLL_INTERVAL).await,
                Ok(false) | Err(_) => return false,
            }
        }
    }

    async fn has_exited(&self, task: &PreparedTask) -> ApiResult<bool> {
        // Unlike the other routes, this one does not accept a task's id.
        let path = format!("/containers/{}/json", percent_encode(&task.container_id));

        match self.client.get::<Container>(&path).await {
            Ok(container) => Ok(container.state.has_exited()),
            // The container was removed.
            Err(ApiError::Rejected { status: 404, .. }) => Ok(true),
            Err(error) => Err(error),
        }
    }

    fn incomplete_output_error(&self, cause: &str) -> CliError {
        let job = &self.reference.job;
        let message = format!("the output of {job} may be incomplete: {cause}");
        CliError::new(message).hint(format!("see it with: peer service logs {job}"))
    }

    fn no_result_error(&self) -> CliError {
        let job = &self.reference.job;
        CliError::new(format!("the cluster has not reported the result of {job}")).hint(format!(
            "check `peer status`, and then `peer service runs {job}`"
        ))
    }

    async fn send(&self, signal: RunSignal, client: &Client) -> ApiResult<()> {
        let path = jobs::endpoint(&self.reference.job_id, "signal");
        let _: IgnoredAny = client.post(&path, &SignalRun { signal }).await?;
        Ok(())
    }

    /// Sends a signal once. Returns true if the cluster has confirmed it in time.
    async fn try_send(&self, signal: RunSignal) -> bool {
        let client = self.client.without_retries();
        let result = timeout(SIGNAL_TIMEOUT, self.send(signal, &client)).await;
        matches!(result, Ok(Ok(())))
    }

    async fn keep_alive(&self) -> ! {
        loop {
            sleep(KEEP_ALIVE_INTERVAL).await;
            while !self.try_send(RunSignal::KeepAlive).await {
                sleep(RETRY_INTERVAL).await;
            }
        }
    }

    /// Cancels the command. Returns true if the cluster has confirmed that.
    async fn cancel(&self, console: &mut Console) -> bool {
        let client = self.client.without_retries();
        let request = jobs::cancel(&self.reference.job_id, self.reference.number, &client);
        match timeout(SIGNAL_TIMEOUT, request).await {
            Ok(Ok(())) => return true,
            // The command has already ended, or was removed.
            Ok(Err(error)) if error.is(ErrorCode::Conflict) || error.is_not_found() => {
                return false;
            }
            _ => {}
        }

        console.warn(&format!(
            "cannot cancel {}: if it still runs, the leader stops it after {} s without this \
             client",
            self.reference.job,
            RUN_CLIENT_TIMEOUT.as_secs()
        ));
        false
    }
}

/// A task whose container waits for its start.
struct PreparedTask {
    id: String,
    container_id: String,
}

impl PreparedTask {
    /// The path has the task's id, because the container's id is only a claim of its node.
    fn container_path(&self) -> String {
        format!("/containers/{}", percent_encode(&self.id))
    }
}

fn prepared(task: Task) -> Option<PreparedTask> {
    // As in Swarm, a job's task has the desired state `complete` unless it must stop.
    let must_stop = task.desired_state.rank() > TaskState::Complete.rank();
    if task.status.state != TaskState::Ready || must_stop {
        return None;
    }

    let container_id = task.status.container_status?.container_id;
    if container_id.is_empty() {
        return None;
    }

    Some(PreparedTask {
        id: task.id,
        container_id,
    })
}

/// The response of `GET /containers/{id}/json`.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Container {
    state: ContainerState,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct ContainerState {
    status: String,
    exit_code: i64,
}

impl ContainerState {
    fn has_exited(&self) -> bool {
        match self.status.as_str() {
            "exited" | "dead" | "removing" => true,
            // A failed start leaves the container in this state, with an exit code.
            "created" => self.exit_code != 0,
            _ => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::console;

    #[test]
    fn exit_status_is_the_commands_only_if_it_has_exited_by_itself() {
        for (state, exit_code, expected) in [
            (RunState::Succeeded, Some(0), 0),
            (RunState::Failed, Some(1), 1),
            (RunState::Failed, Some(7), 7),
            (RunState::Failed, Some(0), 125),
            (RunState::Failed, None, 125),
            (RunState::TimedOut, None, 125),
            (RunState::Unknown, Some(137), 125),
        ] {
            let run = RunStatus {
                state,
                exit_code,
                ..RunStatus::default()
            };
            let (mut console, out, _) = console(false);

            let error = exit_status(&run, &mut console).err();
            let code = error.map_or(0, |error| error.for_one_off_command().code());
            assert_eq!(code, expected, "{run:?}");
            assert_eq!(out.text(), "");
        }
    }
}
