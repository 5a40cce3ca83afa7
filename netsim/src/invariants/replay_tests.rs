//! Tests of the trace checker. A hand-written faulty trace must violate each invariant, and its
//! correct variant must not.

use super::*;
use peer_model::command_log::LeaderTerm;
use peer_model::record::Hlc;
use peer_model::record::RevisionId;
use peer_model::services::rollout::{Rollout, RolloutState};
use peer_model::services::{Revision, Service};
use peer_model::tasks::{DesiredState, TaskPhase, TaskStatus};
use peer_model::time::WallTime;

const ALWAYS: Range<u64> = 0..u64::MAX;

fn node(n: usize) -> NodeId {
    NodeId::from_u128(100 + n as u128)
}

fn term(round: u64, n: usize) -> Term {
    Term {
        round,
        node: node(n),
    }
}

fn stamp(hlc: u64, n: usize) -> Stamp {
    Stamp {
        term: Term::ZERO,
        hlc: Hlc(hlc),
        author: node(n),
    }
}

fn service() -> ServiceId {
    ServiceId::from_u128(7)
}

fn id(n: u128) -> TaskId {
    TaskId::from_u128(n)
}

fn revision(hlc: u64) -> RevisionId {
    RevisionId {
        hlc: Hlc(hlc),
        author: node(0),
    }
}

/// Builds the traces of two nodes.
struct TraceBuilder {
    at: u64,
    traces: Vec<Vec<TraceEntry>>,
}

impl TraceBuilder {
    fn new() -> Self {
        let mut builder = Self {
            at: 1_000_000,
            traces: vec![Vec::new(), Vec::new()],
        };
        for n in 0..2 {
            builder.boot(n, Term::ZERO);
        }
        builder
    }

    fn push(&mut self, n: usize, events: Vec<TraceEvent>) -> &mut Self {
        self.at += 1_000;
        self.traces[n].push(TraceEntry {
            at: self.at,
            wall: WallTime(self.at / 1_000),
            events,
        });
        self
    }

    fn boot(&mut self, n: usize, promised: Term) -> &mut Self {
        self.push(
            n,
            vec![TraceEvent::Boot {
                node: node(n),
                hostname: format!("node{n}"),
                promised,
            }],
        )
    }

    fn acquire_lease(&mut self, n: usize, round: u64, for_us: u64) -> &mut Self {
        let until = self.at + 1_000 + for_us;
        self.push(
            n,
            vec![TraceEvent::LeaseHeld {
                term: term(round, n),
                until,
            }],
        )
    }

    /// Adds the record to the traces of both nodes.
    fn write_on_all_nodes(&mut self, key: Key, stamp: Stamp, value: Option<Value>) -> &mut Self {
        for n in 0..2 {
            self.push(n, vec![record(key.clone(), stamp, value.clone())]);
        }
        self
    }

    fn task(&mut self, task: &Task, hlc: u64) -> &mut Self {
        self.write_on_all_nodes(
            Key::Task(task.id),
            stamp(hlc, 0),
            Some(Value::Task(task.clone())),
        )
    }

    /// Adds a `running` status, written by the task's node.
    fn running(&mut self, task: &Task, hlc: u64) -> &mut Self {
        let status = TaskStatus {
            phase: TaskPhase::Running,
            ..TaskStatus::new(task.id, task.node.unwrap(), WallTime(0))
        };
        self.write_on_all_nodes(
            Key::TaskStatus(task.id),
            stamp(hlc, 1),
            Some(Value::TaskStatus(status)),
        )
    }

