//! Checks of the decisions about canary releases.
//!
//! - C3: a release's share is 0 or that of a step, and it rises only when the step's tasks run.
//! - C4: during the steps, the new revision runs only in canary slots. The service has its stable
//!   slots, and at most the canary slots that the step needs.
//! - C5: a release that was aborted, rejected or superseded gets no further task, unless an operator
//!   deploys its revision again.
//! - C6: no leader continues or promotes a release after its abort was acknowledged.

use crate::sim::context::Context;
use crate::sim::node::Node;
use peer_core::Core;
use peer_model::canary::{Canary, CanaryOutcome, CanaryPhase};
use peer_model::ids::{ServiceId, TaskId};
use peer_model::lineage::WriteId;
use peer_model::record::{Record, RevisionId, Stamp, Term, Value};
use peer_model::rollout::Rollout;
use peer_model::service::Service;
use peer_model::spec::{CanaryStep, Mode, ServiceSpec};
use peer_model::task::{Slot, Task, TaskPhase};
use std::collections::{BTreeMap, BTreeSet};

/// What the leaders have written about one release.
#[derive(Debug)]
struct Release {
    /// The version with the highest stamp.
    latest: (Stamp, Canary),
    /// Whether any leader has promoted it.
    was_promoted: bool,
    /// Whether an operator has received the acknowledgement of an abort.
    has_acknowledged_abort: bool,
}

/// A task that was created in a canary slot.
#[derive(Debug)]
struct CanaryTask {
    /// The releases that it has belonged to.
    releases: BTreeSet<RevisionId>,
    /// The highest term whose leader had the task when it wrote a release.
    known_in: Term,
}

/// The history of all canary releases.
#[derive(Debug, Default)]
pub struct CanaryChecker {
    /// The services that have had a release.
    pub services: BTreeSet<ServiceId>,
    releases: BTreeMap<RevisionId, Release>,
    /// Maps a revision with a policy to the revision that it only scales.
    scaled_from: BTreeMap<RevisionId, RevisionId>,
    /// The revisions to which an operator has rolled back.
    redeployed: BTreeSet<RevisionId>,
    /// The release that each abort names.
    aborts: BTreeMap<WriteId, RevisionId>,
    known_tasks: BTreeSet<TaskId>,
    canary_tasks: BTreeMap<TaskId, CanaryTask>,
}

impl CanaryChecker {
    /// Returns whether a task was created in a canary slot, and no leader has promoted its release.
    pub fn is_unpromoted(&self, task: TaskId) -> bool {
        self.canary_tasks.get(&task).is_some_and(|task| {
            !task
                .releases
                .iter()
                .any(|id| self.releases[id].was_promoted)
        })
    }

    /// Returns whether a canary task is from before this term, whose leader has not had it yet.
    pub fn is_unknown_in(&self, task: TaskId, term: Term) -> bool {
        self.canary_tasks
            .get(&task)
            .is_some_and(|task| task.known_in < term)
    }

    /// Records that an operator's write was acknowledged.
    pub fn record_acknowledgement(&mut self, ctx: &mut Context, write: WriteId) {
        if let Some(release) = self
            .aborts
            .get(&write)
            .and_then(|id| self.releases.get_mut(id))
        {
            ctx.coverage
                .hit("the abort of a canary release was acknowledged");
            release.has_acknowledged_abort = true;
        }
    }

    /// Checks the records that a node wrote during this event, against that node's own state.
    pub fn check_decisions(
        &mut self,
        ctx: &mut Context,
        node: &Node,
        core: &Core,
        records: &[&Record],
    ) {
        let n = node.index;
        let mut planned = BTreeSet::new();
        for record in records {
            match &record.value {
                Some(Value::Service(service)) => self.record_service(core, service),
                Some(Value::CanaryCommand(command)) if command.abort => {
                    self.aborts.insert(record.write_id(), command.canary);
                }
                Some(Value::Rollout(
                    rollout @ Rollout {
                        canary: Some(canary),
                        ..
                    },
                )) => {
                    self.check_release(ctx, n, core, record.stamp, rollout, canary);
                    planned.insert(rollout.service);
                }
                _ => {}
            }
        }
        for record in records {
            let Some(Value::Task(task)) = &record.value else {
                continue;
            };
            if self.known_tasks.insert(task.id)
                && self.services.contains(&task.service)
                && task.desired.is_live()
            {
                self.check_new_task(ctx, n, core, record.stamp, task);
            }
            planned.extend((!record.is_provisional_task()).then_some(task.service));
        }
        // A task that loses its address is stopped after the plan, and the next plan fills its slot.
        let has_planned = core.inspect().has_planned(node.clock.now(ctx.now).mono);
        for service in planned.intersection(&self.services).filter(|_| has_planned) {
            if let Some(problem) = wrong_slot_count(core, *service) {
                ctx.report_violation("C4", || format!("n{n}: {problem}"));
            }
        }
    }

