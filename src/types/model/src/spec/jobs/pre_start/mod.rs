//! The pre-start hook of a service, from the labels `peer.pre-start` and `peer.pre-start.timeout`.
//!
//! The value is a command line, or a JSON list of steps. A step is a command line, a list of
//! arguments, or an object with the fields of Compose's `pre_start`.

use super::one_off::{OneOff, timeout_label};
use crate::images::ImageRef;
use crate::limits::MAX_PRE_START_STEPS;
use crate::spec::json_cursor::quoted;
use crate::spec::{ServiceSpec, SpecError};
use crate::words::{ShellWords, UnclosedQuote};
use serde::Deserialize;
use serde_json::Value;
use std::collections::BTreeMap;
use std::time::Duration;

/// A command line, or a JSON list of steps, that must succeed before the tasks of a new revision
/// start. Compose key: `pre_start`.
pub const PRE_START_LABEL: &str = "peer.pre-start";
/// How long each step may take, including the pull of its image. Default: `10m`.
pub const PRE_START_TIMEOUT_LABEL: &str = "peer.pre-start.timeout";

/// The default of [`PreStart::timeout`].
pub const DEFAULT_PRE_START_TIMEOUT: Duration = Duration::from_secs(10 * 60);

/// Words that only a shell would interpret. A program would get them as arguments.
const SHELL_OPERATORS: [&str; 7] = ["&&", "||", "|", ";", "<", ">", ">>"];

/// The commands that must succeed before the first task with a new task template starts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PreStart {
    /// The steps in order. There are 1 to [`MAX_PRE_START_STEPS`].
    pub steps: Vec<OneOff>,
    /// How long each step may take, including the pull of its image.
    pub timeout: Duration,
}

/// The reason why a step is invalid.
#[derive(Debug, thiserror::Error)]
enum StepError {
    #[error(transparent)]
    Json(#[from] serde_json::Error),
    #[error(transparent)]
    Quote(#[from] UnclosedQuote),
    #[error("the command is empty")]
    Empty,
    #[error("no shell runs the command, so {0} has no meaning: use sh -c '...'")]
    ShellOperator(String),
    #[error(
        "{} is not a program: each item of the list is one step, so put the arguments of a step \
         into a list of their own",
        quoted(.0)
    )]
    Flag(String),
    #[error("{} is not a valid image: {}", quoted(.0), .1)]
    Image(String, String),
    #[error("per_replica is not supported: a step runs once for the service")]
    PerReplica,
}

/// A step in the form of Compose's `pre_start`.
#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct StepFields {
    command: Option<Command>,
    image: Option<String>,
    user: Option<String>,
    working_dir: Option<String>,
    environment: Option<Environment>,
    per_replica: bool,
}

#[derive(Deserialize)]
#[serde(untagged, expecting = "expected a command line or a list of strings")]
enum Command {
    Line(String),
    Words(Vec<String>),
}

#[derive(Deserialize)]
#[serde(
    untagged,
    expecting = "expected an environment as a list or a map of strings"
)]
enum Environment {
    List(Vec<String>),
    Map(BTreeMap<String, String>),
}

/// Returns the hook in the labels of `spec`, if it has one.
pub(crate) fn parse_pre_start(spec: &ServiceSpec) -> Result<Option<PreStart>, SpecError> {
    let timeout = timeout_label(spec, PRE_START_TIMEOUT_LABEL)?;

    let Some(text) = spec.labels.get(PRE_START_LABEL) else {
        if timeout.is_none() {
            return Ok(None);
        }

        let reason = format!("the service has no hook: set {PRE_START_LABEL} too");
        return Err(SpecError::in_label(PRE_START_TIMEOUT_LABEL, reason));
    };

    if spec.mode.is_job() {
        let reason = "a job cannot have a pre-start hook: put the step into the job's command";
        return Err(SpecError::in_label(PRE_START_LABEL, reason));
    }

    Ok(Some(PreStart {
        steps: parse_steps(text)?,
        timeout: timeout.unwrap_or(DEFAULT_PRE_START_TIMEOUT),
    }))
}

fn parse_steps(text: &str) -> Result<Vec<OneOff>, SpecError> {
    let invalid = |reason: String| SpecError::in_label(PRE_START_LABEL, reason);

    if !text.trim_start().starts_with(['[', '{']) {
        let step = parse_step(text.into()).map_err(|error| invalid(error.to_string()))?;
        return Ok(vec![step]);
    }

    let items: Vec<Value> = serde_json::from_str(text)
        .map_err(|error| invalid(format!("expected a JSON list of steps: {error}")))?;
    if !(1..=MAX_PRE_START_STEPS).contains(&items.len()) {
        let count = items.len();
        let reason = format!("there are {count} steps: expected 1 to {MAX_PRE_START_STEPS}");
        return Err(invalid(reason));
    }

    let mut steps = Vec::new();
    for (number, item) in (1..).zip(items) {
        let step = parse_step(item).map_err(|error| invalid(format!("step {number}: {error}")))?;
        steps.push(step);
    }

    Ok(steps)
}

fn parse_step(item: Value) -> Result<OneOff, StepError> {
    if let Value::String(line) = &item
        && line.starts_with('-')
    {
        return Err(StepError::Flag(line.clone()));
    }

    let fields = if item.is_object() {
        serde_json::from_value(item)?
    } else {
        StepFields {
            command: Some(serde_json::from_value(item)?),
            ..StepFields::default()
        }
    };

    fields.into_one_off()
}

impl StepFields {
    fn into_one_off(self) -> Result<OneOff, StepError> {
        if self.per_replica {
            return Err(StepError::PerReplica);
        }

        if let Some(image) = &self.image
            && let Err(error) = ImageRef::parse(image).validate()
        {
            return Err(StepError::Image(image.clone(), error.to_string()));
        }

        let command = match self.command {
            Some(Command::Line(line)) => split_command(&line)?,
            Some(Command::Words(words)) => words,
            None => Vec::new(),
        };

        // The default command of the service's own image is its server, which would never end.
        if command.is_empty() && self.image.is_none() {
            return Err(StepError::Empty);
        }

        let environment = match self.environment {
            Some(Environment::List(entries)) => entries,
            Some(Environment::Map(variables)) => variables
                .iter()
                .map(|(name, value)| format!("{name}={value}"))
                .collect(),
            None => Vec::new(),
        };

        Ok(OneOff {
            command,
            image: self.image,
            user: self.user,
            working_dir: self.working_dir,
            environment,
            ..OneOff::default()
        })
    }
}

fn split_command(line: &str) -> Result<Vec<String>, StepError> {
    let ShellWords(words) = line.parse()?;

    for word in &words {
        if SHELL_OPERATORS.contains(&word.as_str()) {
            return Err(StepError::ShellOperator(word.clone()));
        }
    }

    Ok(words)
}

#[cfg(test)]
mod tests;
