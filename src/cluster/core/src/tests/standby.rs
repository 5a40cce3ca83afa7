//! Tests of standby volumes. The tests play the agents, which copy the data and report on it.

use super::cluster::{SEC, id};
use super::conditions::{drain, texts};
use super::*;
use crate::features::view::{RequestedStorage, StandbyView};
use crate::state::io::{StandbyError, VolumeChange};
use peer_model::problem::{NodeProblem, Subject};
use peer_model::trust::Role::{self, Full, Worker};
use peer_model::volumes::standby::{
    CompleteStandby, CopyId, EpochOrigin, Replication, SnapshotReport, StandbyChange, StandbyFault,
    StandbyReport, StandbySupport,
};
use peer_model::volumes::{HoldPurpose, VolumeBinding};
use serde_json::json;

const VOLUME: &str = "data";
const PRIMARY_COPY: CopyId = CopyId(1);
const STANDBY_COPY: CopyId = CopyId(2);
/// The node of the volume. It is not the leader, which is node 0.
const PRIMARY: usize = 1;

/// Returns the spec of `db`, with this value of the label.
fn database(mode: Option<&str>) -> serde_json::Value {
    let mut spec = json!({
        "Name": "db",
        "TaskTemplate": { "ContainerSpec": {
            "Image": "postgres:18",
            "Mounts": [{ "Type": "volume", "Source": VOLUME, "Target": "/d" }],
        } },
    });
    if let Some(mode) = mode {
        spec["Labels"] = json!({ "peer.standby": mode });
    }
    spec
}

/// Returns the report of a standby whose snapshot has this age.
fn report(age: Option<Duration>) -> StandbyReport {
    StandbyReport {
        copy: STANDBY_COPY,
        source: PRIMARY_COPY,
        snapshot: age.map(|age| SnapshotReport {
            volumes: [VOLUME.to_owned()].into(),
            age,
        }),
        fault: None,
    }
}

/// A cluster with engines, whose nodes have btrfs.
struct Scenario {
    cluster: Cluster,
    engines: Engines,
    /// The report that each node repeats every second.
    reports: BTreeMap<usize, StandbyReport>,
}

impl Scenario {
    fn new(roles: &[Role]) -> Self {
        let mut cluster = Cluster::new(roles);
        for node in 0..roles.len() {
            cluster.handle(node, Event::StandbySupport(StandbySupport::Available));
        }

        let mut scenario = Self {
            engines: Engines::new(&cluster),
            cluster,
            reports: BTreeMap::new(),
        };
        scenario.run(1);
        scenario
    }

    /// Creates three nodes, and the service with its volume on [`PRIMARY`].
    fn with_service(mode: Option<&str>) -> Self {
        let mut scenario = Self::new(&[Full; 3]);
        scenario.bind();
        scenario.create(&database(mode)).unwrap();
        scenario.run(3);
        scenario
    }

    /// Like [`Self::with_service`], after the conversion. Also returns the standby's node.
    fn converted(mode: &str) -> (Self, usize) {
        let mut scenario = Self::with_service(Some(mode));
        let enable = StandbyChange::Enable(PRIMARY_COPY);
        scenario.change(PRIMARY, enable).unwrap();
        scenario.run(3);

        let standby = scenario.replication().standby.unwrap();
        let standby = (0..3).find(|node| id(*node) == standby).unwrap();
        (scenario, standby)
    }

    /// Like [`Self::converted`], with a standby that reports a lag of one second.
    fn protected(mode: &str) -> (Self, usize) {
        let (mut scenario, standby) = Self::converted(mode);
        scenario.reports.insert(standby, report(Some(SEC)));
        scenario.run(1);
        (scenario, standby)
    }

    fn run(&mut self, secs: u32) {
        for _ in 0..secs {
            for (node, report) in &self.reports {
                let event = Event::Standbys(vec![report.clone()]);
                self.cluster.handle(*node, event);
            }
            self.engines.run(&mut self.cluster, SEC);
        }
    }

