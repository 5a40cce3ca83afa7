//! The client's side of `peer run`, unless the command is detached.
//!
//! The client waits for the container, attaches to it, and only then starts it, so that no output
//! is lost. It relays the standard streams, and attaches again if the connection breaks. Finally it
//! waits for the result in the command's run.

use super::signals::SignalSender;
use super::task::{Connection, Preparation, PreparedTask, wait_until_prepared};
use crate::client::{ApiError, Client};
use crate::console::Console;
use crate::error::CliError;
use crate::jobs::{self, RunRef};
use crate::logs;
use crate::session::{Session, SessionEnd, StandardInput};
use peer_api_types::{RunState, RunStatus};
use std::io::ErrorKind;
use std::pin::pin;
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// How long the cluster may take to commit a result. It covers the election of a leader.
const RESULT_TIMEOUT: Duration = Duration::from_secs(60);
/// How long the output may continue after a result that does not come from the command's exit.
const LAST_OUTPUT_TIMEOUT: Duration = Duration::from_secs(2);
/// The pause between two attempts to attach again after a broken connection.
const REATTACH_INTERVAL: Duration = Duration::from_secs(1);

/// A command whose client waits for it.
pub struct AttachedCommand<'a> {
    pub reference: &'a RunRef,
    pub signals: &'a SignalSender<'a>,
    pub session: Session,
    /// The value of `--timeout`, after which the cluster ends the run.
    pub run_timeout: Duration,
    pub client: &'a Client,
}

/// How much of a command's output this client has received.
#[derive(PartialEq, Eq)]
enum Output {
    Complete,
    /// The client was not attached for some time.
    HasGaps,
}

impl AttachedCommand<'_> {
    /// Attaches to the command, starts it and returns its result.
    pub async fn follow(&self, console: &mut Console) -> Result<RunStatus, CliError> {
        // Even a task that is never prepared has a result soon after the run's timeout.
        let preparing = wait_until_prepared(self.reference, self.client, console);
        let preparation = timeout(self.run_timeout + RESULT_TIMEOUT, preparing).await;
        let task = match preparation.map_err(|_| self.no_result_error())?? {
            Preparation::Ready(task) => task,
            Preparation::Ended(run) => return Ok(*run),
        };

        let connection = match task.attach(self.session, self.client).await {
            // The built-in engine does not implement attaching.
            Err(ApiError::Rejected { status: 501, .. }) if !self.session.is_interactive => {
                return self.follow_without_attaching(console).await;
            }
            connection => connection?,
        };
        self.signals.start().await?;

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
        self.signals.start().await?;

        let run = self.reference.result(self.client, |_| {}).await?;
        logs::print_output(&run, self.client, console).await?;
        Ok(run)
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
            let resizer = task.resize_once_started(self.session, self.client);
            match self.session.run(connection, &mut stdin, resizer).await {
                Ok(SessionEnd::Interrupted) => return Err(CliError::interrupted()),
                Ok(SessionEnd::OutputEnded) if task.exits_soon(self.client).await => {
                    return Ok(output);
                }
                // The output has ended although the command still runs, so the connection broke.
                Ok(SessionEnd::OutputEnded) => {}
                Err(error) => match error.kind() {
                    ErrorKind::UnexpectedEof | ErrorKind::ConnectionReset => {}
                    ErrorKind::BrokenPipe => return Err(CliError::silent()),
                    _ => return Err(self.incomplete_output_error(&error.to_string())),
                },
            }

            // The connection broke before the command's exit. Without a terminal, the engine then
            // closes the command's input too, so attaching again cannot continue it.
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
            if let Ok(connection) = task.attach(self.session, self.client).await
                && let Ok(false) = task.has_exited(self.client).await
            {
                return Ok(Some(connection));
            }

            sleep(REATTACH_INTERVAL).await;
        }

        Ok(None)
    }

    /// Completes only if the run ends without an exit code, for example because the container never
    /// started. After an exit, the output ends by itself, and a slow reader must not be cut off.
    async fn result_without_exit(&self) -> Result<RunStatus, CliError> {
        let run = self.reference.result(self.client, |_| {}).await?;
        if run.exit_code.is_some() {
            return std::future::pending().await;
        }

        Ok(run)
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
}
