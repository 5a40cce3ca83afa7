//! Written scenarios of standby volumes. The invariants V5 to V11 check their data.

use crate::planned_op;
use netsim::sim::generate::{Profile, RunSize, generate_plan};
use netsim::sim::plan::{
    Change, CopyFault, Fault, Op, Plan, PlannedFault, ServiceParams, StandbyConditions,
};
use netsim::sim::run::{Outcome, TraceLevel, run};
use peer_model::spec::STANDBY_LABEL;

const SERVICE: &str = "db";
const VOLUME: &str = "data";
const SECOND_VOLUME: &str = "log";

const STARTED: &str = "a task started on a standby volume";
const CONVERTED: &str = "a volume was converted into a primary";
const HANDED_OVER: &str = "a standby took over without a loss";
const FORCED: &str = "an operator forced a failover";
const FAILED_OVER: &str = "the leader failed over";
const LOST_WRITES: &str = "a failover lost the last writes";

/// Three nodes, and a service with one volume that is created after 5 s.
struct Scenario {
    plan: Plan,
}

impl Scenario {
    /// `mode` is the first value of the service's label, and `secs` the length of the fault phase.
    fn new(mode: Option<&str>, secs: u64) -> Self {
        let mut plan = generate_plan(1, Profile::Calm, RunSize { nodes: 3, secs });
        plan.conditions.workers.clear();
        plan.conditions.keep_nodes_down = false;
        plan.conditions.client_interval_ms = 0;
        plan.conditions.engine_latency_us = 10_000;
        plan.conditions.standby = Some(StandbyConditions {
            volumes: vec![VOLUME.to_owned(), SECOND_VOLUME.to_owned()],
            full_copy_ms: 2_000,
            ..StandbyConditions::default()
        });

        let mut spec = ServiceParams::plain(1, 0);
        spec.volume = Some(VOLUME.to_owned());
        if let Some(mode) = mode {
            spec.labels.insert(STANDBY_LABEL.into(), mode.into());
        }

        let service = SERVICE.to_owned();
        plan.ops = vec![planned_op(5_000, 0, Op::Create { service, spec })];
        Self { plan }
    }

    fn conditions(&mut self) -> &mut StandbyConditions {
        self.plan.conditions.standby.as_mut().unwrap()
    }

    fn op(mut self, at_s: u64, op: Op) -> Self {
        self.plan.ops.push(planned_op(at_s * 1_000, 0, op));
        self
    }

    fn update(self, at_s: u64, change: Change) -> Self {
        let service = SERVICE.to_owned();
        self.op(at_s, Op::Update { service, change })
    }

    fn fail_over(self, at_s: u64) -> Self {
        let volume = VOLUME.to_owned();
        self.op(at_s, Op::FailOverVolume { volume })
    }

    fn fault(mut self, at_s: u64, effect: CopyFault, duration_s: u64) -> Self {
        let fault = Fault::VolumeCopy {
            volume: VOLUME.to_owned(),
            effect,
            duration_ms: duration_s * 1_000,
        };
        let at_ms = at_s * 1_000;
        self.plan.faults.push(PlannedFault { at_ms, fault });
        self
    }

    /// Runs the scenario, and asserts that it passes and reaches each probe that often.
    #[track_caller]
    fn assert_reaches(&self, probes: &[(&str, u64)]) -> Outcome {
        let outcome = run(&self.plan, TraceLevel::Events);
        let log = &outcome.trace_text;
        assert_eq!(outcome.violation, None, "{log}");
        assert!(outcome.exemptions.is_empty(), "{log}");

        for (probe, expected) in probes {
            let count = outcome.coverage.0.get(probe).copied().unwrap_or(0);
            assert_eq!(count, *expected, "{probe}\n{log}");
        }
        outcome
    }
}

fn set_mode(mode: &str) -> Change {
    Change::Label {
        key: STANDBY_LABEL.to_owned(),
        value: mode.to_owned(),
    }
}

mod short {
    use super::*;

    #[test]
    fn adding_and_removing_label_each_stop_task_once() {
        Scenario::new(None, 35)
            .update(12, set_mode("manual"))
            .update(25, Change::RemoveLabel(STANDBY_LABEL.to_owned()))
            .assert_reaches(&[
                (CONVERTED, 1),
                ("a volume was converted back", 1),
                (STARTED, 3),
            ]);
    }

    #[test]
    fn planned_failover_of_two_volumes_loses_nothing() {
        Scenario::new(Some("manual"), 40)
            .update(15, Change::AddVolume(SECOND_VOLUME.to_owned()))
            .fail_over(30)
            .assert_reaches(&[(HANDED_OVER, 2), (STARTED, 3), (LOST_WRITES, 0)]);
    }

    #[test]
    fn manual_volume_waits_for_operator_after_power_cut() {
        Scenario::new(Some("manual"), 60)
            .fault(20, CopyFault::PowerOffPrimary, 35)
            .fail_over(50)
            .assert_reaches(&[(FAILED_OVER, 0), (FORCED, 1), (STARTED, 2)]);
    }

    #[test]
    fn auto_volume_fails_over_when_primary_is_isolated() {
        Scenario::new(Some("auto"), 55)
            .fault(20, CopyFault::IsolatePrimary, 35)
            .assert_reaches(&[(FAILED_OVER, 1), (STARTED, 2)]);
    }
}

#[test]
fn forced_failover_of_auto_volume_waits_for_permit_of_old_task() {
    Scenario::new(Some("auto"), 60)
        .fault(20, CopyFault::IsolatePrimary, 35)
        .fail_over(29)
        .assert_reaches(&[(FORCED, 1), (STARTED, 2)]);
}

#[test]
fn auto_volume_with_lagging_standby_waits_for_its_primary() {
    let mut scenario = Scenario::new(Some("auto"), 120)
        .fault(20, CopyFault::SeparateCopies, 60)
        .fault(70, CopyFault::PowerOffPrimary, 45);

    // Neither copy is on the leader, so the partition does not affect the run permits.
    scenario.conditions().nodes_without_btrfs = vec![0];
    scenario.assert_reaches(&[(FAILED_OVER, 0), (LOST_WRITES, 0), (STARTED, 2)]);
}

#[test]
fn failed_conversion_leaves_old_data_in_use() {
    let mut scenario = Scenario::new(None, 40).update(12, set_mode("manual"));
    scenario.conditions().conversion_failure_permille = 1_000;

    // The attempt after the fault phase succeeds.
    let outcome = scenario.assert_reaches(&[("a conversion failed", 1), (CONVERTED, 1)]);
    assert_eq!(outcome.running_images["app:1"], 1);
}
