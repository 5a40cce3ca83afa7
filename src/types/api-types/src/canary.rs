//! Canary releases: a service's `PeerCanary` field and `GET /peer/services/{id}/canary`.

use serde::{Deserialize, Serialize};

/// The state and the measurements of one canary release.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct CanaryStatus {
    /// The ID of the change that started the release, as in [`crate::Revision::change`].
    pub change: String,
    /// `starting`, `running`, `waiting` (for a promotion) or `held` (for more traffic or a
    /// promotion) while the release is in progress. Then `promoted`, `rolled_back`, `aborted` or
    /// `superseded`.
    pub state: String,
    /// All steps of the release.
    pub steps: Vec<CanaryStep>,
    /// The index of the current step in `steps`.
    pub step: usize,
    /// When the current state began, in RFC 3339 format.
    pub since: String,
    /// The percentage of the traffic that the new revision receives.
    pub percent: u8,
    /// The additional slots, which run the new revision.
    pub slots: Vec<u32>,
    /// `inconclusive`, `acceptable`, `more_errors`, `slower` or `more_failed_connections`.
    /// `not_analyzed` if the release was promoted although a step had too little traffic.
    pub verdict: String,
    /// One sentence that explains the verdict with its numbers.
    pub summary: String,
    /// The percentages of the steps that had enough traffic for the analysis.
    pub analyzed_percents: Vec<u8>,
    /// The stable revision's traffic on which the verdict is based.
    pub stable: RevisionTraffic,
    /// The new revision's traffic on which the verdict is based.
    pub canary: RevisionTraffic,
    /// The traffic over time, oldest first. Only `GET /peer/services/{id}/canary` returns it.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub samples: Vec<CanarySample>,
}

/// One step of a canary release.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct CanaryStep {
    /// The percentage of the traffic for the new revision.
    pub percent: u8,
    /// The duration in nanoseconds, or `None` if the step waits for a promotion.
    pub duration: Option<u64>,
}

/// The traffic that one revision has served.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct RevisionTraffic {
    /// The number of requests on HTTP ports and of connections on plain ports.
    pub total: u64,
    /// The number of those that failed.
    pub failed: u64,
    /// The median latency in milliseconds, or `None` without requests.
    pub median_ms: Option<f64>,
    /// The 95th percentile of the latency in milliseconds, or `None` without requests.
    pub p95_ms: Option<f64>,
}

/// The traffic of both revisions during one interval.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct CanarySample {
    /// The end of the interval, in milliseconds since the Unix epoch.
    pub at: u64,
    /// The length of the interval, in milliseconds.
    pub interval_ms: u32,
    /// The configured percentage of the traffic for the new revision.
    pub percent: u8,
    /// The stable revision's traffic.
    pub stable: RevisionTraffic,
    /// The new revision's traffic.
    pub canary: RevisionTraffic,
}
