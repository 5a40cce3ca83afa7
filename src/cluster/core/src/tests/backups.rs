//! Tests of the leader's decisions about backups. The tests play the agents that run restic.

use super::cluster::{Cluster, SEC, id};
use super::conditions::texts;
use super::*;
use crate::features::backup_policies::Snapshots;
use crate::features::backups::planner;
use crate::state::io::VolumeChange;
use peer_api_types::ConditionKind;
use peer_model::backups::{
    Job, Operation, OperationOutcome, RepositoryAccess, RepositoryRequest, Stored, Target,
};
use peer_model::services::rollout::RolloutState;
use peer_model::spec::Consistency;
use peer_model::trust::Role::{self, Full, Worker};
use serde_json::json;

const MINUTE: Duration = Duration::from_secs(60);
const DAY: Duration = Duration::from_secs(24 * 60 * 60);
const PASSWORD: &str = "hunter2";

/// Returns the spec of a service without replicas that uses the volume `data`.
fn database(schedule: &str) -> serde_json::Value {
    json!({
        "Name": "db",
        "Labels": {"peer.backup.repo": "offsite", "peer.backup.schedule": schedule},
        "Mode": {"Replicated": {"Replicas": 0}},
        "TaskTemplate": {"ContainerSpec": {
            "Image": "postgres",
            "Mounts": [{"Type": "volume", "Source": "data", "Target": "/d"}],
        }},
    })
}

fn add_repository(name: &str) -> Request {
    let access = RepositoryAccess {
        url: "s3:host/bucket".to_owned(),
        password: PASSWORD.to_owned(),
        env: BTreeMap::new(),
    };
    let request = RepositoryRequest::Add {
        name: name.to_owned(),
        access,
        replace: false,
    };
    request.into()
}

impl Cluster {
    fn update_database(&mut self, spec: &serde_json::Value) -> Result<(), RequestError> {
        let update = Request::UpdateService {
            id: ServiceId::from_name(self.cores[0].cluster.id, "db"),
            version: None,
            spec_json: spec.to_string(),
            auth: None,
        };
        self.submit(update).map(drop)
    }

    /// Starts a cluster whose last node has the volume `data`, with this backup schedule.
    fn with_backups(roles: &[Role], schedule: &str) -> Self {
        let mut cluster = Self::new(roles);
        let spec = database(schedule);

        for request in [
            add_repository("offsite"),
            RepositoryRequest::ScheduleCluster {
                repository: "offsite".to_owned(),
                policy: None,
            }
            .into(),
            Request::UpdateVolumes {
                volumes: vec![("data".to_owned(), None)],
                change: VolumeChange::Bind(id(roles.len() - 1)),
            },
            Request::CreateService {
                spec_json: spec.to_string(),
                auth: None,
                existing_volumes: Vec::new(),
            },
        ] {
            cluster.submit(request).unwrap();
        }
        cluster.run(2 * SEC);
        cluster
    }

    fn operation_on(&self, i: usize) -> Option<Operation> {
        let assigned = self.cores[i].query().assigned_operations().pop()?;
        Some(assigned.operation)
    }

    #[track_caller]
    fn finish_operation(&mut self, i: usize, error: Option<&str>) {
        let id = self.operation_on(i).expect("no operation runs").id;
        let outcome = OperationOutcome {
            error: error.map(str::to_owned),
            snapshots: vec![Stored {
                id: "4f1c".to_owned(),
                bytes: 1,
            }],
            ..OperationOutcome::default()
        };
        self.submit(RepositoryRequest::Finish { id, outcome }.into())
            .unwrap();
    }

    fn overdue(&self, i: usize) -> Vec<String> {
        texts(&self.cores[i], ConditionKind::BackupOverdue)
    }
}

#[test]
fn worker_gets_neither_backup_nor_credentials() {
    let mut cluster = Cluster::with_backups(&[Full, Worker], "* * * * * *");
    cluster.run_until(|cluster| cluster.operation_on(0).is_some());

    assert_eq!(cluster.operation_on(1), None);
    assert!(cluster.cores[1].query().open_repository("offsite").is_err());
    assert!(!cluster.disk_contains(0, PASSWORD) && !cluster.disk_contains(1, PASSWORD));
}

