//! `peer run`: runs a one-off command in a new task with the settings of a service.
//!
//! Unless the command is detached, the client has three steps:
//!
//! 1. It waits until the container of the run's `task` exists.
//! 2. It attaches to the container, and only then starts it, so no output is lost. After a broken
//!    connection, it attaches again, so the restart of an agent does not stop a command halfway.
//! 3. It waits for the run's result. This step and the previous one are in `attached`.
//!
//! Meanwhile, it sends keep-alive `signals`. The cluster stops the command if they cease.
//!
//! # Invariants
//!
//! - Unless the command is detached, stdout has only the command's output.
//! - Exit status 0 requires that the cluster has recorded the run as successful. Without a
//!   terminal, it also needs all of the output, which may be a database's dump.

mod attached;
mod signals;
mod task;

use crate::client::Client;
use crate::console::Console;
use crate::error::CliError;
use crate::flag_values::parse_env;
use crate::images::reference;
use crate::jobs::{self, RunRef};
use crate::session::Session;
use crate::suggestion::suggest_full_name;
use attached::AttachedCommand;
use clap::Args;
use peer_api_types::{RunCommand, RunCreated, RunState, RunStatus};
use peer_compose::syntax::ShellWords;
use peer_model::units::Nanos;
use signals::SignalSender;
use std::time::Duration;
use tokio::signal::unix::{SignalKind, signal};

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

    let signals = SignalSender {
        reference: &reference,
        client,
    };
    let command = AttachedCommand {
        reference: &reference,
        signals: &signals,
        session,
        run_timeout: Duration::from_nanos(args.timeout.0),
        client,
    };
    let result = tokio::select! {
        result = Box::pin(command.follow(console)) => result,
        never = signals.keep_alive() => match never {},
        _ = tokio::signal::ctrl_c() => Err(CliError::interrupted()),
        () = terminated() => Err(CliError::interrupted()),
    };

    match result {
        Ok(run) => exit_status(&run, console),
        Err(error) => {
            // The error is about the connection, and would hide that the command stops too.
            let is_cancelled = signals.cancel(console).await;
            if is_cancelled && !error.is_interrupt() && !error.message().is_empty() {
                console.note(&format!("{}: cancellation requested", reference.job));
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
