//! Small histories with known verdicts.

use super::*;
use crate::consistency::history::Kind::{Secret, Service};
use crate::consistency::history::Outcome::{Applied, Current, Failed, Refused, Stale, Unknown};
use crate::consistency::history::{Key, Kind, References, Refusal, Version};
use Action::{FinalRead, Read, Update};
use std::ops::Range;

const CREATE: Action = Action::Create(References {
    secret: None,
    config: None,
});
const CREATE_WITH_SECRET: Action = Action::Create(References {
    secret: Some(1),
    config: None,
});
const REMOVE: Action = Action::Remove { created_by: 1 };

/// A history of one group. Operations are numbered from 1, and the first creates the secret.
#[derive(Clone)]
struct Case(Vec<Operation>);

impl Case {
    fn new() -> Self {
        Self(Vec::new()).secret(0..1, CREATE, Applied)
    }

    fn secret(self, time: Range<u64>, action: Action, outcome: Outcome) -> Self {
        self.add(Secret, time, action, outcome)
    }

    fn add(mut self, kind: Kind, time: Range<u64>, action: Action, outcome: Outcome) -> Self {
        self.0.push(Operation {
            id: self.0.len() as u64 + 1,
            key: Key { group: 0, kind },
            action,
            outcome,
            called: Duration::from_secs(time.start),
            returned: Duration::from_secs(time.end),
            attempts: Vec::new(),
        });
        self
    }

    /// Returns the name of the violated rule.
    fn verdict(&self) -> Option<&'static str> {
        check(&self.0).first().map(|violation| violation.invariant)
    }
}

/// Returns the version of the first secret that this operation wrote.
fn version(written_by: u64) -> Version {
    Version {
        created_by: 1,
        written_by,
    }
}

#[test]
fn concurrent_updates_of_one_version_may_not_both_apply() {
    let first = Case::new().secret(2..5, Update(version(1)), Applied);
    let second = |outcome| first.clone().secret(3..4, Update(version(1)), outcome);

    assert_eq!(second(Refused(Refusal::OutOfSequence)).verdict(), None);
    assert_eq!(second(Applied).verdict(), Some(FALSE_REPLY));
}

#[test]
fn acknowledged_write_missing_at_the_end_is_false_reply() {
    for action in [Update(version(1)), REMOVE] {
        let case = Case::new().secret(2..3, action, Applied);
        let case = case.secret(4..5, FinalRead, Current(Some(version(1))));
        assert_eq!(case.verdict(), Some(FALSE_REPLY));
    }
}

#[test]
fn refused_write_that_takes_effect_is_found() {
    for outcome in [Failed, Refused(Refusal::OutOfSequence)] {
        let case = Case::new().secret(2..3, Update(version(1)), outcome);
        let case = case.secret(4..5, Read, Stale(Some(version(2))));
        assert_eq!(case.verdict(), Some(UNCOMMITTED_READ));
    }

    let removal = Case::new().secret(2..3, REMOVE, Failed);
    let removal = removal.secret(4..5, FinalRead, Current(None));
    assert_eq!(removal.verdict(), Some(FALSE_REPLY));
}

#[test]
fn removal_of_secret_and_its_first_use_may_not_both_apply() {
    let race = |removal, creation| {
        let case = Case::new().secret(2..5, REMOVE, removal);
        case.add(Service, 3..4, CREATE_WITH_SECRET, creation)
            .verdict()
    };
    let in_use = Refused(Refusal::InUse);
    let not_found = Refused(Refusal::NotFound);

    assert_eq!(race(Applied, not_found), None);
    assert_eq!(race(in_use, Applied), None);
    assert_eq!(race(Applied, Applied), Some(FALSE_REPLY));
    assert_eq!(race(in_use, not_found), Some(NOT_LINEARIZABLE));
}

#[test]
fn outdated_read_must_be_marked_as_stale() {
    let updated = Case::new().secret(2..4, Update(version(1)), Applied);
    let read = |time, outcome| updated.clone().secret(time, Read, outcome).verdict();
    let old = Some(version(1));

    assert_eq!(read(3..6, Current(old)), None);
    assert_eq!(read(5..6, Stale(old)), None);
    assert_eq!(read(5..6, Current(old)), Some(NOT_LINEARIZABLE));
}

#[test]
fn read_of_future_or_invented_write_is_uncommitted() {
    let invented = Case::new().secret(2..3, Read, Stale(Some(version(3))));
    assert_eq!(invented.verdict(), Some(UNCOMMITTED_READ));

    let future = invented.secret(4..5, Update(version(1)), Applied);
    assert_eq!(future.verdict(), Some(UNCOMMITTED_READ));
}

#[test]
fn unknown_write_may_apply_late_or_never() {
    let case = Case::new().secret(2..3, Update(version(1)), Unknown);
    let case = case.secret(4..5, Read, Current(Some(version(1))));

    for last in [version(1), version(2)] {
        let case = case.clone().secret(6..7, FinalRead, Current(Some(last)));
        assert_eq!(case.verdict(), None);
    }
}

#[test]
fn unknown_write_seen_by_stale_read_may_not_be_discarded() {
    let case = Case::new()
        .secret(2..3, Update(version(1)), Unknown)
        .secret(4..5, Read, Stale(Some(version(2))))
        .secret(6..7, FinalRead, Current(Some(version(1))));
    assert_eq!(case.verdict(), Some(FALSE_REPLY));
}

#[test]
fn retried_creation_that_applies_twice_is_found() {
    let case = Case(Vec::new())
        .secret(0..9, CREATE, Applied)
        .secret(1..2, Read, Current(Some(version(1))))
        .secret(3..4, REMOVE, Applied)
        .secret(10..11, FinalRead, Current(Some(version(1))));
    assert_eq!(case.verdict(), Some(FALSE_REPLY));
}

#[test]
fn violation_names_earliest_impossible_reply() {
    let case = Case::new()
        .secret(2..3, Read, Current(Some(version(1))))
        .secret(4..5, Read, Current(None))
        .secret(6..7, Read, Current(None));

    let message = &check(&case.0)[0].message;
    assert!(message.contains("#3 "), "{message}");
}
