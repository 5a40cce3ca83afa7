//! The policy of canary releases, which service labels store.
//!
//! A canary release runs a service's new revision (version of its spec) beside the *stable* one
//! that it would replace. The policy is not part of the task template, so changing it replaces no
//! task.
//!
//! A release has *steps*, each with a higher share of the traffic. The *analysis* compares the
//! errors and the latency of the two revisions. A *blue-green* release has one step without
//! traffic, which an operator ends.

mod obstacles;
mod steps;

pub use obstacles::canary_refusal;
pub use steps::{CanaryStepsError, parse_canary_steps};

use super::json_cursor::quoted;
use super::{PortOptions, Protocol, PublishMode, PublishedPort, Route, ServiceSpec, SpecError};
use peer_api_types::{Warning, WarningCode};
use std::collections::BTreeMap;
use std::time::Duration;

/// The steps of a release, each as `PERCENT`, `PERCENT:DURATION` or `PERCENT:manual`, such as
/// `10,50:5m`. A step without a duration lasts `canary::DEFAULT_STEP_DURATION`. Default: `off`.
pub const CANARY_LABEL: &str = "peer.canary";
/// The steps of a blue-green release.
pub const BLUE_GREEN_STEPS: &str = "0:manual";

const MAX_STEPS: usize = 10;
const DEFAULT_STEP_DURATION: Duration = Duration::from_secs(60);
const MIN_STEP_DURATION: Duration = Duration::from_secs(1);
const MAX_STEP_DURATION: Duration = Duration::from_secs(7 * 24 * 3_600);
/// The largest latency ratio that is accepted. It is high enough to turn the comparison off.
const MAX_LATENCY_RATIO: f64 = 1_000.0;

/// How the updates of a service are released.
#[derive(Debug, Clone, PartialEq)]
pub struct CanaryPolicy {
    /// The steps, with strictly increasing percentages. There are 1 to 10.
    pub steps: Vec<CanaryStep>,
    /// The thresholds of the automatic analysis, or `None` if traffic never causes a rollback.
    pub analysis: Option<Thresholds>,
    /// A timed step does not end before the new revision has had this many requests and connections
    /// in that step. It does not apply to a step of 0 %.
    pub min_requests: u64,
}

/// One step of a canary release.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CanaryStep {
    /// The percentage of the traffic for the new revision, from 0 to 100.
    pub percent: u8,
    /// How long the step lasts, or `None` if it waits for an operator's promotion.
    pub duration: Option<Duration>,
}

/// How much worse than the stable revision a new revision may be.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Thresholds {
    /// The tolerated increase of the share of failed requests or connections, from 0 to 1.
    pub max_error_increase: f64,
    /// The tolerated ratio of the latencies. It is greater than 1.
    pub max_latency_ratio: f64,
}

impl Default for Thresholds {
    fn default() -> Self {
        Self {
            max_error_increase: 0.01,
            max_latency_ratio: 2.0,
        }
    }
}

/// Returns the policy of a spec, if it has one, and adds warnings about it. Fails if the labels are
/// invalid, or if the service cannot have a policy.
pub(super) fn parse_policy(
    spec: &ServiceSpec,
    warnings: &mut Vec<Warning>,
) -> Result<Option<CanaryPolicy>, SpecError> {
    let Some(policy) = CanaryPolicy::from_labels(&spec.labels)? else {
        return Ok(None);
    };

    if let Some(obstacle) = spec.obstacle_in_settings() {
        return Err(canary_refusal(obstacle));
    }

    let gets_traffic = policy.steps.iter().any(|step| step.percent > 0);
    let has_http_port = spec
        .ports
        .iter()
        .any(|port| is_analyzed_http_port(spec, port));
    let mut proxies = spec.routes.iter().filter_map(Route::proxy);
    let has_http_traffic = has_http_port || proxies.any(|proxy| !proxy.options.preview);
    if policy.analysis.is_some() && gets_traffic && !has_http_traffic {
        warnings.push(missing_http_port_warning(spec));
    }

    Ok(Some(policy))
}

/// Returns true if the analysis measures the errors and the latency of the requests on `port`.
fn is_analyzed_http_port(spec: &ServiceSpec, port: &PublishedPort) -> bool {
    // A *preview* port reaches only the new revision, so its traffic allows no comparison.
    let options = spec.port_options(port);

    port.mode == PublishMode::Ingress && options.is_http() && !options.preview
}