    fn record_service(&mut self, core: &Core, service: &Service) {
        if service.rolled_back {
            self.redeployed.insert(service.current);
        } else if let Some(before) = service
            .before_last_write
            .filter(|before| *before < service.current)
            && let [Some(old), Some(new)] =
                [before, service.current].map(|id| core.inspect().parsed_spec(id))
            && new.canary.is_some()
            && new.canary == old.canary
            && !new.needs_replacement(old)
        {
            self.scaled_from.insert(service.current, before);
        }
    }

    /// Checks C3 and C6 for a new version of a release.
    fn check_release(
        &mut self,
        ctx: &mut Context,
        n: usize,
        core: &Core,
        stamp: Stamp,
        rollout: &Rollout,
        new: &Canary,
    ) {
        self.services.insert(rollout.service);
        let old = self
            .releases
            .get(&new.id)
            .map(|release| release.latest.clone());
        hit_probes(ctx, old.as_ref(), stamp, rollout, new);
        let old = old.map(|(_, canary)| canary);
        if let Some(problem) = wrong_share(core, rollout, old.as_ref(), new) {
            ctx.report_violation("C3", || format!("n{n} wrote {new:?}, but {problem}"));
        }
        let first = Release {
            latest: (stamp, new.clone()),
            was_promoted: false,
            has_acknowledged_abort: false,
        };
        let release = self.releases.entry(new.id).or_insert(first);
        let is_promotion =
            new.phase == CanaryPhase::Promoted && old.is_none_or(|old| old.phase != new.phase);
        if release.has_acknowledged_abort && (new.phase.is_active() || is_promotion) {
            ctx.report_violation("C6", || {
                format!("n{n} wrote {new:?} after its abort was acknowledged")
            });
        }
        release.was_promoted |= new.phase == CanaryPhase::Promoted;
        if release.latest.0 < stamp {
            release.latest = (stamp, new.clone());
        }
        for task in core.inspect().store().tasks_of(rollout.service) {
            let Some(known) = self.canary_tasks.get_mut(&task.id) else {
                continue;
            };
            known.known_in = known.known_in.max(stamp.term);
            // A release with other steps takes over the tasks that already run its revision.
            if task.desired.is_live() && has_same_tasks(core, task.revision, rollout.to) {
                known.releases.insert(new.id);
            }
        }
    }

    /// Checks C4 and C5 for a task that node `n` has just created.
    fn check_new_task(
        &mut self,
        ctx: &mut Context,
        n: usize,
        core: &Core,
        stamp: Stamp,
        task: &Task,
    ) {
        let rollout = core.inspect().store().rollout(task.service);
        let active = rollout.and_then(|rollout| Some((rollout, rollout.active_canary()?)));
        if let Some((rollout, canary)) = active {
            let is_canary = canary.has_slot(task.slot);
            if is_canary {
                self.canary_tasks.insert(
                    task.id,
                    CanaryTask {
                        releases: [canary.id].into(),
                        known_in: stamp.term,
                    },
                );
            }
            if task.replaces.is_some() {
                ctx.coverage.hit(if is_canary {
                    "a canary task was moved"
                } else {
                    "a stable task was moved during a release"
                });
            }
            if is_canary != has_same_tasks(core, task.revision, rollout.to) {
                let (id, slot) = (task.id, task.slot);
                ctx.report_violation("C4", || {
                    format!("n{n} created {id:?} of the wrong revision in {slot:?}: {canary:?}")
                });
            }
        }
        // A node that lacks the end of the release cannot act on it.
        let has_ended = |id: &RevisionId| {
            let Some(Release {
                latest: (ended_at, canary),
                was_promoted: false,
                ..
            }) = self.releases.get(id)
            else {
                return false;
            };
            let is_informed = if task.is_provisional {
                rollout.is_some_and(|rollout| rollout.canary.as_ref() == Some(canary))
            } else {
                stamp.term >= ended_at.term && active.is_none_or(|(_, own)| own.id != *id)
            };
            canary.phase == CanaryPhase::Aborted && is_informed
        };
        let ancestors =
            std::iter::successors(Some(task.revision), |id| self.scaled_from.get(id).copied());
        if let Some(id) = ancestors
            .take_while(|id| !self.redeployed.contains(id))
            .find(has_ended)
        {
            let (task, canary) = (task.id, &self.releases[&id].latest.1);
            ctx.report_violation("C5", || {
                format!("n{n} created {task:?} of a release that has ended: {canary:?}")
            });
        }
    }
}

/// Returns whether a task of one revision can stay when the service changes to the other.
fn has_same_tasks(core: &Core, a: RevisionId, b: RevisionId) -> bool {
    let specs = core
        .inspect()
        .parsed_spec(a)
        .zip(core.inspect().parsed_spec(b));
    a == b || specs.is_some_and(|(a, b)| !b.needs_replacement(a))
}

