//! Progress tests against a fake agent that returns a scripted state for each poll.

use super::counts::TaskCounts;
use super::watcher::STALLED_ROLLBACK_POLLS;
use super::*;
use crate::testing::{FakeAgent, FakeRequest, console, from_json};
use peer_api_types::{Node, ServiceProgress, Task};
use serde_json::{Value, json};

/// The agent's state at one poll: the update's state and message, and each task's state.
#[derive(Clone)]
struct PollState {
    update: Option<(&'static str, &'static str)>,
    tasks: Vec<&'static str>,
    monitor_ms: u64,
    global: bool,
    /// The state of the cluster's verdict, and its cause.
    verdict: (&'static str, &'static str),
    /// False until the leader has reacted to the change.
    is_observed: bool,
    /// The number of the latest revision. Tests wait for number 2.
    revision: u16,
    /// The revision that is still serving, or 0 for none.
    fallback: u64,
    /// The error of the tasks that are not running.
    error: &'static str,
}

fn poll_state(tasks: &[&'static str]) -> PollState {
    PollState {
        update: None,
        tasks: tasks.to_vec(),
        monitor_ms: 0,
        global: false,
        verdict: ("in_progress", ""),
        is_observed: true,
        revision: 2,
        fallback: 0,
        error: "",
    }
}

impl PollState {
    fn with_update(mut self, state: &'static str, message: &'static str) -> Self {
        self.update = Some((state, message));
        self
    }

    fn with_verdict(self, state: &'static str, cause: &'static str) -> Self {
        let verdict = (state, cause);
        Self { verdict, ..self }
    }

    fn converged(self) -> Self {
        self.with_verdict("converged", "")
    }

    fn unobserved(self) -> Self {
        Self {
            is_observed: false,
            ..self
        }
    }

    fn with_error(self, error: &'static str) -> Self {
        Self { error, ..self }
    }

    fn with_monitor(mut self, ms: u64) -> Self {
        self.monitor_ms = ms;
        self
    }

    fn service(&self) -> Value {
        let mode = if self.global {
            json!({ "Global": {} })
        } else {
            json!({ "Replicated": { "Replicas": 2 } })
        };
        let monitor = self.monitor_ms * 1_000_000;
        let mut service = json!({ "ID": "abc", "Spec": { "Name": "web", "Mode": mode,
            "UpdateConfig": { "Monitor": monitor }, "RollbackConfig": { "Monitor": monitor } } });
        if let Some((state, message)) = self.update {
            service["UpdateStatus"] = json!({ "State": state, "Message": message });
        }

        let (state, cause) = self.verdict;
        service["ServiceStatus"] = json!({ "RunningTasks": 2 });
        service["PeerProgress"] = json!({
            "Revision": self.revision,
            "IsObserved": self.is_observed,
            "Rollout": { "State": state, "Cause": cause },
            "Tasks": { "State": "converged" },
            "DesiredTasks": 3,
        });
        service
    }

    fn tasks(&self) -> Value {
        let task = |(n, state): (usize, &&str)| {
            let node = format!("node{n}");
            json!({ "ID": format!("t{n}"), "Slot": if self.global { 0 } else { n }, "NodeID": node, "DesiredState": "running",
                "Status": { "State": state, "Err": if *state == "running" { "" } else { self.error }, "Timestamp": "2026-11-22T20:35:30Z" } })
        };
        (1..).zip(&self.tasks).map(task).collect()
    }
}

/// Starts an agent that advances to the next state on each request for the service. It repeats the
/// last state forever.
fn scripted_agent(states: Vec<PollState>) -> FakeAgent {
    let mut poll_count = 0;
    FakeAgent::start(move |request: FakeRequest| {
        if request.path.starts_with("/services/abc") {
            poll_count += 1;
        }
        let current = states
            .get(poll_count - 1)
            .or(states.last())
            .cloned()
            .unwrap();
        match request.path.as_str() {
            "/services/abc?status=true" => (200, current.service()),
            // Only `Fallback` marks a safe rollback target. Being the previous revision is not
            // enough.
            "/peer/services/abc/history" => {
                let revision = |number: u64| json!({ "Number": number, "Current": number == 2, "Fallback": number == current.fallback, "Verdict": { "State": "superseded" } });
                (200, (1..=3).map(revision).collect())
            }
            "/peer/services/abc/runs" => (200, json!({})),
            "/nodes" => (
                200,
                (1..=3)
                    .map(|n| json!({ "ID": format!("node{n}"), "Status": { "State": "ready" } }))
                    .collect(),
            ),
            tasks => {
                assert_eq!(
                    tasks,
                    r#"/tasks?filters={"_up-to-date":{"true":true},"service":{"abc":true}}"#
                );
                (200, current.tasks())
            }
        }
    })
}

async fn wait_on_states(
    states: Vec<PollState>,
    operation: Operation,
) -> (Result<(), CliError>, String) {
    wait_on_agent(&scripted_agent(states), operation).await
}

async fn wait_on_agent(agent: &FakeAgent, operation: Operation) -> (Result<(), CliError>, String) {
    let (mut console, out, _) = console(false);
    console.set_now("2026-11-22T20:35:30Z");
    let target = WaitTarget {
        id: "abc",
        display_name: "web",
        revision: Some(2),
        operation,
        options: WaitOptions::new(false, None),
        poll_interval: Duration::from_millis(1),
    };
    let client = agent.client();
    let watching = super::wait(&target, &client, &mut console);
    let result = tokio::time::timeout(Duration::from_secs(20), watching)
        .await
        .expect("the wait must end");
    (result, out.text())
}

#[tokio::test]
async fn wait_shows_each_change_of_tasks() {
    let states = vec![
        poll_state(&[]),
        poll_state(&["preparing"]),
        poll_state(&["running", "starting"]),
        poll_state(&["running", "running"]).converged(),
    ];
    let (result, out) = wait_on_states(states, Operation::Deploy).await;
    assert_eq!(result, Ok(()));
    assert_eq!(
        out,
        "overall progress: 0 out of 2 tasks\n1/2: preparing\noverall progress: 1 out of 2 tasks\n1/2: running\n2/2: starting\n\
         overall progress: 2 out of 2 tasks\n2/2: running\nverify: Service abc converged\n"
    );
}

#[tokio::test]
async fn monitor_period_restarts_after_task_failure() {
    const HOUR_MS: u64 = 3_600_000;
    let states = vec![
        poll_state(&["running"]).with_monitor(HOUR_MS),
        poll_state(&["running", "running"]).with_monitor(HOUR_MS),
        poll_state(&["running", "failed"]).with_monitor(HOUR_MS),
        poll_state(&["running", "running"]).with_monitor(30),
        poll_state(&["running", "running"]).converged(),
    ];
    let (result, out) = wait_on_states(states, Operation::Deploy).await;
    assert_eq!(result, Ok(()));
    let verify: Vec<&str> = out
        .lines()
        .filter_map(|line| line.strip_prefix("verify: "))
        .collect();
    let waiting =
        |seconds: u64| format!("Waiting {seconds} seconds to verify that tasks are stable...");
    assert_eq!(
        verify,
        [
            &waiting(3_600),
            "Detected task failure",
            &waiting(1),
            "Service abc converged"
        ]
    );
}

#[tokio::test]
async fn task_that_succeeds_and_restarts_is_not_called_a_failure() {
    let states = vec![
        poll_state(&["running", "running"]).with_monitor(3_600_000),
        poll_state(&["running", "complete"]),
        poll_state(&["running", "running"]).converged(),
    ];

    let (_, out) = wait_on_states(states, Operation::Deploy).await;

    assert!(out.contains("to run it once, set restart"), "{out}");
}

#[tokio::test]
async fn wait_ends_with_verdict_whatever_tasks_show() {
    let running = || poll_state(&["running", "running"]);
    let states = vec![
        running().unobserved(),
        running(),
        running().with_update("completed", "update completed"),
        running().with_verdict("failed", "1 out of 2 tasks failed: non-zero exit (1)"),
    ];
    let (result, out) = wait_on_states(states, Operation::Deploy).await;
    assert_eq!(
        result.unwrap_err().message(),
        "service web did not converge: 1 out of 2 tasks failed: non-zero exit (1)"
    );
    assert!(!out.contains("converged"), "{out}");

    let states = vec![
        poll_state(&["complete"])
            .with_monitor(3_600_000)
            .converged(),
    ];
    assert_eq!(wait_on_states(states, Operation::Deploy).await.0, Ok(()));
}

#[tokio::test]
async fn wait_fails_when_later_update_has_superseded_its_revision() {
    let overtaken = PollState {
        revision: 3,
        ..poll_state(&["running", "running"]).converged()
    };
    let (result, _) = wait_on_states(vec![overtaken], Operation::Deploy).await;
    assert_eq!(
        result.unwrap_err().message(),
        "the change of service web was superseded by another update"
    );
}

#[tokio::test]
async fn timeout_between_two_failures_reports_earlier_error() {
    let agent = scripted_agent(vec![
        poll_state(&["running", "failed"]).with_error("task: non-zero exit (1)"),
        poll_state(&["running", "starting"]).with_error(""),
    ]);
    let target = WaitTarget {
        id: "abc",
        display_name: "web",
        revision: None,
        operation: Operation::Deploy,
        options: WaitOptions::new(true, Some("300ms".parse().unwrap())),
        poll_interval: Duration::from_millis(1),
    };

    let result = super::wait(&target, &agent.client(), &mut console(false).0).await;

    let error = result.unwrap_err();
    assert!(error.message().contains("non-zero exit (1)"), "{error}");
}

/// The cluster never abandons a task that has not started yet. Without a timeout, a pipeline would
/// wait forever.
#[tokio::test]
async fn timeout_reports_task_error() {
    let agent = scripted_agent(vec![
        poll_state(&["running", "rejected"]).with_error("No such image: web:9"),
    ]);
    let (mut console, out, _) = console(false);
    let options = WaitOptions::new(true, Some("50ms".parse().unwrap()));
    let target = WaitTarget {
        id: "abc",
        display_name: "web",
        revision: None,
        operation: Operation::Deploy,
        options,
        poll_interval: Duration::from_millis(1),
    };
    let error = super::wait(&target, &agent.client(), &mut console)
        .await
        .unwrap_err();

    let message = "timed out waiting for service web to converge: 1 out of 2 tasks; 2/2: No such image: web:9";
    assert_eq!((error.message(), error.code()), (message, 1));
    let hint = "the operation continues in the background; see task errors with: peer service ps --no-trunc web";
    assert_eq!(error.hint_text(), Some(hint));
    assert_eq!(out.text(), "", "quiet mode must print nothing");
}

#[tokio::test]
async fn wait_fails_when_update_pauses() {
    let states = vec![
        poll_state(&["starting"]).with_update("updating", "update in progress"),
        poll_state(&["failed"]).with_verdict(
            "paused",
            "update paused due to failure or early termination of task t1 (non-zero exit (1))",
        ),
    ];
    let (result, _) = wait_on_states(states, Operation::Deploy).await;
    let error = result.unwrap_err();
    assert_eq!(
        error.message(),
        "service update paused: update paused due to failure or early termination of task t1 (non-zero exit (1))"
    );
    assert_eq!(error.code(), 1);
    assert_eq!(
        error.hint_text(),
        Some(
            "see task errors with: peer service ps --no-trunc web; roll back with: peer service rollback web"
        )
    );
}

/// After two broken revisions in a row, a plain rollback only goes from the second to the first.
#[tokio::test]
async fn recovery_hint_names_serving_revision() {
    let with_fallback = |current: PollState| PollState {
        fallback: 1,
        ..current
    };
    let states = || {
        vec![
            poll_state(&["starting"])
                .with_update("rollback_started", "manually requested rollback"),
            poll_state(&["failed"]).with_update("rollback_started", "manually requested rollback"),
            poll_state(&["failed"]).with_verdict(
                "rollback_paused",
                "rollback paused due to failure of task t1 (non-zero exit (1))",
            ),
        ]
    };
    let hint_and_output = |(result, out): (Result<(), CliError>, String)| {
        let error = result.unwrap_err();
        assert_eq!(
            (error.code(), error.message()),
            (
                1,
                "service rollback paused: rollback paused due to failure of task t1 (non-zero exit (1))"
            )
        );
        (error.hint_text().unwrap().to_owned(), out)
    };
    let (hint, _) = hint_and_output(
        wait_on_states(
            states().into_iter().map(with_fallback).collect(),
            Operation::Rollback,
        )
        .await,
    );
    assert_eq!(
        hint,
        "see task errors with: peer service ps --no-trunc web; try another revision with: peer service rollback --to 1 web"
    );
    // If no revision is known to be serving, the user has to choose one.
    let (hint, _) = hint_and_output(wait_on_states(states(), Operation::Rollback).await);
    assert!(
        hint.ends_with("peer service rollback --to N web (find N with: peer service history web)"),
        "{hint}"
    );
    let paused = vec![with_fallback(
        poll_state(&["failed"]).with_verdict("paused", "update paused"),
    )];
    let (result, _) = wait_on_states(paused, Operation::Deploy).await;
    assert!(
        result
            .unwrap_err()
            .hint_text()
            .unwrap()
            .ends_with("roll back with: peer service rollback --to 1 web")
    );
}

/// A task that never becomes healthy reports no error for minutes.
#[tokio::test]
async fn stalled_rollback_shows_recovery_hint() {
    let waiting = PollState {
        fallback: 1,
        ..poll_state(&["starting"]).with_update("rollback_started", "manually requested rollback")
    };
    let mut states = vec![waiting; STALLED_ROLLBACK_POLLS + 1];
    states.push(poll_state(&["failed"]).with_verdict("rollback_paused", "rollback paused"));
    let (result, out) = wait_on_states(states, Operation::Rollback).await;
    assert_eq!(result.unwrap_err().code(), 1);
    let expected = "hint: Ctrl-C only stops waiting; details: peer service ps --no-trunc web\n\
                to recover: peer service rollback --to 1 web\n";
    assert!(out.contains(expected), "{out}");
}

#[tokio::test]
async fn update_that_waits_for_volume_shows_whole_advice_and_no_rollback() {
    let error = peer_model::volumes::waiting_reason("data", "node2", "node down", false).leak();
    let waiting = PollState {
        fallback: 1,
        ..poll_state(&["pending"])
            .with_update("updating", "")
            .with_error(error)
    };
    let (_, out) = wait_on_states(
        vec![waiting, poll_state(&["running", "running"]).converged()],
        Operation::Deploy,
    )
    .await;
    assert!(out.contains("to recover: wait for the node\n"), "{out}");
    assert!(out.contains("or: restore a backup with `peer"), "{out}");
    assert!(
        out.contains("`peer volume release data`") && !out.contains("rollback"),
        "{out}"
    );
}

/// Before the leader starts the rollback, the running tasks can look already rolled back.
#[tokio::test]
async fn rollback_is_not_counted_before_it_starts() {
    let states = vec![
        poll_state(&["running", "running"]).unobserved(),
        poll_state(&["running", "starting"])
            .with_update("rollback_started", "manually requested rollback"),
        poll_state(&["running", "running"])
            .with_update("rollback_completed", "rollback completed")
            .converged(),
    ];
    let (result, out) = wait_on_states(states, Operation::Rollback).await;
    assert_eq!(result, Ok(()));
    let overall: Vec<&str> = out
        .lines()
        .filter_map(|line| line.strip_prefix("overall progress: "))
        .collect();
    assert_eq!(
        overall,
        [
            "waiting for the rollback to begin",
            "rolling back update: 1 out of 2 tasks done, 2 of 2 serving",
            "rolling back update: 2 out of 2 tasks",
        ]
    );
    assert!(
        !out.contains("verify: Waiting for") && !out.contains("Detected"),
        "{out}"
    );
}

#[tokio::test]
async fn update_counts_updated_and_serving_tasks_without_false_failure() {
    let states = vec![
        poll_state(&["running", "running"]).with_monitor(3_600_000),
        poll_state(&["running"])
            .with_monitor(3_600_000)
            .with_update("updating", "update in progress"),
        poll_state(&["running", "running"])
            .with_update("completed", "update completed")
            .converged(),
    ];
    let (result, out) = wait_on_states(states, Operation::Deploy).await;
    assert_eq!(result, Ok(()));
    let expected = "overall progress: 1 out of 2 tasks updated, 2 of 2 serving\n";
    assert!(
        out.contains(expected) && out.contains("verify: Waiting for the rest of the tasks\n"),
        "{out}"
    );
    assert!(out.lines().all(|line| line.len() <= 80), "{out}");
}

#[tokio::test]
async fn wait_fails_after_automatic_rollback_has_ended() {
    let message = "update rolled back due to failure or early termination of task t1";
    let states = || {
        vec![
            poll_state(&["failed"]).with_update("updating", ""),
            poll_state(&["running"]).with_update("rollback_started", message),
            poll_state(&["running", "running"])
                .with_update("rollback_completed", "rollback completed")
                .with_verdict("rolled_back", message),
        ]
    };
    let (result, out) = wait_on_states(states(), Operation::Deploy).await;
    let error = result.unwrap_err();
    assert_eq!(
        (error.message(), error.code()),
        (format!("service update rolled back: {message}").as_str(), 1)
    );
    assert!(out.contains(&format!("rollback: {message}\n")), "{out}");
    assert!(
        out.contains(
            "overall progress: rolling back update: 1 out of 2 tasks done, 2 of 2 serving\n"
        ),
        "{out}"
    );
    assert!(!out.contains("converged"), "{out}");

    // The same states are a success if the user requested the rollback, or changed nothing.
    for operation in [Operation::Abort, Operation::Unchanged] {
        assert_eq!(wait_on_states(states(), operation).await.0, Ok(()));
    }
}

#[tokio::test]
async fn global_service_shows_number_of_nodes_that_leader_reports() {
    let global = |tasks: &[&'static str]| PollState {
        global: true,
        ..poll_state(tasks)
    };
    let states = vec![
        global(&[]).unobserved(),
        global(&["running", "running"]),
        global(&["running", "running", "running"]).converged(),
    ];
    let (result, out) = wait_on_states(states, Operation::Deploy).await;
    assert_eq!(result, Ok(()));
    assert!(
        out.starts_with(
            "overall progress: waiting for new tasks\noverall progress: 2 out of 3 tasks\n"
        ),
        "{out}"
    );
}

#[tokio::test]
async fn wait_fails_when_service_is_removed() {
    let agent = FakeAgent::start(|_| (404, json!({ "message": "service abc not found" })));
    let (mut console, _, _) = console(false);
    let target = WaitTarget {
        id: "abc",
        display_name: "web",
        revision: None,
        operation: Operation::Deploy,
        options: WaitOptions::new(true, None),
        poll_interval: Duration::from_millis(1),
    };
    let error = super::wait(&target, &agent.client(), &mut console)
        .await
        .unwrap_err();
    assert_eq!(
        error.message(),
        "service web was removed before it converged"
    );
}

#[test]
fn counts_use_least_advanced_task_and_skip_down_nodes() {
    let service = from_json(json!({ "Spec": { "Mode": { "Replicated": { "Replicas": 2 } } } }));
    let task = |id: &str, slot: u64, node: &str, desired: &str, state: &str| json!({ "ID": id, "Slot": slot, "NodeID": node, "DesiredState": desired, "Status": { "State": state } });
    let nodes: Vec<Node> = from_json(
        json!([{ "ID": "a", "Status": { "State": "ready" } }, { "ID": "b", "Status": { "State": "down" } }]),
    );
    let tasks: Vec<Task> = from_json(json!([
        task("old", 1, "a", "running", "running"),
        task("new", 1, "a", "running", "starting"),
        task("lost", 2, "b", "running", "running"),
        task("gone", 2, "a", "remove", "running"),
        task("done", 2, "a", "shutdown", "running"),
    ]));
    let counts = TaskCounts::new(&service, &ServiceProgress::default(), &tasks, &nodes);
    assert_eq!(counts::counted_task_ids(&counts), ["new", "done"]);
    assert!(!counts.are_all_up());
}

#[tokio::test]
async fn wait_names_down_node_that_keeps_a_task() {
    let mut poll_count = 0;
    let agent = FakeAgent::start(move |request: FakeRequest| {
        if request.path.starts_with("/services/abc") {
            poll_count += 1;
        }

        let running = poll_state(&["running", "running"]);
        let (current, node_state) = if poll_count == 1 {
            (running, "down")
        } else {
            (running.converged(), "ready")
        };
        let nodes = json!([
            { "ID": "node1", "Status": { "State": "ready" } },
            { "ID": "node2", "Description": { "Hostname": "two" }, "Status": { "State": node_state } },
        ]);
        match request.path.as_str() {
            "/services/abc?status=true" => (200, current.service()),
            "/nodes" => (200, nodes),
            _ => (200, current.tasks()),
        }
    });

    let (result, out) = wait_on_agent(&agent, Operation::Deploy).await;

    assert_eq!(result, Ok(()));
    let lines: Vec<&str> = out
        .lines()
        .filter_map(|line| line.strip_prefix("lost node: "))
        .collect();
    assert_eq!(
        lines,
        ["a task waits for node two, which is down", "resolved"]
    );
}

/// Starts an agent that reports a job. Each poll lists every task's state and whether the task will
/// not be restarted. The last poll has the verdict `last`.
fn scripted_job_agent(polls: Vec<Vec<(&'static str, bool)>>, last: Value) -> FakeAgent {
    let mut poll_count = 0;
    FakeAgent::start(move |request: FakeRequest| {
        if request.path.starts_with("/services/abc") {
            poll_count += 1;
            let mode = json!({ "ReplicatedJob": { "MaxConcurrent": 2, "TotalCompletions": 3 } });
            let verdict = if poll_count < polls.len() {
                json!({ "State": "in_progress" })
            } else {
                last.clone()
            };
            let service = json!({
                "Spec": { "Name": "web", "Mode": mode },
                "JobStatus": {},
                "PeerProgress": { "Revision": 2, "IsObserved": true, "Rollout": verdict },
            });
            return (200, service);
        }
        let tasks = polls.get(poll_count - 1).or(polls.last()).unwrap();
        let task = |(n, (state, restarts_exhausted)): (usize, &(&str, bool))| {
            json!({ "ID": format!("t{n}"), "Slot": n, "NodeID": "gone", "DesiredState": "complete", "PeerRestartsExhausted": restarts_exhausted,
                "Status": { "State": state, "Err": if *restarts_exhausted && *state == "failed" { "task: non-zero exit (3)" } else { "" } } })
        };
        match request.path.split('?').next().unwrap() {
            "/tasks" => (200, tasks.iter().enumerate().map(task).collect()),
            _ => (200, json!([])),
        }
    })
}

#[tokio::test]
async fn job_wait_ends_when_all_tasks_complete() {
    let agent = scripted_job_agent(
        vec![
            vec![("running", false), ("running", false)],
            vec![("complete", true), ("failed", false), ("running", false)],
            vec![("complete", true), ("complete", true), ("complete", true)],
        ],
        json!({ "State": "converged" }),
    );
    let (result, out) = wait_on_agent(&agent, Operation::Deploy).await;
    assert_eq!(result, Ok(()));
    let progress: Vec<&str> = out
        .lines()
        .filter_map(|line| line.strip_prefix("job progress: "))
        .collect();
    assert_eq!(
        progress,
        [
            "0 out of 3 complete",
            "1 out of 3 complete",
            "3 out of 3 complete"
        ]
    );
}

#[tokio::test]
async fn failed_job_is_reported_with_its_cause() {
    let agent = scripted_job_agent(
        vec![
            vec![("failed", true), ("running", false)],
            vec![("failed", true), ("complete", true), ("running", false)],
            vec![("failed", true), ("complete", true), ("complete", true)],
        ],
        json!({ "State": "failed", "Cause": "1 out of 3 tasks failed permanently: non-zero exit (3)" }),
    );
    let (result, _) = wait_on_agent(&agent, Operation::Deploy).await;
    let error = result.unwrap_err().to_string();
    assert!(
        error.contains("job failed: 1 out of 3 tasks failed permanently: non-zero exit (3)"),
        "{error}"
    );
}

/// With a missing image or an unsatisfiable constraint the wait may never end, but that is not an
/// error.
#[tokio::test]
async fn unschedulable_task_shows_interrupt_hint_once() {
    let mut polls = 0;
    let agent = FakeAgent::start(move |request: FakeRequest| {
        match request.path.split('?').next().unwrap() {
            "/services/abc" => {
                polls += 1;
                let state = if polls < 4 {
                    "in_progress"
                } else {
                    "converged"
                };
                (200, poll_state(&[]).with_verdict(state, "").service())
            }
            "/tasks" => {
                let (state, error) = if polls < 4 {
                    ("pending", "no suitable node")
                } else {
                    ("running", "")
                };
                let task = |slot: u64| {
                    json!({ "Slot": slot, "NodeID": "", "DesiredState": "running",
                "Status": { "State": state, "Err": error, "Timestamp": "2026-11-22T20:35:30Z" } })
                };
                (200, json!([task(1), task(2)]))
            }
            _ => (200, json!([])),
        }
    });
    let (result, out) = wait_on_agent(&agent, Operation::Deploy).await;
    assert_eq!(result, Ok(()));
    let hints: Vec<&str> = out
        .lines()
        .filter(|line| line.starts_with("hint: "))
        .collect();
    assert!(
        matches!(hints[..], [hint] if hint.contains("Ctrl-C") && hint.contains("--no-trunc web")),
        "{out}"
    );
}
