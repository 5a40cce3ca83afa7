//! Checks of the automatic analysis of canary releases.
//!
//! - C7: a release that fails a fifth of its requests, or is five times slower, is rolled back soon
//!   after it has had enough traffic.
//! - C8: the analysis rejects a good release only if a fault has failed some of its requests. Without
//!   faults, a good release that can be placed is not rolled back at all.

use crate::sim::clock::SECOND;
use crate::sim::context::Context;
use crate::sim::engine::ImageBehavior;
use crate::sim::node::{Node, Nodes};
use crate::sim::traffic::Target;
use peer_core::Core;
use peer_model::canary::{CanaryOutcome, CanaryPhase, CanaryReport, Verdict};
use peer_model::ids::ServiceId;
use peer_model::record::{Record, RevisionId, Value};
use peer_model::rollout::Rollout;
use std::collections::BTreeMap;

/// C7 applies once each group has had this many requests in one step.
const ENOUGH_REQUESTS: u64 = 300;
/// The time that the nodes and the leader then get to react. The analysis needs 5 s of traffic.
const REACTION_US: u64 = 10 * SECOND;
/// Requests count for C7 from this long after the last fault.
const SETTLING_US: u64 = 15 * SECOND;
/// C7 does not apply if more than one in this many requests to the stable tasks was bad too.
const STABLE_NOISE: u64 = 50;

/// The true traffic of one release.
#[derive(Debug, Default)]
struct Observations {
    /// The true time of the release's first record.
    started_at: u64,
    /// Whether the image has a defect.
    is_bad: bool,
    /// All attempts on the stable tasks, and those among them that a fault or a bad image affected.
    stable_attempts: (u64, u64),
    /// Whether a fault has failed an attempt on a canary task.
    has_unreachable_task: bool,
    /// The step to which `good` and `bad` belong.
    step: u8,
    /// The attempts on good stable tasks since the last fault.
    good: u64,
    /// The attempts on detectably bad canary tasks since the last fault.
    bad: u64,
    /// The true time by which the release must have ended.
    deadline: Option<u64>,
}

/// The traffic of all releases.
#[derive(Debug, Default)]
pub struct AnalysisChecker {
    releases: BTreeMap<(ServiceId, RevisionId), Observations>,
}

impl AnalysisChecker {
    /// Records the attempts that a node has just made on one backend.
    pub fn record_traffic(&mut self, ctx: &Context, node: &Node, target: &Target) {
        let Some(store) = node.core.as_ref().map(|core| core.inspect().store()) else {
            return;
        };
        let Some(rollout) = store
            .task(target.task)
            .and_then(|task| store.rollout(task.service))
        else {
            return;
        };
        let Some(canary) = rollout.active_canary() else {
            return;
        };
        let Some(release) = self.releases.get_mut(&(rollout.service, canary.id)) else {
            return;
        };
        let attempts = target.counts.requests + target.counts.connections;
        let is_bad = match target.behavior {
            Some(ImageBehavior::Sluggish) => target.counts.requests > 0,
            behavior => behavior == Some(ImageBehavior::Flaky),
        };
        if target.is_canary {
            release.has_unreachable_task |= target.behavior.is_none();
        } else {
            release.stable_attempts.0 += attempts;
            release.stable_attempts.1 += if is_bad || target.behavior.is_none() {
                attempts
            } else {
                0
            };
        }
        if canary.phase == CanaryPhase::Running
            && canary.step == release.step
            && ctx.is_calm_for(SETTLING_US)
        {
            release.bad += if target.is_canary && is_bad {
                attempts
            } else {
                0
            };
            release.good += if target.is_canary { 0 } else { attempts };
        }
    }

    /// Checks C7. Must be called once per second.
    pub fn check_deadlines(&mut self, ctx: &mut Context, nodes: &Nodes) {
        let Some(leader) = nodes.leader(ctx.now).and_then(|n| nodes[n].core.as_ref()) else {
            return;
        };
        for rollout in leader.inspect().store().rollouts() {
            let Some(canary) = rollout.active_canary() else {
                continue;
            };
            let Some(release) = self.releases.get_mut(&(rollout.service, canary.id)) else {
                continue;
            };
            if canary.step != release.step
                || canary.phase != CanaryPhase::Running
                || !ctx.is_calm_for(SETTLING_US)
            {
                (release.step, release.good, release.bad, release.deadline) =
                    (canary.step, 0, 0, None);
            }
            let Observations {
                good,
                bad,
                stable_attempts: (stable, affected),
                ..
            } = *release;
            let is_evident = good.min(bad) >= ENOUGH_REQUESTS && affected * STABLE_NOISE <= stable;
            if is_evident && *release.deadline.get_or_insert(ctx.now + REACTION_US) < ctx.now {
                ctx.report_violation("C7", || {
                    format!("a bad release is still active after {bad} requests: {canary:?}")
                });
            }
        }
    }

    /// Checks C8 for a record that node `n` has just written.
    pub fn check_record(&mut self, ctx: &mut Context, n: usize, core: &Core, record: &Record) {
        match &record.value {
            Some(Value::Rollout(rollout)) => self.check_rollout(ctx, n, core, rollout),
            Some(Value::CanaryReport(report)) => self.check_report(ctx, n, report),
            _ => {}
        }
    }

    fn check_rollout(&mut self, ctx: &mut Context, n: usize, core: &Core, rollout: &Rollout) {
        let Some(canary) = &rollout.canary else {
            return;
        };
        let release = self
            .releases
            .entry((rollout.service, canary.id))
            .or_insert_with(|| {
                let image = core
                    .inspect()
                    .parsed_spec(canary.id)
                    .map(|spec| &spec.task.container.image);
                let is_bad = image.is_none_or(|image| ImageBehavior::from_name(image).has_defect());
                Observations {
                    started_at: ctx.now,
                    is_bad,
                    ..Observations::default()
                }
            });
        if rollout.message.contains("waiting for at least") {
            ctx.coverage.hit("a canary step waited for more requests");
        }
        let was_fault_free = release.started_at >= ctx.disturbed_until;
        let is_rejection = canary.outcome == Some(CanaryOutcome::RolledBack)
            && rollout.message.starts_with("update rolled back: ");
        if is_rejection
            && was_fault_free
            && !release.is_bad
            && !rollout.message.contains("could not be placed")
        {
            ctx.report_violation("C8", || {
                format!(
                    "n{n} rejected a good release without a fault: {}",
                    rollout.message
                )
            });
        }
    }

    fn check_report(&self, ctx: &mut Context, n: usize, report: &CanaryReport) {
        let probe = match report.verdict {
            Verdict::Inconclusive => return,
            Verdict::Acceptable => return ctx.coverage.hit("the analysis accepted a release"),
            Verdict::MoreErrors => "the analysis found more errors",
            Verdict::Slower => "the analysis found a higher latency",
            Verdict::MoreFailedConnections => "the analysis found more failed connections",
        };
        ctx.coverage.hit(probe);
        let release = self.releases.get(&(report.service, report.canary));
        if release.is_some_and(|release| !release.is_bad && !release.has_unreachable_task) {
            ctx.report_violation("C8", || {
                format!("n{n} rejected a good release: {}", report.summary)
            });
        }
    }
}
