//! Tests of the challenge that a host gets if it is no wildcard, and a DNS hook is set.

use super::FakeCa;
use super::jobs::{order_job, run_failing_at_once, script_order};
use crate::hook::tests::Script;
use peer_model::https::host::HostName;
use peer_model::https::{Challenge, Failure, FailureKind, OrderJob};
use peer_model::problem::printable;
use serde_json::{Value, json};

const DNS: &str = "dns-01";
const HTTP: &str = "http-01";
const REFUSING_HOOK: &str = "echo 'unknown zone' >&2; exit 1";

fn challenge(kind: &str, status: &str) -> Value {
    json!({"type": kind, "url": format!("@/{kind}"), "token": "token", "status": status})
}

fn script_authorization(ca: &FakeCa, status: &str, challenges: &[Value]) {
    let body = json!({
        "identifier": {"type": "dns", "value": "example.com"},
        "status": status,
        "challenges": challenges,
    });
    ca.script("/authz", 200, &[], &body.to_string());
}

/// Starts a CA whose next order has these challenges.
async fn ca_with(challenges: &[Value]) -> FakeCa {
    let ca = FakeCa::start().await;
    script_order(&ca, "/new-order", "pending");
    script_authorization(&ca, "pending", challenges);

    for kind in [DNS, HTTP] {
        let started = challenge(kind, "processing").to_string();
        ca.script(&format!("/{kind}"), 200, &[], &started);
    }
    ca
}

async fn ca_with_both_challenges() -> FakeCa {
    ca_with(&[challenge(HTTP, "pending"), challenge(DNS, "pending")]).await
}

fn script_failed_validation(ca: &FakeCa, kind: &str) {
    let mut failed = challenge(kind, "invalid");
    failed["error"] = json!({"type": "urn:ietf:params:acme:error:unauthorized"});

    script_order(ca, "/order", "invalid");
    script_authorization(ca, "invalid", &[failed]);
}

/// Runs an order. Even a validated one fails, because the CA refuses its finalization.
async fn run(ca: &FakeCa, hook: &Script) -> Failure {
    ca.script_problem("/finalize", 400, "badCSR");

    let job = OrderJob {
        host: HostName::parse("example.com").unwrap(),
        challenge: Challenge::Dns {
            hook: hook.path.clone(),
        },
        ..order_job(ca)
    };
    run_failing_at_once(&job).await
}

#[tokio::test]
async fn exit_status_of_hook_selects_challenge_within_one_order() {
    for (commands, path) in [("", "/dns-01"), (REFUSING_HOOK, "/http-01")] {
        let ca = ca_with_both_challenges().await;
        script_order(&ca, "/order", "ready");
        let hook = Script::new(commands);

        let failure = run(&ca, &hook).await;

        let expected = ["/new-order", "/authz", path, "/order", "/finalize"];
        assert_eq!(ca.paths()[..expected.len()], expected);
        assert!(!failure.reason.contains("hook"), "{failure:?}");
        assert!(hook.log().contains("cleanup"));
    }
}

#[tokio::test]
async fn ca_without_dns_challenge_validates_by_http() {
    let ca = ca_with(&[challenge(HTTP, "pending")]).await;
    script_order(&ca, "/order", "ready");

    run(&ca, &Script::new("")).await;

    assert_eq!(ca.paths()[2..5], ["/http-01", "/order", "/finalize"]);
}

#[tokio::test]
async fn failure_of_both_challenges_reports_both_reasons() {
    let ca = ca_with_both_challenges().await;
    script_failed_validation(&ca, HTTP);

    let failure = run(&ca, &Script::new(REFUSING_HOOK)).await;

    assert_eq!(failure.kind, FailureKind::OrderInvalid);
    assert!(failure.reason.contains("unknown zone"), "{failure:?}");
    assert!(failure.reason.contains("port 80"), "{failure:?}");
}

#[tokio::test]
async fn long_output_of_hook_does_not_hide_reason_of_http_challenge() {
    let ca = ca_with_both_challenges().await;
    script_failed_validation(&ca, HTTP);

    let failure = run(&ca, &Script::new("seq 1000 >&2; exit 1")).await;

    let stored = printable(&failure.reason);
    assert!(stored.contains("port 80 of the nodes"), "{stored}");
    assert!(stored.contains("the DNS hook"), "{stored}");
}

#[tokio::test]
async fn failed_dns_validation_starts_no_other_challenge() {
    let ca = ca_with_both_challenges().await;
    script_failed_validation(&ca, DNS);

    let failure = run(&ca, &Script::new("")).await;

    assert_eq!(ca.paths()[2..], ["/dns-01", "/order", "/authz"]);
    assert!(failure.reason.contains("outside its zones"), "{failure:?}");
    assert!(!failure.reason.contains("port 80"), "{failure:?}");
}

#[tokio::test]
async fn failure_of_challenge_from_earlier_attempt_gets_its_own_advice() {
    let ca = ca_with(&[challenge(HTTP, "processing"), challenge(DNS, "pending")]).await;
    script_failed_validation(&ca, HTTP);

    let failure = run(&ca, &Script::new("")).await;

    assert!(failure.reason.contains("port 80"), "{failure:?}");
}
