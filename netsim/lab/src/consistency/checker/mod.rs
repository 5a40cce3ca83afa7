//! The checker of histories.
//!
//! It checks each group as one state machine. That implies that each object is linearizable, and it
//! also covers the rules between a service and its secret and config. The search for a
//! linearization is the algorithm of Wing, Gong and Lowe, from the crate `todc-utils`.

mod model;
#[cfg(test)]
mod tests;

use super::history::{Action, Operation, Outcome};
use model::{Objects, written_version};
use netsim::invariants::Violation;
use std::cell::Cell;
use std::time::Duration;
use todc_utils::{Action as Event, History, Specification, WGLChecker};

/// A read showed a version that no write had committed.
const UNCOMMITTED_READ: &str = "uncommitted-read";
/// The replies to the writes contradict each other or the final state.
const FALSE_REPLY: &str = "false-reply";
/// The writes are consistent, but a read or the reason for a refusal was not current.
const NOT_LINEARIZABLE: &str = "not-linearizable";
/// The search ended without a result.
const UNDECIDED: &str = "undecided";

/// Bounds one search, which can take exponential time.
const MAX_SEARCH_STEPS: u64 = 2_000_000;

/// Returns at most one violation for each group. `operations` must be ordered by group.
pub fn check(operations: &[Operation]) -> Vec<Violation> {
    operations
        .chunk_by(|a, b| a.key.group == b.key.group)
        .filter_map(|group| check_group(group.to_vec()).err())
        .collect()
}

/// Returns the most serious violation in the history of one group.
fn check_group(mut operations: Vec<Operation>) -> Result<(), Violation> {
    confirm_observed_writes(&mut operations)?;
    operations
        .retain(|operation| !matches!(operation.outcome, Outcome::Failed | Outcome::Stale(_)));

    let Err(violation) = check_linearizable(&operations, NOT_LINEARIZABLE) else {
        return Ok(());
    };

    // A lost write is worse than an outdated read, so report it if there is one.
    operations.retain(|operation| {
        operation.action == Action::FinalRead
            || matches!(operation.outcome, Outcome::Applied | Outcome::Unknown)
    });
    check_linearizable(&operations, FALSE_REPLY)?;
    Err(violation)
}

/// Checks that each version that a read returned was written, even if the read was stale. That
/// write has then been applied by the end of the read, whatever its client knows.
fn confirm_observed_writes(operations: &mut [Operation]) -> Result<(), Violation> {
    for index in 0..operations.len() {
        let read = operations[index].clone();
        let (Outcome::Current(Some(version)) | Outcome::Stale(Some(version))) = read.outcome else {
            continue;
        };

        let write = operations
            .iter_mut()
            .find(|write| write.key == read.key && written_version(write) == Some(version));
        let Some(write) = write else {
            let message = format!("no write matches\n    {read}");
            return Err(Violation::new(UNCOMMITTED_READ, message));
        };

        let may_apply = matches!(write.outcome, Outcome::Applied | Outcome::Unknown);
        if !may_apply || write.called > read.returned {
            let message = format!("a read shows a write that it must not\n    {read}\n    {write}");
            return Err(Violation::new(UNCOMMITTED_READ, message));
        }

        if write.outcome == Outcome::Unknown || write.returned > read.returned {
            write.outcome = Outcome::Applied;
            write.returned = read.returned;
        }
    }
    Ok(())
}

/// If the operations have no linearization, returns a violation that names the earliest reply with
/// which the history has none.
fn check_linearizable(operations: &[Operation], rule: &'static str) -> Result<(), Violation> {
    let mut replies: Vec<&Operation> = operations.iter().collect();
    replies.sort_by_key(|operation| operation.returned);
    let Some(last) = replies.last() else {
        return Ok(());
    };

    match is_linearizable_until(operations, last.returned) {
        Some(true) => Ok(()),
        Some(false) => {
            let index = replies.partition_point(|reply| {
                is_linearizable_until(operations, reply.returned) != Some(false)
            });
            let message = format!(
                "no order of the operations explains\n    {}",
                replies[index]
            );
            Err(Violation::new(rule, message))
        }
        None => {
            let message = format!("the search gave up on {}", last.key.name());
            Err(Violation::new(UNDECIDED, message))
        }
    }
}

/// Searches for a linearization of the history as it was at the time `end`. Returns `None` if the
/// search takes too long.
fn is_linearizable_until(operations: &[Operation], end: Duration) -> Option<bool> {
    let mut timed_events = Vec::new();
    let mut late_responses = Vec::new();

    for (process, operation) in operations.iter().enumerate() {
        let mut operation = operation.clone();
        let is_open = operation.returned > end || operation.outcome == Outcome::Unknown;
        let may_apply = matches!(operation.outcome, Outcome::Applied | Outcome::Unknown);
        if operation.called > end || (is_open && !may_apply) {
            continue;
        }

        timed_events.push((operation.called, (process, Event::Call(None))));
        if is_open {
            operation.outcome = Outcome::Unknown;
            late_responses.push((process, Event::Response(Some(operation))));
        } else {
            let returned = operation.returned;
            timed_events.push((returned, (process, Event::Response(Some(operation)))));
        }
    }

    // Operations that touch in time count as concurrent.
    timed_events.sort_by_key(|(time, (_, event))| (*time, matches!(event, Event::Response(_))));
    let mut events: Vec<_> = timed_events.into_iter().map(|(_, event)| event).collect();

    // An open write that never takes effect is ordered after the end marker.
    events.push((operations.len(), Event::Call(None)));
    events.push((operations.len(), Event::Response(None)));
    events.extend(late_responses);

    SEARCH_STEPS.set(0);
    let is_linearizable = WGLChecker::<Group>::is_linearizable(History::from_actions(events));
    (is_linearizable || SEARCH_STEPS.get() <= MAX_SEARCH_STEPS).then_some(is_linearizable)
}

thread_local! {
    /// The steps of the current search. The library passes no context to the specification.
    static SEARCH_STEPS: Cell<u64> = const { Cell::new(0) };
}

/// Adapts [`Objects`] to the library.
struct Group;

impl Specification for Group {
    /// `None` after the end marker.
    type State = Option<Objects>;
    /// `None` is the end marker. The library reads only the operation of a response.
    type Operation = Option<Operation>;

    fn init() -> Self::State {
        Some(Objects::default())
    }

    fn apply(operation: &Self::Operation, state: &Self::State) -> (bool, Self::State) {
        // Rejecting every step makes the search end.
        SEARCH_STEPS.set(SEARCH_STEPS.get() + 1);
        if SEARCH_STEPS.get() > MAX_SEARCH_STEPS {
            return (false, None);
        }

        let (Some(operation), Some(objects)) = (operation, state) else {
            return (true, None);
        };
        let next = objects.step(operation);
        (next.is_some(), next)
    }
}