    /// Adds a service with two revisions. An empty `order` omits the update and rollback configs.
    fn service(&mut self, order: &str) -> &mut Self {
        let config = format!(r#"{{"Parallelism":1,"Order":"{order}"}}"#);
        let policy = match order {
            "" => String::new(),
            _ => format!(r#","UpdateConfig":{config},"RollbackConfig":{config}"#),
        };
        for hlc in [1, 2] {
            let spec_json = format!(
                r#"{{"Name":"web","TaskTemplate":{{"ContainerSpec":{{"Image":"web:{hlc}"}}}},"Mode":{{"Replicated":{{"Replicas":2}}}}{policy}}}"#
            );
            let value = Revision {
                service: service(),
                service_public_id: service().public(WallTime(0)),
                id: revision(hlc),
                spec_json,
                env: None,
                registry_auth: None,
                author: None,
                created: WallTime(0),
            };
            let key = Key::Revision(service(), revision(hlc));
            self.write_on_all_nodes(key, stamp(hlc, 0), Some(Value::Revision(value)));
        }
        let value = Service {
            id: service(),
            name: "web".to_owned(),
            created: WallTime(0),
            updated: WallTime(0),
            current: revision(2),
            previous: Some(revision(1)),
            before_last_write: Some(revision(1)),
            restored_run: None,
            owner: None,
            pre_start: None,
            restriction: None,
            blocked_revisions: Vec::new(),
            rejection: None,
            rolled_back: false,
            retired_ports: Vec::new(),
            ports: Vec::new(),
        };
        self.write_on_all_nodes(
            Key::Service(service()),
            stamp(3, 0),
            Some(Value::Service(value)),
        )
    }

    /// Returns the ids of the violated invariants.
    fn violations(&self) -> Vec<&'static str> {
        self.violations_during(vec![ALWAYS])
    }

    fn violations_during(&self, fault_free: Vec<Range<u64>>) -> Vec<&'static str> {
        let replay = Replay::run(&self.traces, fault_free);
        let mut ids: Vec<&'static str> =
            replay.violations.iter().map(|(_, v)| v.invariant).collect();
        ids.extend(replay.check_final_state().iter().map(|v| v.invariant));
        ids.dedup();
        ids
    }
}

fn record(key: Key, stamp: Stamp, value: Option<Value>) -> TraceEvent {
    TraceEvent::Record {
        key,
        stamp,
        tombstone: value.is_none(),
        value: value.map(Box::new),
        task_reason: None,
    }
}

/// Returns a task that is assigned to node 1.
fn task(number: u128, slot: u32) -> Task {
    Task {
        id: id(number),
        service: service(),
        slot: Slot::Replica(slot),
        node: Some(node(1)),
        revision: revision(1),
        desired: DesiredState::Running,
        created: WallTime(0),
        updated: WallTime(0),
        replaces: None,
        in_rollout: true,
        is_provisional: false,
        is_canary: false,
        is_evicted: false,
        run: None,
        message: String::new(),
        addresses: Default::default(),
        reason: Default::default(),
    }
}

fn stopped(task: &Task) -> Task {
    stopped_for("update", task)
}

fn stopped_for(reason: &str, task: &Task) -> Task {
    Task {
        desired: DesiredState::Shutdown,
        reason: peer_model::wire::old_texts::task_reason(reason),
        message: reason.to_owned(),
        ..task.clone()
    }
}

#[test]
fn overlapping_leases_violate_l1() {
    let mut builder = TraceBuilder::new();
    builder
        .acquire_lease(0, 1, 500_000)
        .push(0, vec![TraceEvent::LeaseLost { term: term(1, 0) }])
        .acquire_lease(1, 2, 500_000);
    assert_eq!(builder.violations(), [""; 0]);
    builder.at += 600_000;
    // The lease expired without a trace event, as happens on a paused node.
    assert_eq!(builder.acquire_lease(0, 3, 500_000).violations(), [""; 0]);
    assert_eq!(builder.acquire_lease(1, 4, 500_000).violations(), ["L1"]);
}

#[test]
fn decreasing_term_violates_l2() {
    let mut builder = TraceBuilder::new();
    builder.acquire_lease(0, 5, 1_000);
    builder.at += 10_000;
    assert_eq!(builder.acquire_lease(1, 4, 1_000).violations(), ["L2"]);
}