    fn remove_btrfs(&mut self, node: usize) {
        let support = StandbySupport::Unavailable("it lacks btrfs-progs".to_owned());
        self.cluster.handle(node, Event::StandbySupport(support));
        self.run(1);
    }

    fn bind(&mut self) {
        let request = Request::UpdateVolumes {
            volumes: vec![(VOLUME.to_owned(), None)],
            change: VolumeChange::Bind(id(PRIMARY)),
        };
        self.cluster.request(0, request).unwrap();
    }

    fn create(&mut self, spec: &serde_json::Value) -> Reply {
        let request = Request::CreateService {
            spec_json: spec.to_string(),
            auth: None,
            existing_volumes: Vec::new(),
        };
        self.cluster.request(0, request)
    }

    fn update(&mut self, spec: &serde_json::Value) -> Reply {
        let request = Request::UpdateService {
            id: ServiceId::from_name(self.cluster.cores[0].cluster.id, "db"),
            version: None,
            spec_json: spec.to_string(),
            auth: None,
        };
        self.cluster.request(0, request)
    }

    fn version(&self) -> peer_model::record::Hlc {
        let key = Key::Volume(VOLUME.to_owned());
        self.cluster.store(0).index(&key).unwrap()
    }

    fn change(&mut self, through: usize, change: StandbyChange) -> Reply {
        let volumes = vec![(VOLUME.to_owned(), self.version())];
        let request = Request::UpdateStandby { volumes, change };
        self.cluster.request(through, request)
    }

    fn change_binding(&mut self, through: usize, change: VolumeChange) -> Reply {
        let volumes = vec![(VOLUME.to_owned(), Some(self.version()))];
        let request = Request::UpdateVolumes { volumes, change };
        self.cluster.request(through, request)
    }

    fn fail_conversion(&mut self) {
        let kind = ConditionKind::StandbyConversionFailed;
        let problem = NodeProblem::error(kind.clone(), "no space", "free some");
        let problems = vec![problem.about(Subject::volume(VOLUME))];
        self.cluster
            .handle(PRIMARY, Event::Problems { kind, problems });
    }

    fn binding(&self) -> &VolumeBinding {
        self.cluster.store(0).volume(VOLUME).unwrap()
    }

    fn replication(&self) -> Replication {
        self.binding().replication.unwrap()
    }

    fn view(&self) -> StandbyView {
        let mut volumes = self.cluster.cores[0].query().volumes();
        volumes.pop().unwrap().standby.unwrap()
    }

    /// Returns the tasks whose status is `running`.
    fn running_tasks(&self) -> Vec<TaskId> {
        let store = self.cluster.store(0);
        let running = store.tasks().filter(|task| {
            let status = store.status_of(task);
            status.is_some_and(|status| status.phase == TaskPhase::Running)
        });
        running.map(|task| task.id).collect()
    }

    fn text(&self, kind: ConditionKind) -> String {
        texts(&self.cluster.cores[0], kind).concat()
    }

    #[track_caller]
    fn assert_reports(&self, kind: ConditionKind, expected: &str) {
        let all = self.cluster.cores[0].query().conditions();
        assert!(self.text(kind).contains(expected), "{all:#?}");
    }
}

#[track_caller]
fn assert_refused(reply: Reply, expected: &str) {
    let error = reply.unwrap_err().to_string();
    assert!(error.contains(expected), "{error}");
}

#[test]
fn label_is_refused_without_second_suitable_node() {
    let spec = database(Some("manual"));
    assert_refused(Scenario::new(&[Full]).create(&spec), "peer node add");

    let mut with_worker = Scenario::new(&[Full, Worker]);
    assert_refused(with_worker.create(&spec), "peer node promote");

    let mut scenario = Scenario::new(&[Full, Full]);
    scenario.remove_btrfs(1);
    assert_refused(scenario.create(&spec), "it lacks btrfs-progs");
}

