//! The oracles for results: they compare the states of a stack before and after a command.

use super::Violation;
use crate::generated::SECRET_PREFIX;
use crate::generated::api::{Fields, StackState};
use crate::generated::files::{DEFAULT_VALUE, GUARD};
use std::collections::{BTreeMap, BTreeSet};

/// The starts of the lines in which a command reports a change that has taken effect.
const CHANGE_VERBS: [&str; 4] = ["Creating ", "Updating ", "Removing ", "Rolling back "];

/// A field in which two sets of services differ.
#[derive(Debug)]
struct Difference<'a> {
    service: &'a str,
    path: &'a str,
    old: Option<&'a String>,
    new: Option<&'a String>,
}

impl Difference<'_> {
    fn mentions(&self, text: &str) -> bool {
        let mut values = self.old.into_iter().chain(self.new);
        values.any(|value| value.contains(text))
    }

    /// Returns true if the field has the value of a variable.
    fn is_in_variable(&self) -> bool {
        self.mentions(SECRET_PREFIX) || self.mentions(DEFAULT_VALUE)
    }

    fn violation(&self, summary: &str) -> Violation {
        let Self { service, path, .. } = self;
        let detail = format!("{service}{path}: {:?} and {:?}", self.old, self.new);
        Violation::new(summary, detail)
    }
}

/// Returns true for a field that depends on when the service was written, and not on its files.
fn is_bookkeeping(path: &str) -> bool {
    let is_reference = path.ends_with("/SecretID")
        || path.ends_with("/SecretName")
        || (path.starts_with("/TaskTemplate/Networks/") && path.ends_with("/Target"));

    // The image of a folder contains the time at which it was first sent.
    let is_folder_version = path.ends_with("/Options/image") || path.ends_with("/Options/modified");
    let is_internal = path.contains("/Labels/com.peer.") || path == "/TaskTemplate/ForceUpdate";

    is_reference || is_folder_version || is_internal
}

/// Returns the differences. A service that only one side has differs in `/Name`.
fn differences<'a>(
    old: &'a BTreeMap<String, Fields>,
    new: &'a BTreeMap<String, Fields>,
) -> Vec<Difference<'a>> {
    let mut differences = Vec::new();

    for service in BTreeSet::from_iter(old.keys().chain(new.keys())) {
        let old = old.get(service);
        let new = new.get(service);
        let paths = match old.zip(new) {
            Some((old, new)) => old.keys().chain(new.keys()).map(String::as_str).collect(),
            None => BTreeSet::from(["/Name"]),
        };

        for path in paths.into_iter().filter(|path| !is_bookkeeping(path)) {
            let difference = Difference {
                service,
                path,
                old: old.and_then(|fields| fields.get(path)),
                new: new.and_then(|fields| fields.get(path)),
            };
            if difference.old != difference.new {
                differences.push(difference);
            }
        }
    }
    differences
}

/// Returns true if a command has changed the services.
pub fn has_changed(before: &StackState, after: &StackState) -> bool {
    !differences(&before.services, &after.services).is_empty()
}

/// Checks that a stack is exactly as it was.
pub fn check_unchanged(before: &StackState, after: &StackState, summary: &str) -> Vec<Violation> {
    if before == after {
        return Vec::new();
    }

    vec![
        match differences(&before.services, &after.services).first() {
            Some(difference) => difference.violation(summary),
            None => Violation::new(summary, format!("{before:?} and {after:?}")),
        },
    ]
}

/// Checks that the services of a stack equal those of a fresh deploy of its files.
pub fn check_like_fresh(
    stack: &BTreeMap<String, Fields>,
    fresh: &BTreeMap<String, Fields>,
) -> Vec<Violation> {
    let violation = |difference: &Difference| {
        let summary = format!("a fresh deploy differs in {}", difference.path);
        difference.violation(&summary)
    };
    differences(stack, fresh).iter().map(violation).collect()
}

/// Checks that the change of a variable has changed only the fields that have its value.
pub fn check_variable_change(before: &StackState, after: &StackState) -> Vec<Violation> {
    differences(&before.services, &after.services)
        .iter()
        .filter(|difference| !difference.is_in_variable())
        .map(|difference| difference.violation("a field without the variable has changed"))
        .collect()
}

/// Checks that a rollback has restored the tasks of `target`, except for the services that its
/// `output` names before the first change.
pub fn check_rollback(target: &StackState, after: &StackState, output: &str) -> Vec<Violation> {
    // The plan marks the services that it does change.
    let announced: BTreeSet<&str> = output
        .lines()
        .take_while(|line| !CHANGE_VERBS.iter().any(|verb| line.starts_with(verb)))
        .filter(|line| !line.starts_with(['+', '~', '-']))
        .flat_map(|line| line.split([' ', ',', ':', ';', '.']))
        .collect();

    // `--to` keeps the current variables, and a label can guard a route.
    differences(&target.services, &after.services)
        .iter()
        .filter(|it| !it.is_in_variable() && !it.path.starts_with("/Labels/"))
        .filter(|difference| !announced.contains(difference.service))
        .map(|difference| {
            difference.violation(match (difference.path, difference.new) {
                ("/Name", Some(_)) => "an added service stays without notice",
                ("/Name", None) => "a removed service stays away without notice",
                _ => "a service is not rolled back, without notice",
            })
        })
        .collect()
}

/// Checks that each guarded route is still guarded, or gone.
pub fn check_guards(before: &StackState, after: &StackState) -> Vec<Violation> {
    differences(&before.services, &after.services)
        .iter()
        .filter(|difference| difference.old.is_some_and(|old| old.contains(GUARD)))
        .filter(|difference| difference.new.is_some_and(|new| !new.contains(GUARD)))
        .map(|difference| difference.violation("a route has lost its guard"))
        .collect()
}
