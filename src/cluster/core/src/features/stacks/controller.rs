//! The controller that carries out releases, and removes the stacks that have expired.

use super::history::{self, History};
use super::runner::Runner;
use super::{Deployed, plan, removal, storage};
use crate::machinery::command::audit::AuditDraft;
use crate::machinery::controller::{Context, Controller};
use crate::state::cluster::{Changes, ClusterState};
use peer_model::audit::Actor;
use peer_model::record::Key;
use peer_model::stacks::{Failure, Outcome, Release, Stack};
use peer_model::time::{MonoTime, Now, WallTime};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The shortest pause between two rounds of a release. It combines the changes of a rollout.
const CHANGE_PAUSE: Duration = Duration::from_millis(5);
/// What each service of a release adds to that pause, because a round looks at all of them.
const PAUSE_PER_SERVICE: Duration = Duration::from_micros(200);
/// The pause while no record changes. It bounds the delay after a timeout.
const IDLE_PAUSE: Duration = Duration::from_secs(1);
/// The longest pause between two sweeps. It bounds the delay after a step of the wall clock.
const SWEEP_PAUSE: Duration = Duration::from_secs(60);
/// How long the parts of a release that was never submitted are kept, and the releases of a stack
/// whose services were removed one by one.
const LEFTOVER_RETENTION: Duration = Duration::from_secs(60 * 60);

/// Runs the releases during one term. A *round* advances one release as far as one entry allows. A
/// *sweep* looks at all stacks.
#[derive(Default)]
pub struct ReleaseController {
    /// The stacks that may have an active release, each with the schedule of its rounds.
    active: BTreeMap<String, Schedule>,
    /// The state of each stack's running release that is not in its record.
    runners: BTreeMap<String, Runner>,
    sweep: Sweep,
}

#[derive(Clone, Copy)]
enum Schedule {
    Due,
    /// The next round is at `next`. A change of a record moves it forward to `earliest`.
    Waiting {
        earliest: MonoTime,
        next: MonoTime,
    },
}

#[derive(Default, Clone, Copy)]
enum Sweep {
    #[default]
    Due,
    At(MonoTime),
    /// The cluster has no record of a stack.
    Idle,
}

impl Controller for ReleaseController {
    fn record_changed(&mut self, key: &Key) {
        match key {
            Key::Release(stack, _) => {
                self.active.insert(stack.clone(), Schedule::Due);
            }
            Key::Stack(_) | Key::ReleasePart(_) => self.sweep = Sweep::Due,
            _ => {
                for schedule in self.active.values_mut() {
                    if let Schedule::Waiting { earliest, next } = schedule {
                        *next = *earliest;
                    }
                }
            }
        }
    }

    fn deadline(&self) -> Option<MonoTime> {
        let rounds = self.active.values().filter_map(|schedule| match schedule {
            Schedule::Waiting { next, .. } => Some(*next),
            Schedule::Due => None,
        });
        let sweep = match self.sweep {
            Sweep::At(at) => Some(at),
            Sweep::Due | Sweep::Idle => None,
        };
        rounds.chain(sweep).min()
    }

    fn step(&mut self, context: &mut Context<'_>) -> bool {
        let now = context.now.mono;

        for schedule in self.active.values_mut() {
            if matches!(schedule, Schedule::Waiting { next, .. } if *next <= now) {
                *schedule = Schedule::Due;
            }
        }
        if matches!(self.sweep, Sweep::At(at) if at <= now) {
            self.sweep = Sweep::Due;
        }
        false
    }

    fn append_entry(&mut self, context: &mut Context<'_>) -> bool {
        if matches!(self.sweep, Sweep::Due) {
            let changes = self.run_sweep(context.cluster, context.now);
            if context.append(changes) {
                return true;
            }
        }

        let due = self.active.iter();
        let due = due.filter(|(_, schedule)| matches!(schedule, Schedule::Due));
        for stack in Vec::from_iter(due.map(|(stack, _)| stack.clone())) {
            let changes = self.run_round(&stack, context);
            if context.append(changes) {
                return true;
            }
        }
        false
    }
}

