//! The samples of a canary report, which the dashboard draws.
//!
//! A *sample* summarizes the traffic of both revisions in one interval.
//!
//! Invariant: a report has at most [`MAX_SAMPLES`] samples, in the order of their times.

use peer_model::canary::traffic::{SplitCounts, TrafficCounts};
use peer_model::canary::{MAX_SAMPLES, Sample, TrafficSummary};
use peer_model::time::{MonoTime, Now};
use std::time::Duration;

/// The bounds of the time between two samples. Every sample is a write that all nodes store.
const MIN_INTERVAL: Duration = Duration::from_secs(2);
const MAX_INTERVAL: Duration = Duration::from_secs(60);
/// Within its bounds, the interval is the age of the step divided by this number.
const AGE_PER_INTERVAL: u32 = 60;

/// Collects the traffic of the next sample.
pub struct Sampler {
    /// The start of the current interval.
    since: MonoTime,
    counts: SplitCounts,
}

impl Sampler {
    /// Starts the first interval.
    pub fn new(now: MonoTime) -> Self {
        Self {
            since: now,
            counts: SplitCounts::default(),
        }
    }

    /// Adds traffic to the current interval.
    pub fn record(&mut self, increment: &SplitCounts) {
        self.counts.add(increment);
    }

    /// Returns true if the interval has ended in a step of the given age.
    pub fn is_due(&self, step_age: Duration, now: MonoTime) -> bool {
        now.since(self.since) >= (step_age / AGE_PER_INTERVAL).clamp(MIN_INTERVAL, MAX_INTERVAL)
    }

    /// Ends the interval and appends its sample. A service without traffic gets only one empty
    /// sample, so that its report is not rewritten.
    pub fn finish(&mut self, percent: u8, samples: &mut Vec<Sample>, now: Now) {
        let Self { since, counts } = std::mem::replace(self, Self::new(now.mono));

        // The clock of the previous leader may have been ahead.
        let last = samples.last();
        let sample = Sample {
            at: last.map_or(now.wall, |last| now.wall.max(last.at)),
            interval_ms: u32::try_from(now.mono.since(since).as_millis()).unwrap_or(u32::MAX),
            percent,
            stable: summarize(&counts.stable),
            canary: summarize(&counts.canary),
        };
        if has_traffic(&sample) || last.is_some_and(has_traffic) {
            samples.push(sample);
        }

        while samples.len() > MAX_SAMPLES {
            merge_shortest_pair(samples);
        }
    }

    /// Ends the interval because its step has ended, unless it is too short to have received the
    /// counts of all nodes.
    pub fn finish_step(&mut self, percent: u8, samples: &mut Vec<Sample>, now: Now) {
        if now.mono.since(self.since) >= super::INTERVAL {
            self.finish(percent, samples, now);
        }
    }
}

fn has_traffic(sample: &Sample) -> bool {
    sample.stable.total > 0 || sample.canary.total > 0
}

fn summarize(counts: &TrafficCounts) -> TrafficSummary {
    let narrow = |count: u64| u32::try_from(count).unwrap_or(u32::MAX);
    let quantile_us = |quantile| {
        counts
            .latency
            .quantile_ms(quantile)
            .map(|ms| (ms * 1_000.0) as u32)
    };

    TrafficSummary {
        total: narrow(counts.total()),
        failed: narrow(counts.failed()),
        median_us: quantile_us(0.5),
        p95_us: quantile_us(0.95),
    }
}

/// Merges two neighbors in the older half, if possible of the same step.
fn merge_shortest_pair(samples: &mut Vec<Sample>) {
    let index = (0..samples.len() / 2)
        .min_by_key(|index| merge_cost(&samples[*index], &samples[index + 1]))
        .unwrap_or(0);

    let first = samples.remove(index);
    let second = &mut samples[index];
    second.interval_ms = second.interval_ms.saturating_add(first.interval_ms);
    second.stable = merge(first.stable, second.stable);
    second.canary = merge(first.canary, second.canary);
}

/// Ranks a pair of samples for merging: pairs of one step come first, and then shorter ones.
fn merge_cost(first: &Sample, second: &Sample) -> (bool, u32) {
    let crosses_steps = first.percent != second.percent;
    let merged_ms = first.interval_ms.saturating_add(second.interval_ms);
    (crosses_steps, merged_ms)
}

/// Merges two summaries. A quantile becomes the weighted mean of both, which is an approximation.
fn merge(first: TrafficSummary, second: TrafficSummary) -> TrafficSummary {
    let total = f64::from(first.total) + f64::from(second.total);
    let first_weight = f64::from(first.total) / total.max(1.0);

    TrafficSummary {
        total: first.total.saturating_add(second.total),
        failed: first.failed.saturating_add(second.failed),
        median_us: weighted_mean(first.median_us, second.median_us, first_weight),
        p95_us: weighted_mean(first.p95_us, second.p95_us, first_weight),
    }
}

/// Returns the weighted mean of two values, or the one that exists.
fn weighted_mean(first: Option<u32>, second: Option<u32>, first_weight: f64) -> Option<u32> {
    let (Some(first), Some(second)) = (first, second) else {
        return first.or(second);
    };

    let mean = f64::from(first) * first_weight + f64::from(second) * (1.0 - first_weight);
    Some(mean.round() as u32)
}

#[cfg(test)]
mod tests {
    use super::*;
    use peer_model::time::WallTime;

    #[test]
    fn long_step_is_sampled_more_rarely_and_keeps_its_totals() {
        let mut sampler = Sampler::new(MonoTime(0));
        let mut samples = Vec::new();
        let mut times = Vec::new();
        let stable = TrafficCounts {
            requests: 9,
            errors: 1,
            ..TrafficCounts::default()
        };
        for second in 1..=7_200 {
            let now = Now {
                mono: MonoTime(second * 1_000_000),
                wall: WallTime(second * 1_000),
            };
            sampler.record(&SplitCounts {
                stable,
                ..SplitCounts::default()
            });
            if sampler.is_due(Duration::from_secs(second), now.mono) {
                sampler.finish(if second <= 60 { 10 } else { 50 }, &mut samples, now);
                times.push(second);
            }
        }
        let last = times[times.len() - 1];
        assert_eq!(
            (&times[..3], last - times[times.len() - 2]),
            (&[2, 4, 6][..], 60)
        );
        assert_eq!(samples.len(), MAX_SAMPLES);
        assert!(
            samples
                .iter()
                .all(|sample| sample.stable.total * 1_000 == 9 * sample.interval_ms)
        );
        assert_eq!(
            samples
                .iter()
                .map(|sample| u64::from(sample.stable.failed))
                .sum::<u64>(),
            last
        );
        assert_eq!(
            samples
                .iter()
                .filter(|s| s.percent == 10)
                .map(|s| s.interval_ms)
                .sum::<u32>(),
            60_000
        );
    }
}
