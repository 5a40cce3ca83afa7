//! Tests of whole jobs, from the set of jobs to the reports.

use super::FakeCa;
use crate::client::CaClient;
use crate::hook::tests::Script;
use crate::job::JobRunner;
use crate::order::Attempt;
use crate::{Cluster, Issuer, SubmitError, renewal};
use futures_util::future::BoxFuture;
use hyper_util::client::proxy::matcher::Matcher;
use parking_lot::Mutex;
use peer_model::https::host::HostName;
use peer_model::https::{
    AccountCredentials, AccountJob, AcmeJob, AcmeReport, CHALLENGE_DELAY, Challenge, Failure,
    FailureKind, JobTicket, OrderJob, RenewalInfoJob, RenewalWindow, SecretText, UnsealedOrder,
};
use peer_model::record::Term;
use peer_model::time::WallTime;
use rcgen::{CertificateParams, KeyPair};
use std::sync::Arc;
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

const HOST: &str = "*.example.com";

/// Records every report, and gives the same reply to all.
struct FakeCluster {
    reply: Result<(), SubmitError>,
    reports: Mutex<Vec<AcmeReport>>,
}

impl Cluster for FakeCluster {
    fn submit(&self, report: AcmeReport) -> BoxFuture<'_, Result<(), SubmitError>> {
        self.reports.lock().push(report);
        Box::pin(std::future::ready(self.reply.clone()))
    }
}

/// Passes the sets to an issuer before any job can start, and returns the reports of all jobs.
pub(super) async fn run_sets(
    sets: Vec<Vec<AcmeJob>>,
    reply: Result<(), SubmitError>,
) -> Vec<AcmeReport> {
    let cluster = Arc::new(FakeCluster {
        reply,
        reports: Mutex::default(),
    });
    let mut issuer = Issuer::new(cluster.clone(), Handle::current());
    issuer.proxies = Arc::new(Matcher::builder().build_lossy());

    for jobs in sets {
        issuer.update(jobs);
    }
    issuer.tasks.close();
    let ended = tokio::time::timeout(Duration::from_secs(60), issuer.tasks.wait());
    ended.await.unwrap();

    cluster.reports.lock().clone()
}

pub(super) async fn run(job: AcmeJob) -> Vec<AcmeReport> {
    run_sets(vec![vec![job]], Ok(())).await
}

async fn run_failing(job: OrderJob) -> Failure {
    match run(AcmeJob::Order(Box::new(job))).await.pop() {
        Some(AcmeReport::OrderFailed { failure, .. }) => failure,
        other => panic!("expected a failure: {other:?}"),
    }
}

/// Runs an attempt that waits for no challenge, and polls the order only once in each step.
pub(super) async fn run_failing_at_once(job: &OrderJob) -> Failure {
    let cancel = CancellationToken::new();
    let proxies = Matcher::builder().build_lossy();
    let client = CaClient::new(&job.server, &proxies, cancel.clone()).await;
    let client = client.unwrap();
    let cluster = FakeCluster {
        reply: Ok(()),
        reports: Mutex::default(),
    };

    let attempt = Attempt {
        job,
        client: &client,
        cluster: &cluster,
        cancel: &cancel,
        started: Instant::now() - CHALLENGE_DELAY,
        step_timeout: Duration::ZERO,
    };
    attempt.run().await.unwrap_err().to_failure()
}

fn ticket(ca: &FakeCa) -> JobTicket {
    JobTicket {
        term: Term::ZERO,
        index: 1,
        directory: ca.server().directory,
        settings_version: 1,
        key_generation: 0,
    }
}

fn account(ca: &FakeCa) -> AccountCredentials {
    AccountCredentials {
        url: format!("{}/account", ca.base),
        thumbprint: "old".to_owned(),
        key: SecretText(
            KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)
                .unwrap()
                .serialize_pem(),
        ),
    }
}

pub(super) fn account_job(ca: &FakeCa) -> AccountJob {
    AccountJob {
        ticket: ticket(ca),
        server: Arc::new(ca.server()),
        email: "ops@example.com".to_owned(),
        eab: None,
        account: Some(account(ca)),
        replaces_key: true,
        next_key: None,
    }
}

pub(super) fn order_job(ca: &FakeCa) -> OrderJob {
    OrderJob {
        ticket: ticket(ca),
        server: Arc::new(ca.server()),
        account: account(ca),
        host: HostName::parse(HOST).unwrap(),
        challenge: Challenge::Http,
        pending: None,
        replaces_pem: None,
    }
}

