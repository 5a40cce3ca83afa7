//! Findings about nodes whose clock differs from those of the others.

use super::Reports;
use crate::Snapshot;
use peer_api_types::{Check, Finding, Severity};
use peer_model::ids::NodeId;
use peer_model::limits::MAX_CLOCK_DRIFT;
use std::time::Duration;

/// Smaller differences between clocks are not reported. Synchronized clocks stay far below it.
const CLOCK_TOLERANCE: Duration = Duration::from_secs(5);

/// Compares each clock with the median, so that the node that coordinates can be the wrong one.
pub(super) fn wrong_clocks(snapshot: &Snapshot, reports: &Reports) -> Vec<Finding> {
    let mut clocks: Vec<(i64, NodeId)> = reports
        .iter()
        .filter_map(|(id, report)| Some((report.as_ref()?.clock_offset_ms, *id)))
        .collect();
    clocks.sort();

    let offsets: Vec<i64> = clocks.iter().map(|(offset, _)| *offset).collect();
    let median = median_offset(&offsets);

    let mut findings = Vec::new();
    for (offset, node) in clocks {
        if let Some(finding) = clock_finding(offset, median) {
            findings.push(finding.on(snapshot.hostname(node)));
        }
    }
    findings
}

/// Returns the median of sorted offsets. Of two middle values, it takes the one that is closer to
/// the local clock.
fn median_offset(offsets: &[i64]) -> i64 {
    if offsets.is_empty() {
        return 0;
    }

    let lower = offsets[(offsets.len() - 1) / 2];
    let upper = offsets[offsets.len() / 2];
    std::cmp::min_by_key(lower, upper, |offset| offset.unsigned_abs())
}

/// Reports a clock whose offset is too far from the median. Both are in milliseconds.
fn clock_finding(offset: i64, median: i64) -> Option<Finding> {
    let skew = Duration::from_millis(offset.abs_diff(median));
    if skew <= CLOCK_TOLERANCE {
        return None;
    }

    let direction = if offset > median {
        "ahead of"
    } else {
        "behind"
    };
    let (severity, effect) = if skew > MAX_CLOCK_DRIFT {
        (Severity::Error, "nodes reject each other's records")
    } else {
        (
            Severity::Warning,
            "times in logs and the expiry of tokens are wrong",
        )
    };

    let problem = format!(
        "the clock is {} {direction} the other nodes, so {effect}",
        approximate(skew)
    );
    let fix = "synchronize it with `timedatectl set-ntp true`";
    Some(Finding {
        severity,
        ..Finding::warning(Check::Clock, problem, fix)
    })
}

/// Rounds a duration to the largest unit that fits into it at least twice.
fn approximate(duration: Duration) -> String {
    let seconds = duration.as_secs();
    let units = [(86_400, "days"), (3_600, "hours"), (60, "minutes")];
    let (size, unit) = units
        .into_iter()
        .find(|(size, _)| seconds >= 2 * size)
        .unwrap_or((1, "seconds"));
    format!("{} {unit}", (seconds + size / 2) / size)
}
