//! Metrics of scheduled jobs. A series is absent while the job's history has no run for it.

use super::scrape::{Labels, Scrape, labels};
use peer_core::view::RunSummary;
use peer_model::time::WallTime;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use std::sync::atomic::AtomicU64;

/// Adds the last and the next run of each scheduled job.
pub fn scheduled(scrape: &mut Scrape, summaries: &[RunSummary]) {
    scrape.gauges(
        "job_last_success_timestamp_seconds",
        "When a scheduled job's last successful run ended, by `service`. Absent if no run in its \
         history has succeeded",
        summaries
            .iter()
            .filter_map(|job| timestamp(job, job.last_success)),
    );
    scrape.gauges(
        "job_next_run_timestamp_seconds",
        "When a scheduled job is due next, by `service`. Absent while it is suspended",
        summaries.iter().filter_map(|job| timestamp(job, job.next)),
    );

    let mut states = Vec::new();
    let durations = Family::<Labels, Gauge<f64, AtomicU64>>::default();
    for job in summaries {
        let Some(run) = &job.last_attempt else {
            continue;
        };

        let name = job.name.as_str();
        let state = run.state();
        states.push((labels(&[("service", name), ("state", state.as_str())]), 1));

        if let Some(started) = run.started
            && let Some(result) = &run.result
        {
            let seconds = result.finished.since(started).as_secs_f64();
            let series = labels(&[("service", name)]);
            durations.get_or_create(&series).set(seconds);
        }
    }

    scrape.gauges(
        "job_last_run_info",
        "Always 1; the `state` of a scheduled job's last finished run, by `service`. Cancelled, \
         skipped and missed runs do not count",
        states,
    );
    scrape.add(
        "job_last_run_duration_seconds",
        "How long a scheduled job's last finished run took, by `service`. Absent if it never \
         started",
        durations,
    );
}

/// Returns the job's series for a time, in seconds since 1970.
fn timestamp(job: &RunSummary, time: Option<WallTime>) -> Option<(Labels, u64)> {
    let WallTime(millis) = time?;
    Some((labels(&[("service", job.name.as_str())]), millis / 1_000))
}