/// Returns a certificate for [`HOST`] as PEM, and its key.
fn certificate() -> (String, SecretText) {
    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    let mut params = CertificateParams::new(vec![HOST.to_owned()]).unwrap();
    params.use_authority_key_identifier_extension = true;

    let pem = params.self_signed(&key).unwrap().pem();
    (pem, SecretText(key.serialize_pem()))
}

pub(super) fn script_order(ca: &FakeCa, path: &str, status: &str) {
    let body = format!(
        r#"{{"status": "{status}", "authorizations": ["@/authz"], "finalize": "@/finalize",
            "certificate": "@/certificate"}}"#
    );
    ca.script(path, 200, &[("location", "@/order")], &body);
}

fn script_authorization(ca: &FakeCa, status: &str, error: &str) {
    let body = format!(
        r#"{{"identifier": {{"type": "dns", "value": "example.com"}}, "status": "{status}",
            "challenges": [{{"type": "dns-01", "url": "@/challenge", "token": "token",
                "status": "{status}", "error": {error}}}]}}"#
    );
    ca.script("/authz", 200, &[], &body);
}

fn dns_job(ca: &FakeCa, hook: &Script) -> OrderJob {
    script_order(ca, "/new-order", "pending");
    script_authorization(ca, "pending", "null");

    let hook = hook.path.clone();
    OrderJob {
        challenge: Challenge::Dns { hook },
        ..order_job(ca)
    }
}

#[tokio::test]
async fn job_starts_once_and_not_after_leaving_the_set() {
    let ca = FakeCa::start().await;
    let kept = AcmeJob::Order(Box::new(order_job(&ca)));
    let removed = AcmeJob::Account(Box::new(account_job(&ca)));

    let sets = vec![vec![kept.clone(), removed], vec![kept]];
    let reports = run_sets(sets, Ok(())).await;

    assert!(matches!(reports[..], [AcmeReport::OrderFailed { .. }]));
    assert_eq!(ca.paths(), ["/new-order"]);
}

#[tokio::test]
async fn pending_order_is_resumed_in_every_status() {
    for status in ["ready", "processing", "valid"] {
        let ca = FakeCa::start().await;
        let (chain, key) = certificate();
        script_order(&ca, "/order", status);
        // An earlier leader finalizes at the same time.
        ca.script_problem("/finalize", 403, "orderNotReady");
        script_order(&ca, "/order", "valid");
        ca.script("/certificate", 200, &[], &chain);

        let url = format!("{}/order", ca.base);
        let job = OrderJob {
            pending: Some(UnsealedOrder { url, key }),
            ..order_job(&ca)
        };
        let reports = run(AcmeJob::Order(Box::new(job))).await;

        let is_issued = matches!(reports[..], [AcmeReport::Issued { .. }]);
        assert!(is_issued, "{status}: {reports:?}");
    }
}

#[tokio::test]
async fn poll_of_order_waits_for_retry_after() {
    let ca = FakeCa::start().await;
    script_order(&ca, "/new-order", "ready");
    let processing = r#"{"status": "processing", "authorizations": [], "finalize": "@/finalize"}"#;
    ca.script("/finalize", 200, &[("retry-after", "1")], processing);
    ca.script_problem("/order", 400, "badCSR");

    // A slow machine can only lengthen this time.
    let started = Instant::now();
    run_failing(order_job(&ca)).await;

    assert!(started.elapsed() >= Duration::from_secs(1));
    assert_eq!(ca.paths(), ["/new-order", "/finalize", "/order"]);
}

#[tokio::test]
async fn order_that_cluster_has_not_stored_is_not_finalized() {
    let ca = FakeCa::start().await;
    script_order(&ca, "/new-order", "ready");

    let job = AcmeJob::Order(Box::new(order_job(&ca)));
    let reports = run_sets(vec![vec![job]], Err(SubmitError::Outdated)).await;

    assert!(matches!(reports[..], [AcmeReport::OrderStarted { .. }]));
    assert_eq!(ca.paths(), ["/new-order"]);
}

#[tokio::test]
async fn unknown_order_and_refused_replaces_lead_to_plain_order() {
    let ca = FakeCa::start().await;
    ca.script_problem("/new-order", 409, "alreadyReplaced");
    ca.script("/new-order", 429, &[("retry-after", "90")], "");

    let (chain, key) = certificate();
    let url = format!("{}/expired", ca.base);
    let job = OrderJob {
        pending: Some(UnsealedOrder { url, key }),
        replaces_pem: Some(chain),
        ..order_job(&ca)
    };
    let failure = run_failing(job).await;

    assert_eq!(failure.retry_after, Some(Duration::from_secs(90)));
    assert_eq!(ca.paths(), ["/expired", "/new-order", "/new-order"]);
}

