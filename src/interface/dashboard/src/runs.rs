//! The snapshot's entries for schedules, pre-start hooks and recent runs.

use peer_core::view::{RecentRun, RunSummary};
use peer_model::jobs::{PreStartState, RunCause};
use peer_model::time::WallTime;
use serde_json::{Value, json};

/// Returns the key and the value of a service's entry.
pub fn entry(summary: &RunSummary) -> (String, Value) {
    let schedule = summary.schedule.as_ref().map(|schedule| {
        json!({
            "expression": schedule.expression,
            "timezone": schedule.timezone(),
            "suspended": schedule.is_suspended,
        })
    });
    let recent: Vec<Value> = summary.recent.iter().map(recent_run).collect();

    let value = json!({
        "schedule": schedule,
        "next": millis(summary.next),
        "lastSuccess": millis(summary.last_success),
        "preStart": summary.pre_start.as_ref().map(hook),
        "recent": recent,
    });
    (format!("runs/{}", summary.id), value)
}

fn hook(state: &PreStartState) -> Value {
    match state {
        PreStartState::Passed => json!({"state": "succeeded"}),
        PreStartState::Running(step) => {
            json!({"state": "running", "message": format!("waiting for {step}")})
        }
        PreStartState::Failed(cause) => json!({"state": "failed", "message": cause}),
        PreStartState::Unknown(cause) => json!({"state": "unknown", "message": cause}),
    }
}

fn recent_run(RecentRun { job, run }: &RecentRun) -> Value {
    let cause = match run.cause {
        RunCause::Schedule => "schedule".to_owned(),
        RunCause::Trigger => "trigger".to_owned(),
        RunCause::PreStart { step, steps } => format!("pre-start hook, step {step} of {steps}"),
        RunCause::Command => "command".to_owned(),
    };
    let result = run.result.as_ref();

    json!({
        "job": job,
        "number": run.number,
        "cause": cause,
        "state": run.state(),
        "scheduled": millis(Some(run.scheduled)),
        "started": millis(run.started),
        "finished": millis(result.map(|result| result.finished)),
        "message": result.map(|result| &result.message),
        "furtherInstants": run.further_instants,
    })
}

fn millis(time: Option<WallTime>) -> Option<u64> {
    time.map(|WallTime(millis)| millis)
}