#[test]
fn backup_outlives_leader_but_not_its_own_agent() {
    let mut cluster = Cluster::with_backups(&[Full, Full, Full], "* * * * * *");
    cluster.run_until(|cluster| cluster.operation_on(2).is_some());
    let first = cluster.operation_on(2);

    cluster.isolate(&[0]);
    cluster.run_until(|cluster| cluster.leader().is_some_and(|leader| leader != 0));
    cluster.run(3 * SEC);
    assert_eq!(cluster.operation_on(2), first);
    assert_eq!(cluster.operation_on(1), None);

    cluster.cut.clear();
    cluster.stopped.insert(2);
    cluster.run_until(|cluster| !cluster.overdue(1).is_empty());
    assert!(cluster.overdue(1)[0].contains("interrupted"));
}

#[test]
fn failed_backup_is_retried_three_times_and_stays_overdue_until_success() {
    let mut cluster = Cluster::with_backups(&[Full], "0 12 * * *");
    cluster.skip(DAY);

    for wait in [MINUTE, 6 * MINUTE, 31 * MINUTE, 60 * MINUTE] {
        cluster.finish_operation(0, Some("no route to host"));
        assert_eq!(cluster.operation_on(0), None);
        cluster.skip(wait);
        assert!(cluster.overdue(0)[0].contains("no route to host"));
    }
    assert_eq!(cluster.operation_on(0), None);

    cluster.skip(DAY);
    cluster.finish_operation(0, None);
    assert_eq!(cluster.overdue(0), [""; 0]);
}

#[test]
fn long_outage_for_failed_backup_is_not_repeated() {
    let mut cluster = Cluster::with_backups(&[Full], "0 12 * * *");
    cluster.skip(DAY);
    cluster.skip(60 * MINUTE);

    cluster.finish_operation(0, Some("timeout"));
    cluster.skip(60 * MINUTE);

    assert_eq!(cluster.operation_on(0), None);
}

#[test]
fn missed_week_gives_one_backup_and_one_check() {
    let mut cluster = Cluster::with_backups(&[Full], "0 12 * * *");
    cluster.skip(8 * DAY);

    assert!(matches!(
        cluster.operation_on(0).unwrap().job,
        Job::Backup(_)
    ));
    cluster.finish_operation(0, None);
    assert!(matches!(
        cluster.operation_on(0).unwrap().job,
        Job::Check { prune: true, .. }
    ));
    cluster.finish_operation(0, Some("pack is damaged"));

    assert_eq!(cluster.operation_on(0), None);
    assert_eq!(
        texts(&cluster.cores[0], ConditionKind::RepositoryFailed).len(),
        1
    );
}

#[test]
fn schedule_follows_clock_that_was_corrected() {
    let mut cluster = Cluster::with_backups(&[Full], "0 12 * * *");
    let corrected = cluster.now().wall;
    cluster.skip(5 * DAY);

    let changes = planner::plan(&cluster.cores[0].cluster, corrected);

    let [(_, Some(Value::BackupStatus(status)))] = &changes[..] else {
        panic!("{changes:?}");
    };
    assert_eq!(status.schedule.as_ref().unwrap().attempted_until, corrected);
}

#[test]
fn dump_of_service_without_replicas_is_not_scheduled() {
    let mut cluster = Cluster::with_backups(&[Full], "0 12 * * *");
    let mut spec = database("* * * * * *");
    spec["Labels"]["peer.backup.dump-command"] = json!("pg_dumpall");
    spec["Labels"]["peer.backup.dump-volume"] = json!("/d");

    cluster.update_database(&spec).unwrap();
    cluster.run(5 * SEC);

    assert_eq!(cluster.operation_on(0), None);
}

#[test]
fn first_repository_backs_up_cluster_and_stays_until_another_does() {
    let mut cluster = Cluster::new(&[Full]);
    for name in ["offsite", "second"] {
        cluster.submit(add_repository(name)).unwrap();
    }
    cluster.run(2 * SEC);
    cluster.skip(61 * MINUTE);

    let job = cluster.operation_on(0).unwrap().job;
    assert_eq!(job.targets(), [Target::Cluster("offsite".to_owned())]);
    cluster.finish_operation(0, None);
    assert_eq!(cluster.operation_on(0), None);

    let removal = cluster.submit(RepositoryRequest::Remove("offsite".to_owned()).into());
    let error = removal.unwrap_err().to_string();
    assert!(error.contains("--repo second --schedule"), "{error}");
}

