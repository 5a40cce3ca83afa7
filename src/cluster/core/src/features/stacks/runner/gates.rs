//! The conditions under which a release may write a service. It waits for:
//!
//! - All pre-start hooks, such as migrations, so that a failed hook leaves the rest of the stack
//!   unchanged. A service with a hook, and each service that it needs, waits only for the hooks of
//!   its own dependencies.
//! - The writes of the earlier steps that [`crate::features::stacks::order`] has found.
//! - The conditions in its `depends_on`. A rollback ignores them, because it starts nothing new.
//! - A ready task of each service that takes over one of its routes.
//!
//! A `Watch` is what the release has observed of one step's service. Its `latest` is `None` until
//! that service is written.

use super::Watch;
use super::crashes::REPEATED_CRASHES;
use super::observation::{Hook, Observation, Standing, Workload};
use crate::features::stacks::Deployed;
use crate::features::stacks::writer::Writer;
use peer_api_types::{Dependency, DependencyCondition as Condition, Manifest};
use peer_model::injected_bugs::{Bug, is_injected};
use peer_model::spec::PRE_START_LABEL;
use peer_model::stacks::{Failure, Release, SpecSource};
use peer_model::time::MonoTime;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The failures of one replica after which a service that must complete has failed. Such a service
/// often exits until its own database accepts connections.
const MAX_FAILURES_BEFORE_COMPLETION: usize = 10;
/// How long an optional dependency may take to start.
const OPTIONAL_START_TIMEOUT: Duration = Duration::from_secs(60);
/// What a service waits for before it hands over a route. If that fails, it keeps the route.
const READY_FOR_ROUTE: Dependency = Dependency {
    condition: Condition::Healthy,
    required: true,
};

/// Whether a service may be written.
pub enum Gate {
    Open,
    /// The text names what the service waits for. It is empty while that is a write.
    Closed(String),
    /// The release cannot continue.
    Failed(Box<Failure>),
}

/// The gates of all steps of a release. Steps are given by their positions.
pub struct Gates {
    /// The dependencies of each step on earlier ones.
    dependencies: Vec<BTreeMap<usize, Dependency>>,
    /// For each step with a hook, whether its write may run that hook. `None` until that is needed.
    with_hook: BTreeMap<usize, Option<bool>>,
    /// The steps whose hooks are not known to have succeeded.
    unfinished_hooks: BTreeSet<usize>,
    /// The steps with a hook, and all that they wait for, also indirectly.
    before_hooks: BTreeSet<usize>,
    /// The steps whose services take over a route.
    route_takers: BTreeSet<usize>,
    /// The services that have the same dependency share its wait.
    waits: BTreeMap<(usize, Dependency), Wait>,
}

enum Wait {
    Since(MonoTime),
    /// The condition was met, or an optional dependency has failed.
    Over,
}

/// The state of a dependency.
enum Readiness {
    Ready,
    NotYet,
    /// It will not meet the condition, for this reason.
    Never(String),
}

impl Gates {
    pub fn new(release: &Release, manifest: &Manifest) -> Self {
        let mut dependencies = vec![BTreeMap::new(); release.steps.len()];
        let mut with_hook = BTreeSet::new();
        let mut positions = BTreeMap::new();

        for (position, step) in release.steps.iter().enumerate() {
            if let SpecSource::Manifest(index) = step.source
                && let Some(service) = manifest.services.get(index as usize)
                && !release.cause.is_rollback()
            {
                for (key, dependency) in &service.depends_on {
                    let earlier = positions.get(key).map(|other| (*other, *dependency));
                    dependencies[position].extend(earlier);
                }
                if service.spec.label(PRE_START_LABEL).is_some() {
                    with_hook.insert(position);
                }
                positions.insert(&service.key, position);
            }
        }

        // A step waits only for earlier ones, so one pass from the end finds all.
        let mut before_hooks = with_hook.clone();
        for (position, step) in release.steps.iter().enumerate().rev() {
            if before_hooks.contains(&position) {
                before_hooks.extend(dependencies[position].keys());
                before_hooks.extend(step.after.iter().map(|other| *other as usize));
            }
        }

        let takers = release.steps.iter().flat_map(|step| &step.route_takers);
        Self {
            route_takers: takers.map(|taker| *taker as usize).collect(),
            dependencies,
            with_hook: with_hook.iter().map(|position| (*position, None)).collect(),
            unfinished_hooks: with_hook,
            before_hooks,
            waits: BTreeMap::new(),
        }
    }