#[test]
fn promise_missing_after_restart_violates_l4() {
    let promised = TraceEvent::Promised { ballot: term(9, 1) };
    let check = |on_disk: u64| {
        let mut builder = TraceBuilder::new();
        builder
            .push(1, vec![promised.clone()])
            .boot(1, term(on_disk, 1))
            .violations()
    };
    assert_eq!(check(9), [""; 0]);
    assert_eq!(check(8), ["L4"]);
    let mut builder = TraceBuilder::new();
    builder.push(1, vec![promised.clone()]).boot(1, term(8, 1));
    let restored = Replay::run_with_restored_disks(&builder.traces, Vec::new(), [1].into());
    assert_eq!(
        restored.violations,
        [],
        "a restored disk may lack the promise"
    );
    // The machine left the cluster and joined again with a new node id.
    let mut builder = TraceBuilder::new();
    let boot = TraceEvent::Boot {
        node: node(7),
        hostname: "node1".to_owned(),
        promised: Term::ZERO,
    };
    assert_eq!(
        builder
            .push(1, vec![promised])
            .push(1, vec![boot])
            .violations(),
        [""; 0]
    );
}

fn merged_key() -> Key {
    Key::TaskStatus(id(1))
}

fn merged_value() -> Option<Value> {
    Some(Value::TaskStatus(TaskStatus::new(
        id(1),
        node(0),
        WallTime(0),
    )))
}

/// Returns the event for the entry `index` that the leader of `round` has appended.
fn applied(round: u64, index: u64) -> TraceEvent {
    let term = LeaderTerm {
        epoch: Epoch::FIRST,
        ballot: term(round, 0),
    };
    TraceEvent::Applied {
        position: LogPosition { term, index },
    }
}

#[test]
fn older_or_deleted_version_reappearing_is_a_violation() {
    let key = merged_key();
    let mut builder = TraceBuilder::new();
    builder.write_on_all_nodes(key.clone(), stamp(5, 0), merged_value());
    assert_eq!(builder.violations(), [""; 0]);
    builder.write_on_all_nodes(key.clone(), stamp(4, 0), merged_value());
    assert_eq!(builder.violations(), ["S2"]);

    let mut builder = TraceBuilder::new();
    builder.write_on_all_nodes(key.clone(), stamp(5, 0), None);
    builder.write_on_all_nodes(key.clone(), stamp(6, 0), merged_value());
    assert_eq!(builder.violations(), [""; 0], "created again");
    builder.write_on_all_nodes(key.clone(), stamp(7, 0), None);
    builder.write_on_all_nodes(key.clone(), stamp(6, 0), merged_value());
    assert_eq!(builder.violations(), ["S4"]);

    let mut builder = TraceBuilder::new();
    builder.write_on_all_nodes(key.clone(), stamp(5, 0), None);
    for n in 0..2 {
        builder.push(n, vec![TraceEvent::RecordPurged { key: key.clone() }]);
    }
    assert_eq!(builder.violations(), ["S2"]);
}

#[test]
fn unacknowledged_write_may_be_lost_in_crash() {
    let key = merged_key();
    let mut builder = TraceBuilder::new();
    builder.push(0, vec![record(key.clone(), stamp(5, 0), merged_value())]);
    builder
        .boot(0, Term::ZERO)
        .write_on_all_nodes(key, stamp(4, 0), merged_value());
    assert_eq!(builder.violations(), [""; 0]);
}

#[test]
fn lost_acknowledged_write_violates_s3() {
    let mut builder = TraceBuilder::new();
    builder.push(
        0,
        vec![applied(1, 5), TraceEvent::WriteAccepted { index: Hlc(5) }],
    );
    builder.boot(0, Term::ZERO);
    for n in 0..2 {
        builder.push(n, vec![applied(1, 4)]);
    }
    assert_eq!(builder.violations(), ["S3"]);

    for n in 0..2 {
        builder.push(n, vec![applied(2, 6)]);
    }
    assert_eq!(builder.violations(), [""; 0]);
}

