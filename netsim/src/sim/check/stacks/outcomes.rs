//! Checks that a stack is as the outcome of its release states: when the release ends (G2, G3), and
//! in the end (G7).

use super::specs::PlainSpec;
use super::{State, describe, releases_at};
use crate::invariants::Violation;
use crate::sim::stacks::Intent;
use peer_api_types::StringMap;
use peer_core::Core;
use peer_model::record::{Key, RevisionId, Value};
use peer_model::stacks::{Outcome, Phase, Release, SpecSource, Step, StepState};

/// Describes why the outcome that the entry of `state` records for `release` is false (G2, G3).
pub fn false_outcome(state: State<'_>, core: &Core, release: &Release) -> Option<Violation> {
    let ending = Ending {
        release,
        ended: state,
        now: state,
    };

    if release.has_succeeded() {
        let problem = ending
            .undeployed_service()
            .or_else(|| ending.unpruned_service())
            .or_else(|| ending.other_variables(core))?;
        let message = format!("{} has succeeded, but {problem}", describe(release));
        return Some(Violation::new("G2", message));
    }

    let problem = ending.unreverted_service()?;
    let message = format!("{} has rolled back, but {problem}", describe(release));
    Some(Violation::new("G3", message))
}

/// Describes an active release, or a service that is no longer as the last release of its stack has
/// left it, although no operator has changed it (G7).
pub fn unsettled_stack(state: State<'_>) -> Option<Violation> {
    for release in releases_at(state.log, state.index) {
        if release.is_active() {
            let message = format!("{} has not ended: {release:?}", describe(release));
            return Some(Violation::new("G7", message));
        }
        if last_started(state, &release.stack) != Some(release) {
            continue;
        }

        let ending = Ending {
            release,
            ended: state.first_with(release, |version| !version.is_active())?,
            now: state,
        };
        let problem = if release.has_succeeded() {
            ending.undeployed_service()
        } else {
            ending.unreverted_service()
        };

        if let Some(problem) = problem {
            let message = format!("{} is the last one, but {problem}", describe(release));
            return Some(Violation::new("G7", message));
        }
    }
    None
}

fn last_started<'a>(state: State<'a>, stack: &str) -> Option<&'a Release> {
    let mut releases = state.releases(stack);
    releases.rfind(|release| !release.steps.is_empty() || release.has_changed_services())
}

/// A release that has ended, and the state in which its outcome must be true.
struct Ending<'a> {
    release: &'a Release,
    /// The state after the entry that has ended the release.
    ended: State<'a>,
    now: State<'a>,
}

