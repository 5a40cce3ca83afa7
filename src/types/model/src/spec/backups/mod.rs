//! The backup policy of a service, from the labels that start with `peer.backup.`.
//!
//! These are labels of the service and not of its volumes, so a change replaces no task.

pub(crate) mod scope;

use super::jobs::one_off::timeout_label;
use super::json_cursor::quoted;
use super::{Schedule, ServiceSpec, SpecError};
use crate::backups::Retention;
use crate::limits::{MAX_BACKUP_COMMAND_BYTES, MAX_SETTING_NAME_BYTES};
use crate::volumes::is_valid_volume_name;
use crate::volumes::names::clean_path;
use serde::{Deserialize, Serialize};
use std::fmt::Display;
use std::str::FromStr;
use std::time::Duration;

/// The start of the keys of all labels of the policy.
pub(crate) const LABEL_PREFIX: &str = "peer.backup.";

/// The name of a repository from `peer volume repo ls`.
const REPO: &str = "peer.backup.repo";
/// A cron expression, in UTC, or `off` to decline scheduled backups. Without an expression, the
/// labels apply only to manual backups.
const SCHEDULE: &str = "peer.backup.schedule";
/// The snapshots to keep: `all`, or numbers for `last`, `hourly`, `daily`, `weekly`, `monthly` and
/// `yearly`. Default: `hourly=48,daily=7,weekly=4,monthly=6`.
const KEEP: &str = "peer.backup.keep";
/// `stop` stops the task during the copy, `live` copies while it runs, and `dump` stores the output
/// of the dump command. A dump command changes the default to `dump`. Default: `stop`.
const CONSISTENCY: &str = "peer.backup.consistency";
/// A shell command that prints the data, run in the task's container.
const DUMP_COMMAND: &str = "peer.backup.dump-command";
/// A shell command that runs before a `live` copy.
const PRE_COMMAND: &str = "peer.backup.pre-command";
/// A shell command that runs after a `live` copy, even if the copy has failed.
const POST_COMMAND: &str = "peer.backup.post-command";
/// Ends the backup after this time, and starts the task again. Default: `1h`.
const TIMEOUT: &str = "peer.backup.timeout";
/// A shell command that loads a dump from its standard input.
pub const RESTORE_COMMAND_LABEL: &str = "peer.backup.restore-command";
/// The path in the container of the volume whose data is in the dump, or several with commas, or
/// `none` for a dump of another server. A dump needs this label. Other volumes are copied `live`.
pub const DUMP_VOLUME_LABEL: &str = "peer.backup.dump-volume";
/// The path in the container of a volume that needs no backup, or several with commas.
const EXCLUDE: &str = "peer.backup.exclude";

/// The value of [`DUMP_VOLUME_LABEL`] for a dump that stands for no volume.
const NO_VOLUME: &str = "none";
/// The value of [`SCHEDULE`] that declines scheduled backups.
const NO_SCHEDULE: &str = "off";

const LABELS: [&str; 11] = [
    REPO,
    SCHEDULE,
    KEEP,
    CONSISTENCY,
    DUMP_COMMAND,
    DUMP_VOLUME_LABEL,
    RESTORE_COMMAND_LABEL,
    PRE_COMMAND,
    POST_COMMAND,
    TIMEOUT,
    EXCLUDE,
];

/// The labels with scripts, which may be sealed.
pub(super) const COMMAND_LABELS: [&str; 4] = [
    DUMP_COMMAND,
    RESTORE_COMMAND_LABEL,
    PRE_COMMAND,
    POST_COMMAND,
];

const DEFAULT_TIMEOUT: Duration = Duration::from_secs(60 * 60);

