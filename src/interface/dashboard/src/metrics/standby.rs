//! Metrics of standby volumes. A volume without a standby has no series.

use super::scrape::{Labels, Scrape, labels};
use peer_operations::Snapshot;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use std::sync::atomic::AtomicU64;

/// Adds the state, the lag and the epoch of each standby.
pub fn add(scrape: &mut Scrape, snapshot: &Snapshot) {
    let mut states = Vec::new();
    let mut epochs = Vec::new();
    let lags = Family::<Labels, Gauge<f64, AtomicU64>>::default();

    for view in &snapshot.volumes {
        let (Some(standby), Some(replication)) = (&view.standby, view.binding.replication) else {
            continue;
        };

        let volume = ("volume", view.binding.name.as_str());
        let node = ("node", standby.hostname.as_str());
        let state = ("state", standby.state.as_str());

        states.push((labels(&[volume, node, state]), 1));
        epochs.push((labels(&[volume]), replication.epoch));
        if let Some(lag) = standby.lag {
            lags.get_or_create(&labels(&[volume]))
                .set(lag.as_secs_f64());
        }
    }

    scrape.gauges(
        "volume_standby_info",
        "1 for the `node` and the `state` of each `volume`'s standby: current, copying, behind, \
         full or missing",
        states,
    );
    scrape.add(
        "volume_standby_lag_seconds",
        "The age of the latest complete snapshot in each `volume`'s standby",
        lags,
    );
    scrape.gauges(
        "volume_standby_epoch",
        "1 after the conversion of a `volume`. Each failover and each move increases it",
        epochs,
    );
}
