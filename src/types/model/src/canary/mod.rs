//! The replicated state of canary releases.
//!
//! A canary release tries a new revision beside the *stable* one that it would replace. The new
//! revision runs in additional replica slots, and receives a given share of the traffic in each
//! step. The policy is [`crate::spec::CanaryPolicy`].
//!
//! To *promote* a step is to end it. After the last step, the whole release is promoted and
//! continues as a rolling update. To *abort* a release is to roll it back.
//!
//! The state has three parts:
//!
//! - [`Canary`] is part of the record of the service's rollout. It determines the slots and the
//!   routes.
//! - [`CanaryCommand`] is an operator's request to promote or abort.
//! - [`CanaryReport`] has the measurements. It is only displayed, and it outlives the rollout.

pub mod traffic;

use crate::canary::traffic::TrafficCounts;
use crate::ids::ServiceId;
use crate::record::RevisionId;
use crate::spec::CanaryStep;
use crate::tasks::Slot;
use crate::time::WallTime;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// The maximum number of [`CanaryReport::samples`].
pub const MAX_SAMPLES: usize = 120;

/// The name of the event and of the log line for a step whose share has started to apply.
pub const STEP_ACTION: &str = "canary_step";

/// The verdict in the API of a release that was promoted although a step was not analyzed.
pub const NOT_ANALYZED: &str = "not_analyzed";

/// The progress of a rollout's canary release.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Canary {
    /// The revision that started the release. It stays the same when the service is scaled.
    pub id: RevisionId,
    /// The index of the current step in the policy.
    pub step: u8,
    /// The current phase.
    pub phase: CanaryPhase,
    /// The percentage of the traffic that the tasks in `slots` receive.
    pub percent: u8,
    /// The numbers of the additional slots, which run the new revision. A slot stays until its
    /// tasks have stopped, or until the promotion. Traffic is not split if the set is empty.
    pub slots: BTreeSet<u32>,
    /// When the current phase of the current step began. A new leader repeats a timed step, and
    /// then sets this time again.
    pub since: WallTime,
    /// How the release ended. It is `None` exactly while the phase is active.
    pub outcome: Option<CanaryOutcome>,
}

/// The phase of a canary release.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum CanaryPhase {
    /// The step's tasks are starting. The share of the previous step still applies.
    Starting,
    /// The step's share applies. The step ends after its duration, or when it is promoted.
    Running,
    /// All steps have passed, and the rollout continues as a rolling update.
    Promoted,
    /// The release was rejected or superseded. Its tasks receive no traffic.
    Aborted,
}

impl CanaryPhase {
    /// Returns true if the release has been neither promoted nor aborted.
    pub fn is_active(self) -> bool {
        matches!(self, Self::Starting | Self::Running)
    }
}

impl Canary {
    /// Returns true if `slot` is one of the additional slots.
    pub fn has_slot(&self, slot: Slot) -> bool {
        matches!(slot, Slot::Replica(number) if self.slots.contains(&number))
    }

    /// Returns the percentage of the traffic for the additional slots, or `None` if there are none.
    /// An abort takes effect at once, even without a leader.
    pub fn traffic_share(&self, command: Option<&CanaryCommand>) -> Option<u8> {
        if self.slots.is_empty() {
            return None;
        }

        if self.is_aborted_by(command) {
            Some(0)
        } else {
            Some(self.percent)
        }
    }

    /// Returns true if `command` requests the rollback of this release.
    pub fn is_aborted_by(&self, command: Option<&CanaryCommand>) -> bool {
        command.is_some_and(|command| command.canary == self.id && command.abort)
    }

    /// Returns the release without any traffic. A release that has already ended keeps its outcome.
    #[must_use]
    pub fn withdrawn(self, outcome: CanaryOutcome, now: WallTime) -> Self {
        if !self.phase.is_active() {
            return self;
        }

        Self {
            phase: CanaryPhase::Aborted,
            percent: 0,
            since: now,
            outcome: Some(outcome),
            ..self
        }
    }
}

/// The requests of operators for a service's latest canary release.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CanaryCommand {
    /// The service.
    pub service: ServiceId,
    /// The [`Canary::id`] of the release. The command has no effect on any other release.
    pub canary: RevisionId,
    /// The steps with a lower index end as soon as their tasks are serving.
    pub promoted_steps: u8,
    /// True if the release must be rolled back. It is never reset.
    pub abort: bool,
}

