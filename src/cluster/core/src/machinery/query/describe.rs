//! Ages and lists of names, for the texts of conditions and errors.

use super::Query;
use peer_model::tasks::TaskStatus;
use peer_model::time::WallTime;
use std::time::Duration;

/// The maximum number of names in one text.
const MAX_NAMES: usize = 5;

/// Returns how long ago `time` was. It may be from another node's clock. A time in the future
/// therefore counts by its distance too, so that a wrong clock hides no condition.
pub(crate) fn age(query: &Query<'_>, time: WallTime) -> Duration {
    Duration::from_millis(query.now.wall.0.abs_diff(time.0))
}

/// Returns how long the task has been in the phase of `status`.
pub(crate) fn phase_age(query: &Query<'_>, status: &TaskStatus) -> Duration {
    let known_for = query.status_ages.known_for(status, query.now.mono);
    age(query, status.since).max(known_for)
}

/// Lists the first few names in alphabetical order, and counts the others.
pub fn list(names: impl IntoIterator<Item = String>) -> String {
    let mut names = Vec::from_iter(names);
    names.sort();

    match names.split_at_checked(MAX_NAMES) {
        Some((first, rest @ [_, ..])) => format!("{} and {} more", first.join(", "), rest.len()),
        _ => names.join(", "),
    }
}