/// Cancels the job while its first report is on the way, as the end of the leader's term does.
#[derive(Default)]
struct EndingTerm {
    cancel: CancellationToken,
    reports: Mutex<Vec<AcmeReport>>,
}

impl Cluster for EndingTerm {
    fn submit(&self, report: AcmeReport) -> BoxFuture<'_, Result<(), SubmitError>> {
        Box::pin(async move {
            self.cancel.cancel();
            tokio::task::yield_now().await;

            self.reports.lock().push(report);
            Ok(())
        })
    }
}

#[tokio::test]
async fn retry_after_is_reported_after_the_term_has_ended() {
    let ca = FakeCa::start().await;
    ca.script("/new-order", 429, &[("retry-after", "90")], "");
    let cluster = Arc::new(EndingTerm::default());
    let runner = JobRunner {
        cluster: cluster.clone(),
        proxies: Arc::new(Matcher::builder().build_lossy()),
        cancel: cluster.cancel.clone(),
        stop: CancellationToken::new(),
    };

    Box::pin(runner.run(AcmeJob::Order(Box::new(order_job(&ca))))).await;

    let reports = cluster.reports.lock().clone();
    let [AcmeReport::OrderFailed { failure, .. }] = reports.as_slice() else {
        panic!("{reports:?}");
    };
    assert_eq!(failure.retry_after, Some(Duration::from_secs(90)));
}

#[tokio::test]
async fn order_reports_unknown_account() {
    let ca = FakeCa::start().await;
    ca.script_problem("/new-order", 400, "accountDoesNotExist");

    let failure = run_failing(order_job(&ca)).await;
    assert_eq!(failure.kind, FailureKind::AccountRejected);
}

#[tokio::test]
async fn failed_validation_reports_detail_and_removes_record() {
    let ca = FakeCa::start().await;
    let hook = Script::new("");
    let job = dns_job(&ca, &hook);

    let challenge = r#"{"type": "dns-01", "url": "@/challenge", "status": "processing"}"#;
    ca.script("/challenge", 200, &[], challenge);
    script_order(&ca, "/order", "invalid");
    let problem = r#"{"type": "urn:ietf:params:acme:error:dns", "detail": "NXDOMAIN"}"#;
    script_authorization(&ca, "invalid", problem);

    let failure = run_failing(job).await;
    assert_eq!(failure.kind, FailureKind::OrderInvalid);
    assert!(failure.reason.contains("NXDOMAIN (dns)"), "{failure:?}");
    assert!(hook.log().contains("cleanup"));
}

#[tokio::test]
async fn order_survives_transient_failure_of_each_request() {
    let ca = FakeCa::start().await;
    let hook = Script::new("");
    let (chain, key) = certificate();

    script_order(&ca, "/order", "pending");
    ca.script_problem("/authz", 404, "malformed");
    script_authorization(&ca, "pending", "null");

    ca.script("/challenge", 502, &[], "");
    script_order(&ca, "/order", "pending");
    script_authorization(&ca, "valid", "null");
    ca.script_problem("/order", 404, "malformed");
    script_order(&ca, "/order", "ready");

    ca.script_problem("/finalize", 404, "malformed");
    script_order(&ca, "/order", "ready");
    script_order(&ca, "/finalize", "valid");
    ca.script_problem("/certificate", 404, "malformed");
    ca.script("/certificate", 200, &[], &chain);

    let url = format!("{}/order", ca.base);
    let job = OrderJob {
        challenge: Challenge::Dns {
            hook: hook.path.clone(),
        },
        pending: Some(UnsealedOrder { url, key }),
        ..order_job(&ca)
    };
    let reports = run(AcmeJob::Order(Box::new(job))).await;

    let is_issued = matches!(reports[..], [AcmeReport::Issued { .. }]);
    assert!(is_issued, "{reports:?}");
    assert_eq!(hook.log().matches("present").count(), 1);
}

#[tokio::test]
async fn server_error_with_retry_after_is_awaited_within_the_attempt() {
    let ca = FakeCa::start().await;
    let hook = Script::new("");
    let job = dns_job(&ca, &hook);
    let challenge = r#"{"type": "dns-01", "url": "@/challenge", "status": "processing"}"#;
    ca.script("/challenge", 200, &[], challenge);
    ca.script("/order", 500, &[("retry-after", "1")], "");
    script_order(&ca, "/order", "ready");
    ca.script("/finalize", 500, &[("retry-after", "61")], "");

    let started = Instant::now();
    let failure = run_failing_at_once(&job).await;

    assert!(started.elapsed() >= Duration::from_secs(1));
    assert_eq!(failure.retry_after, Some(Duration::from_secs(61)));
}

