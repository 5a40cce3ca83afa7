//! Scripted schedules, pre-start hooks and commands. J1 to J4 check each simulation, and the tests
//! check how its runs end.

use crate::trust::plan;
use netsim::sim::plan::{Change, Fault, JobParams, Op, Plan, PlannedFault, ServiceParams};
use netsim::sim::run::{Outcome, TraceLevel, run};
use peer_model::jobs::RunOutcome::{
    Cancelled, Failed, Missed, Skipped, Succeeded, TimedOut, Unknown,
};
use peer_model::jobs::{RunCause, RunOutcome};
use peer_model::spec::{
    PRE_START_LABEL, PRE_START_TIMEOUT_LABEL, SCHEDULE_DEADLINE_LABEL, SCHEDULE_LABEL,
    SCHEDULE_OVERLAP_LABEL, SCHEDULE_SUSPEND_LABEL, SCHEDULE_TIMEZONE_LABEL,
};
use std::collections::BTreeMap;

const NODES: usize = 3;
const EVERY_5_S: (&str, &str) = (SCHEDULE_LABEL, "*/5 * * * * *");
const BERLIN: (&str, &str) = (SCHEDULE_TIMEZONE_LABEL, "Europe/Berlin");
const HOOK_JOB: &str = "web.pre-start";
/// The second at which [`hook_plan`] updates its service.
const UPDATE_S: u64 = 15;

/// Returns a plan with exact clocks. The times of `ops` are seconds, and those of `faults` are
/// milliseconds. Node 0 is the first leader.
pub fn scenario(secs: u64, ops: Vec<(u64, Op)>, faults: Vec<(u64, Fault)>) -> Plan {
    let mut plan = plan(NODES, secs, ops);
    plan.faults = faults
        .into_iter()
        .map(|(at_ms, fault)| PlannedFault { at_ms, fault })
        .collect();

    let conditions = &mut plan.conditions;
    conditions.engine_latency_us = 10_000;
    conditions.disk_latency_us = 300;
    conditions.drift_ppm = 0;
    conditions.wall_offset_ms = 0;
    conditions.router_stall_permille = 0;
    conditions.rebalance_delay_s = None;
    conditions.keep_nodes_down = false;
    conditions.nodes_without_router.clear();

    plan
}

#[track_caller]
pub fn run_without_violation(plan: &Plan) -> Outcome {
    let outcome = run(plan, TraceLevel::Events);
    assert_eq!(outcome.violation, None, "{}", outcome.trace_text);
    outcome
}

fn outcomes_of(outcome: &Outcome, job: &str) -> Vec<RunOutcome> {
    let runs = outcome.job_runs[job].iter();
    runs.filter_map(|run| run.outcome()).collect()
}

#[track_caller]
pub fn assert_outcomes(outcome: &Outcome, job: &str, expected: &[RunOutcome]) {
    let log = &outcome.trace_text;
    assert_eq!(outcomes_of(outcome, job), expected, "{job}\n{log}");
}

#[track_caller]
fn assert_has_outcome(outcome: &Outcome, job: &str, expected: RunOutcome) {
    let all = outcomes_of(outcome, job);
    let log = &outcome.trace_text;
    assert!(all.contains(&expected), "{job}: {all:?}\n{log}");
}

#[track_caller]
fn assert_runs_image(outcome: &Outcome, image: &str, replicas: usize) {
    let expected = BTreeMap::from([(image.to_owned(), replicas)]);
    assert_eq!(outcome.running_images, expected, "{}", outcome.trace_text);
}

fn label_map(labels: &[(&str, &str)]) -> BTreeMap<String, String> {
    let mut map = BTreeMap::new();
    for &(key, value) in labels {
        map.insert(key.to_owned(), value.to_owned());
    }

    map
}

fn job(name: &str, replicas: Option<u64>, command: &str, labels: &[(&str, &str)]) -> Op {
    Op::CreateJob {
        service: name.to_owned(),
        spec: JobParams {
            replicas,
            command: command.to_owned(),
            restarts: false,
            labels: label_map(labels),
        },
    }
}

pub fn update(service: &str, change: Change) -> Op {
    Op::Update {
        service: service.to_owned(),
        change,
    }
}

fn set_label(service: &str, key: &str, value: &str) -> Op {
    let change = Change::Label {
        key: key.to_owned(),
        value: value.to_owned(),
    };
    update(service, change)
}

fn jump_all_clocks(at_ms: u64, offset_ms: i64) -> Vec<(u64, Fault)> {
    let jumps = (0..NODES).map(|node| (at_ms, Fault::ClockJump { node, offset_ms }));
    jumps.collect()
}

/// Returns the faults that interrupt a run, by taking its leader or its node away.
fn interruptions() -> [Fault; 3] {
    [
        Fault::CrashLeader { down_ms: 6_000 },
        Fault::IsolateLeader {
            duration_ms: 8_000,
            bidirectional: true,
        },
        Fault::PowerOffOthers {
            survivors: Vec::new(),
            down_ms: 6_000,
        },
    ]
}

// ---- Schedules

