//! The policy of canary releases, which service labels store.
//!
//! The policy is not part of the task template, so changing it replaces no task.
//!
//! Earlier releases stored these labels without checking them. A stored spec with an invalid policy
//! therefore still parses, and has no policy. Only a new spec is refused.

use super::json_cursor::quoted;
use super::{EndpointMode, Mode, Protocol, PublishMode, PublishedPort, ServiceSpec, SpecError};
use crate::ids::PublicId;
use crate::task::Slot;
use crate::units::{Nanos, format_duration};
use peer_api_types::{Warning, WarningCode};
use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

/// Service label with the steps of a canary release, such as `10,50:5m`.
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
    #[error("{} is not a step: expected PERCENT, PERCENT:DURATION or PERCENT:manual with a percentage from 0 to 100, such as 10,50:5m", quoted(.0))]
    InvalidPercent(String),
    /// This duration is malformed or out of range.
    #[error("{} is not the length of a step: expected manual, or a duration from 1s to 168h such as 30s or 5m", quoted(.0))]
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
        if let Some(previous) = steps
            .last()
            .filter(|previous| previous.percent >= step.percent)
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
    let (percent, length) = text
        .split_once(':')
        .map_or((text, None), |(percent, length)| (percent, Some(length)));
    let percent = percent
        .strip_suffix('%')
        .unwrap_or(percent)
        .parse()
        .ok()
        .filter(|percent| *percent <= 100);
    let percent = percent.ok_or_else(|| CanaryStepsError::InvalidPercent(text.to_owned()))?;
    let duration = match length {
        None => Some(DEFAULT_STEP_DURATION),
        Some("manual") => None,
        Some(length) => {
            let duration = length
                .parse()
                .ok()
                .map(|Nanos(nanos)| Duration::from_millis(nanos / 1_000_000));
            let duration = duration
                .filter(|duration| (MIN_STEP_DURATION..=MAX_STEP_DURATION).contains(duration));
            Some(duration.ok_or_else(|| CanaryStepsError::InvalidDuration(length.to_owned()))?)
        }
    };
    Ok(CanaryStep { percent, duration })
}

/// Formats the step in the form that [`parse_canary_steps`] reads.
impl fmt::Display for CanaryStep {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let nanos = self
            .duration
            .map(|duration| u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX));
        write!(
            f,
            "{}:{}",
            self.percent,
            nanos.map_or_else(|| "manual".to_owned(), format_duration)
        )
    }
}

/// Iterates over the labels that start with `peer.canary.`, as their key, setting and value.
fn settings(labels: &BTreeMap<String, String>) -> impl Iterator<Item = (&str, &str, &str)> {
    labels.iter().filter_map(|(key, value)| {
        Some((
            key.as_str(),
            key.strip_prefix(CANARY_LABEL)?.strip_prefix('.')?,
            value.as_str(),
        ))
    })
}

impl CanaryPolicy {
    /// Parses a service's labels. Returns `None` without [`CANARY_LABEL`], or if its value is `off`.
    /// Fails for an invalid or unknown `peer.canary` label.
    pub fn from_labels(labels: &BTreeMap<String, String>) -> Result<Option<Self>, SpecError> {
        let (mut thresholds, mut is_analyzed, mut min_requests) = (Thresholds::default(), true, 0);
        for (key, setting, value) in settings(labels) {
            let invalid = |expected: &str| {
                SpecError::in_label(key, format!("{}: expected {expected}", quoted(value)))
            };
            let number = |text: &str| text.parse::<f64>().ok();
            match setting {
                "analysis" if matches!(value, "on" | "off") => is_analyzed = value == "on",
                "analysis" => return Err(invalid("on or off")),
                "max-error-increase" => {
                    let percent = value
                        .strip_suffix('%')
                        .and_then(number)
                        .filter(|n| (0.0..=100.0).contains(n));
                    let percent = percent
                        .ok_or_else(|| invalid("a percentage from 0% to 100%, such as 0.5%"))?;
                    thresholds.max_error_increase = percent / 100.0;
                }
                "max-latency-ratio" => {
                    let ratio =
                        number(value).filter(|ratio| *ratio > 1.0 && *ratio <= MAX_LATENCY_RATIO);
                    thresholds.max_latency_ratio = ratio
                        .ok_or_else(|| invalid("a number above 1 and at most 1000, such as 1.5"))?;
                }
                "min-requests" => {
                    min_requests = value
                        .parse()
                        .map_err(|_| invalid("a whole number, such as 200"))?
                }
                _ => {
                    let known = "analysis, max-error-increase, max-latency-ratio or min-requests";
                    let reason = format!(
                        "unknown label {}: the settings of a canary are {known}",
                        quoted(key)
                    );
                    return Err(SpecError::in_label(key, reason));
                }
            }
        }
        let Some(text) = labels.get(CANARY_LABEL).filter(|text| *text != "off") else {
            return Ok(None);
        };
        let steps =
            parse_canary_steps(text).map_err(|error| SpecError::in_label(CANARY_LABEL, error))?;
        Ok(Some(Self {
            steps,
            analysis: is_analyzed.then_some(thresholds),
            min_requests,
        }))
    }
}