    /// Returns whether the pending step at `position` may be written now.
    pub fn check(
        &mut self,
        position: usize,
        writer: &mut Writer<'_>,
        watches: &[Watch],
        now: MonoTime,
    ) -> Gate {
        let hooks = self.check_hooks(position, writer.release, watches);
        if !matches!(hooks, Gate::Open) && !is_injected(Bug::ReleaseSkipsHookWait) {
            return hooks;
        }

        let steps = &writer.release.steps;
        let after = steps[position].after.iter().map(|other| *other as usize);
        let mut earlier = after.chain(self.dependencies[position].keys().copied());

        let mut gate = Gate::Open;
        if earlier.any(|other| steps[other].state.is_pending()) {
            gate = Gate::Closed(String::new());
        }

        for (other, dependency) in self.conditions(position, writer) {
            match self.check_dependency(position, other, dependency, writer, watches, now) {
                Gate::Open => {}
                failed @ Gate::Failed(_) => return failed,
                closed => gate = closed,
            }
        }
        gate
    }

    /// Returns whether the pre-start hooks that the step at `position` waits for have passed.
    fn check_hooks(&mut self, position: usize, release: &Release, watches: &[Watch]) -> Gate {
        let awaited = if self.before_hooks.contains(&position) {
            let dependencies = self.dependencies[position].keys().copied();
            Vec::from_iter(dependencies.filter(|it| self.unfinished_hooks.contains(it)))
        } else {
            Vec::from_iter(self.unfinished_hooks.iter().copied())
        };

        let mut gate = Gate::Open;
        for other in awaited {
            let name = &release.steps[other].name;
            let watch = &watches[other];

            // The service with the hook is not written yet.
            let Some(latest) = &watch.latest else {
                gate = Gate::Closed(String::new());
                continue;
            };
            if latest.hook == Hook::Passed {
                self.unfinished_hooks.remove(&other);
                continue;
            }

            // The verdict follows the failure of a hook, and has its cause.
            if let Some(failure) = latest.failure(name, &watch.crashes) {
                return Gate::Failed(Box::new(failure));
            }
            gate = Gate::Closed(format!("waiting for the pre-start hook of {name}"));
        }
        gate
    }

    /// Returns the conditions that other steps must meet before the one at `position` is written.
    fn conditions(&mut self, position: usize, writer: &mut Writer<'_>) -> Vec<(usize, Dependency)> {
        let is_detached = writer.release.options.is_detached;
        let may_run_hook = match self.with_hook.get_mut(&position) {
            Some(known) => *known.get_or_insert_with(|| writer.may_change(position)),
            None => false,
        };

        let mut conditions = Vec::new();
        for (&other, &dependency) in &self.dependencies[position] {
            // A hook starts at once and is not retried, so its database must be ready.
            if may_run_hook && dependency.condition == Condition::Started {
                let condition = Condition::Healthy;
                conditions.push((
                    other,
                    Dependency {
                        condition,
                        ..dependency
                    },
                ));
                continue;
            }

            // As with `docker stack deploy`, a detached release does not wait for a dependency in
            // the short syntax of `depends_on`, which is a plain list of names.
            if !is_detached || dependency != Dependency::SHORT {
                conditions.push((other, dependency));
            }
        }

        if !is_detached {
            let takers = writer.release.steps[position].route_takers.iter();
            conditions.extend(takers.map(|taker| (*taker as usize, READY_FOR_ROUTE)));
        }
        conditions
    }