/// Returns the warning for a policy whose analysis has no HTTP port. It suggests a port to change.
fn missing_http_port_warning(spec: &ServiceSpec) -> Warning {
    let candidate = spec
        .ports
        .iter()
        .find(|port| port.protocol == Protocol::Tcp && !spec.port_options(port).preview);
    let advice = match candidate {
        Some(port) => format!(
            "add protocol=http to a published port, for example with the label \
             {}=protocol=http",
            PortOptions::label_key(port.published, port.target)
        ),
        None => "add a route, or publish a port with protocol=http".to_owned(),
    };

    let reason = format!(
        "the service has no HTTP port, so errors and latency are not analyzed: {advice}, \
         or set peer.canary.analysis=off"
    );
    Warning::for_field(
        WarningCode::General,
        &format!("Labels.{CANARY_LABEL}"),
        &reason,
    )
}

impl CanaryPolicy {
    /// Parses a service's labels. Returns `None` without [`CANARY_LABEL`], or if its value is
    /// `off`. Fails for an invalid or unknown `peer.canary` label.
    pub fn from_labels(labels: &BTreeMap<String, String>) -> Result<Option<Self>, SpecError> {
        let settings = CanarySettings::from_labels(labels)?;

        let Some(text) = labels.get(CANARY_LABEL).filter(|text| *text != "off") else {
            return Ok(None);
        };
        let steps =
            parse_canary_steps(text).map_err(|error| SpecError::in_label(CANARY_LABEL, error))?;

        Ok(Some(Self {
            steps,
            analysis: settings.is_analyzed.then_some(settings.thresholds),
            min_requests: settings.min_requests,
        }))
    }
}

/// The values of the labels that start with `peer.canary.`.
struct CanarySettings {
    /// False if `peer.canary.analysis` is `off`.
    is_analyzed: bool,
    thresholds: Thresholds,
    min_requests: u64,
}

impl CanarySettings {
    /// Parses a service's labels. A setting without a label has its default.
    fn from_labels(labels: &BTreeMap<String, String>) -> Result<Self, SpecError> {
        let mut settings = Self {
            is_analyzed: true,
            thresholds: Thresholds::default(),
            min_requests: 0,
        };

        for (key, value) in labels {
            let name = key
                .strip_prefix(CANARY_LABEL)
                .and_then(|rest| rest.strip_prefix('.'));
            if let Some(name) = name {
                settings.set(key, name, value)?;
            }
        }

        Ok(settings)
    }

    /// Applies the label `key`, whose last part is `name`.
    fn set(&mut self, key: &str, name: &str, value: &str) -> Result<(), SpecError> {
        let invalid = |expected: &str| {
            SpecError::in_label(key, format!("{}: expected {expected}", quoted(value)))
        };

        match name {
            // With `off`, traffic neither causes a rollback nor holds a step. Default: `on`.
            "analysis" => match value {
                "on" => self.is_analyzed = true,
                "off" => self.is_analyzed = false,
                _ => return Err(invalid("on or off")),
            },
            // The tolerated increase of the share of errors, in percentage points. Above 5, it also
            // raises the other thresholds. Default: `1%`.
            "max-error-increase" => match value.strip_suffix('%').map(str::parse::<f64>) {
                Some(Ok(percent @ 0.0..=100.0)) => {
                    self.thresholds.max_error_increase = percent / 100.0
                }
                _ => return Err(invalid("a percentage from 0% to 100%, such as 0.5%")),
            },
            // The tolerated ratio of the new revision's latency to the stable one's. Default: `2`.
            "max-latency-ratio" => match value.parse::<f64>() {
                Ok(ratio) if ratio > 1.0 && ratio <= MAX_LATENCY_RATIO => {
                    self.thresholds.max_latency_ratio = ratio
                }
                _ => return Err(invalid("a number above 1 and at most 1000, such as 1.5")),
            },
            // Holds a timed step above 0 % until the new revision has had this many requests or
            // connections in it. Default: `0`.
            "min-requests" => match value.parse() {
                Ok(count) => self.min_requests = count,
                Err(_) => return Err(invalid("a whole number, such as 200")),
            },
            _ => {
                let known = "analysis, max-error-increase, max-latency-ratio or min-requests";
                let reason = format!(
                    "unknown label {}: the settings of a canary are {known}",
                    quoted(key)
                );
                return Err(SpecError::in_label(key, reason));
            }
        }

        Ok(())
    }
}

#[cfg(test)]
mod tests;
