//! Samples of the reports about standbys, and of the fields that version 4 appends to records.

use super::records::record;
use super::{NODE, OTHER_NODE};
use peer_model::record::{Key, Record, Value};
use peer_model::volumes::standby::{
    CopyId, EpochOrigin, Replication, SnapshotReport, StandbyFault, StandbyReport, StandbySupport,
};
use peer_model::volumes::{HoldPurpose, VolumeHold};
use std::time::Duration;

pub fn reports() -> Vec<StandbyReport> {
    let snapshot = SnapshotReport {
        volumes: ["data".into(), "wal".into()].into(),
        age: Duration::from_millis(5_001),
    };

    vec![StandbyReport {
        copy: CopyId(5_002),
        source: CopyId(5_003),
        snapshot: Some(snapshot),
        fault: Some(StandbyFault::Failed("timed out".into())),
    }]
}

/// Returns the binding and the node's description among `samples`, with their appended fields.
pub fn extended_records(samples: &[(Key, Value)]) -> Vec<(&'static str, Record)> {
    let replication = Replication {
        primary: CopyId(5_004),
        epoch: 5_005,
        origin: EpochOrigin::Failover {
            from: NODE,
            age: Duration::from_millis(5_006),
        },
        standby: Some(OTHER_NODE),
    };
    let hold = VolumeHold {
        node: NODE,
        boot_id: 5_007,
        purpose: HoldPurpose::Convert,
    };

    let mut records = Vec::new();
    for (key, mut value) in samples.iter().cloned() {
        let name = match &mut value {
            Value::Volume(binding) => {
                binding.hold = Some(hold);
                binding.replication = Some(replication);
                "Volume-with-replication"
            }
            Value::NodeDescription(node) => {
                node.standby_support = StandbySupport::Unavailable("no btrfs".into());
                "NodeDescription-with-standby-support"
            }
            _ => continue,
        };
        records.push((name, record(key, Some(value))));
    }
    records
}
