//! Metrics of backups and alerts. A volume has no series before its first successful backup.

use super::scrape::{Scrape, labels};
use peer_model::alerts::Alert;
use peer_model::time::WallTime;
use peer_operations::Snapshot;
use std::collections::BTreeMap;

/// Adds the latest backup of each volume, and the number of active alerts.
pub fn add(scrape: &mut Scrape, snapshot: &Snapshot) {
    let mut times = Vec::new();
    let mut sizes = Vec::new();
    for view in &snapshot.volumes {
        let Some(success) = view
            .backup
            .as_ref()
            .and_then(|status| status.success.as_ref())
        else {
            continue;
        };

        let series = labels(&[("volume", view.binding.name.as_str())]);
        times.push((series.clone(), success.time.0 / 1_000));
        sizes.push((series, success.snapshot.bytes));
    }

    scrape.gauges(
        "backup_last_success_timestamp_seconds",
        "When the last successful backup of each `volume` started",
        times,
    );
    scrape.gauges(
        "backup_last_size_bytes",
        "The size of the last successful backup of each `volume`, before compression",
        sizes,
    );
    scrape.gauge(
        "alerts_active",
        "Conditions that are alerts",
        Alert::among(&snapshot.conditions).len(),
    );
}

/// Adds the time of the cluster's latest backup in each repository.
pub fn add_cluster(scrape: &mut Scrape, times: &BTreeMap<String, WallTime>) {
    scrape.gauges(
        "cluster_backup_last_success_timestamp_seconds",
        "When the cluster's last successful backup into each `repo` started",
        times
            .iter()
            .map(|(name, time)| (labels(&[("repo", name.as_str())]), time.0 / 1_000)),
    );
}
