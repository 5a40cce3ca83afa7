//! The reasons of tasks, attempts and rollouts, which records up to version 6 have only as text.

use super::TASK;
use super::records::{record, service_samples, task_samples};
use peer_model::record::{Key, Record, Value};
use peer_model::services::Rejection;
use peer_model::services::rollout::RolloutReason;
use peer_model::tasks::{EndReason, TaskReason};
use peer_model::wire::codec;

/// The reasons that `text` has had in version 6.
struct Case {
    text: String,
    task: TaskReason,
    end: EndReason,
    rollout: RolloutReason,
}

fn case(text: &str) -> Case {
    Case {
        text: text.to_owned(),
        task: TaskReason::Other,
        end: EndReason::Other,
        rollout: RolloutReason::Other,
    }
}

fn cases() -> Vec<Case> {
    let task = |text, task| Case { task, ..case(text) };
    let end = |text, end| Case { end, ..case(text) };
    let rollout = |text: &str, rollout| Case {
        rollout,
        ..case(text)
    };
    let cause = format!("loss of canary task {TASK}");

    vec![
        case(""),
        task("node is drained", TaskReason::Drained),
        task(
            "stopped because its volume is copied or released",
            TaskReason::VolumeUnavailable,
        ),
        end("stopped because the machine shut down", EndReason::Outage),
        end(
            "stopped itself: no contact with the leader for 30 s",
            EndReason::LostLeader,
        ),
        end("unhealthy container: no such table", EndReason::Unhealthy),
        end(
            "task: non-zero exit (137): killed: out of memory",
            EndReason::OutOfMemory,
        ),
        rollout("manually requested rollback", RolloutReason::ManualRollback),
        rollout("waiting for pre-start step 1", RolloutReason::AwaitsHook),
        rollout(
            &format!("update paused due to failure or early termination of task {TASK}"),
            RolloutReason::TaskFailed(TASK),
        ),
        rollout(
            &format!("update rolled back: {cause}"),
            RolloutReason::CanaryRejected {
                cause: cause.clone(),
                task: Some(TASK),
            },
        ),
    ]
}

/// Returns those of `samples` that have a reason, with `text` and the reasons of `case`.
fn records(samples: &[(Key, Value)], text: &str, case: &Case) -> Vec<(&'static str, Record)> {
    let mut records = Vec::new();

    for (key, mut value) in samples.iter().cloned() {
        let name = match &mut value {
            Value::Task(task) => {
                (task.message, task.reason) = (text.to_owned(), case.task);
                "Task-with-reason"
            }
            Value::TaskStatus(status) => {
                let past = &mut status.past_attempts[0];
                (past.error, past.end_reason) = (text.to_owned(), case.end);
                "TaskStatus-with-reasons"
            }
            Value::Rollout(rollout) => {
                rollout.set_status(case.rollout.clone(), text);
                "Rollout-with-reason"
            }
            Value::Service(service) => {
                service.rejection = Some(Rejection {
                    revision: service.current,
                    message: text.to_owned(),
                    reason: case.rollout.clone(),
                    cause: "cause".to_owned(),
                    pre_start: None,
                    canary_outcome: None,
                });
                "Service-with-reason"
            }
            _ => continue,
        };
        records.push((name, record(key, Some(value))));
    }
    records
}

pub fn extended_records(samples: &[(Key, Value)]) -> Vec<(&'static str, Record)> {
    let reasons = Case {
        task: TaskReason::AddressLost,
        end: EndReason::LostLeader,
        ..cases().pop().unwrap()
    };
    records(samples, "reworded", &reasons)
}

#[test]
fn reason_survives_any_text_and_old_text_needs_no_field() {
    let samples = [service_samples(), task_samples()].concat();

    for case in cases() {
        for Case { text, .. } in cases() {
            let records = records(&samples, &text, &case);
            assert_eq!(records.len(), 4);

            for (name, record) in records {
                let bytes = codec::encode(&record);
                let decoded: Record = codec::decode(&bytes, bytes.len()).unwrap();
                assert_eq!(decoded, record, "{name} with {text:?}");

                let version = record.value.unwrap().to_raw().version;
                assert!(text != case.text || version < 7, "{name} with {text:?}");
            }
        }
    }
}