/// The measurements and the result of one canary release. The leader writes the record, and deletes
/// it with the revision.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CanaryReport {
    /// The service.
    pub service: ServiceId,
    /// The [`Canary::id`] of the release.
    pub canary: RevisionId,
    /// The latest [`Canary::step`] of the release.
    pub step: u8,
    /// How the release ended, or `None` while it is in progress.
    pub outcome: Option<CanaryOutcome>,
    /// The latest result of the analysis.
    pub verdict: Verdict,
    /// One sentence that explains the verdict with its numbers.
    pub summary: String,
    /// The stable revision's counts on which the verdict is based.
    pub stable_counts: TrafficCounts,
    /// The new revision's counts on which the verdict is based.
    pub canary_counts: TrafficCounts,
    /// The shares of the steps that had enough traffic for the analysis.
    pub analyzed_percents: BTreeSet<u8>,
    /// The traffic over time, oldest first.
    pub samples: Vec<Sample>,
}

impl CanaryReport {
    /// Returns the report of a release without any measurements.
    pub fn new(service: ServiceId, canary: &Canary) -> Self {
        Self {
            service,
            canary: canary.id,
            step: canary.step,
            outcome: None,
            verdict: Verdict::Inconclusive,
            summary: "no traffic was measured".to_owned(),
            stable_counts: TrafficCounts::default(),
            canary_counts: TrafficCounts::default(),
            analyzed_percents: BTreeSet::new(),
            samples: Vec::new(),
        }
    }

    /// Returns the verdict's name and its explanation for operators. A promoted release is
    /// [`NOT_ANALYZED`] unless each of its `steps` with a share was analyzed.
    pub fn conclusion(&self, steps: &[CanaryStep], is_promoted: bool) -> (&'static str, String) {
        let verdict = self.verdict.as_str();
        if !is_promoted {
            return (verdict, self.summary.clone());
        }

        let shares = steps
            .iter()
            .map(|step| step.percent)
            .filter(|share| *share > 0);
        let missed: Vec<String> = shares
            .filter(|share| !self.analyzed_percents.contains(share))
            .map(|share| format!("{share}%"))
            .collect();

        // Three cases follow: no step was analyzed, all were, or only some were.
        if self.analyzed_percents.is_empty() {
            return (NOT_ANALYZED, format!("not analyzed: {}", self.summary));
        }
        if missed.is_empty() {
            return (verdict, self.summary.clone());
        }

        let missed = missed.join(" and ");
        let summary = format!(
            "not analyzed at {missed}, for lack of traffic; last result: {}",
            self.summary
        );
        (NOT_ANALYZED, summary)
    }
}

/// How a canary release ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum CanaryOutcome {
    /// All steps passed.
    Promoted,
    /// The analysis or a failed task caused a rollback.
    RolledBack,
    /// An operator aborted the release.
    Aborted,
    /// Another update replaced the release.
    Superseded,
}

impl CanaryOutcome {
    /// All outcomes.
    pub const ALL: [Self; 4] = [
        Self::Promoted,
        Self::RolledBack,
        Self::Aborted,
        Self::Superseded,
    ];

    /// Returns the name of the event and of the log line for this outcome.
    pub fn action(self) -> &'static str {
        match self {
            Self::Promoted => "canary_promoted",
            Self::RolledBack => "canary_rolled_back",
            Self::Aborted => "canary_aborted",
            Self::Superseded => "canary_superseded",
        }
    }

    /// Returns the name that the API uses.
    pub fn as_str(self) -> &'static str {
        self.action().trim_start_matches("canary_")
    }
}

/// The result of comparing the new revision with the stable one.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Verdict {
    /// There is too little traffic to compare, or a difference is not yet significant.
    #[default]
    Inconclusive,
    /// The new revision is not significantly worse.
    Acceptable,
    /// The new revision fails significantly more requests.
    MoreErrors,
    /// The new revision responds significantly more slowly.
    Slower,
    /// The new revision fails significantly more connections.
    MoreFailedConnections,
}

impl Verdict {
    /// Returns the name that the API uses.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Inconclusive => "inconclusive",
            Self::Acceptable => "acceptable",
            Self::MoreErrors => "more_errors",
            Self::Slower => "slower",
            Self::MoreFailedConnections => "more_failed_connections",
        }
    }

    /// Returns true if the release must be rolled back.
    pub fn is_worse(self) -> bool {
        !matches!(self, Self::Inconclusive | Self::Acceptable)
    }
}

/// The traffic of both revisions during one interval.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sample {
    /// The end of the interval.
    pub at: WallTime,
    /// The length of the interval, in milliseconds.
    pub interval_ms: u32,
    /// The [`Canary::percent`] at the end of the interval.
    pub percent: u8,
    /// The stable revision's traffic.
    pub stable: TrafficSummary,
    /// The new revision's traffic.
    pub canary: TrafficSummary,
}

/// The [`TrafficCounts`] of one [`Sample`], in a compact form.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TrafficSummary {
    /// The sum of requests and connections.
    pub total: u32,
    /// The sum of errors and failed connections.
    pub failed: u32,
    /// The median latency in microseconds, or `None` without requests.
    pub median_us: Option<u32>,
    /// The 95th percentile of the latency in microseconds, or `None` without requests.
    pub p95_us: Option<u32>,
}
