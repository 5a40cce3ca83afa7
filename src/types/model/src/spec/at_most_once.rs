//! Parser for the label that makes a service at-most-once, such as
//! `peer.stop-after-disconnect=30s`.
//!
//! A task of such a service stops itself after the given time without contact with the leader. No
//! other task replaces it before then. The setting is a label because Docker's spec has no field
//! for it. It is part of the container spec, so changing it replaces the tasks.
//!
//! A service is also at-most-once without the label if each replica is the only writer of a volume
//! that every node can reach, such as an NFS share. A task that is cut off by a partition and its
//! replacement could otherwise both write to that volume.
//! The same holds for a service whose standby is promoted automatically.

use super::SpecError;
use super::json_cursor::{JsonCursor, quoted};
use super::{Order, ServiceSpec, StandbyMode};
use crate::limits::{MAX_STOP_AFTER_DISCONNECT, MIN_STOP_AFTER_DISCONNECT};
use crate::units::Nanos;
use std::time::Duration;

/// Makes each replica run at most once: a task stops after this time without contact with the
/// leader. It takes `limits::MIN_STOP_AFTER_DISCONNECT` to `limits::MAX_STOP_AFTER_DISCONNECT`, and
/// needs `stop-first`. The only writer of a volume on a server has `at_most_once::IMPLIED_TIMEOUT`
/// without the label.
pub const STOP_AFTER_DISCONNECT_LABEL: &str = "peer.stop-after-disconnect";

/// The timeout of a service that is at-most-once because of its volume.
const IMPLIED_TIMEOUT: Duration = Duration::from_secs(30);

/// The reason why a value of [`STOP_AFTER_DISCONNECT_LABEL`] is invalid. It contains the value.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum StopAfterDisconnectError {
    /// The value is not a duration.
    #[error("{} is not a duration: expected a value such as 30s or 5m", quoted(.0))]
    Malformed(String),
    /// The duration is too short or too long.
    #[error(
        "{} is out of range: expected {}s to {}h",
        quoted(.0),
        MIN_STOP_AFTER_DISCONNECT.as_secs(),
        MAX_STOP_AFTER_DISCONNECT.as_secs() / 3_600
    )]
    OutOfRange(String),
}

/// Parses a duration such as `30s`, `5m` or `1m30s`, rounded down to whole seconds. Fails if it is
/// malformed or outside the allowed range.
pub fn parse_stop_after_disconnect(text: &str) -> Result<Duration, StopAfterDisconnectError> {
    let Nanos(nanos) = text
        .parse()
        .map_err(|_| StopAfterDisconnectError::Malformed(text.to_owned()))?;

    let timeout = Duration::from_secs(Duration::from_nanos(nanos).as_secs());
    if !(MIN_STOP_AFTER_DISCONNECT..=MAX_STOP_AFTER_DISCONNECT).contains(&timeout) {
        return Err(StopAfterDisconnectError::OutOfRange(text.to_owned()));
    }

    Ok(timeout)
}

/// Returns the timeout of an at-most-once service, or `None` for any other service. Fails if the
/// spec has the label and also uses start-first, which would run two tasks in one slot.
pub(super) fn stop_after_disconnect(
    root: &JsonCursor<'_>,
    spec: &ServiceSpec,
) -> Result<Option<Duration>, SpecError> {
    let Some(text) = spec.labels.get(STOP_AFTER_DISCONNECT_LABEL) else {
        if spec.standby() == Some(StandbyMode::Auto) {
            return Ok(Some(MIN_STOP_AFTER_DISCONNECT));
        }

        let is_implied = spec.is_sole_writer_of_remote_volume();
        return Ok(is_implied.then_some(IMPLIED_TIMEOUT));
    };

    let invalid = |error| SpecError::in_label(STOP_AFTER_DISCONNECT_LABEL, error);
    let timeout = parse_stop_after_disconnect(text).map_err(invalid)?;

    for (name, config) in [
        ("UpdateConfig", &spec.update),
        ("RollbackConfig", &spec.rollback),
    ] {
        if config.order == Some(Order::StartFirst) {
            let reason = format!(
                "a service with {STOP_AFTER_DISCONNECT_LABEL} runs at most once: \
                 expected stop-first"
            );
            return Err(root.field(name).field("Order").error(reason));
        }
    }

    Ok(Some(timeout))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn duration_parses_only_within_allowed_range() {
        let secs = |text: &str| parse_stop_after_disconnect(text).map(|d| d.as_secs());
        assert_eq!(
            [secs("10s"), secs("1m30s"), secs("1.5m"), secs("1h")],
            [Ok(10), Ok(90), Ok(90), Ok(3_600)]
        );
        for invalid in [
            "",
            "30",
            "s",
            "30x",
            "-5s",
            "99999999999999999999s",
            "999999999999999999h",
        ] {
            assert!(
                secs(invalid)
                    .unwrap_err()
                    .to_string()
                    .contains("is not a duration"),
                "{invalid}"
            );
        }
        for out_of_range in ["9s", "1h1s", "0s"] {
            assert!(
                secs(out_of_range)
                    .unwrap_err()
                    .to_string()
                    .contains("expected 10s to 1h"),
                "{out_of_range}"
            );
        }
    }
}
