//! Checks of the automatic analysis of canary releases.
//!
//! - C7: a release that fails a fifth of its requests, or is five times slower, is rolled back soon
//!   after it has had enough traffic.
//! - C8: the analysis rejects a good release only if a fault has failed some of its requests.
//!   Without faults, a good release that can be placed is not rolled back at all.

use crate::sim::clock::SECOND;
use crate::sim::context::Context;
use crate::sim::engine::ImageBehavior;
use crate::sim::node::{Node, Nodes};
use crate::sim::traffic::Target;
use peer_core::Core;
use peer_model::canary::{Canary, CanaryOutcome, CanaryPhase, CanaryReport, Verdict};
use peer_model::ids::ServiceId;
use peer_model::record::{Record, RevisionId, Value};
use peer_model::services::rollout::Rollout;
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
    /// The number of attempts on the stable tasks.
    stable_attempts: u64,
    /// The number of those attempts that a fault or a bad image affected.
    affected_stable_attempts: u64,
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

impl Observations {
    /// Returns whether attempts count for C7 now: the same step is running, and there has been no
    /// recent fault.
    fn is_counting(&self, ctx: &Context, canary: &Canary) -> bool {
        canary.phase == CanaryPhase::Running
            && canary.step == self.step
            && ctx.is_calm_for(SETTLING_US)
    }

    fn restart_count(&mut self, step: u8) {
        self.step = step;
        self.good = 0;
        self.bad = 0;
        self.deadline = None;
    }

    /// Returns whether the traffic so far clearly shows that the release is bad.
    fn is_evidently_bad(&self) -> bool {
        let has_enough_requests = self.good.min(self.bad) >= ENOUGH_REQUESTS;
        let is_stable_good = self.affected_stable_attempts * STABLE_NOISE <= self.stable_attempts;
        has_enough_requests && is_stable_good
    }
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
        let is_unreachable = target.behavior.is_none();
        let is_bad = match target.behavior {
            // Only HTTP requests have a measured latency.
            Some(ImageBehavior::Sluggish) => target.counts.requests > 0,
            behavior => behavior == Some(ImageBehavior::Flaky),
        };
        let is_counting = release.is_counting(ctx, canary);

        if target.is_canary {
            release.has_unreachable_task |= is_unreachable;
            if is_counting && is_bad {
                release.bad += attempts;
            }
        } else {
            release.stable_attempts += attempts;
            if is_bad || is_unreachable {
                release.affected_stable_attempts += attempts;
            }
            if is_counting {
                release.good += attempts;
            }
        }
    }

    /// Checks C7. Must be called once per second.
    pub fn check_deadlines(&mut self, ctx: &mut Context, nodes: &Nodes) {
        let Some((_, leader)) = nodes.leader_core(ctx.now) else {
            return;
        };

        for rollout in leader.inspect().store().rollouts() {
            let Some(canary) = rollout.active_canary() else {
                continue;
            };
            let Some(release) = self.releases.get_mut(&(rollout.service, canary.id)) else {
                continue;
            };

            if !release.is_counting(ctx, canary) {
                release.restart_count(canary.step);
            }
            if !release.is_evidently_bad() {
                continue;
            }

            let deadline = *release.deadline.get_or_insert(ctx.now + REACTION_US);
            if deadline < ctx.now {
                let bad = release.bad;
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

        if rollout.is_held_for_traffic() {
            ctx.coverage.hit("a canary step waited for more requests");
        }

        let was_fault_free = release.started_at >= ctx.disturbed_until;
        let is_rejection = canary.outcome == Some(CanaryOutcome::RolledBack)
            && rollout.rejection_reason().is_some();
        let has_reason = release.is_bad || rollout.message.contains("could not be placed");
        if is_rejection && was_fault_free && !has_reason {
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
            Verdict::Acceptable => {
                ctx.coverage.hit("the analysis accepted a release");
                return;
            }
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