/// Returns the creation of a job of each kind.
fn scheduled_jobs() -> Vec<(u64, Op)> {
    let replace = (SCHEDULE_OVERLAP_LABEL, "replace");
    let jobs = [
        job("short", Some(2), "exit 0 1000", &[EVERY_5_S]),
        job("global", None, "exit 0 1000", &[EVERY_5_S]),
        job("skips", Some(1), "exit 0 7000", &[EVERY_5_S]),
        job("replaces", Some(2), "exit 0 7000", &[EVERY_5_S, replace]),
    ];

    jobs.into_iter().map(|op| (6, op)).collect()
}

/// The delays hit the commit of an instant, the preparation of its tasks, and running tasks.
#[test]
fn schedules_continue_after_interruption_in_any_phase() {
    for fault in interruptions() {
        for after_ms in [1, 25, 600] {
            let faults = vec![(20_000 + after_ms, fault.clone())];
            let outcome = run_without_violation(&scenario(60, scheduled_jobs(), faults));

            for job in ["short", "global"] {
                let last = outcomes_of(&outcome, job).pop();
                assert_eq!(last, Some(Succeeded), "{job}\n{}", outcome.trace_text);
            }
            assert_has_outcome(&outcome, "skips", Skipped);
            assert_has_outcome(&outcome, "replaces", Cancelled);
        }
    }
}

#[test]
fn schedules_repeat_no_instant_when_next_leader_has_earlier_time() {
    let jump = |offset_ms| Fault::ClockJump { node: 0, offset_ms };
    let faults = vec![
        (17_000, jump(22_000)),
        (26_000, Fault::CrashLeader { down_ms: 20_000 }),
        (30_000, jump(-22_000)),
    ];

    let outcome = run_without_violation(&scenario(70, scheduled_jobs(), faults));
    assert_has_outcome(&outcome, "short", Missed);
}

#[test]
fn schedule_pauses_while_clocks_are_behind_its_last_instant() {
    let ops = vec![(6, job("short", Some(1), "exit 0 1000", &[EVERY_5_S]))];
    let plan = scenario(40, ops, jump_all_clocks(23_000, -12_000));

    // The instants are the seconds 10, 15, 20 and 25.
    assert_outcomes(&run_without_violation(&plan), "short", &[Succeeded; 4]);
}

#[test]
fn schedule_continues_when_clocks_return_from_the_future() {
    let ops = vec![(6, job("short", Some(1), "exit 0 1000", &[EVERY_5_S]))];
    let mut faults = jump_all_clocks(12_000, 7_200_000);
    faults.extend(jump_all_clocks(22_000, -7_200_000));
    faults.extend(jump_all_clocks(32_000, 3_600_000));
    faults.extend(jump_all_clocks(42_000, -3_600_000));
    let outcome = run_without_violation(&scenario(58, ops, faults));

    let last = outcome.job_runs["short"].last().unwrap();
    assert_eq!(last.outcome(), Some(Succeeded));
    assert_eq!(last.scheduled.rfc3339_seconds(), "2026-01-01T00:00:55Z");
}

/// The jump ends 1 s after the instant. A leader that waited for its timer would miss the deadline.
#[test]
fn job_runs_at_once_when_clocks_jump_past_its_instant() {
    let labels = [
        (SCHEDULE_LABEL, "10 * * * *"),
        (SCHEDULE_DEADLINE_LABEL, "4s"),
    ];
    let ops = vec![(6, job("hourly", Some(1), "exit 0 1000", &labels))];
    let plan = scenario(25, ops, jump_all_clocks(12_000, 589_000));

    assert_outcomes(&run_without_violation(&plan), "hourly", &[Succeeded]);
}

#[test]
fn suspended_job_runs_only_when_triggered() {
    let trigger = Op::Trigger {
        service: "report".to_owned(),
    };
    let ops = vec![
        (6, job("report", Some(1), "exit 0 3000", &[EVERY_5_S])),
        (11, update("report", Change::Image("job:2".to_owned()))),
        (12, set_label("report", SCHEDULE_SUSPEND_LABEL, "true")),
        (18, trigger),
        (32, set_label("report", SCHEDULE_SUSPEND_LABEL, "false")),
    ];
    let outcome = run_without_violation(&scenario(37, ops, Vec::new()));

    assert_outcomes(&outcome, "report", &[Succeeded; 3]);
    assert_eq!(outcome.job_runs["report"][1].cause, RunCause::Trigger);
}

/// Runs a job that is due at 02:30 in Berlin, and asserts that it has one run at `instant`.
#[track_caller]
fn assert_nightly_job_runs_once(start_s: u32, faults: Vec<(u64, Fault)>, instant: &str) {
    let labels = [(SCHEDULE_LABEL, "30 2 * * *"), BERLIN];
    let ops = vec![(6, job("nightly", Some(1), "exit 0 1000", &labels))];
    let mut plan = scenario(60, ops, faults);
    plan.conditions.wall_start_s = Some(start_s);

    let outcome = run_without_violation(&plan);
    assert_outcomes(&outcome, "nightly", &[Succeeded]);
    assert_eq!(
        outcome.job_runs["nightly"][0].scheduled.rfc3339_seconds(),
        instant
    );
}