#[test]
fn label_with_unknown_repository_is_refused() {
    let mut cluster = Cluster::with_backups(&[Full], "@daily");
    let mut spec = database("@daily");
    spec["Labels"]["peer.backup.repo"] = json!("typo");

    let error = cluster.update_database(&spec).unwrap_err().to_string();

    assert!(error.contains("typo does not exist"), "{error}");
}

#[test]
fn sealed_scripts_are_opened_for_their_work_and_stored_nowhere() {
    let mut cluster = Cluster::with_backups(&[Full], "@daily");
    let mut spec = database("@daily");
    let keys = ["peer.backup.dump-command", "peer.backup.restore-command"];
    spec["Labels"][keys[0]] = json!("dump -phunter2");
    spec["Labels"][keys[1]] = json!("load -phunter2");
    spec["Labels"]["peer.backup.dump-volume"] = json!("/d");
    let sealed = json!(keys.map(|key| json!({"Label": key})));
    spec["Labels"][peer_model::spec::SEALED_LABEL] = json!(sealed.to_string());
    cluster.update_database(&spec).unwrap();

    let backup = RepositoryRequest::BackUpVolume {
        repository: "offsite".to_owned(),
        volume: "data".to_owned(),
        consistency: None,
    };
    cluster.submit(backup.into()).unwrap();
    cluster.run_until(|cluster| cluster.operation_on(0).is_some());

    let query = cluster.cores[0].query();
    let Job::Backup(job) = &query.assigned_operations()[0].operation.job else {
        panic!("the operation is no backup");
    };
    assert_eq!(job.method.dump_command.as_deref(), Some("dump -phunter2"));
    let restore = query.dump_scope("data").unwrap().policy.restore_command;
    assert_eq!(restore.as_deref(), Some("load -phunter2"));
    assert!(!cluster.disk_contains(0, "hunter2"));
}

#[test]
fn volume_that_is_not_in_dump_is_copied() {
    let mut cluster = Cluster::with_backups(&[Full], "@daily");
    let binding = Request::UpdateVolumes {
        volumes: vec![("media".to_owned(), None)],
        change: VolumeChange::Bind(id(0)),
    };
    cluster.submit(binding).unwrap();

    let mut spec = database("@daily");
    spec["Labels"]["peer.backup.dump-command"] = json!("pg_dump");
    spec["TaskTemplate"]["ContainerSpec"]["Mounts"] = json!([
        {"Type": "volume", "Source": "data", "Target": "/d"},
        {"Type": "volume", "Source": "media", "Target": "/m"},
    ]);

    let dump = Snapshots::One(Consistency::Dump);
    let copy = Snapshots::One(Consistency::Live);
    for (path, expected, warnings) in [
        ("/d", [dump, copy], 0),
        ("none", [Snapshots::DumpAndCopy; 2], 0),
        ("/typo", [Snapshots::DumpAndCopy; 2], 1),
    ] {
        spec["Labels"]["peer.backup.dump-volume"] = json!(path);
        cluster.update_database(&spec).unwrap();
        let backup = RepositoryRequest::BackUpVolume {
            repository: "offsite".to_owned(),
            volume: "data".to_owned(),
            consistency: None,
        };
        cluster.submit(backup.into()).unwrap();
        cluster.run_until(|cluster| cluster.operation_on(0).is_some());

        let core = &cluster.cores[0];
        assert_eq!(core.query().assigned_operations()[0].snapshots, expected);
        let conditions = texts(core, ConditionKind::BackupMisconfigured);
        assert_eq!(conditions.len(), warnings, "{conditions:?}");
        cluster.finish_operation(0, None);
    }
}

#[test]
fn alert_for_lost_dump_names_missing_label_first() {
    let mut cluster = Cluster::with_backups(&[Full, Full, Full], "@daily");
    let mut spec = database("@daily");
    spec["Mode"]["Replicated"]["Replicas"] = json!(1);
    spec["Labels"]["peer.backup.dump-command"] = json!("pg_dump");
    spec["Labels"]["peer.backup.dump-volume"] = json!("/d");
    cluster.update_database(&spec).unwrap();
    cluster.run(2 * SEC);

    cluster.stopped.insert(2);
    let alerts = |cluster: &Cluster| texts(&cluster.cores[0], ConditionKind::VolumeUnavailable);
    cluster.run_until(|cluster| !alerts(cluster).is_empty());
    let alert = alerts(&cluster).remove(0);
    assert!(alert.contains("restore-command=COMMAND db`"), "{alert}");

    spec["Labels"]["peer.backup.restore-command"] = json!("psql");
    cluster.update_database(&spec).unwrap();
    let alert = alerts(&cluster).remove(0);
    assert!(!alert.contains("restore-command"), "{alert}");
    assert!(alert.contains("`peer volume restore data`"), "{alert}");
}