#[tokio::test]
async fn order_is_repeated_while_ca_has_cached_the_old_key() {
    let ca = FakeCa::start().await;
    let problem = r#"{"type": "urn:ietf:params:acme:error:malformed",
        "detail": "Unable to validate JWS :: JWS verification error"}"#;
    ca.script("/new-order", 400, &[], problem);
    script_order(&ca, "/new-order", "ready");
    ca.script_problem("/finalize", 400, "badCSR");

    run_failing_at_once(&order_job(&ca)).await;

    assert_eq!(ca.paths()[..3], ["/new-order", "/new-order", "/finalize"]);
}

#[tokio::test]
async fn error_of_challenge_that_ca_retries_does_not_end_order() {
    let ca = FakeCa::start().await;
    let hook = Script::new("");
    let job = dns_job(&ca, &hook);

    let challenge = r#"{"type": "dns-01", "url": "@/challenge", "status": "processing",
        "error": {"type": "urn:ietf:params:acme:error:dns"}}"#;
    ca.script("/challenge", 200, &[], challenge);
    script_order(&ca, "/order", "pending");
    script_order(&ca, "/order", "ready");
    ca.script_problem("/finalize", 400, "badCSR");

    let failure = run_failing(job).await;
    assert!(failure.reason.contains("badCSR"), "{failure:?}");
}

#[tokio::test]
async fn stalled_validation_reports_error_of_challenge_despite_long_retry_after() {
    let ca = FakeCa::start().await;
    let hook = Script::new("");
    let job = dns_job(&ca, &hook);

    let challenge = r#"{"type": "dns-01", "url": "@/challenge", "status": "processing"}"#;
    ca.script("/challenge", 200, &[("retry-after", "86400")], challenge);
    script_order(&ca, "/order", "pending");
    let problem = r#"{"type": "urn:ietf:params:acme:error:dns", "detail": "NXDOMAIN"}"#;
    script_authorization(&ca, "pending", problem);

    let failure = run_failing_at_once(&job).await;

    assert_eq!(failure.kind, FailureKind::Temporary);
    let expected = "has not validated the host within 0 s: NXDOMAIN (dns): check";
    assert!(failure.reason.contains(expected), "{failure:?}");
}

#[tokio::test]
async fn failed_validation_with_empty_problem_gets_advice() {
    let ca = FakeCa::start().await;
    script_order(&ca, "/new-order", "invalid");
    script_authorization(&ca, "invalid", "{}");

    let failure = run_failing(order_job(&ca)).await;
    assert!(failure.reason.contains("no reason: check"), "{failure:?}");
}

#[tokio::test]
async fn failed_hook_is_cleaned_up_and_starts_no_challenge() {
    let ca = FakeCa::start().await;
    let hook = Script::new("exit 1");

    let failure = run_failing(dns_job(&ca, &hook)).await;
    assert_eq!(failure.kind, FailureKind::Temporary);
    assert_eq!(ca.paths(), ["/new-order", "/authz"]);
    assert!(hook.log().contains("cleanup"));
}

/// Returns the window that a job reports if the CA suggests these times, without `Retry-After`.
async fn reported_window(start: &str, end: &str) -> Option<RenewalWindow> {
    let ca = FakeCa::start().await;
    let (chain_pem, _) = certificate();
    let path = format!("/ari/{}", renewal::certificate_id(&chain_pem).unwrap());
    let body = format!(r#"{{"suggestedWindow": {{"start": "{start}", "end": "{end}"}}}}"#);
    ca.script(&path, 200, &[], &body);

    let job = RenewalInfoJob {
        server: Arc::new(ca.server()),
        account: account(&ca),
        host: HostName::parse(HOST).unwrap(),
        serial: "01".to_owned(),
        chain_pem,
        due: WallTime(0),
    };
    let report = run(AcmeJob::RenewalInfo(Box::new(job))).await.pop();

    let Some(AcmeReport::RenewalInfo { window, .. }) = report else {
        panic!("expected a window");
    };
    window
}

#[tokio::test]
async fn renewal_window_needs_no_retry_after() {
    let window = reported_window("1970-01-01T00:00:01Z", "1970-01-01T00:00:02Z").await;

    let expected = RenewalWindow {
        start: WallTime(1000),
        end: WallTime(2000),
    };
    assert_eq!(window, Some(expected));
}

#[tokio::test]
async fn renewal_window_keeps_fractions_of_seconds() {
    let window = reported_window("1970-01-01T00:00:01.9Z", "1970-01-01T00:00:02.25Z").await;

    let expected = RenewalWindow {
        start: WallTime(1900),
        end: WallTime(2250),
    };
    assert_eq!(window, Some(expected));
}
