//! This node's disk pressure record. It is written only when the pressure starts and ends.

use crate::cluster::ClusterState;
use crate::outbox::Outbox;
use peer_model::disk::DiskSpace;
use peer_model::record::{Key, Term, Value};
use peer_model::time::Now;

/// Derives this node's disk pressure from the driver's measurements.
#[derive(Default)]
pub struct DiskMonitor {
    /// Until the first measurement, the record of the previous generation stays in effect.
    has_measured: bool,
    /// The latest measurement, if it succeeded.
    latest: Option<DiskSpace>,
    /// The measurement with which the current pressure started.
    pressure: Option<DiskSpace>,
}

impl DiskMonitor {
    /// Returns the latest measurement, if it succeeded.
    pub fn latest(&self) -> Option<DiskSpace> {
        self.latest
    }

    /// Processes a measurement, and logs the start and the end of the pressure.
    pub fn record(
        &mut self,
        space: Option<DiskSpace>,
        cluster: &mut ClusterState,
        outbox: &mut Outbox,
        now: Now,
    ) {
        let old = if self.has_measured {
            self.pressure
        } else {
            cluster.disk_pressure(cluster.me())
        };
        let short = space.filter(|space| space.is_under_pressure(old.is_some()));
        // A resized file system has another threshold.
        let pressure = short.map(|new| {
            old.filter(|old| old.required_bytes() == new.required_bytes())
                .unwrap_or(new)
        });
        match (old, pressure) {
            (None, Some(space)) => {
                outbox.warn(format!("this node is {}", space.describe_pressure()))
            }
            (Some(_), None) => outbox.warn("this node no longer reports a shortage of disk space"),
            _ => {}
        }
        *self = Self {
            has_measured: true,
            latest: space,
            pressure,
        };
        self.write(cluster, now);
    }

    /// Writes or deletes the record if it differs, and if all nodes accept that write.
    pub fn write(&self, cluster: &mut ClusterState, now: Now) {
        let (key, value) = (
            Key::DiskPressure(cluster.me()),
            self.pressure.map(Value::DiskPressure),
        );
        if self.has_measured
            && cluster.store.get(&key) != value.as_ref()
            && cluster.can_report_disk_pressure(cluster.me())
        {
            cluster.store.write(vec![(key, value)], Term::ZERO, now);
        }
    }
}