#[test]
fn revision_with_restore_label_needs_second_protocol_version() {
    let mut cluster = Cluster::with_backups(&[Full], "@daily");
    let mut spec = database("@daily");
    spec["Labels"]["peer.backup.restore-command"] = json!("psql");
    cluster.update_database(&spec).unwrap();

    let store = &cluster.cores[0].cluster.store;
    let id = ServiceId::from_name(cluster.cores[0].cluster.id, "db");
    let versions = store
        .revisions(id)
        .map(|revision| Value::Revision(revision.clone()).feature().since);

    assert_eq!(Vec::from_iter(versions), [1, 2]);
}

#[test]
fn revision_that_older_agents_cannot_parse_needs_latest_protocol_version() {
    for (key, value) in [
        ("exclude", "/cache"),
        ("schedule", "off"),
        ("dump-volume", "none"),
    ] {
        let mut cluster = Cluster::with_backups(&[Full], "@daily");
        let mut spec = database("@daily");
        spec["Labels"][format!("peer.backup.{key}")] = json!(value);
        cluster.update_database(&spec).unwrap();

        assert_eq!(cluster.cores[0].cluster.store.min_protocol(), 7, "{key}");
    }
}

#[test]
fn bound_volume_is_reported_until_label_schedules_or_declines_its_backup() {
    let mut cluster = Cluster::with_backups(&[Full], "@daily");
    let missing = |cluster: &Cluster| texts(&cluster.cores[0], ConditionKind::BackupMissing);

    // The service that only reads the volume needs no label.
    let mut reader = database("@daily");
    reader["Name"] = json!("reader");
    reader["Labels"] = json!({});
    reader["TaskTemplate"]["ContainerSpec"]["Mounts"][0]["ReadOnly"] = json!(true);
    let creation = Request::CreateService {
        spec_json: reader.to_string(),
        auth: None,
        existing_volumes: Vec::new(),
    };
    cluster.submit(creation).unwrap();
    assert_eq!(missing(&cluster), [""; 0]);

    let mut spec = database("@daily");
    for (labels, expected) in [
        (json!({"peer.backup.repo": "offsite"}), 1),
        (json!({"peer.backup.exclude": "/other"}), 1),
        (json!({"peer.backup.exclude": "/d"}), 0),
        (json!({"peer.backup.schedule": "off"}), 0),
        (json!({}), 1),
    ] {
        spec["Labels"] = labels;
        cluster.update_database(&spec).unwrap();
        assert_eq!(missing(&cluster).len(), expected, "{}", spec["Labels"]);
    }
    assert!(missing(&cluster)[0].contains("its data in data"));

    let removal = RepositoryRequest::Remove("offsite".to_owned());
    cluster.submit(removal.into()).unwrap();
    assert_eq!(missing(&cluster), [""; 0]);
}

#[test]
fn dump_has_no_loader_while_update_of_image_is_paused() {
    let mut node = SingleNode::new_leader();
    let mut spec = database("@daily");
    spec["Labels"] = json!({"peer.backup.restore-command": "psql"});
    let creation = Request::CreateService {
        spec_json: spec.to_string(),
        auth: None,
        existing_volumes: Vec::new(),
    };
    let id: ServiceId = node.request(creation).unwrap().id.parse().unwrap();
    let current = |node: &SingleNode| node.core.cluster.store.service(id).unwrap().current;
    let loader = |node: &SingleNode| node.core.query().dump_scope("data").unwrap().loader;
    let old = current(&node);

    spec["TaskTemplate"]["ContainerSpec"]["Image"] = json!("postgres:17");
    let update = Request::UpdateService {
        id,
        version: None,
        spec_json: spec.to_string(),
        auth: None,
    };
    node.request(update).unwrap();
    assert_eq!(loader(&node).unwrap().image, "postgres:17");

    let new = current(&node);
    node.write_rollout(id, old, new, RolloutState::Paused);
    assert_eq!(loader(&node), None);
}
