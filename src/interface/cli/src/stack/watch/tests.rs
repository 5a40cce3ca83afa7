//! Tests of the wait for a release, with scripted states.

use super::*;
use crate::testing::{CommandOutput, FakeAgent, HANG_UP, console};
use serde_json::{Value, json};

/// Watches release 1, whose polls get `responses`. Also returns the number of all requests.
async fn watch(responses: Vec<(u16, Value)>) -> (CommandOutput, usize) {
    let mut responses = responses.into_iter();
    let agent = FakeAgent::start(move |request| match request.path.as_str() {
        "/peer/stacks/st/releases/1" => responses.next().unwrap(),
        _ => (200, json!([])),
    });
    let client = agent.client();
    let (mut console, out, err) = console(false);

    let release = ReleaseCreated {
        number: 1,
        id: "a".to_owned(),
    };
    let mut watcher = ReleaseWatcher::new("st", release, WatchOptions::default(), &client);
    let request = ReleaseRequest::default();

    let output = CommandOutput {
        result: watcher.watch_to_end(&request, &mut console).await,
        out: out.text(),
        err: err.text(),
    };
    (output, agent.requests().len())
}

fn release(state: &str, mut fields: Value) -> (u16, Value) {
    fields["Number"] = json!(1);
    fields["ID"] = json!("a");
    fields["State"] = json!(state);
    (200, fields)
}

#[tokio::test]
async fn watch_outlasts_agent_restart_and_prints_each_change_once() {
    let created = json!({"Changes": [{"Action": "create", "Kind": "network", "Name": "n"}]});

    let (output, _) = watch(vec![
        release("waiting", json!({"WaitsFor": 7})),
        release("running", created.clone()),
        (HANG_UP, json!({})),
        release("succeeded", created),
    ])
    .await;

    assert_eq!(output.result, Ok(()));
    assert_eq!(output.out, "Creating network n\n");
    assert!(output.err.contains("waiting for release 7"));
}

#[tokio::test]
async fn watch_of_unchanged_stack_polls_no_service() {
    let service = |index| json!({"Name": format!("s{index}"), "Step": "unchanged"});
    let services = Vec::from_iter((0..100).map(service));

    let (output, requests) = watch(vec![release("succeeded", json!({"Services": services}))]).await;

    assert!(output.out.contains("Unchanged service s99\n"));
    assert!(output.out.contains("s99: converged\n"));
    assert_eq!(requests, 2);
}

#[tokio::test]
async fn watch_of_removed_stack_fails_although_its_number_is_reused() {
    for response in [
        (404, json!({})),
        (200, json!({"Number": 1, "ID": "b", "State": "succeeded"})),
    ] {
        let (output, _) = watch(vec![response]).await;

        let error = output.result.unwrap_err();
        assert_eq!(error.message(), "stack st was removed during release 1");
    }
}

#[tokio::test]
async fn watch_fails_for_every_state_that_is_no_success() {
    for state in [
        "failed",
        "rolled_back",
        "cancelled",
        "replaced",
        "overridden",
        "new",
    ] {
        let (output, _) = watch(vec![release(state, json!({}))]).await;

        assert_eq!(output.result.unwrap_err().code(), 1, "{state}");
    }
}