#[test]
fn different_entries_at_one_index_violate_s7() {
    let mut builder = TraceBuilder::new();
    builder
        .push(0, vec![applied(1, 5)])
        .push(1, vec![applied(1, 5)]);
    assert_eq!(builder.violations(), [""; 0]);

    builder
        .push(0, vec![applied(1, 6)])
        .push(1, vec![applied(2, 6)]);
    assert_eq!(builder.violations(), ["S7"]);
}

#[test]
fn service_without_its_revision_violates_s8() {
    let mut builder = TraceBuilder::new();
    builder.service("").push(0, vec![applied(1, 1)]);
    assert_eq!(builder.violations(), [""; 0]);

    for n in 0..2 {
        let key = Key::Revision(service(), revision(2));
        builder.push(n, vec![TraceEvent::RecordPurged { key }, applied(1, 2)]);
    }
    assert_eq!(builder.violations(), ["S8"]);
}

#[test]
fn diverged_replicas_violate_s1() {
    let mut builder = TraceBuilder::new();
    builder.push(0, vec![record(merged_key(), stamp(5, 0), merged_value())]);
    assert_eq!(builder.violations(), ["S1"]);
}

#[test]
fn task_changing_node_violates_p2() {
    let mut builder = TraceBuilder::new();
    let task = task(1, 1);
    builder.task(&task, 10).task(&stopped(&task), 11);
    assert_eq!(builder.violations(), [""; 0]);
    assert_eq!(
        builder
            .task(
                &Task {
                    node: Some(node(0)),
                    ..stopped(&task)
                },
                12
            )
            .violations(),
        ["P2"]
    );
}

/// Builds a trace with two served slots. Each task in `old_tasks` is stopped before its replacement
/// runs.
fn replacement_trace(order: &str, old_tasks: &[Task]) -> TraceBuilder {
    replacement_trace_with_reason("update", order, old_tasks)
}

fn replacement_trace_with_reason(reason: &str, order: &str, old_tasks: &[Task]) -> TraceBuilder {
    let mut builder = TraceBuilder::new();
    builder.service(order);
    let a = task(1, 1);
    let b = task(2, 2);
    builder
        .task(&a, 10)
        .task(&b, 10)
        .running(&a, 10)
        .running(&b, 10);
    for (n, old) in old_tasks.iter().enumerate() {
        let next = Task {
            desired: DesiredState::Ready,
            replaces: Some(old.id),
            ..task(11 + n as u128, n as u32 + 1)
        };
        builder
            .task(&next, 20)
            .task(&stopped_for(reason, old), 21)
            .push(1, vec![TraceEvent::StopRequested { task: old.id }]);
    }
    builder
}

#[test]
fn update_exceeding_budget_violates_u1() {
    assert_eq!(
        replacement_trace("stop-first", &[task(1, 1)]).violations(),
        [""; 0]
    );
    assert_eq!(
        replacement_trace("stop-first", &[task(1, 1), task(2, 2)]).violations(),
        ["U1"]
    );
    // The budget is not checked outside fault-free periods.
    assert_eq!(
        replacement_trace("stop-first", &[task(1, 1), task(2, 2)]).violations_during(Vec::new()),
        [""; 0]
    );
    // The first slot serves again before the second stops.
    let mut builder = replacement_trace("stop-first", &[task(1, 1)]);
    let next = Task {
        replaces: Some(id(1)),
        ..task(11, 1)
    };
    builder.task(&next, 30).running(&next, 30);
    let b = stopped(&task(2, 2));
    let successor = Task {
        desired: DesiredState::Ready,
        ..task(12, 2)
    };
    builder
        .task(&successor, 31)
        .task(&b, 31)
        .push(1, vec![TraceEvent::StopRequested { task: b.id }]);
    assert_eq!(builder.violations(), [""; 0]);
}