#[test]
fn label_is_refused_if_node_of_data_lacks_btrfs() {
    let mut scenario = Scenario::with_service(None);
    scenario.remove_btrfs(PRIMARY);

    let reply = scenario.update(&database(Some("manual")));
    assert_refused(reply, "the data is on node1");
}

#[test]
fn label_is_refused_if_constraint_pins_service() {
    let mut spec = database(Some("manual"));
    spec["TaskTemplate"]["Placement"] = json!({ "Constraints": ["node.hostname==node0"] });

    let reply = Scenario::new(&[Full, Full]).create(&spec);
    assert_refused(reply, "the constraints of service db exclude it");
}

#[test]
fn two_nodes_accept_manual_but_not_auto() {
    let mut scenario = Scenario::new(&[Full, Full]);

    assert_refused(scenario.create(&database(Some("auto"))), "3 full nodes");
    scenario.create(&database(Some("manual"))).unwrap();
}

#[test]
fn unchanged_label_blocks_no_update_after_nodes_lose_btrfs() {
    let (mut scenario, _) = Scenario::converted("manual");
    scenario.remove_btrfs(0);
    scenario.remove_btrfs(2);

    let mut spec = database(Some("manual"));
    spec["TaskTemplate"]["ContainerSpec"]["Image"] = json!("postgres:19");
    scenario.update(&spec).unwrap();
}

#[test]
fn first_task_waits_for_conversion() {
    let mut scenario = Scenario::with_service(Some("manual"));
    assert_eq!(scenario.running_tasks(), []);

    let enable = StandbyChange::Enable(PRIMARY_COPY);
    scenario.change(PRIMARY, enable).unwrap();
    scenario.run(3);
    assert_eq!(scenario.running_tasks().len(), 1);
}

#[test]
fn old_task_keeps_running_when_first_copy_fails() {
    let mut scenario = Scenario::with_service(None);
    let old = scenario.running_tasks();
    assert_eq!(old.len(), 1);

    scenario.update(&database(Some("manual"))).unwrap();
    scenario.run(20);
    assert_eq!(scenario.running_tasks(), old);

    scenario.fail_conversion();
    scenario.run(10);
    assert_eq!(scenario.running_tasks(), old);
    scenario.assert_reports(ConditionKind::RolloutPaused, "no space");
}

#[test]
fn new_task_serves_old_data_when_last_copy_fails() {
    let mut scenario = Scenario::with_service(None);
    scenario.update(&database(Some("manual"))).unwrap();

    let hold = VolumeChange::Hold(HoldPurpose::Convert);
    scenario.change_binding(PRIMARY, hold).unwrap();
    scenario.run(5);
    assert_eq!(scenario.running_tasks(), []);

    scenario.fail_conversion();
    scenario
        .change_binding(PRIMARY, VolumeChange::Resume)
        .unwrap();
    scenario.run(5);
    assert_eq!(scenario.running_tasks().len(), 1);
    assert_eq!(scenario.binding().replication, None);

    // The update must not count as a success.
    scenario.run(10);
    let service = ServiceId::from_name(scenario.cluster.cores[0].cluster.id, "db");
    let verdict = &scenario.cluster.store(0).progress(service).unwrap().rollout;
    assert!(format!("{verdict:?}").contains("no space"), "{verdict:?}");
}

#[test]
fn conversion_is_not_due_before_hook_has_passed() {
    let mut scenario = Scenario::with_service(None);
    let mut spec = database(Some("manual"));
    spec["Labels"]["peer.pre-start"] = json!("migrate");
    scenario.update(&spec).unwrap();
    scenario.run(1);

    let work = scenario.cluster.cores[PRIMARY].query().standby_work();
    assert_eq!(work[VOLUME].storage, RequestedStorage::Unchanged);
}