impl ReleaseController {
    /// Advances the running release of a stack, or else starts the waiting one.
    fn run_round(&mut self, stack: &str, context: &mut Context<'_>) -> Changes {
        let now = context.now;
        let history = History::of(stack, &context.cluster.store);

        let Some(release) = history.running().or(history.waiting()).cloned() else {
            self.active.remove(stack);
            self.runners.remove(stack);
            return Changes::new();
        };

        let pause = CHANGE_PAUSE + PAUSE_PER_SERVICE * release.steps.len() as u32;
        let schedule = Schedule::Waiting {
            earliest: now.mono + pause,
            next: now.mono + IDLE_PAUSE,
        };
        self.active.insert(stack.to_owned(), schedule);

        if !release.is_running() {
            return start(release, context.cluster, now);
        }

        let known = self.runners.remove(stack);
        let mut runner = match known.filter(|runner| runner.continues(&release)) {
            Some(runner) => runner,
            None => match Runner::new(&release, context.cluster, now.mono) {
                Ok(runner) => runner,
                Err(error) => return refuse(release, error.into(), context.cluster, now.wall),
            },
        };

        let changes = runner.advance(release, context);
        self.runners.insert(stack.to_owned(), runner);
        changes
    }

    /// Finds the active releases, and returns the changes that remove one thing that has expired.
    fn run_sweep(&mut self, cluster: &mut ClusterState, now: Now) -> Changes {
        let store = &cluster.store;
        for release in store.all_releases().filter(|release| release.is_active()) {
            let schedule = self.active.entry(release.stack.clone());
            schedule.or_insert(Schedule::Due);
        }

        // The changes of a removal schedule the next sweep.
        let expiries = store.stacks().filter_map(|stack| stack.expires);
        let delays = expiries
            .filter(|at| *at > now.wall)
            .map(|at| at.since(now.wall));
        let pause = delays.fold(SWEEP_PAUSE, Duration::min);
        let has_records = store.stacks().next().is_some() || store.all_parts().next().is_some();
        self.sweep = if has_records {
            Sweep::At(now.mono + pause)
        } else {
            Sweep::Idle
        };

        let is_idle = |stack: &&Stack| !History::of(&stack.name, store).is_busy();
        let has_expired = |stack: &&Stack| stack.expires.is_some_and(|at| at <= now.wall);
        let expired = store.stacks().filter(has_expired).filter(is_idle);

        // A preview whose volume is being copied stays until a later sweep.
        for name in Vec::from_iter(expired.map(|stack| stack.name.clone())) {
            let changes = expire(&name, cluster, now);
            if !changes.is_empty() {
                return changes;
            }
        }
        leftovers(cluster, now.wall)
    }
}

/// Validates a waiting release again, because the cluster may have changed, and starts it.
fn start(release: Release, cluster: &mut ClusterState, now: Now) -> Changes {
    let draft = storage::open_draft(release.id, cluster).map_err(Into::into);

    match draft.and_then(|draft| plan::start(&release, &draft, cluster, now)) {
        Ok(started) => vec![started.into_change()],
        Err(refusal) => refuse(release, refusal, cluster, now.wall),
    }
}

fn refuse(
    mut release: Release,
    refusal: super::Refusal,
    cluster: &ClusterState,
    now: WallTime,
) -> Changes {
    release.add_failure(Failure::from(refusal));
    history::end(release, Outcome::Failed, &cluster.store, now)
}

/// Returns the removal of a preview with its data.
fn expire(stack: &str, cluster: &mut ClusterState, now: Now) -> Changes {
    let with_data = true;
    let Ok(mut write) = removal::remove(stack, with_data, cluster, now) else {
        return Changes::new();
    };

    let actor = Actor {
        client: "peer".to_owned(),
        source: "expiry".to_owned(),
    };
    AuditDraft::new("stack.remove".to_owned(), &actor).attach(
        &mut write,
        cluster.me(),
        cluster,
        now,
    );
    write.changes
}

/// Returns the deletions of the parts without a release, or else of the releases of one stack that
/// has had no services for a while, as after `docker stack rm`.
fn leftovers(cluster: &ClusterState, now: WallTime) -> Changes {
    let store = &cluster.store;
    let is_old = |time: WallTime| now.since(time) > LEFTOVER_RETENTION;

    let releases = BTreeSet::from_iter(store.all_releases().map(|release| release.id));
    let unsubmitted: Changes = store
        .all_parts()
        .filter(|part| !releases.contains(&part.id.release) && is_old(part.created))
        .map(|part| (Key::ReleasePart(part.id), None))
        .collect();
    if !unsubmitted.is_empty() {
        return unsubmitted;
    }

    let in_use = BTreeSet::from_iter(Deployed::all(cluster).filter_map(|it| it.stack()));
    let is_abandoned = |stack: &&Stack| {
        let history = History::of(&stack.name, store);
        let ended = history.newest_first().next().and_then(|it| it.ended);
        stack.expires.is_none()
            && !in_use.contains(stack.name.as_str())
            && ended.is_some_and(is_old)
    };

    let with_data = false;
    match store.stacks().find(is_abandoned) {
        Some(stack) => removal::forget(&stack.name, with_data, store),
        None => Changes::new(),
    }
}