#[test]
fn nightly_job_runs_once_when_summer_time_skips_its_time() {
    let change_s = 87 * 86_400 + 3_600;
    let faults = vec![(19_500, Fault::CrashLeader { down_ms: 6_000 })];

    assert_nightly_job_runs_once(change_s - 20, faults, "2026-03-29T01:00:00Z");
}

/// The clocks skip most of the hour between the two occurrences, which come after 20 s and 40 s.
#[test]
fn nightly_job_runs_once_when_winter_time_repeats_its_time() {
    let first_s = 297 * 86_400 + 1_800;
    let mut faults = jump_all_clocks(30_000, 3_580_000);
    faults.push((39_500, Fault::CrashLeader { down_ms: 6_000 }));

    assert_nightly_job_runs_once(first_s - 20, faults, "2026-10-25T00:30:00Z");
}

// ---- Pre-start hooks

/// Returns a plan that creates a service with a quick hook, and updates it with the hook `steps`.
fn hook_plan(mut spec: ServiceParams, steps: &str, faults: Vec<(u64, Fault)>) -> Plan {
    spec.labels = label_map(&[
        (PRE_START_LABEL, "exit 0 500"),
        (PRE_START_TIMEOUT_LABEL, "40s"),
    ]);
    let create = Op::Create {
        service: "web".to_owned(),
        spec,
    };

    let change = Change::ImageAndHook {
        image: "app:2".to_owned(),
        steps: steps.to_owned(),
    };

    let ops = vec![(5, create), (UPDATE_S, update("web", change))];
    scenario(60, ops, faults)
}

#[test]
fn hook_runs_each_step_once_when_leader_is_killed_in_any_phase() {
    let plain = ServiceParams::plain(2, 8_000);
    let with_volume = ServiceParams {
        volume: Some("data".to_owned()),
        ..ServiceParams::plain(1, 0)
    };
    let with_canary = ServiceParams {
        canary: Some("50:2s".to_owned()),
        ..plain.clone()
    };

    for (spec, replicas) in [(plain, 2), (with_volume, 1), (with_canary, 2)] {
        for after_ms in [25, 1_000, 3_000] {
            let crash = Fault::CrashLeader { down_ms: 3_000 };
            let faults = vec![(UPDATE_S * 1_000 + after_ms, crash)];
            let plan = hook_plan(spec.clone(), r#"["exit 0 2000", "exit 0 2000"]"#, faults);

            let outcome = run_without_violation(&plan);
            assert_outcomes(&outcome, HOOK_JOB, &[Succeeded; 3]);
            assert_runs_image(&outcome, "app:2", replicas);
        }
    }
}

#[test]
fn old_tasks_keep_serving_when_hook_fails_or_hangs() {
    for on_failure in ["pause", "rollback"] {
        for (steps, result) in [
            (r#"["exit 1 500", "exit 0 500"]"#, Failed),
            (r#"["hang", "exit 0 500"]"#, TimedOut),
        ] {
            let spec = ServiceParams {
                on_failure: on_failure.to_owned(),
                ..ServiceParams::plain(2, 0)
            };

            let outcome = run_without_violation(&hook_plan(spec, steps, Vec::new()));
            assert_outcomes(&outcome, HOOK_JOB, &[Succeeded, result, Cancelled]);
            assert_runs_image(&outcome, "app:1", 2);
        }
    }
}

#[test]
fn hook_is_not_repeated_after_power_cut() {
    let outage = Fault::PowerOffOthers {
        survivors: Vec::new(),
        down_ms: 6_000,
    };
    let faults = vec![(UPDATE_S * 1_000 + 4_000, outage)];
    let plan = hook_plan(ServiceParams::plain(2, 0), "exit 0 8000", faults);

    let outcome = run_without_violation(&plan);
    assert_outcomes(&outcome, HOOK_JOB, &[Succeeded, Unknown]);
    assert_runs_image(&outcome, "app:1", 2);
}

// ---- Commands

#[test]
fn commands_end_with_their_results_when_leader_is_killed() {
    let create = Op::Create {
        service: "web".to_owned(),
        spec: ServiceParams::plain(2, 0),
    };
    let command = |command: &str, timeout_s, detached| Op::RunCommand {
        service: "web".to_owned(),
        command: command.to_owned(),
        timeout_s,
        detached,
    };
    let attach = Op::AttachCommand {
        job: "web.run-4".to_owned(),
    };

    let ops = vec![
        (5, create),
        (10, command("exit 0 8000", 120, true)),
        (11, command("exit 3 8000", 120, true)),
        (12, command("hang", 30, true)),
        (13, command("hang", 120, false)),
        (15, attach),
    ];
    let faults = vec![(17_000, Fault::CrashLeader { down_ms: 3_000 })];
    let outcome = run_without_violation(&scenario(40, ops, faults));

    for (number, result) in (1..).zip([Succeeded, Failed, TimedOut, Cancelled]) {
        assert_outcomes(&outcome, &format!("web.run-{number}"), &[result]);
    }
}
