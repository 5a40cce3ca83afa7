//! The samples of the comparison, and their tables.

use super::metrics::Metric;
use super::orchestrator::Orchestrator;
use super::topic::Topic;
use netsim_lab::bench::median;
use netsim_lab::bench::results::Table;

/// The samples of one metric, one per round. `None` is a timeout.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Samples {
    /// Samples of the engine-only baseline. Empty if the metric has no baseline.
    pub baseline: Vec<f64>,
    /// Samples of Docker Swarm.
    pub swarm: Vec<Option<f64>>,
    /// Samples of peer.
    pub peer: Vec<Option<f64>>,
}

/// The samples and failures of one benchmark run.
#[derive(Default)]
pub struct Report {
    samples: Vec<(Metric, Samples)>,
    /// One error message for each step that failed.
    pub failures: Vec<String>,
}

impl Report {
    /// Records a sample of the engine-only baseline.
    pub fn add_baseline(&mut self, metric: Metric, value: f64) {
        self.samples_mut(metric).baseline.push(value);
    }

    fn samples_mut(&mut self, metric: Metric) -> &mut Samples {
        let position = self.samples.iter().position(|(known, _)| *known == metric);
        let index = match position {
            Some(index) => index,
            None => {
                self.samples.push((metric, Samples::default()));
                self.samples.len() - 1
            }
        };

        let (_, samples) = &mut self.samples[index];
        samples
    }

    /// Records a sample of an orchestrator. `None` is a timeout.
    pub fn add(&mut self, orchestrator: Orchestrator, metric: Metric, value: Option<f64>) {
        let samples = self.samples_mut(metric);
        match orchestrator {
            Orchestrator::Swarm => samples.swarm.push(value),
            Orchestrator::Peer => samples.peer.push(value),
        }
    }

    /// Returns the table of a topic, or `None` if one of its metrics lacks a sample.
    pub fn table(&self, topic: Topic) -> Option<Table> {
        let has_baseline = matches!(topic, Topic::Services | Topic::Faults);
        let mut columns = vec!["", "Swarm", "peer", "peer / Swarm", "Runs"];
        if has_baseline {
            columns.push("Engines alone");
        }
        let mut table = Table::new(topic.title(), &columns);

        for metric in topic.metrics() {
            let (_, samples) = self.samples.iter().find(|(known, _)| known == metric)?;
            if samples.swarm.is_empty() || samples.peer.is_empty() {
                return None;
            }

            let mut row = vec![
                metric.name.to_owned(),
                result_cell(&samples.swarm, metric.unit),
                result_cell(&samples.peer, metric.unit),
                ratio_cell(samples),
                samples.swarm.len().min(samples.peer.len()).to_string(),
            ];
            if has_baseline {
                row.push(baseline_cell(&samples.baseline, metric.unit));
            }
            table.rows.push(row);
        }
        Some(table)
    }
}

/// Returns the median, counting a timeout as infinite. Returns `None` if the median is infinite or
/// there are no samples.
fn median_with_timeouts(values: &[Option<f64>]) -> Option<f64> {
    let median = median(values.iter().map(|value| value.unwrap_or(f64::INFINITY)));
    median.is_finite().then_some(median)
}

/// Formats the median, the range and the timeouts of one orchestrator.
fn result_cell(values: &[Option<f64>], unit: &str) -> String {
    let count = values.len();
    let finished: Vec<f64> = values.iter().flatten().copied().collect();
    let timeouts = format!("never in {} of {count}", count - finished.len());

    // There is no median if at least half of the runs timed out.
    let Some(median) = median_with_timeouts(values) else {
        return timeouts;
    };
    let median = format!("{} {unit}", format_number(median));
    if count == 1 {
        return median;
    }

    let min = format_number(finished.iter().copied().fold(f64::NAN, f64::min));
    let max = format_number(finished.iter().copied().fold(f64::NAN, f64::max));
    if finished.len() < count {
        format!("{median} ({min} to {max}, {timeouts})")
    } else {
        format!("{median} ({min} to {max})")
    }
}

fn ratio_cell(samples: &Samples) -> String {
    let swarm = median_with_timeouts(&samples.swarm);
    let peer = median_with_timeouts(&samples.peer);

    match swarm.zip(peer) {
        Some((swarm, peer)) if swarm > 0.0 => format!("{:.2}", peer / swarm),
        _ => String::new(),
    }
}

fn baseline_cell(values: &[f64], unit: &str) -> String {
    if values.is_empty() {
        return String::new();
    }

    format!("{} {unit}", format_number(median(values.iter().copied())))
}

/// Formats a value with about three significant digits.
fn format_number(value: f64) -> String {
    match value.abs() {
        // Whole numbers are usually counts.
        _ if value.fract() == 0.0 => format!("{value:.0}"),
        magnitude if magnitude < 0.005 => "<0.01".to_owned(),
        magnitude if magnitude < 10.0 => format!("{value:.2}"),
        magnitude if magnitude < 100.0 => format!("{value:.1}"),
        _ => format!("{value:.0}"),
    }
}
