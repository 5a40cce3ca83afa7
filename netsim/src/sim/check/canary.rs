//! Checks of the decisions about canary releases.
//!
//! - C3: a release's share is 0 or that of a step, and it rises only when the step's tasks run.
//! - C4: during the steps, the new revision runs only in canary slots. The service has its stable
//!   slots, and at most the canary slots that the step needs.
//! - C5: a release that was aborted, rejected or superseded gets no further task, unless an
//!   operator deploys its revision again.
//! - C6: no leader continues or promotes a release after its abort was committed.

use super::lease::LeaseChecker;
use crate::sim::context::Context;
use crate::sim::node::Node;
use peer_core::Core;
use peer_model::canary::{Canary, CanaryOutcome, CanaryPhase};
use peer_model::ids::{ServiceId, TaskId};
use peer_model::record::{Record, RevisionId, Stamp, Term, Value};
use peer_model::services::Service;
use peer_model::services::rollout::Rollout;
use peer_model::spec::{CanaryStep, Mode, ServiceSpec};
use peer_model::tasks::{Slot, Task, TaskPhase};
use std::collections::{BTreeMap, BTreeSet};

/// What the leaders have written about one release.
#[derive(Debug)]
struct Release {
    /// The version with the highest stamp.
    latest: Canary,
    /// The stamp of that version.
    stamp: Stamp,
    /// The share in the latest version before its end. If a leader ends a release and is deposed
    /// before it can send that record, the next leader continues with this share.
    active_percent: u8,
    /// Whether any leader has promoted it.
    was_promoted: bool,
    /// The term in which the first abort of the release was decided, once that is committed.
    aborted_in: Option<Term>,
}

impl Release {
    /// Returns whether the release was aborted, rejected or superseded, and was never promoted.
    fn is_withdrawn(&self) -> bool {
        self.latest.phase == CanaryPhase::Aborted && !self.was_promoted
    }

    /// Returns whether the node that has written `task` with `stamp` must have had the end of this
    /// release. A node that lacks it cannot act on it. `rollout` is from that node's records.
    fn is_end_known(&self, task: &Task, stamp: Stamp, rollout: Option<&Rollout>) -> bool {
        // Without a leader, only the node's own records count.
        if task.is_provisional {
            return rollout.is_some_and(|rollout| rollout.canary.as_ref() == Some(&self.latest));
        }

        // The node is a deposed leader.
        if stamp.term < self.stamp.term {
            return false;
        }

        // A later leader may never have received the record.
        let active = rollout.and_then(Rollout::active_canary);
        active.is_none_or(|active| active.id != self.latest.id)
    }
}

/// A task that was created in a canary slot.
#[derive(Debug)]
struct CanaryTask {
    /// The releases that it has belonged to.
    releases: BTreeSet<RevisionId>,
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
    known_tasks: BTreeSet<TaskId>,
    canary_tasks: BTreeMap<TaskId, CanaryTask>,
}

impl CanaryChecker {
    /// Returns whether a task was created in a canary slot, and no leader has promoted its release.
    pub fn is_unpromoted(&self, task: TaskId) -> bool {
        let Some(task) = self.canary_tasks.get(&task) else {
            return false;
        };

        !task
            .releases
            .iter()
            .any(|id| self.releases[id].was_promoted)
    }

    /// Records a change of an entry that `core` has just committed.
    pub fn record_committed(&mut self, ctx: &mut Context, core: &Core, record: &Record) {
        match &record.value {
            Some(Value::Service(service)) => self.record_service(core, service),
            Some(Value::CanaryCommand(command)) if command.abort => {
                if let Some(release) = self.releases.get_mut(&command.canary) {
                    ctx.coverage
                        .hit("the abort of a canary release was committed");
                    release.aborted_in.get_or_insert(record.stamp.term);
                }
            }
            _ => {}
        }
    }