/// Where, when and how the bound volumes of a service are backed up.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BackupPolicy {
    /// The repository's name. A policy with a schedule always has one.
    pub repository: Option<String>,
    /// Without a schedule, the policy applies only to manual backups.
    pub schedule: Option<Schedule>,
    /// The snapshots to keep in `repository`.
    pub keep: Retention,
    /// How the data is read.
    pub method: BackupMethod,
    /// The paths in [`DUMP_VOLUME_LABEL`]. `None` without that label.
    pub dump_paths: Option<Vec<String>>,
    /// The paths in the container whose volumes need no backup.
    pub excluded_paths: Vec<String>,
    /// The script in [`RESTORE_COMMAND_LABEL`].
    pub restore_command: Option<String>,
}

/// How a backup reads its data. Each command is a script for the shell of the task's container.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupMethod {
    /// The mode.
    pub consistency: Consistency,
    /// Prints the data in the mode [`Consistency::Dump`].
    pub dump_command: Option<String>,
    /// Runs before the copy in the mode [`Consistency::Live`].
    pub pre_command: Option<String>,
    /// Runs after that copy, even if it has failed.
    pub post_command: Option<String>,
    /// How long the backup may take.
    pub timeout: Duration,
}

impl BackupMethod {
    /// Returns true if the backup fails without a running task.
    pub fn needs_task(&self) -> bool {
        self.consistency == Consistency::Dump || self.pre_command.is_some()
    }
}

impl Default for BackupMethod {
    fn default() -> Self {
        Self {
            consistency: Consistency::Stop,
            dump_command: None,
            pre_command: None,
            post_command: None,
            timeout: DEFAULT_TIMEOUT,
        }
    }
}

/// What happens to a task while its data is backed up.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Consistency {
    /// The task is stopped while its files are copied.
    Stop,
    /// The task keeps running, so its files are from different moments.
    Live,
    /// The task keeps running, and the output of a command is stored instead of the files.
    Dump,
}

/// The error for a text that is not a [`Consistency`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("expected stop, dump or live")]
pub struct InvalidConsistency;

impl Consistency {
    /// Returns the name in labels and flags.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Stop => "stop",
            Self::Live => "live",
            Self::Dump => "dump",
        }
    }
}

impl FromStr for Consistency {
    type Err = InvalidConsistency;

    fn from_str(text: &str) -> Result<Self, InvalidConsistency> {
        let mut modes = [Self::Stop, Self::Live, Self::Dump].into_iter();
        modes
            .find(|mode| mode.as_str() == text)
            .ok_or(InvalidConsistency)
    }
}

/// Checks the name of a repository or of a receiver of alerts. The error is about `field`.
pub fn check_setting_name(field: &str, name: &str) -> Result<(), SpecError> {
    if name.len() <= MAX_SETTING_NAME_BYTES && is_valid_volume_name(name) {
        return Ok(());
    }

    let reason = format!(
        "{} is not a name: expected at most {MAX_SETTING_NAME_BYTES} letters, digits, dots, dashes \
         and underscores",
        quoted(name)
    );
    Err(SpecError::new(field, reason))
}

/// Returns the policy in the labels of `spec`, if it has one.
pub(super) fn parse_backup(spec: &ServiceSpec) -> Result<Option<BackupPolicy>, SpecError> {
    let mut has_policy = false;
    for key in spec
        .labels
        .keys()
        .filter(|key| key.starts_with(LABEL_PREFIX))
    {
        if !LABELS.contains(&key.as_str()) {
            let reason = format!("unknown label: expected one of {}", LABELS.join(", "));
            return Err(SpecError::in_label(key, reason));
        }
        has_policy |= key != SCHEDULE || !spec.declines_backups();
    }
    if !has_policy {
        return Ok(None);
    }

    let schedule = match spec.labels.get(SCHEDULE) {
        Some(_) if spec.declines_backups() => None,
        Some(expression) => Some(Schedule::in_utc(SCHEDULE, expression)?),
        None => None,
    };
    let dump_paths = parse_dump_paths(spec)?;

    Ok(Some(BackupPolicy {
        repository: parse_repository(spec)?,
        schedule,
        keep: parse_label(spec, KEEP)?.unwrap_or_default(),
        method: parse_method(spec)?,
        excluded_paths: parse_excluded_paths(spec, dump_paths.as_deref().unwrap_or_default())?,
        dump_paths,
        restore_command: parse_command(spec, RESTORE_COMMAND_LABEL)?,
    }))
}

