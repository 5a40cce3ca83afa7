//! Samples of the records of repositories, backups and alerts.

use super::{NODE, id, wall};
use peer_api_types::{ReceiverType, Subject};
use peer_model::alerts::{Alert, AlertKey, Incident, Receiver, ReceiverSettings};
use peer_model::backups::{
    Assignment, BackupFailure, BackupJob, BackupStatus, BackupSuccess, ClusterPolicy, Job,
    Operation, OperationOutcome, Repository, RepositoryWork, ScheduleState, Stored, Target,
};
use peer_model::ids::ServiceId;
use peer_model::record::{Key, Value};
use peer_model::spec::{BackupMethod, Consistency};
use peer_model::trust::sealed::Sealed;
use std::time::Duration;

fn target() -> Target {
    Target::Volume("data".into())
}

fn snapshot() -> Stored {
    Stored {
        id: "4f1c".into(),
        bytes: 2_048,
    }
}

fn work() -> RepositoryWork {
    let job = BackupJob {
        targets: vec![target()],
        service: Some(ServiceId::from_u128(id(0xc1))),
        method: BackupMethod {
            consistency: Consistency::Live,
            dump_command: Some("dump".into()),
            pre_command: Some("pre".into()),
            post_command: Some("post".into()),
            timeout: Duration::from_secs(90),
        },
        keep: "last=1,hourly=2,daily=3,weekly=4,monthly=5,yearly=6"
            .parse()
            .unwrap(),
    };
    let operation = Operation {
        id: 41,
        job: Job::Backup(Box::new(job)),
        is_scheduled: true,
        is_cancelled: false,
        assignment: Some(Assignment {
            node: NODE,
            boot_id: 42,
            started: wall(1),
        }),
        outcome: Some(OperationOutcome {
            error: Some("error".into()),
            snapshots: vec![snapshot()],
            cleanup_error: Some("cleanup".into()),
            needs_post_command: true,
        }),
    };

    RepositoryWork {
        name: "offsite".into(),
        operations: vec![operation],
        next_check: wall(2),
        check_error: Some("check".into()),
        needs_data_check: true,
    }
}

fn status() -> BackupStatus {
    BackupStatus {
        target: target(),
        series: wall(1),
        schedule: Some(ScheduleState {
            expression: "@daily".into(),
            repository: "offsite".into(),
            attempted_until: wall(2),
            failed_instant: Some(wall(3)),
            retries: 2,
            retry_at: Some(wall(4)),
        }),
        success: Some(BackupSuccess {
            time: wall(5),
            repository: "other".into(),
            snapshot: snapshot(),
            consistency: Consistency::Dump,
        }),
        failure: Some(BackupFailure {
            time: wall(6),
            reason: "error".into(),
        }),
        cleanup_error: Some("cleanup".into()),
    }
}

pub fn samples() -> Vec<(Key, Value)> {
    let repository = Repository {
        name: "offsite".into(),
        location: "s3:host/bucket".into(),
        access: Sealed(vec![1, 2]),
        cluster_policy: Some(ClusterPolicy {
            schedule: "@daily".into(),
            keep: "last=3".parse().unwrap(),
        }),
    };
    let receiver = Receiver {
        settings: ReceiverSettings {
            name: "ops".into(),
            format: ReceiverType::Slack,
            delay: Duration::from_secs(30),
            heartbeat: Some(Duration::from_secs(200)),
        },
        webhook: Sealed(vec![3, 4]),
    };
    let incident = Incident {
        id: "9a".into(),
        alert: Alert {
            key: AlertKey {
                name: "PeerNodeDown".into(),
                subject: Subject::node("node2"),
            },
            message: "down".into(),
        },
        since: wall(1),
        is_sent: true,
        is_resolved: false,
    };

    vec![
        (
            Key::Repository("offsite".into()),
            Value::Repository(Box::new(repository)),
        ),
        (
            Key::RepositoryWork("offsite".into()),
            Value::RepositoryWork(Box::new(work())),
        ),
        (
            Key::BackupStatus(target()),
            Value::BackupStatus(Box::new(status())),
        ),
        (
            Key::Receiver("ops".into()),
            Value::Receiver(Box::new(receiver)),
        ),
        (
            Key::Incidents("ops".into()),
            Value::Incidents(vec![incident]),
        ),
    ]
}