#[test]
fn machine_shutdown_waits_until_standby_has_last_writes() {
    for (lag, is_given_up) in [(SEC, false), (600 * SEC, true)] {
        let (mut scenario, standby) = Scenario::converted("manual");
        scenario.reports.insert(standby, report(Some(lag)));
        scenario.run(1);

        scenario.cluster.handle(PRIMARY, Event::MachineShutdown);
        scenario.run(30);

        let mut warnings = scenario.cluster.warnings.iter();
        let has_warned = warnings.any(|warning| warning.contains("lacks the last writes"));
        assert_eq!(has_warned, is_given_up, "{lag:?}");
    }
}

#[test]
fn node_with_copy_is_not_demoted() {
    let (mut scenario, standby) = Scenario::protected("manual");

    for node in [PRIMARY, standby] {
        let reply = scenario.cluster.set_role(0, node, Worker);
        assert_refused(reply, "needs a full node");
    }
}

#[test]
fn conversion_is_accepted_only_from_node_of_volume_and_ends_its_hold() {
    let mut scenario = Scenario::with_service(Some("manual"));
    let hold = VolumeChange::Hold(HoldPurpose::Convert);
    scenario.change_binding(PRIMARY, hold).unwrap();

    let enable = StandbyChange::Enable(PRIMARY_COPY);
    let reply = scenario.change(2, enable.clone());
    assert_eq!(reply, Err(RequestError::OutOfSequence));

    scenario.change(PRIMARY, enable).unwrap();
    assert_eq!(scenario.binding().hold, None);
    assert_eq!(scenario.replication().epoch, 1);
}

#[test]
fn handover_needs_hold_and_standby_of_current_primary() {
    let (mut scenario, standby) = Scenario::protected("manual");
    let hand_over = |source| StandbyChange::HandOver {
        node: id(standby),
        standbys: vec![CompleteStandby {
            copy: STANDBY_COPY,
            source,
        }],
    };
    let reply = scenario.change(0, hand_over(PRIMARY_COPY));
    assert_eq!(reply, Err(RequestError::OutOfSequence));

    let hold = VolumeChange::Hold(HoldPurpose::Move);
    scenario.change_binding(0, hold).unwrap();
    let reply = scenario.change(0, hand_over(CopyId(9)));
    assert_eq!(reply, Err(RequestError::OutOfSequence));

    scenario.change(0, hand_over(PRIMARY_COPY)).unwrap();
    let replication = scenario.replication();
    assert_eq!(scenario.binding().node, id(standby));
    assert_eq!((replication.primary, replication.epoch), (STANDBY_COPY, 2));
    assert!(replication.contains_writes_of(PRIMARY_COPY));
}

#[test]
fn forced_failover_needs_lost_primary_and_complete_snapshot() {
    let (mut scenario, standby) = Scenario::converted("manual");
    scenario.reports.insert(standby, report(None));
    let fail_over = StandbyChange::FailOver(id(standby));

    let error = scenario.change(0, fail_over.clone()).unwrap_err();
    assert!(matches!(
        error,
        RequestError::Standby(StandbyError::PrimaryIsUp { .. })
    ));

    scenario.cluster.stopped.insert(PRIMARY);
    scenario.run(10);
    let error = scenario.change(0, fail_over.clone()).unwrap_err();
    assert!(matches!(
        error,
        RequestError::Standby(StandbyError::NoCopy { .. })
    ));

    scenario.reports.insert(standby, report(Some(600 * SEC)));
    scenario.run(1);
    scenario.change(0, fail_over).unwrap();
    scenario.run(3);
    assert_eq!(scenario.engines.nodes[standby].running_count(), 1);
    scenario.assert_reports(ConditionKind::StandbyPromoted, "only on node1");
}

#[test]
fn lost_manual_primary_waits_and_conditions_name_failover() {
    let (mut scenario, _) = Scenario::protected("manual");
    scenario.cluster.stopped.insert(PRIMARY);
    scenario.run(40);

    assert_eq!(scenario.binding().node, id(PRIMARY));
    for kind in [ConditionKind::NodeDown, ConditionKind::VolumeUnavailable] {
        scenario.assert_reports(kind, "`peer volume failover --force data`");
    }
}

