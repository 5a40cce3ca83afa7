//! Checks of the releases of stacks. They read the reference copy of the command log, so a forced
//! recovery that loses entries also removes them from the checks.
//!
//! - G1: a stack has at most one running and one waiting release. A release only moves forward.
//! - G2: when a release is recorded as succeeded, the stack has its specs, secret and variables.
//! - G3: when a release has rolled back, each service that it had updated has its earlier spec.
//! - G4: only an operator, an automatic rollback or a step of the running release changes the spec
//!   of a stack's service.
//! - G5: a release runs a hook at most once, and a rollback runs none.
//! - G6: a release writes a service only after its dependencies, and after the hooks before it.
//! - G7: in the end, every release has ended, and the stack is still as the last one has left it.

mod order;
mod outcomes;
mod progress;
mod specs;

use super::log::LogChecker;
use super::runs::RunChecker;
use crate::invariants::Violation;
use crate::sim::context::Context;
use crate::sim::stacks::Intent;
use peer_core::Core;
use peer_model::command_log::Entry;
use peer_model::ids::{ClusterId, ServiceId};
use peer_model::record::{Key, Record, Value};
use peer_model::services::Service;
use peer_model::stacks::{Release, ReleaseId, StepState};
use specs::Specs;
use std::collections::BTreeMap;

/// What the clients have submitted, and the specs that the services have had.
#[derive(Debug, Default)]
pub struct StackChecker {
    intents: BTreeMap<ReleaseId, Intent>,
    specs: Specs,
}

impl StackChecker {
    /// Records what a client is about to submit.
    pub fn record_intent(&mut self, intent: Intent) {
        self.intents.insert(intent.id, intent);
    }

    /// Checks an entry with these `records`, which `core` has just committed.
    pub fn check_entry(
        &mut self,
        ctx: &mut Context,
        log: &LogChecker,
        runs: &RunChecker,
        core: &Core,
        entry: &Entry,
        records: &[Record],
    ) {
        if self.intents.is_empty() {
            return;
        }

        let index = entry.position.index;
        self.specs.record(log, core, index, records);
        let state = self.state(log, core, index);

        for record in records {
            match &record.value {
                Some(Value::Release(release)) => check_release(ctx, state, runs, core, release),
                Some(Value::Service(service)) if entry.decision.is_none() => {
                    ctx.report(progress::unexplained_write(state, service));
                }
                Some(Value::JobRuns(job_runs)) if entry.decision.is_none() => {
                    ctx.report(order::needless_hook(state, job_runs));
                }
                _ => {}
            }
        }
    }

    /// Describes a release that has not ended, or a stack that has left its last release (G7).
    pub fn unsettled_stack(&self, log: &LogChecker, leader: &Core) -> Option<Violation> {
        if self.intents.is_empty() {
            return None;
        }

        let index = leader.inspect().log().applied().index;
        outcomes::unsettled_stack(self.state(log, leader, index))
    }

    fn state<'a>(&'a self, log: &'a LogChecker, core: &Core, index: u64) -> State<'a> {
        State {
            checker: self,
            log,
            cluster: core.inspect().cluster_id(),
            index,
        }
    }
}

/// Checks the record of a release that the entry of `state` has written.
fn check_release(
    ctx: &mut Context,
    state: State<'_>,
    runs: &RunChecker,
    core: &Core,
    release: &Release,
) {
    ctx.report(progress::concurrent_releases(state, &release.stack));
    ctx.report(progress::step_back(state, release));
    ctx.report(order::early_write(state, runs, release));
    progress::hit_probes(ctx, state, release);

    let was_active = state.before().version_of(release);
    if !release.is_active() && was_active.is_some_and(Release::is_active) {
        ctx.report(outcomes::false_outcome(state, core, release));
    }
}

/// Returns the releases in the latest committed state, oldest first, by the names of their stacks.
pub fn releases_by_stack(log: &LogChecker) -> BTreeMap<String, Vec<Release>> {
    let mut by_stack: BTreeMap<String, Vec<Release>> = BTreeMap::new();
    for release in releases_at(log, u64::MAX) {
        let releases = by_stack.entry(release.stack.clone()).or_default();
        releases.push(release.clone());
    }
    by_stack
}

fn releases_at(log: &LogChecker, index: u64) -> impl DoubleEndedIterator<Item = &Release> {
    log.records_at(index).filter_map(release_in)
}

fn release_in(record: &Record) -> Option<&Release> {
    match &record.value {
        Some(Value::Release(release)) => Some(release),
        _ => None,
    }
}

/// Returns a text such as `release 3 of shop`.
fn describe(release: &Release) -> String {
    format!("release {} of {}", release.number, release.stack)
}

/// The ordered records after the entry `index`.
#[derive(Clone, Copy)]
struct State<'a> {
    checker: &'a StackChecker,
    log: &'a LogChecker,
    cluster: ClusterId,
    index: u64,
}

impl<'a> State<'a> {
    fn at(self, index: u64) -> Self {
        Self { index, ..self }
    }

    fn before(self) -> Self {
        self.at(self.index - 1)
    }

    fn value(self, key: &Key) -> Option<&'a Value> {
        self.log.record_at(key, self.index)?.value.as_ref()
    }

    /// Iterates over the releases of a stack, oldest first.
    fn releases(self, stack: &str) -> impl DoubleEndedIterator<Item = &'a Release> {
        releases_at(self.log, self.index).filter(move |release| release.stack == stack)
    }

    /// Returns this state's record of the same release.
    fn version_of(self, release: &Release) -> Option<&'a Release> {
        let stored = release_in(self.log.record_at(&release.key(), self.index)?)?;
        (stored.id == release.id).then_some(stored)
    }

    /// Returns the state after the first entry that has left `release` with a property.
    fn first_with(self, release: &Release, has: impl Fn(&Release) -> bool) -> Option<Self> {
        let versions = self.log.versions_until(&release.key(), self.index);
        let first = versions.iter().find(|record| {
            release_in(record).is_some_and(|version| version.id == release.id && has(version))
        })?;
        Some(self.at(first.seq))
    }

    /// Returns the state of the step of `release` for the service `name`, if it has one yet.
    fn step(self, release: &Release, name: &str) -> Option<&'a StepState> {
        let mut steps = self.version_of(release)?.steps.iter();
        Some(&steps.find(|step| step.name == name)?.state)
    }

    /// Returns whether the entry `index` is the one in which `release` reaches the service `name`.
    fn reaches(self, release: &Release, name: &str) -> bool {
        self.has_reached(release, name) && !self.before().has_reached(release, name)
    }

    fn has_reached(self, release: &Release, name: &str) -> bool {
        let step = self.step(release, name);
        step.is_some_and(|step| !step.is_pending())
    }

    fn service_key(self, name: &str) -> Key {
        Key::Service(ServiceId::from_name(self.cluster, name))
    }

    fn service(self, name: &str) -> Option<&'a Service> {
        match self.value(&self.service_key(name))? {
            Value::Service(service) => Some(service),
            _ => None,
        }
    }

    /// Returns whether an operator's request has changed or removed a service after `earlier`.
    fn has_operator_write(self, name: &str, earlier: Self) -> bool {
        let versions = self.log.versions_until(&self.service_key(name), self.index);
        let mut later = versions.iter().filter(|record| record.seq > earlier.index);
        later.any(|record| self.log.is_decision(record.seq))
    }
}
