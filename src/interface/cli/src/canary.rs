//! Descriptions of a canary release, for the commands that display one.
//!
//! A canary release has *steps*. Its *analysis* compares the new revision's traffic with the stable
//! revision's, and the result is the *verdict*. A release that has passed all steps is *promoted*.

use crate::units;
use jiff::Timestamp;
use peer_api_types::{CanaryStatus, RevisionTraffic, Service, Task};
use peer_model::units::format_duration;
use std::time::Duration;

/// Returns the service's canary release if it is in progress.
pub fn active(service: &Service) -> Option<&CanaryStatus> {
    service
        .peer_canary
        .as_ref()
        .filter(|canary| is_active(canary))
}

/// Returns the release that is in progress, or that ended during the service's latest rollout.
pub fn of_latest_rollout(service: &Service) -> Option<&CanaryStatus> {
    let canary = service.peer_canary.as_ref()?;
    if is_active(canary) {
        return Some(canary);
    }
    // A later update has replaced this release, so it belongs to an earlier rollout.
    if canary.state == "superseded" {
        return None;
    }

    let update = service.update_status.as_ref()?;
    let rollout_started: Timestamp = update.started_at.as_deref()?.parse().ok()?;
    let release_ended: Timestamp = canary.since.parse().ok()?;
    (release_ended >= rollout_started).then_some(canary)
}

/// Returns true if the release has not ended.
pub fn is_active(canary: &CanaryStatus) -> bool {
    matches!(
        canary.state.as_str(),
        "starting" | "running" | "waiting" | "held"
    )
}

/// Returns true if the release waits for `peer service promote`.
pub fn is_waiting(canary: &CanaryStatus) -> bool {
    canary.state == "waiting"
}

/// Returns true if the step's time is over, but it has had too little traffic to end.
pub fn is_held(canary: &CanaryStatus) -> bool {
    canary.state == "held"
}

/// Returns true if the task is in one of the release's canary slots.
pub fn has_slot_of(canary: &CanaryStatus, task: &Task) -> bool {
    canary
        .slots
        .iter()
        .any(|slot| task.slot == Some(u64::from(*slot)))
}

/// Returns true if the analysis has rejected the release.
pub fn is_worse(canary: &CanaryStatus) -> bool {
    matches!(
        canary.verdict.as_str(),
        "more_errors" | "slower" | "more_failed_connections"
    )
}

/// Returns a label for a table, such as `canary 10%` or `canary rolled back`.
pub fn label(canary: &CanaryStatus) -> String {
    if is_active(canary) {
        format!("canary {}%", canary.percent)
    } else {
        format!("canary {}", state(canary, None))
    }
}

/// Returns the label and the verdict. A verdict that did not decide the release is in parentheses.
pub fn outcome(canary: &CanaryStatus) -> String {
    let label = label(canary);
    let verdict = verdict(canary);
    if matches!(canary.state.as_str(), "aborted" | "superseded") {
        format!("{label} (analysis: {verdict})")
    } else {
        format!("{label}: {verdict}")
    }
}

/// Describes the current step, or how the release ended. With `now`, a timed step shows its
/// remaining time instead of its length.
pub fn state(canary: &CanaryStatus, now: Option<Timestamp>) -> String {
    let step = match canary.steps.get(canary.step) {
        Some(step) if is_active(canary) => step,
        _ => return canary.state.replace('_', " "),
    };

    let position = format!("step {} of {}", canary.step + 1, canary.steps.len());
    if canary.state == "starting" {
        return format!(
            "{position}, starting the tasks for {}% of the traffic",
            step.percent
        );
    }

    let end = match (step.duration, now) {
        _ if is_waiting(canary) => ", waiting for promotion".to_owned(),
        _ if is_held(canary) => ", held until it has had enough requests".to_owned(),
        (None, _) => String::new(),
        (Some(nanos), None) => format!(" for {}", format_duration(nanos)),
        (Some(nanos), Some(now)) => {
            let elapsed = units::age(&canary.since, now).unwrap_or_default();
            let remaining = Duration::from_nanos(nanos).saturating_sub(elapsed);
            format!(", {}s left", remaining.as_millis().div_ceil(1_000))
        }
    };
    format!("{position}, {}% of the traffic{end}", canary.percent)
}

/// Lists the steps, such as `10% for 1m0s, 50% until promoted`.
pub fn steps(canary: &CanaryStatus) -> String {
    let steps = canary.steps.iter().map(|step| match step.duration {
        Some(nanos) => format!("{}% for {}", step.percent, format_duration(nanos)),
        None => format!("{}% until promoted", step.percent),
    });
    steps.collect::<Vec<_>>().join(", ")
}

/// Describes the traffic of one revision.
pub fn traffic(traffic: &RevisionTraffic) -> String {
    let RevisionTraffic {
        total,
        failed,
        median_ms,
        p95_ms,
    } = *traffic;
    if total == 0 {
        return "no traffic yet".to_owned();
    }

    let counts = format!(
        "{failed} of {total} failed ({:.1}%)",
        100.0 * failed as f64 / total as f64
    );
    match median_ms.zip(p95_ms) {
        Some((median, p95)) => format!("{counts}, median {median:.1} ms, p95 {p95:.1} ms"),
        None => counts,
    }
}

/// Returns the sentence that explains the verdict, or the verdict alone before the first analysis.
pub fn verdict(canary: &CanaryStatus) -> String {
    if canary.summary.is_empty() {
        canary.verdict.replace('_', " ")
    } else {
        canary.summary.clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::from_json;
    use serde_json::json;

    #[test]
    fn timed_step_counts_down_only_with_a_clock() {
        let steps = json!([{ "Percent": 10, "Duration": 60_000_000_000u64 }, { "Percent": 50 }]);
        let canary = from_json(
            json!({ "State": "running", "Percent": 10, "Since": "2026-11-22T20:35:00Z", "Steps": steps }),
        );
        let at = |time: &str| state(&canary, time.parse().ok());
        assert_eq!(
            state(&canary, None),
            "step 1 of 2, 10% of the traffic for 1m0s"
        );
        assert_eq!(
            at("2026-11-22T20:35:18Z"),
            "step 1 of 2, 10% of the traffic, 42s left"
        );
        assert_eq!(
            at("2026-11-22T20:45:00Z"),
            "step 1 of 2, 10% of the traffic, 0s left"
        );
    }
}