    /// Checks the records that a node wrote during this event, against that node's own state.
    pub fn check_decisions(
        &mut self,
        ctx: &mut Context,
        node: &Node,
        core: &Core,
        lease: &LeaseChecker,
        records: &[&Record],
    ) {
        let n = node.index;

        // Process the releases before the tasks, whose checks depend on them.
        let mut planned = BTreeSet::new();
        for record in records {
            if let Some(Value::Rollout(rollout)) = &record.value
                && let Some(canary) = &rollout.canary
            {
                self.check_abort(ctx, node, lease, record.stamp, canary);
                self.check_release(ctx, n, core, record.stamp, rollout, canary);
                planned.insert(rollout.service);
            }
        }

        for record in records {
            let Some(Value::Task(task)) = &record.value else {
                continue;
            };

            let is_new = self.known_tasks.insert(task.id);
            if is_new && task.desired.is_live() && self.services.contains(&task.service) {
                self.check_new_task(ctx, n, core, record.stamp, task);
            }
            if !record.is_provisional_task() {
                planned.insert(task.service);
            }
        }

        // A task that loses its address is stopped after the plan, and the next plan fills its
        // slot.
        if !core.inspect().has_planned(node.clock.now(ctx.now).mono) {
            return;
        }
        for service in planned.intersection(&self.services) {
            if let Some(problem) = wrong_slot_count(core, *service) {
                ctx.report_violation("C4", || format!("n{n}: {problem}"));
            }
        }
    }

    /// Records whether a new version of a service is a rollback, or only scales it.
    fn record_service(&mut self, core: &Core, service: &Service) {
        if service.is_manual_rollback() {
            self.redeployed.insert(service.current);
            return;
        }

        if let Some(before) = service.before_last_write
            && before < service.current
            && only_scales(core, before, service.current)
        {
            self.scaled_from.insert(service.current, before);
        }
    }

    /// Checks C6 for a new version of a release.
    fn check_abort(
        &self,
        ctx: &mut Context,
        node: &Node,
        lease: &LeaseChecker,
        stamp: Stamp,
        new: &Canary,
    ) {
        let Some(known) = self.releases.get(&new.id) else {
            return;
        };
        let Some(abort_term) = known.aborted_in else {
            return;
        };

        let is_promotion = new.phase == CanaryPhase::Promoted && known.latest.phase != new.phase;
        if !new.phase.is_active() && !is_promotion {
            return;
        }

        // A later leader decided the abort while this one was paused. Its records take precedence.
        if stamp.term < abort_term && lease.is_lease_exempt(ctx, node) {
            return;
        }

        let n = node.index;
        ctx.report_violation("C6", || {
            format!("n{n} wrote {new:?} after its abort was committed")
        });
    }

    /// Checks C3 for a new version of a release, and records that version.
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

        let known = self.releases.get(&new.id);
        if let Some(known) = known {
            hit_probes(ctx, known, stamp, rollout, new);
        }

        let old_percent = known.map_or(0, |release| release.active_percent);
        if let Some(problem) = wrong_share(core, rollout, old_percent, new) {
            ctx.report_violation("C3", || format!("n{n} wrote {new:?}, but {problem}"));
        }

        let is_promoted = new.phase == CanaryPhase::Promoted;
        let release = self.releases.entry(new.id).or_insert_with(|| Release {
            latest: new.clone(),
            stamp,
            active_percent: 0,
            was_promoted: false,
            aborted_in: None,
        });
        release.was_promoted |= is_promoted;
        if release.stamp <= stamp && new.phase.is_active() {
            release.active_percent = new.percent;
        }
        if release.stamp < stamp {
            release.latest = new.clone();
            release.stamp = stamp;
        }

