//! The text form of the steps of a canary release, such as `10,50:5m`.

use super::{CanaryStep, DEFAULT_STEP_DURATION, MAX_STEP_DURATION, MAX_STEPS, MIN_STEP_DURATION};
use crate::spec::json_cursor::quoted;
use crate::units::{Nanos, format_duration};
use std::fmt;
use std::time::Duration;

/// Parses comma-separated steps, each of the form `PERCENT[:DURATION|:manual]`.
pub fn parse_canary_steps(text: &str) -> Result<Vec<CanaryStep>, CanaryStepsError> {
    let mut steps: Vec<CanaryStep> = Vec::new();

    for item in text.split(',') {
        let step = parse_step(item.trim())?;

        if let Some(previous) = steps.last()
            && previous.percent >= step.percent
        {
            return Err(CanaryStepsError::NotIncreasing {
                previous: previous.percent,
                next: step.percent,
            });
        }
        if steps.len() == MAX_STEPS {
            return Err(CanaryStepsError::TooManySteps);
        }

        steps.push(step);
    }

    Ok(steps)
}

fn parse_step(text: &str) -> Result<CanaryStep, CanaryStepsError> {
    let (percent, length) = match text.split_once(':') {
        Some((percent, length)) => (percent, Some(length)),
        None => (text, None),
    };

    let digits = percent.strip_suffix('%').unwrap_or(percent);
    let Ok(percent @ 0..=100) = digits.parse::<u8>() else {
        return Err(CanaryStepsError::InvalidPercent(text.to_owned()));
    };

    let duration = match length {
        None => Some(DEFAULT_STEP_DURATION),
        Some("manual") => None,
        Some(length) => Some(parse_step_duration(length)?),
    };

    Ok(CanaryStep { percent, duration })
}

/// Parses the length of a timed step, rounded down to whole milliseconds.
fn parse_step_duration(text: &str) -> Result<Duration, CanaryStepsError> {
    let invalid = || CanaryStepsError::InvalidDuration(text.to_owned());

    let Nanos(nanos) = text.parse().map_err(|_| invalid())?;
    let duration = Duration::from_millis(nanos / 1_000_000);
    if !(MIN_STEP_DURATION..=MAX_STEP_DURATION).contains(&duration) {
        return Err(invalid());
    }

    Ok(duration)
}

/// Formats the step in the form that [`parse_canary_steps`] reads.
impl fmt::Display for CanaryStep {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Some(duration) = self.duration else {
            return write!(f, "{}:manual", self.percent);
        };

        let nanos = u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX);
        write!(f, "{}:{}", self.percent, format_duration(nanos))
    }
}

/// The reason why the steps of a canary release are invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CanaryStepsError {
    /// This step does not start with a whole number from 0 to 100.
    #[error(
        "{} is not a step: expected PERCENT, PERCENT:DURATION or PERCENT:manual with a percentage \
         from 0 to 100, such as 10,50:5m",
        quoted(.0)
    )]
    InvalidPercent(String),
    /// This duration is malformed or out of range.
    #[error(
        "{} is not the length of a step: expected manual, \
         or a duration from 1s to 168h such as 30s or 5m",
        quoted(.0)
    )]
    InvalidDuration(String),
    /// A step does not have a higher percentage than the step before it.
    #[error(
        "{next}% follows {previous}%: each step must have a higher percentage than the one before"
    )]
    NotIncreasing {
        /// The percentage of the earlier step.
        previous: u8,
        /// The percentage of the later step.
        next: u8,
    },
    /// There are too many steps.
    #[error("too many steps: expected at most {MAX_STEPS}")]
    TooManySteps,
}