impl ServiceSpec {
    /// Returns why the tasks of this spec cannot run beside those of another revision and share the
    /// traffic with them, or `None` if they can.
    pub fn canary_obstacle(&self) -> Option<&'static str> {
        Some(match self.mode {
            Mode::Global => "is global, so it has no additional slots",
            Mode::ReplicatedJob { .. } | Mode::GlobalJob => "is a job",
            _ if self.task.container.stop_after_disconnect.is_some() => {
                "runs at most once (peer.stop-after-disconnect)"
            }
            // Scaling to zero makes every named volume count as bound, but runs no task.
            Mode::Replicated(1..) if self.binds_volumes() => {
                "writes to a volume that is bound to one task"
            }
            // A node starts no second user of such a volume, even if both only read it.
            Mode::Replicated(1..)
                if !self
                    .volume_claims(self, PublicId::from_u128(0), Slot::Replica(1))
                    .is_empty() =>
            {
                "reads a volume that belongs to one task"
            }
            _ if self.host_ports().next().is_some() => {
                "publishes a port with mode=host, whose traffic cannot be split"
            }
            _ if self.task.container.host_network => {
                "uses the host network, whose traffic cannot be split"
            }
            _ if self.endpoint_mode == EndpointMode::DnsRr => {
                "has the endpoint mode dnsrr, whose traffic cannot be split"
            }
            Mode::Replicated(_) => return None,
        })
    }

    /// Returns true if the spec needs [`crate::canary::FEATURE`].
    pub fn uses_canary_feature(&self) -> bool {
        let is_preview = |(key, value): (&String, &String)| {
            key.starts_with(super::port_options::LABEL_PREFIX) && value.contains("preview")
        };
        self.canary.is_some() || self.labels.iter().any(is_preview)
    }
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
    if let Some(obstacle) = spec.canary_obstacle() {
        let reason = format!(
            "a canary release runs two revisions side by side, but this service {obstacle}: change that, or remove the label to use rolling updates"
        );
        return Err(SpecError::in_label(CANARY_LABEL, reason));
    }
    let is_analyzed_http = |port: &PublishedPort| {
        let options = spec.port_options(port);
        port.mode == PublishMode::Ingress && options.is_http() && !options.preview
    };
    let gets_traffic = policy.steps.iter().any(|step| step.percent > 0);
    if policy.analysis.is_some() && gets_traffic && !spec.ports.iter().any(is_analyzed_http) {
        let port = spec
            .ports
            .iter()
            .find(|port| port.protocol == Protocol::Tcp && !spec.port_options(port).preview);
        let advice = port.map_or("publish a port with protocol=http".to_owned(), |port| {
            let name = if port.published == 0 { format!("target.{}", port.target) } else { port.published.to_string() };
            format!("add protocol=http to a published port, for example with the label peer.port.{name}=protocol=http")
        });
        let reason = format!(
            "the service has no HTTP port, so errors and latency are not analyzed: {advice}, or set peer.canary.analysis=off"
        );
        warnings.push(Warning::for_field(
            WarningCode::General,
            &format!("Labels.{CANARY_LABEL}"),
            &reason,
        ));
    }
    Ok(Some(policy))
}

#[cfg(test)]
mod tests;
