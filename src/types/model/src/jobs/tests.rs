//! Tests of the record of a job's runs.

use super::*;
use crate::ids::NodeId;
use crate::record::Hlc;
use crate::record::RevisionId;
use std::time::Duration;

const JOB: ServiceId = ServiceId::from_u128(2);
const NOW: WallTime = WallTime(1_000);

fn run(cause: RunCause) -> Run {
    let revision = RevisionId {
        hlc: Hlc(1),
        author: NodeId::from_u128(1),
    };
    Run::new(revision, cause, NOW, Duration::from_secs(60))
}

fn result(outcome: RunOutcome) -> RunResult {
    RunResult::new(outcome, "cause", NOW)
}

fn queue_hook(runs: &mut JobRuns, steps: u8) -> PreStartRun {
    let mut number = 0;
    for step in 1..=steps {
        number = runs.push(run(RunCause::PreStart { step, steps }), NOW);
    }

    PreStartRun { job: JOB, number }
}

#[test]
fn hook_passes_only_after_its_last_step() {
    let mut runs = JobRuns::new(JOB, JOB, NOW);
    let hook = queue_hook(&mut runs, 2);
    assert_eq!(runs.runs[1].activated, None);

    runs.finish_active(result(RunOutcome::Succeeded));
    let second = PreStartState::Running("step 2 of 2 of the pre-start hook".into());
    assert_eq!(hook.state(Some(&runs)), second);
    assert_eq!(runs.runs[1].activated, Some(NOW));

    runs.finish_active(result(RunOutcome::Succeeded));
    assert_eq!(hook.state(Some(&runs)), PreStartState::Passed);
}

#[test]
fn failed_step_cancels_only_rest_of_its_own_hook() {
    let mut runs = JobRuns::new(JOB, JOB, NOW);
    let first = queue_hook(&mut runs, 3);
    let second = queue_hook(&mut runs, 1);

    runs.finish_active(result(RunOutcome::Failed));

    let failed = PreStartState::Failed("step 1 of 3 of the pre-start hook failed: cause".into());
    assert_eq!(first.state(Some(&runs)), failed);
    assert_eq!(runs.active().unwrap().number, second.number);
}

#[test]
fn hook_with_lost_step_or_without_record_is_unknown() {
    let mut runs = JobRuns::new(JOB, JOB, NOW);
    let hook = queue_hook(&mut runs, 2);
    runs.finish_active(result(RunOutcome::Unknown));

    assert!(matches!(hook.state(Some(&runs)), PreStartState::Unknown(_)));
    assert!(matches!(hook.state(None), PreStartState::Unknown(_)));
}

#[test]
fn cancellation_spares_started_step() {
    let mut runs = JobRuns::new(JOB, JOB, NOW);
    queue_hook(&mut runs, 2);
    runs.runs[0].started = Some(NOW);

    runs.cancel_unstarted("superseded", NOW);

    assert_eq!(runs.runs[0].outcome(), None);
    assert_eq!(runs.runs[1].outcome(), Some(RunOutcome::Cancelled));
}

#[test]
fn full_history_keeps_active_run_and_reuses_no_number() {
    let mut runs = JobRuns::new(JOB, JOB, NOW);
    runs.push(run(RunCause::Trigger), NOW);

    for expected in 2..100 {
        let mut missed = run(RunCause::Schedule);
        missed.result = Some(result(RunOutcome::Missed));
        assert_eq!(runs.push(missed, NOW), expected);
    }

    assert_eq!(runs.runs.len(), MAX_RUN_HISTORY);
    assert_eq!(runs.active().unwrap().number, 1);
}

#[test]
fn many_skipped_instants_share_entry_and_stay_counted() {
    let mut runs = JobRuns::new(JOB, JOB, NOW);

    for _ in 0..MAX_UNSTARTED_ENTRIES + 90 {
        let mut skipped = run(RunCause::Schedule);
        skipped.result = Some(result(RunOutcome::Skipped));
        runs.push_unstarted(skipped, NOW);
    }

    assert_eq!(runs.runs.len(), MAX_UNSTARTED_ENTRIES);
    assert_eq!(runs.runs.last().unwrap().further_instants, 90);
}