#[test]
fn lost_auto_primary_is_replaced_after_its_permit_and_within_20_s() {
    let (mut scenario, standby) = Scenario::protected("auto");
    scenario.cluster.stopped.insert(PRIMARY);

    scenario.run(13);
    assert_eq!(scenario.binding().node, id(PRIMARY));

    scenario.run(6);
    let origin = scenario.replication().origin;
    assert!(matches!(origin, EpochOrigin::Failover { from, .. } if from == id(PRIMARY)));
    assert_eq!(scenario.engines.nodes[standby].running_count(), 1);
}

#[test]
fn auto_primary_that_is_lost_during_hold_is_replaced() {
    let (mut scenario, standby) = Scenario::protected("auto");
    let hold = VolumeChange::Hold(HoldPurpose::Export);
    scenario.change_binding(PRIMARY, hold).unwrap();
    scenario.run(5);

    scenario.cluster.stopped.insert(PRIMARY);
    scenario.run(25);
    assert_eq!(scenario.engines.nodes[standby].running_count(), 1);
}

#[test]
fn lag_counts_from_loss_of_primary_that_never_requested_permit() {
    let (mut scenario, standby) = Scenario::protected("manual");
    scenario.run(60);
    scenario.reports.insert(standby, report(Some(70 * SEC)));

    // The task without permits has written until now.
    let hold = VolumeChange::Hold(HoldPurpose::Export);
    scenario.change_binding(PRIMARY, hold).unwrap();
    scenario.run(3);
    scenario.cluster.stopped.insert(PRIMARY);
    scenario.update(&database(Some("auto"))).unwrap();

    scenario.run(25);
    assert_eq!(scenario.binding().node, id(PRIMARY));
}

#[test]
fn lagging_standby_is_reported_and_not_promoted() {
    let (mut scenario, standby) = Scenario::protected("auto");
    assert_eq!(scenario.text(ConditionKind::StandbyBehind), "");

    scenario.reports.insert(standby, report(Some(90 * SEC)));
    scenario.run(1);
    scenario.assert_reports(ConditionKind::StandbyBehind, "behind");

    scenario.cluster.stopped.insert(PRIMARY);
    scenario.run(30);
    assert_eq!(scenario.binding().node, id(PRIMARY));
    scenario.assert_reports(ConditionKind::NodeDown, "peer volume failover");
}

#[test]
fn standby_that_its_node_no_longer_reports_is_not_promoted() {
    let (mut scenario, standby) = Scenario::protected("auto");

    // The node has deleted the copy, and the empty report was lost.
    scenario.reports.clear();
    scenario.cluster.stopped.insert(PRIMARY);
    scenario.run(30);

    assert_eq!(scenario.binding().node, id(PRIMARY));
    assert_eq!(scenario.view().usable, []);
    let reply = scenario.change(0, StandbyChange::FailOver(id(standby)));
    assert_refused(reply, "no complete copy");
}

#[test]
fn drained_standby_is_replaced_and_full_one_is_reported() {
    let (mut scenario, first) = Scenario::protected("manual");
    scenario.cluster.request(0, drain(first)).unwrap();
    scenario.run(3);
    let second = 2 - first;
    assert_eq!(scenario.replication().standby, Some(id(second)));
    scenario.assert_reports(ConditionKind::StandbyMissing, "first copy");

    // No other node is left, so the full one stays.
    let full = StandbyReport {
        fault: Some(StandbyFault::Full),
        ..report(None)
    };
    scenario.reports.insert(second, full);
    scenario.run(3);
    assert_eq!(scenario.replication().standby, Some(id(second)));
    scenario.assert_reports(ConditionKind::StandbyFull, "no space");
}
