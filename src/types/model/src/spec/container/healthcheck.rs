//! Parser for a container's health check.
//!
//! As in Swarm, some faults do not fail the request. They [reject the tasks](super).

use crate::spec::error::Findings;
use crate::spec::json_cursor::{JsonCursor, quoted};
use crate::spec::{Healthcheck, SpecError};
use std::time::Duration;

/// Minimum non-zero duration in a health check. Same as Docker's limit.
const MIN_HEALTH_DURATION: Duration = Duration::from_millis(1);

/// Parses `Healthcheck`. Returns `None` if it sets nothing.
pub(super) fn parse_healthcheck(
    field: &JsonCursor<'_>,
    findings: &mut Findings,
) -> Result<Option<Healthcheck>, SpecError> {
    let retries = field.field("Retries");
    let check = Healthcheck {
        test: health_test(&field.field("Test"), findings),
        interval: health_duration(field, "Interval")?,
        timeout: health_duration(field, "Timeout")?,
        start_period: health_duration(field, "StartPeriod")?,
        start_interval: health_duration(field, "StartInterval")?,
        retries: retries.count_u32(),
    };

    if retries.integer() < 0 {
        let error = retries.error(format!(
            "{} is negative: expected 0 or more",
            retries.integer()
        ));
        return Err(
            error.invalid_in_swarm("ContainerSpec: Retries in HealthConfig cannot be negative")
        );
    }

    // Treat an empty health check as absent, so that adding or removing it replaces no task.
    if check == Healthcheck::default() {
        return Ok(None);
    }
    Ok(Some(check))
}

/// Returns the words of a health check's `Test`. Rejects the tasks if the engine cannot run it.
fn health_test(field: &JsonCursor<'_>, findings: &mut Findings) -> Vec<String> {
    let test = field.texts();

    let words: Vec<&str> = test.iter().map(String::as_str).collect();
    match words.as_slice() {
        [] | ["NONE", ..] | ["CMD" | "CMD-SHELL", _, ..] => {}
        // This must not reach the engine: `["CMD"]` crashes Docker 20.10.
        ["CMD" | "CMD-SHELL"] => {
            findings.reject_tasks(field.error("expected a command after the first word"));
        }
        [other, ..] => {
            let reason = format!(
                "begins with {}: expected NONE, CMD or CMD-SHELL",
                quoted(other)
            );
            findings.reject_tasks(field.error(reason));
        }
    }

    test
}

/// Returns the duration `key` of a health check, or zero if it is absent.
fn health_duration(healthcheck: &JsonCursor<'_>, key: &str) -> Result<Duration, SpecError> {
    let field = healthcheck.field(key);

    let error = match field.duration().map(Option::unwrap_or_default) {
        Ok(duration) if duration.is_zero() || duration >= MIN_HEALTH_DURATION => {
            return Ok(duration);
        }
        Ok(duration) => field.error(format!(
            "{} ns is too short: expected 0 or at least 1 ms",
            duration.as_nanos()
        )),
        Err(negative) => negative,
    };

    Err(error.invalid_in_swarm(format!(
        "ContainerSpec: {key} in HealthConfig cannot be less than 1ms"
    )))
}