        self.record_known_tasks(core, rollout, new.id);
    }

    /// Records the canary tasks that the leader had when it wrote a release.
    fn record_known_tasks(&mut self, core: &Core, rollout: &Rollout, release: RevisionId) {
        for task in core.inspect().store().tasks_of(rollout.service) {
            let Some(known) = self.canary_tasks.get_mut(&task.id) else {
                continue;
            };

            // A release with other steps takes over the tasks that already run its revision.
            if task.desired.is_live() && has_same_tasks(core, task.revision, rollout.to) {
                known.releases.insert(release);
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
        if let Some(rollout) = rollout
            && let Some(canary) = rollout.active_canary()
        {
            let is_canary = canary.has_slot(task.slot);
            if is_canary {
                let known = CanaryTask {
                    releases: [canary.id].into(),
                };
                self.canary_tasks.insert(task.id, known);
            }
            if task.replaces.is_some() {
                ctx.coverage.hit(if is_canary {
                    "a canary task was moved"
                } else {
                    "a stable task was moved during a release"
                });
            }

            if is_canary != has_same_tasks(core, task.revision, rollout.to) {
                ctx.report_violation("C4", || {
                    format!(
                        "n{n} created {:?} of the wrong revision in {:?}: {canary:?}",
                        task.id, task.slot
                    )
                });
            }
        }

        // Scaling does not deploy a revision again, so the earlier revisions count too.
        let ancestors =
            std::iter::successors(Some(task.revision), |id| self.scaled_from.get(id).copied());
        let ended = ancestors
            .take_while(|id| !self.redeployed.contains(id))
            .filter_map(|id| self.releases.get(&id))
            .find(|release| release.is_withdrawn() && release.is_end_known(task, stamp, rollout));
        if let Some(release) = ended {
            ctx.report_violation("C5", || {
                format!(
                    "n{n} created {:?} of a release that has ended: {:?}",
                    task.id, release.latest
                )
            });
        }
    }
}

/// Returns whether the revision `new` keeps the canary policy and the tasks of the revision `old`.
fn only_scales(core: &Core, old: RevisionId, new: RevisionId) -> bool {
    let inspector = core.inspect();
    let (Some(old), Some(new)) = (inspector.parsed_spec(old), inspector.parsed_spec(new)) else {
        return false;
    };

    new.canary.is_some() && new.canary == old.canary && !new.needs_replacement(old)
}

/// Returns whether a task of the revision `old` can stay when the service changes to `new`.
fn has_same_tasks(core: &Core, old: RevisionId, new: RevisionId) -> bool {
    if old == new {
        return true;
    }

    let inspector = core.inspect();
    match (inspector.parsed_spec(old), inspector.parsed_spec(new)) {
        (Some(old), Some(new)) => !new.needs_replacement(old),
        _ => false,
    }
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

/// Describes a violation of C3. `old_percent` is the release's previous share.
fn wrong_share(
    core: &Core,
    rollout: &Rollout,
    old_percent: u8,
    new: &Canary,
) -> Option<&'static str> {
    if !new.phase.is_active() {
        let has_share = !new.slots.is_empty() && new.percent != 0;
        return has_share.then_some("the slots of an ended release have a share");
    }

    let spec = core.inspect().parsed_spec(rollout.to)?;
    let Some((steps, replicas)) = steps_and_replicas(spec) else {
        return Some("the revision has no policy");
    };
    let Some(reached) = steps.get(..=usize::from(new.step)) else {
        return Some("the policy lacks that step");
    };

    // While a step is starting, the share of an earlier step may still apply.
    let allowed = if new.phase == CanaryPhase::Running {
        &reached[reached.len() - 1..]
    } else {
        reached
    };
    let is_waiting_at_zero = new.phase == CanaryPhase::Starting && new.percent == 0;
    if !is_waiting_at_zero && allowed.iter().all(|step| step.percent != new.percent) {
        return Some("that share is not the step's");
    }

    let has_risen = new.percent > old_percent;
    if has_risen && running_canary_slots(core, rollout, new) < slots_for(new.percent, replicas) {
        return Some("too few of its tasks are running");
    }

    None
}

/// Returns the number of canary slots in which a task of the new revision is reported as running.
fn running_canary_slots(core: &Core, rollout: &Rollout, canary: &Canary) -> usize {
    let store = core.inspect().store();
    let slots: BTreeSet<Slot> = store
        .tasks_of(rollout.service)
        .filter(|task| canary.has_slot(task.slot))
        .filter(|task| has_same_tasks(core, task.revision, rollout.to))
        .filter(|task| {
            store
                .status_of(task)
                .is_some_and(|status| status.phase == TaskPhase::Running)
        })
        .map(|task| task.slot)
        .collect();

    slots.len()
}

/// Describes a wrong number of slots after the leader has planned for a release that is in its
/// steps or was promoted (C4).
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
    let percent = percents.find(|percent| *percent > 0).unwrap_or(100);
    if stable_slots.len() == replicas && canary_slots.len() <= slots_for(percent, replicas) {
        return None;
    }

    Some(format!(
        "{replicas} replicas have the stable slots {stable_slots:?} \
         and the canary slots {canary_slots:?}: {canary:?}"
    ))
}

/// Hits the coverage probes for the version `new` of a known release.
fn hit_probes(ctx: &mut Context, known: &Release, stamp: Stamp, rollout: &Rollout, new: &Canary) {
    let old = &known.latest;
    if !old.phase.is_active() {
        return;
    }

    if known.stamp.author != stamp.author {
        ctx.coverage.hit(match old.phase {
            CanaryPhase::Starting => "another leader continued a starting canary step",
            _ => "another leader continued a running canary step",
        });
    }

    let was_scaled = rollout.to != new.id;
    let is_same_step = new.phase.is_active() && new.step == old.step;
    if was_scaled && is_same_step && new.slots != old.slots {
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