impl<'a> Ending<'a> {
    fn intent(&self) -> Option<&'a Intent> {
        self.now.checker.intents.get(&self.release.id)
    }

    fn spec(&self, revision: RevisionId) -> Option<&'a PlainSpec> {
        self.now.checker.specs.get(revision)
    }

    /// Describes a service that lacks the spec of a successful release.
    fn undeployed_service(&self) -> Option<String> {
        if let Some(intent) = self.intent() {
            return intent.manifest.services.iter().find_map(|service| {
                let expected = PlainSpec::submitted(service, intent);
                self.undeployed(service.name(), expected.as_ref())
            });
        }

        // A release without a manifest returns its services to their revisions.
        self.release
            .steps
            .iter()
            .find_map(|step| match step.source {
                SpecSource::Revision(revision) => self.undeployed(&step.name, self.spec(revision)),
                SpecSource::Manifest(index) => match self.restored_spec(index) {
                    Some(spec) => self.undeployed(&step.name, Some(&spec)),
                    None => Some("no client has submitted it".to_owned()),
                },
            })
    }

    /// Returns the spec with which an undo creates a removed service again.
    fn restored_spec(&self, index: u32) -> Option<PlainSpec> {
        let mut releases = self.ended.releases(&self.release.stack);
        let source = releases.find(|it| Some(it.number) == self.release.files_of)?;

        let intent = self.now.checker.intents.get(&source.id)?;
        PlainSpec::submitted(intent.manifest.services.get(index as usize)?, intent)
    }

    fn undeployed(&self, name: &str, expected: Option<&PlainSpec>) -> Option<String> {
        // A rollback leaves out a service that it would harm, such as a job.
        let is_skipped = matches!(
            self.now.step(self.release, name),
            Some(StepState::Skipped(_))
        );
        if is_skipped && self.release.cause.is_rollback() {
            return None;
        }
        if self.now.has_operator_write(name, self.ended) {
            return None;
        }

        // A detached release has only requested the spec, so an automatic rollback may follow.
        let Some(service) = self.now.service(name) else {
            return Some(format!("service {name} does not exist"));
        };
        let revision = match self.release.phase {
            Phase::Ended(Outcome::Applied) if self.spec(service.current) != expected => {
                service.requested()
            }
            _ => service.current,
        };
        self.difference(name, revision, expected)
    }

    fn difference(
        &self,
        name: &str,
        revision: RevisionId,
        expected: Option<&PlainSpec>,
    ) -> Option<String> {
        let actual = self.spec(revision);
        if actual.is_some() && actual == expected {
            return None;
        }

        Some(format!("{name} has {actual:?} in place of {expected:?}"))
    }

    /// Describes a service that remains, although the release prunes and its manifest lacks it.
    fn unpruned_service(&self) -> Option<String> {
        let intent = self.intent().filter(|_| self.release.options.prunes)?;

        for record in self.now.log.records_at(self.now.index) {
            let Some(Value::Service(service)) = &record.value else {
                continue;
            };

            let stack = self.spec(service.current).and_then(PlainSpec::stack);
            let is_own = service.owner.is_none() && stack == Some(&self.release.stack);
            let mut listed = intent.manifest.services.iter();
            if is_own && !listed.any(|listed| listed.name() == service.name) {
                return Some(format!("service {} was not pruned", service.name));
            }
        }
        None
    }

    /// Describes the stack's variables, unless the release was interpolated with them.
    fn other_variables(&self, core: &Core) -> Option<String> {
        let expected = &self.intent()?.variables;
        let record = self.now.value(&Key::Stack(self.release.stack.clone()))?;

        let Ok(Value::Stack(stack)) = core.inspect().open_value(record.clone()) else {
            return Some("its variables cannot be opened".to_owned());
        };
        let json = stack.variables.map(|opened| opened.0).unwrap_or_default();
        let actual: StringMap = serde_json::from_slice(&json).unwrap_or_default();

        (actual != *expected).then(|| format!("its variables are {actual:?}, not {expected:?}"))
    }

    /// Describes an update that remains after the release has completed its rollback.
    fn unreverted_service(&self) -> Option<String> {
        // An operator's `stack rollback` stops a release wherever it is.
        let last_active = self.ended.before().version_of(self.release)?;
        let is_stopped = self.ended.log.is_decision(self.ended.index);
        if !matches!(last_active.phase, Phase::Reverting(_)) || is_stopped {
            return None;
        }

        let mut steps = self.release.steps.iter();
        steps.find_map(|step| self.unreverted(step))
    }

    /// A service that the release has created stays, and so does one that has never run.
    fn unreverted(&self, step: &Step) -> Option<String> {
        let name = &step.name;
        let (written, before) = self.update_of(name)?;
        if self.now.has_operator_write(name, written) {
            return None;
        }

        let Some(service) = self.now.service(name) else {
            return Some(format!("service {name} does not exist"));
        };
        match &step.state {
            StepState::Reverted(_) => {
                let earlier = last_deployed(written.before(), self.release, name);
                self.difference(name, service.current, self.spec(earlier.unwrap_or(before)))
            }
            StepState::NotReverted { .. } if self.may_remain(name) => None,
            state => Some(format!("the step of {name} is {state:?}")),
        }
    }

    /// Returns the state after the release's update of a service, and the target of its rollback.
    fn update_of(&self, name: &str) -> Option<(State<'a>, RevisionId)> {
        let target = |version: &Release| {
            let step = version.steps.iter().find(|step| step.name == name)?;
            match step.state {
                StepState::Updated { before, .. } => before,
                _ => None,
            }
        };

        let written = self
            .now
            .first_with(self.release, |it| target(it).is_some())?;
        Some((written, target(written.version_of(self.release)?)?))
    }

    /// Returns whether a rollback may leave out a service: a job, one with a volume, or one whose
    /// hook has an unknown outcome.
    fn may_remain(&self, name: &str) -> bool {
        let Some(service) = self.ended.service(name) else {
            return false;
        };
        let has_state = self.spec(service.current).is_some_and(PlainSpec::has_state);

        has_state || service.pre_start.is_some()
    }
}

/// Returns the revision of a service in `state`, if the release before `next` has succeeded with it.
fn last_deployed(state: State<'_>, next: &Release, name: &str) -> Option<RevisionId> {
    let started = state.first_with(next, Release::is_running)?;
    let previous = last_started(started.before(), &next.stack)?;
    if previous.phase != Phase::Ended(Outcome::Succeeded) {
        return None;
    }

    let revision = state.step(previous, name)?.revision()?;
    let ended = state.first_with(previous, |version| !version.is_active())?;
    (!state.has_operator_write(name, ended)).then_some(revision)
}