impl ServiceSpec {
    /// Returns true if the operator has declared that the service needs no scheduled backup.
    pub fn declines_backups(&self) -> bool {
        self.labels
            .get(SCHEDULE)
            .is_some_and(|it| it == NO_SCHEDULE)
    }

    /// Returns true if a label declines backups, excludes a volume, or states that the dump stands
    /// for no volume. An agent before protocol version 7 can parse none of these.
    pub(crate) fn has_explicit_backup_scope(&self) -> bool {
        let dump_volume = self.labels.get(DUMP_VOLUME_LABEL).map(String::as_str);

        self.declines_backups()
            || self.labels.contains_key(EXCLUDE)
            || dump_volume == Some(NO_VOLUME)
    }
}

fn parse_excluded_paths(
    spec: &ServiceSpec,
    dump_paths: &[String],
) -> Result<Vec<String>, SpecError> {
    let Some(text) = spec.labels.get(EXCLUDE) else {
        return Ok(Vec::new());
    };

    let paths = parse_paths(EXCLUDE, text)?;
    for path in &paths {
        if dump_paths
            .iter()
            .any(|other| clean_path(other) == clean_path(path))
        {
            let reason = format!("{path} is in {DUMP_VOLUME_LABEL} too: remove it from one label");
            return Err(SpecError::in_label(EXCLUDE, reason));
        }
    }
    Ok(paths)
}

fn parse_dump_paths(spec: &ServiceSpec) -> Result<Option<Vec<String>>, SpecError> {
    match spec.labels.get(DUMP_VOLUME_LABEL).map(String::as_str) {
        None => Ok(None),
        Some(NO_VOLUME) => Ok(Some(Vec::new())),
        Some(text) => parse_paths(DUMP_VOLUME_LABEL, text).map(Some),
    }
}

/// Parses the paths in the value `text` of the label `key`.
fn parse_paths(key: &str, text: &str) -> Result<Vec<String>, SpecError> {
    let paths = Vec::from_iter(text.split(',').map(|path| path.trim().to_owned()));
    if !paths.iter().all(|path| path.starts_with('/')) {
        let reason = format!(
            "{}: expected a volume's path in the container, such as /var/lib/mysql, or several \
             with commas",
            quoted(text)
        );
        return Err(SpecError::in_label(key, reason));
    }
    Ok(paths)
}

fn parse_repository(spec: &ServiceSpec) -> Result<Option<String>, SpecError> {
    let Some(name) = spec.labels.get(REPO) else {
        for key in [SCHEDULE, KEEP] {
            let is_declined = key == SCHEDULE && spec.declines_backups();
            if spec.labels.contains_key(key) && !is_declined {
                let reason = format!("the service has no repository: set {REPO} too");
                return Err(SpecError::in_label(key, reason));
            }
        }
        return Ok(None);
    };

    // The value may be a URL with a password, so the error does not repeat it.
    if check_setting_name(REPO, name).is_err() {
        let reason = "expected the name of a repository from `peer volume repo ls`";
        return Err(SpecError::in_label(REPO, reason));
    }
    Ok(Some(name.clone()))
}

