//! This node's disk pressure record. A node under disk pressure has little free space on its
//! engine's file system. It keeps its tasks, but gets no new ones.
//!
//! The record is written only when the pressure starts or ends, or when its threshold changes, and
//! not for every measurement.

use crate::state::cluster::ClusterState;
use crate::state::outbox::Outbox;
use peer_model::nodes::disk::DiskSpace;
use peer_model::record::{Key, Term, Value};
use peer_model::time::Now;

/// Derives this node's disk pressure from the driver's measurements.
#[derive(Default)]
pub struct DiskMonitor {
    /// True after the first measurement. Until then, the record from the previous run of the agent
    /// stays in effect.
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
        let pressure = pressure_after(old, space);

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

    /// Writes or deletes the record if it differs.
    pub fn write(&self, cluster: &mut ClusterState, now: Now) {
        if !self.has_measured {
            return;
        }

        let key = Key::DiskPressure(cluster.me());
        let value = self.pressure.map(Value::DiskPressure);
        let is_current = cluster.store.get(&key) == value.as_ref();
        if !is_current {
            cluster.store.write(vec![(key, value)], Term::ZERO, now);
        }
    }
}

/// Returns the value of the record after `measurement`, given the `old` value.
fn pressure_after(old: Option<DiskSpace>, measurement: Option<DiskSpace>) -> Option<DiskSpace> {
    let new = measurement?;
    let was_under_pressure = old.is_some();
    if !new.is_under_pressure(was_under_pressure) {
        return None;
    }

    // Keeping the old value avoids a write. A resized file system has another threshold, though.
    match old {
        Some(old) if old.required_bytes() == new.required_bytes() => Some(old),
        _ => Some(new),
    }
}
