//! The errors of scheduled jobs, pre-start hooks and one-off commands.

use peer_api_types::ErrorCode;
use peer_model::limits;
use serde::{Deserialize, Serialize};

/// The reason why a request about runs or owned jobs is refused. A single string is a service's
/// name.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
pub enum RunError {
    /// Only a scheduled job can be triggered.
    #[error("service {0} has no schedule: to run it again, use `peer service update --force {0}`")]
    NotScheduled(String),
    /// The job has an unfinished run that a new one may not replace.
    #[error("job {0} is still running: wait, or stop that run with `peer service cancel {0}`")]
    StillRunning(String),
    /// The request needs another kind of service than the job of a hook or a command.
    #[error(
        "{job} is the job of a pre-start hook or of a command: use the service {owner} instead"
    )]
    Owned {
        /// The job's name.
        job: String,
        /// The name of the service that owns it.
        owner: String,
    },
    /// Only the job of a command accepts signals.
    #[error("service {0} is not the job of a command")]
    NotCommand(String),
    /// Another service has the name that the hook's job needs.
    #[error(
        "the pre-start hook needs the name {0}, which another service has: remove that service"
    )]
    NameTaken(String),
    /// The service has the maximum number of unfinished commands.
    #[error(
        "service {0} already runs {max} commands: see `peer service runs {0}`",
        max = limits::MAX_RUNNING_COMMANDS
    )]
    TooManyCommands(String),
    /// The command is empty.
    #[error("the command is empty")]
    EmptyCommand,
    /// The timeout is out of range.
    #[error("the timeout must be between 1s and {}h", limits::MAX_RUN_TIMEOUT.as_secs() / 3_600)]
    InvalidTimeout,
    /// The command would be a second writer on a bound volume.
    #[error(
        "a task of service {service} writes to volume {volume}: use --no-volumes, run the command \
         in that task with `peer service exec`, or scale the service to 0 first"
    )]
    VolumeInUse {
        /// The service's name.
        service: String,
        /// The volume's name.
        volume: String,
    },
    /// A rollback would start the tasks of a revision without its hook.
    #[error(
        "the pre-start hook of that revision has not succeeded, and a rollback runs no hook: \
         deploy it as an update, or select another revision of {0}"
    )]
    PreStartNotPassed(String),
    /// The run to cancel has ended, waits for an earlier one, or does not exist.
    #[error("run {number} of {job} is not in progress: see `peer service runs {job}`")]
    NotActive {
        /// The job's name.
        job: String,
        /// The number of the run.
        number: u64,
    },
}

impl RunError {
    /// Returns the code that the API sends for this error.
    pub fn code(&self) -> ErrorCode {
        match self {
            Self::StillRunning(_)
            | Self::NameTaken(_)
            | Self::TooManyCommands(_)
            | Self::VolumeInUse { .. }
            | Self::NotActive { .. }
            | Self::PreStartNotPassed(_) => ErrorCode::Conflict,
            Self::NotScheduled(_)
            | Self::Owned { .. }
            | Self::NotCommand(_)
            | Self::EmptyCommand
            | Self::InvalidTimeout => ErrorCode::InvalidArgument,
        }
    }
}