fn parse_method(spec: &ServiceSpec) -> Result<BackupMethod, SpecError> {
    let dump_command = parse_command(spec, DUMP_COMMAND)?;
    let consistency = match (parse_label(spec, CONSISTENCY)?, &dump_command) {
        (Some(Consistency::Dump), None) => {
            let reason = format!("a dump needs a command: set {DUMP_COMMAND} too");
            return Err(SpecError::in_label(CONSISTENCY, reason));
        }
        (Some(consistency), _) => consistency,
        (None, Some(_)) => Consistency::Dump,
        (None, None) => Consistency::Stop,
    };

    for key in [PRE_COMMAND, POST_COMMAND] {
        if spec.labels.contains_key(key) && consistency != Consistency::Live {
            let reason = format!("the command runs only with {CONSISTENCY}=live");
            return Err(SpecError::in_label(key, reason));
        }
    }

    Ok(BackupMethod {
        consistency,
        dump_command,
        pre_command: parse_command(spec, PRE_COMMAND)?,
        post_command: parse_command(spec, POST_COMMAND)?,
        timeout: timeout_label(spec, TIMEOUT)?.unwrap_or(DEFAULT_TIMEOUT),
    })
}

fn parse_command(spec: &ServiceSpec, key: &str) -> Result<Option<String>, SpecError> {
    let Some(command) = spec.labels.get(key) else {
        return Ok(None);
    };

    if command.trim().is_empty() || command.len() > MAX_BACKUP_COMMAND_BYTES {
        let reason =
            format!("expected a shell command of at most {MAX_BACKUP_COMMAND_BYTES} bytes");
        return Err(SpecError::in_label(key, reason));
    }
    Ok(Some(command.clone()))
}

fn parse_label<T: FromStr<Err: Display>>(
    spec: &ServiceSpec,
    key: &str,
) -> Result<Option<T>, SpecError> {
    let Some(text) = spec.labels.get(key) else {
        return Ok(None);
    };

    match text.parse() {
        Ok(value) => Ok(Some(value)),
        Err(error) => Err(SpecError::in_label(
            key,
            format!("{}: {error}", quoted(text)),
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    fn parse(labels: Value) -> Result<ServiceSpec, SpecError> {
        let task = json!({"ContainerSpec": {"Image": "postgres"}});
        let spec = json!({"Name": "db", "Labels": labels, "TaskTemplate": task});
        crate::spec::parse(&spec.to_string())
    }

    #[test]
    fn dump_command_alone_selects_dump() {
        let policy = parse(json!({DUMP_COMMAND: "pg_dumpall"})).unwrap().backup;

        assert_eq!(policy.unwrap().method.consistency, Consistency::Dump);
    }

    #[test]
    fn declined_schedule_needs_no_repository_and_is_no_policy_by_itself() {
        let declined = parse(json!({SCHEDULE: "off"})).unwrap();
        assert!(declined.declines_backups() && declined.backup.is_none());

        let manual = parse(json!({SCHEDULE: "off", DUMP_COMMAND: "pg_dumpall"})).unwrap();
        assert_eq!(manual.backup.unwrap().schedule, None);
    }

    #[test]
    fn policy_that_would_do_less_than_it_states_is_refused() {
        for (labels, expected) in [
            (json!({SCHEDULE: "@daily"}), "set peer.backup.repo too"),
            (json!({REPO: "a", SCHEDULE: "0 0 30 2 *"}), "never due"),
            (json!({REPO: "a", SCHEDULE: "nightly"}), SCHEDULE),
            (json!({REPO: "s3:host/bucket"}), "name of a repository"),
            (json!({"peer.backup.shedule": "@daily"}), "unknown label"),
            (json!({CONSISTENCY: "dump"}), "needs a command"),
            (json!({CONSISTENCY: "snapshot"}), "stop, dump or live"),
            (json!({PRE_COMMAND: "sync"}), "runs only with"),
            (json!({DUMP_VOLUME_LABEL: "data"}), "path in the container"),
            (json!({EXCLUDE: "true"}), "path in the container"),
            (
                json!({EXCLUDE: "/a/", DUMP_VOLUME_LABEL: "/a"}),
                "from one label",
            ),
        ] {
            let error = parse(labels).unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
    }
}