#[test]
fn start_first_stopping_last_serving_task_violates_u2() {
    assert_eq!(
        replacement_trace("start-first", &[task(1, 1)]).violations(),
        ["U2"]
    );
    // Without an update config, a drain also starts first if the service has several replicas.
    assert_eq!(
        replacement_trace_with_reason("node is drained", "", &[task(1, 1)]).violations(),
        ["U2"]
    );
    assert_eq!(
        replacement_trace_with_reason("node is drained", "stop-first", &[task(1, 1)]).violations(),
        [""; 0]
    );
    assert_eq!(replacement_trace("", &[task(1, 1)]).violations(), [""; 0]);
    let mut builder = TraceBuilder::new();
    builder.service("start-first");
    let old = task(1, 1);
    let new = Task {
        replaces: Some(id(1)),
        ..task(11, 1)
    };
    builder
        .task(&old, 10)
        .running(&old, 10)
        .task(&new, 11)
        .running(&new, 12);
    builder
        .task(&stopped(&old), 13)
        .push(1, vec![TraceEvent::StopRequested { task: old.id }]);
    assert_eq!(builder.violations(), [""; 0]);
}

/// The slot is scaled away while the old task is still draining connections, so its replacement is
/// stopped first.
#[test]
fn scaled_down_slot_may_stop_all_its_tasks() {
    let stop_replacement_first = |message: &str| {
        let mut builder = TraceBuilder::new();
        builder.service("start-first");
        let old = task(1, 1);
        let new = Task {
            replaces: Some(id(1)),
            ..task(11, 1)
        };
        builder
            .task(&old, 10)
            .running(&old, 10)
            .task(&new, 11)
            .running(&new, 12)
            .task(&stopped(&old), 13);
        let new = Task {
            reason: peer_model::wire::old_texts::task_reason(message),
            message: message.to_owned(),
            desired: DesiredState::Remove,
            ..new
        };
        builder
            .task(&new, 14)
            .push(1, vec![TraceEvent::StopRequested { task: new.id }])
            .push(1, vec![TraceEvent::StopRequested { task: old.id }]);
        builder.violations()
    };
    assert_eq!(stop_replacement_first("scaled down"), [""; 0]);
    assert_eq!(stop_replacement_first("another task has its slot"), ["U2"]);
}

#[test]
fn new_task_of_paused_revision_violates_u3() {
    let check = |state| {
        let mut builder = TraceBuilder::new();
        builder.service("stop-first");
        let rollout = Rollout {
            service: service(),
            from: Some(revision(1)),
            to: revision(2),
            state,
            started: WallTime(0),
            completed: None,
            message: String::new(),
            total: 2,
            failed: BTreeSet::new(),
            canary: None,
            reason: Default::default(),
        };
        builder.write_on_all_nodes(
            Key::Rollout(service()),
            stamp(9, 0),
            Some(Value::Rollout(rollout)),
        );
        builder
            .task(
                &Task {
                    revision: revision(2),
                    ..task(1, 1)
                },
                10,
            )
            .violations()
    };
    assert_eq!(check(RolloutState::Updating), [""; 0]);
    assert_eq!(check(RolloutState::Paused), ["U3"]);
}

#[test]
fn stopping_routed_task_violates_e1() {
    let check = |routed: &[u128]| {
        let mut builder = TraceBuilder::new();
        builder.service("stop-first");
        let old = task(1, 1);
        builder.task(&old, 10).running(&old, 10);
        builder.push(
            0,
            vec![TraceEvent::RoutesApplied {
                tasks: [id(1)].into(),
            }],
        );
        builder.task(&stopped(&old), 11);
        builder.push(
            0,
            vec![TraceEvent::RoutesApplied {
                tasks: routed.iter().map(|t| id(*t)).collect(),
            }],
        );
        builder.push(1, vec![TraceEvent::StopRequested { task: old.id }]);
        (builder.violations(), builder.violations_during(Vec::new()))
    };
    assert_eq!(check(&[]), (vec![], vec![]));
    assert_eq!(check(&[1]), (vec!["E1"], vec![]));
}

#[test]
fn truncated_trace_is_reported() {
    assert_eq!(
        TraceBuilder::new()
            .push(0, vec![TraceEvent::SizeLimitReached])
            .violations(),
        ["trace"]
    );
}