/// Returns the steps of a spec with a policy, and its number of replicas.
fn steps_and_replicas(spec: &ServiceSpec) -> Option<(&[CanaryStep], usize)> {
    let Mode::Replicated(replicas) = spec.mode else {
        return None;
    };
    Some((&spec.canary.as_ref()?.steps, replicas as usize))
}

/// Returns the lowest number of slots that is at least `percent` percent of the replicas.
fn slots_for(percent: u8, replicas: usize) -> usize {
    (0..replicas)
        .find(|slots| slots * 100 >= replicas * usize::from(percent))
        .unwrap_or(replicas)
}

/// Describes a violation of C3. `old` is the release's previous version.
fn wrong_share(
    core: &Core,
    rollout: &Rollout,
    old: Option<&Canary>,
    new: &Canary,
) -> Option<&'static str> {
    if !new.phase.is_active() {
        return (!new.slots.is_empty() && new.percent != 0)
            .then_some("the slots of an ended release have a share");
    }
    let Some((steps, replicas)) = steps_and_replicas(core.inspect().parsed_spec(rollout.to)?)
    else {
        return Some("the revision has no policy");
    };
    let Some(reached) = steps.get(..=usize::from(new.step)) else {
        return Some("the policy lacks that step");
    };
    let allowed = if new.phase == CanaryPhase::Running {
        &reached[reached.len() - 1..]
    } else {
        reached
    };
    let is_waiting_at_zero = new.phase == CanaryPhase::Starting && new.percent == 0;
    if !is_waiting_at_zero && allowed.iter().all(|step| step.percent != new.percent) {
        return Some("that share is not the step's");
    }
    let store = core.inspect().store();
    let runs = |task: &&Task| {
        new.has_slot(task.slot)
            && has_same_tasks(core, task.revision, rollout.to)
            && store
                .status_of(task)
                .is_some_and(|status| status.phase == TaskPhase::Running)
    };
    let running: BTreeSet<Slot> = store
        .tasks_of(rollout.service)
        .filter(runs)
        .map(|task| task.slot)
        .collect();
    let has_risen = new.percent > old.map_or(0, |old| old.percent);
    (has_risen && running.len() < slots_for(new.percent, replicas))
        .then_some("too few of its tasks are running")
}

/// Describes a wrong number of slots after the leader has planned for a release that is in its steps
/// or was promoted (C4).
fn wrong_slot_count(core: &Core, service: ServiceId) -> Option<String> {
    let store = core.inspect().store();
    let current = store.service(service)?.current;
    let rollout = store
        .rollout(service)
        .filter(|rollout| rollout.to == current && !rollout.state.is_rollback())?;
    let canary = rollout
        .canary
        .as_ref()
        .filter(|canary| canary.phase != CanaryPhase::Aborted)?;
    let (steps, replicas) = steps_and_replicas(core.inspect().parsed_spec(current)?)?;
    let live = store
        .tasks_of(service)
        .filter(|task| task.desired.is_live());
    let (canary_slots, stable_slots): (BTreeSet<Slot>, BTreeSet<Slot>) = live
        .map(|task| task.slot)
        .partition(|slot| canary.has_slot(*slot));
    // A step of 0 % prepares the next step, or the whole service if it is the last.
    let mut percents = steps
        .iter()
        .skip(canary.step.into())
        .map(|step| step.percent);
    let needed = slots_for(
        percents.find(|percent| *percent > 0).unwrap_or(100),
        replicas,
    );
    (stable_slots.len() != replicas || canary_slots.len() > needed).then(|| {
        format!("{replicas} replicas have the stable slots {stable_slots:?} and the canary slots {canary_slots:?}: {canary:?}")
    })
}

fn hit_probes(
    ctx: &mut Context,
    old: Option<&(Stamp, Canary)>,
    stamp: Stamp,
    rollout: &Rollout,
    new: &Canary,
) {
    let Some((old_stamp, old)) = old.filter(|(_, old)| old.phase.is_active()) else {
        return;
    };
    if old_stamp.author != stamp.author {
        ctx.coverage.hit(match old.phase {
            CanaryPhase::Starting => "another leader continued a starting canary step",
            _ => "another leader continued a running canary step",
        });
    }
    if new.phase.is_active()
        && rollout.to != new.id
        && new.slots != old.slots
        && new.step == old.step
    {
        ctx.coverage.hit("scaling changed the canary slots");
    }
    match new.outcome {
        Some(CanaryOutcome::Promoted) => ctx.coverage.hit("a canary release was promoted"),
        Some(CanaryOutcome::Aborted) => ctx.coverage.hit("a canary release was aborted"),
        Some(CanaryOutcome::Superseded) => ctx.coverage.hit("a canary release was superseded"),
        Some(CanaryOutcome::RolledBack) if rollout.failed_task().is_some() => {
            ctx.coverage.hit("a failed canary task caused a rollback");
        }
        Some(CanaryOutcome::RolledBack) | None => {}
    }
}
