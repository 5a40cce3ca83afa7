//! Tests that the text of a user stays text in the output of commands.

use crate::error::CliError;
use crate::testing::{FakeAgent, console, json_lines_response, run_command};
use serde_json::{Value, json};

const HOSTILE: &str = "x\x1b[31m\r\nforged";

fn service() -> Value {
    let labels = json!({ "com.docker.stack.namespace": HOSTILE, HOSTILE: "a" });
    json!({ "ID": "s1", "Spec": { "Name": "web", "Labels": labels } })
}

fn agent() -> FakeAgent {
    let node = json!({ "ID": "n1", "Spec": { "Labels": { "a": HOSTILE } } });
    let task = json!({
        "ID": "t1", "ServiceID": "s1", "NodeID": "n1", "Slot": 1,
        "Status": { "State": "failed", "Err": HOSTILE },
    });
    let event = json!({
        "Type": "service", "Action": "update",
        "Actor": { "ID": "s1", "Attributes": { "error": HOSTILE } },
    });

    FakeAgent::start(move |request| {
        let response = match request.path.split('?').next().unwrap() {
            "/services" => json!([service()]),
            "/peer/stacks" => json!([{ "Name": HOSTILE }]),
            "/nodes" => json!([node]),
            "/nodes/n1" => node.clone(),
            "/tasks" => json!([task]),
            "/events" => json_lines_response(std::slice::from_ref(&event)),
            path if path.starts_with("/services/") => service(),
            _ => json!([]),
        };
        (200, response)
    })
}

#[tokio::test]
async fn text_of_user_adds_no_escape_and_no_line() {
    let agent = agent();

    for command in [
        "service ps web",
        "service ps --no-trunc web",
        "service ps --no-trunc --format {{.Error}} web",
        "service inspect --pretty web",
        "node inspect --pretty n1",
        "stack ls",
        "stack ls -q",
        "events",
        "events --format {{.Actor.Attributes.error}}",
    ] {
        let out = run_command(command, &agent).await.out;
        assert!(out.contains(r"x\u001b[31m\r"), "{command}: {out:?}");
        assert!(!out.contains(['\x1b', '\r']), "{command}: {out:?}");
        assert!(!out.contains("\nforged"), "{command}: {out:?}");
    }
}

#[tokio::test]
async fn json_keeps_the_text() {
    let out = run_command("service inspect web", &agent()).await.out;
    assert_eq!(
        serde_json::from_str::<Value>(&out).unwrap(),
        json!([service()])
    );
}

#[test]
fn warnings_notes_and_errors_are_escaped() {
    let indented = "x\\u001b[31m\\r\n  forged";
    let (mut console, _, err) = console(false);
    console.warn(HOSTILE);
    console.note(HOSTILE);
    assert_eq!(err.text(), format!("warning: {indented}\n{indented}\n"));
    assert_eq!(CliError::new(HOSTILE).message(), indented);
}

#[test]
fn log_on_terminal_keeps_only_its_colours() {
    let log = "\x1b[1;31mred\x1b[m\r\n\x1b[2Ja\rb\x1b]52;c;eA==\x07\u{9b}\x1b[?1m\n";
    let on_terminal =
        "\x1b[1;31mred\x1b[m\n\\u001b[2Ja\\rb\\u001b]52;c;eA==\\u0007\\u009b\\u001b[?1m\n";

    for (is_terminal, expected) in [(true, on_terminal), (false, log)] {
        let (mut console, out, err) = console(is_terminal);
        console.print_log(log).unwrap();
        console.print_log_to_err(log);
        assert_eq!([out.text(), err.text()], [expected; 2]);
    }
}
