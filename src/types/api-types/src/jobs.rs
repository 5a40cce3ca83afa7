//! The runs of scheduled jobs, pre-start hooks and one-off commands.
//!
//! | Request | Body | Response |
//! |---|---|---|
//! | `GET /peer/services/{id}/runs` | | [`RunList`] |
//! | `POST /peer/services/{id}/trigger` | | [`RunCreated`] |
//! | `POST /peer/services/{id}/run` | [`RunCommand`] | [`RunCreated`] |
//! | `POST /peer/services/{job}/signal` | [`SignalRun`] | 204 |
//! | `POST /peer/services/{job}/runs/{number}/cancel` | | 204 |

use serde::{Deserialize, Serialize};

use crate::serde_support::string_enum;

/// The runs of a job, and of the jobs that a service owns: its hook and its commands.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct RunList {
    /// The next instant of the schedule, in RFC 3339 format. Absent if none is planned.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub next: Option<String>,
    /// The step of the pre-start hook that the service's current revision waits for, or that has
    /// failed. Absent if the hook has succeeded, or if the revision needs none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pre_start: Option<RunStatus>,
    /// The runs, oldest first.
    pub runs: Vec<RunStatus>,
}

/// One run. Times are in RFC 3339 format, and are empty until they are known.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct RunStatus {
    /// The name of the job.
    pub job: String,
    /// The number of the run within its job.
    pub number: u64,
    /// Why the job runs.
    pub cause: RunCause,
    /// The instant of the schedule, or the time of the request.
    pub scheduled: String,
    /// When the first task was allowed to start.
    pub started: String,
    /// When the run ended.
    pub finished: String,
    /// The state.
    pub state: RunState,
    /// The exit code of the task that decided the state, if it has exited.
    pub exit_code: Option<i64>,
    /// Why the run has not succeeded, what its task waits for, or which nodes it has omitted.
    pub message: String,
    /// The number of later skipped or missed instants that share this entry.
    pub further_instants: u64,
    /// The IDs of the run's tasks that are still in the task history, those that failed first.
    pub tasks: Vec<String>,
}

string_enum! {
    /// The reason for a run.
    pub enum RunCause {
        /// An instant of the job's schedule.
        Schedule = "schedule",
        /// `peer service trigger`.
        Trigger = "trigger",
        /// A step of a pre-start hook.
        PreStart = "pre_start",
        /// `peer run`.
        Command = "command",
    }
}

string_enum! {
    /// The state of a run. Every state other than `Pending` and `Running` is final.
    pub enum RunState {
        /// No task was allowed to start yet.
        Pending = "pending",
        /// A task was allowed to start.
        Running = "running",
        /// Every task has exited with code 0.
        Succeeded = "succeeded",
        /// A task has failed, or could not be started.
        Failed = "failed",
        /// The run was stopped after its timeout.
        TimedOut = "timed_out",
        /// A task was lost with its node, and may have done all, some or none of its work.
        Unknown = "unknown",
        /// The run was stopped or withdrawn before it had a result.
        Cancelled = "cancelled",
        /// Nothing ran, because the previous run had not finished.
        Skipped = "skipped",
        /// Nothing ran, because no leader started the run in time.
        Missed = "missed",
    }
}

/// A one-off command, which runs with the image, environment, secrets and networks of a service.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct RunCommand {
    /// The arguments for the entrypoint. It must not be empty.
    pub cmd: Vec<String>,
    /// Replaces the entrypoint.
    pub entrypoint: Option<Vec<String>>,
    /// Replaces the image.
    pub image: Option<String>,
    /// Replaces the user.
    pub user: Option<String>,
    /// Replaces the working directory.
    pub working_dir: Option<String>,
    /// `KEY=value` entries that extend or override the environment.
    pub env: Vec<String>,
    /// Whether the task has a pseudo-terminal.
    pub tty: bool,
    /// Whether the task's standard input stays open.
    pub open_stdin: bool,
    /// Whether the task mounts none of the service's volumes.
    pub no_volumes: bool,
    /// How long the command may take, in nanoseconds. The default is one hour.
    pub timeout: Option<u64>,
    /// If false, the task waits for [`RunSignal::Start`], and stops 30 s after the last signal.
    pub detach: bool,
}

/// A run that was just added.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct RunCreated {
    /// The ID of the job, which every endpoint of a service accepts.
    #[serde(rename = "JobID")]
    pub job_id: String,
    /// The number of the run within its job.
    pub number: u64,
}

/// A message from the client of a one-off command. It has no effect once the run has ended.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct SignalRun {
    /// The signal.
    pub signal: RunSignal,
}

string_enum! {
    /// The signals of a command's client.
    pub enum RunSignal {
        /// The client is still there.
        KeepAlive = "keep-alive",
        /// The client has attached to the container, which may now start.
        Start = "start",
    }
}
