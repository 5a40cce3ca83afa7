//! Parser for the label that makes a service at-most-once, such as
//! `peer.stop-after-disconnect=30s`.
//!
//! A task of such a service stops itself after the given time without contact with the leader. No
//! other task takes its slot before then. The setting is a label because Docker's spec has no field
//! for it. It is part of the container spec, so changing it replaces the tasks.

use super::SpecError;
use super::json_cursor::{Field, quoted};
use super::{Order, ServiceSpec};
use crate::limits::{MAX_DISCONNECT, MIN_DISCONNECT};
use std::time::Duration;

/// Service label that sets how long a task may run without contact with the leader.
pub const STOP_AFTER_DISCONNECT: &str = "peer.stop-after-disconnect";

/// Parses a duration in whole hours, minutes and seconds, such as `30s`, `5m` or `1m30s`. Fails if
/// it is malformed or outside the allowed range.
pub fn parse_disconnect(text: &str) -> Result<Duration, String> {
    let bad = || format!("{} is not a duration: expected a value such as 30s or 5m", quoted(text));
    let (mut secs, mut number, mut last) = (0u64, None::<u64>, u64::MAX);
    for c in text.chars() {
        if let Some(digit) = c.to_digit(10) {
            let shifted = number.unwrap_or(0).checked_mul(10).and_then(|n| n.checked_add(u64::from(digit)));
            number = Some(shifted.ok_or_else(bad)?);
            continue;
        }
        let unit = match c {
            'h' => 3_600,
            'm' => 60,
            's' => 1,
            _ => return Err(bad()),
        };
        let count = number.take().filter(|_| unit < last).ok_or_else(bad)?;
        secs = count.checked_mul(unit).and_then(|more| secs.checked_add(more)).ok_or_else(bad)?;
        last = unit;
    }
    if number.is_some() || last == u64::MAX {
        return Err(bad());
    }
    let (least, most) = (MIN_DISCONNECT.as_secs(), MAX_DISCONNECT.as_secs());
    if !(least..=most).contains(&secs) {
        return Err(format!("{} is out of range: expected {least}s to {}h", quoted(text), most / 3_600));
    }
    Ok(Duration::from_secs(secs))
}

/// Returns the label's value, if it is set. Fails if the spec also uses start-first, which would
/// run two tasks in one slot.
pub(super) fn stop_after_disconnect(root: &Field<'_>, spec: &ServiceSpec) -> Result<Option<Duration>, SpecError> {
    let Some(text) = spec.labels.get(STOP_AFTER_DISCONNECT) else { return Ok(None) };
    let bad = |why| SpecError { field: format!("Labels.{STOP_AFTER_DISCONNECT}"), why };
    let after = parse_disconnect(text).map_err(bad)?;
    for (name, config) in [("UpdateConfig", &spec.update), ("RollbackConfig", &spec.rollback)] {
        if config.order == Some(Order::StartFirst) {
            let why = format!("a service with {STOP_AFTER_DISCONNECT} runs at most once: expected stop-first");
            return Err(root.at(name)?.at("Order")?.bad(why));
        }
    }
    Ok(Some(after))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_are_read_within_their_bounds() {
        let secs = |text: &str| parse_disconnect(text).map(|d| d.as_secs());
        assert_eq!([secs("10s"), secs("1m30s"), secs("1h")], [Ok(10), Ok(90), Ok(3_600)]);
        for bad in ["", "30", "s", "30x", "5s1m", "1m1m", "-5s", "1.5m", "99999999999999999999s", "999999999999999999h"]
        {
            assert!(secs(bad).unwrap_err().contains("is not a duration"), "{bad}");
        }
        for out in ["9s", "1h1s", "0s"] {
            assert!(secs(out).unwrap_err().contains("expected 10s to 1h"), "{out}");
        }
    }
}
