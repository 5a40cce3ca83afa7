//! The policy of canary releases, which service labels store.
//!
//! The policy is not part of the task template, so changing it replaces no task.
//!
//! A release has *steps*, each with a higher share of the traffic. The *analysis* compares the
//! errors and the latency of the two revisions. A *blue-green* release has one step without
//! traffic, which an operator ends.
//!
//! The [crate's documentation](crate#terms) defines *canary release*, *revision*, *stable*, *slot*
//! and *at-most-once*.

use super::json_cursor::quoted;
use super::{
    EndpointMode, Mode, PortOptions, Protocol, PublishMode, PublishedPort, Route, ServiceSpec,
    SpecError,
};
use crate::units::{Nanos, format_duration};
use peer_api_types::{Warning, WarningCode};
use std::collections::BTreeMap;
use std::fmt;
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

/// The reason why the steps of a canary release are invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CanaryStepsError {
    /// This step does not start with a whole number from 0 to 100.
    #[error(
        "{} is not a step: expected PERCENT, PERCENT:DURATION or PERCENT:manual with a percentage \
         from 0 to 100, such as 10,50:5m",
        quoted(.0)
    )]
    InvalidPercent(String),
    /// This duration is malformed or out of range.
    #[error(
        "{} is not the length of a step: expected manual, \
         or a duration from 1s to 168h such as 30s or 5m",
        quoted(.0)
    )]
    InvalidDuration(String),
    /// A step does not have a higher percentage than the step before it.
    #[error(
        "{next}% follows {previous}%: each step must have a higher percentage than the one before"
    )]
    NotIncreasing {
        /// The percentage of the earlier step.
        previous: u8,
        /// The percentage of the later step.
        next: u8,
    },
    /// There are too many steps.
    #[error("too many steps: expected at most {MAX_STEPS}")]
    TooManySteps,
}

/// Parses comma-separated steps, each of the form `PERCENT[:DURATION|:manual]`.
pub fn parse_canary_steps(text: &str) -> Result<Vec<CanaryStep>, CanaryStepsError> {
    let mut steps: Vec<CanaryStep> = Vec::new();

    for item in text.split(',') {
        let step = parse_step(item.trim())?;

        if let Some(previous) = steps.last()
            && previous.percent >= step.percent
        {
            return Err(CanaryStepsError::NotIncreasing {
                previous: previous.percent,
                next: step.percent,
            });
        }
        if steps.len() == MAX_STEPS {
            return Err(CanaryStepsError::TooManySteps);
        }

        steps.push(step);
    }

    Ok(steps)
}

fn parse_step(text: &str) -> Result<CanaryStep, CanaryStepsError> {
    let (percent, length) = match text.split_once(':') {
        Some((percent, length)) => (percent, Some(length)),
        None => (text, None),
    };

    let digits = percent.strip_suffix('%').unwrap_or(percent);
    let Ok(percent @ 0..=100) = digits.parse::<u8>() else {
        return Err(CanaryStepsError::InvalidPercent(text.to_owned()));
    };

    let duration = match length {
        None => Some(DEFAULT_STEP_DURATION),
        Some("manual") => None,
        Some(length) => Some(parse_step_duration(length)?),
    };

    Ok(CanaryStep { percent, duration })
}

/// Parses the length of a timed step, rounded down to whole milliseconds.
fn parse_step_duration(text: &str) -> Result<Duration, CanaryStepsError> {
    let invalid = || CanaryStepsError::InvalidDuration(text.to_owned());

    let Nanos(nanos) = text.parse().map_err(|_| invalid())?;
    let duration = Duration::from_millis(nanos / 1_000_000);
    if !(MIN_STEP_DURATION..=MAX_STEP_DURATION).contains(&duration) {
        return Err(invalid());
    }

    Ok(duration)
}

/// Formats the step in the form that [`parse_canary_steps`] reads.
impl fmt::Display for CanaryStep {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Some(duration) = self.duration else {
            return write!(f, "{}:manual", self.percent);
        };

        let nanos = u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX);
        write!(f, "{}:{}", self.percent, format_duration(nanos))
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

impl ServiceSpec {
    /// Returns why the tasks of this spec cannot run beside those of another revision and share the
    /// traffic with them, or `None` if they can.
    pub fn canary_obstacle(&self) -> Option<&'static str> {
        self.obstacle_in_settings()
            .or(self.canary_obstacle_in_data())
    }

    /// Returns the part of [`Self::canary_obstacle`] that is about the service's data. The leader
    /// refuses it in a change, but a stored spec can have it.
    pub fn canary_obstacle_in_data(&self) -> Option<&'static str> {
        // Scaling to zero makes every volume count as that of one task, but runs no task.
        if self.mode == Mode::Replicated(0) {
            return None;
        }

        let claims = self.sample_volume_claims();
        let is_sole_writer = claims.iter().any(|claim| claim.is_exclusive())
            || self.is_sole_writer_of_remote_volume();
        is_sole_writer.then_some("writes to a volume that only one task may use")
    }

    fn obstacle_in_settings(&self) -> Option<&'static str> {
        match self.mode {
            Mode::Replicated(_) => {}
            Mode::Global => return Some("is global, so it has no additional slots"),
            Mode::ReplicatedJob { .. } | Mode::GlobalJob => return Some("is a job"),
        }

        // A remote volume also makes a service at-most-once. `canary_obstacle_in_data` reports it.
        let is_at_most_once = self.task.container.stop_after_disconnect.is_some();
        if is_at_most_once && !self.is_sole_writer_of_remote_volume() {
            return Some("runs at most once (peer.stop-after-disconnect)");
        }

        if self.host_ports().next().is_some() {
            return Some("publishes a port with mode=host, whose traffic cannot be split");
        }
        if self.task.container.host_network {
            return Some("uses the host network, whose traffic cannot be split");
        }
        if self.endpoint_mode == EndpointMode::DnsRr {
            return Some("has the endpoint mode dnsrr, whose traffic cannot be split");
        }

        None
    }
}

/// Returns the error for a spec that has a canary policy and a [`ServiceSpec::canary_obstacle`].
pub fn canary_refusal(obstacle: &str) -> SpecError {
    let reason = format!(
        "a canary release runs two revisions side by side, but this service {obstacle}: \
         change that, or remove the label to use rolling updates"
    );
    SpecError::in_label(CANARY_LABEL, reason)
}

/// Returns the policy of a spec, and adds warnings about it. Fails if the labels are invalid, or if
/// the service cannot have a policy.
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

#[cfg(test)]
mod tests;