    /// Returns whether the step `other` meets `dependency`, which the step at `position` waits for.
    /// The gate also opens if an optional dependency will never be met.
    fn check_dependency(
        &mut self,
        position: usize,
        other: usize,
        dependency: Dependency,
        writer: &mut Writer<'_>,
        watches: &[Watch],
        now: MonoTime,
    ) -> Gate {
        // The dependency is not written yet, or a rollback has left it out. In the first case,
        // `check` has already closed the gate.
        let watch = &watches[other];
        let Some(latest) = &watch.latest else {
            return Gate::Open;
        };

        let wait = self.waits.entry((other, dependency));
        let wait = wait.or_insert(Wait::Since(now));
        let Wait::Since(since) = *wait else {
            return Gate::Open;
        };

        let name = writer.release.steps[other].name.clone();
        let deployed = Deployed::find(&name, writer.cluster());
        let limits_attempts = deployed.is_some_and(|it| it.spec.task.restart.max_attempts > 0);

        let takes_route = self.route_takers.contains(&other);
        let mut readiness = readiness(dependency.condition, takes_route, watch, latest);
        if matches!(readiness, Readiness::NotYet)
            && let Some(cause) = hopeless(dependency, watch, limits_attempts, now.since(since))
        {
            readiness = Readiness::Never(cause);
        }

        let goal = goal(dependency.condition);
        match readiness {
            Readiness::Ready => {}
            Readiness::NotYet => return Gate::Closed(format!("waiting for {name} to {goal}")),
            Readiness::Never(cause) if dependency.required => {
                let dependent = &writer.release.steps[position].name;
                let general = || watch.crashes.failure(&name, String::new());

                return Gate::Failed(Box::new(Failure {
                    message: format!(
                        "service {dependent} was not deployed, because {name} did not {goal}: \
                         {cause}"
                    ),
                    verdict: None,
                    ..latest
                        .failure(&name, &watch.crashes)
                        .unwrap_or_else(general)
                }));
            }
            Readiness::Never(cause) => {
                let note = format!("no longer waiting for {name} to {goal}: {cause}");
                writer.release.add_note(note);
            }
        }

        *wait = Wait::Over;
        Gate::Open
    }
}

fn goal(condition: Condition) -> &'static str {
    match condition {
        Condition::Started => "start",
        Condition::Healthy => "become healthy",
        Condition::Completed => "complete",
    }
}

/// Returns what the verdict on a dependency means for `condition`.
///
/// A dependent starts during the monitor period of a healthy dependency, whose later failure still
/// fails the release. A service that `takes_route` must pass that period, because the route's old
/// service gives it up.
fn readiness(
    condition: Condition,
    takes_route: bool,
    watch: &Watch,
    latest: &Observation,
) -> Readiness {
    if let Standing::Failed(verdict) = &latest.standing {
        return Readiness::Never(verdict.to_api().cause);
    }
    let has_converged = latest.standing == Standing::Converged;

    let is_met = match (latest.workload, condition) {
        (Workload::Scheduled, Condition::Completed) => {
            return Readiness::Never("it has a schedule, so a deploy does not run it".to_owned());
        }
        (Workload::Nothing, _) if has_converged => {
            return Readiness::Never("no node meets its placement rules".to_owned());
        }
        (Workload::Tasks, Condition::Started) => watch.has_converged || latest.has_started,
        (_, Condition::Healthy) if latest.is_healthy && !takes_route => true,
        (_, Condition::Started | Condition::Healthy) => watch.has_converged,
        (_, Condition::Completed) => has_converged && latest.is_complete,
    };

    if is_met {
        Readiness::Ready
    } else {
        Readiness::NotYet
    }
}

/// Returns a reason to stop waiting for a dependency whose verdict is not a failure, or `None` to
/// keep waiting. `limits_attempts` is true if its restart policy has a maximum of attempts. The
/// verdict then reports repeated crashes, so they are not counted here.
fn hopeless(
    dependency: Dependency,
    watch: &Watch,
    limits_attempts: bool,
    waited: Duration,
) -> Option<String> {
    let crashes = &watch.crashes;
    let error = crashes.error();

    if dependency.condition == Condition::Healthy && crashes.is_unhealthy() {
        return Some(error.to_owned());
    }

    let limit = match dependency.condition {
        Condition::Started | Condition::Healthy => REPEATED_CRASHES,
        Condition::Completed => MAX_FAILURES_BEFORE_COMPLETION,
    };
    let failures = crashes.most_failures();
    if failures >= limit && !limits_attempts {
        return Some(format!("a task failed {failures} times: {error}"));
    }

    // The remaining rules are for an optional dependency. It may need something that its dependent
    // has yet to give up, such as a port.
    if dependency.required {
        return None;
    }
    if crashes.is_blocked() {
        return Some(error.to_owned());
    }

    let is_late = dependency.condition == Condition::Started && waited > OPTIONAL_START_TIMEOUT;
    let seconds = OPTIONAL_START_TIMEOUT.as_secs();
    is_late.then(|| format!("no task started within {seconds} s"))
}
