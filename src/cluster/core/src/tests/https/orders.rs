//! Tests of the leader's orders, their backoff and renewals.

use super::*;
use peer_model::https::{AcmeState, Challenge, JOB_TIMEOUT, RenewalWindow, TlsError};

const OUTDATED: Reply = Err(RequestError::Tls(TlsError::JobOutdated));

#[test]
fn leader_orders_once_and_every_full_node_serves_the_certificate() {
    let (mut cluster, job) = Cluster::with_order(&[Full, Full, Full]);
    assert_eq!(job.challenge, Challenge::Http);
    assert_eq!(job.account.key, key("first"));
    assert_eq!(cluster.status().state, CertificateState::Ordering);
    assert_eq!(Vec::from_iter(cluster.acme_jobs.keys()), [&0]);
    for table in cluster.certificates.values() {
        assert_eq!(table.challenge_thumbprint(HOST), Some("first"));
        assert_eq!(table.challenge_thumbprint("other.example.com"), None);
    }

    cluster.start_order(&job);
    assert!(!cluster.disk_contains(1, KEY_MARKER));
    cluster.issue(&job, "01", 9 * HOUR).unwrap();

    assert_eq!(cluster.order_jobs(), []);
    assert_eq!(cluster.status().state, CertificateState::Valid);
    assert_eq!(cluster.tls_conditions(), []);
    for i in 0..3 {
        assert_eq!(cluster.served(i, HOST), Some("01"));
        assert!(!cluster.disk_contains(i, KEY_MARKER));
    }
}

#[test]
fn new_leader_resumes_order_and_keeps_a_late_certificate() {
    let (mut cluster, first) = Cluster::with_order(&[Full, Full, Full]);
    let order = cluster.start_order(&first);

    cluster.isolate(&[0]);
    cluster.run_until(|cluster| cluster.leader().is_some_and(|leader| leader != 0));
    let second = cluster.await_order();
    assert_eq!(second.pending, Some(order));
    assert_eq!(cluster.acme_jobs[&0], []);

    let late_failure = failure(FailureKind::OrderInvalid, None);
    assert_eq!(cluster.fail(&first, late_failure), OUTDATED);
    assert_eq!(cluster.order_jobs(), [second]);

    cluster.issue(&first, "01", 9 * HOUR).unwrap();
    assert_eq!(cluster.served(1, HOST), Some("01"));
    assert_eq!(cluster.order_jobs(), []);
}

#[test]
fn new_leader_obeys_late_retry_after() {
    let (mut cluster, job) = Cluster::with_order(&[Full]);
    cluster.restart(0);
    cluster.skip(SEC);

    cluster
        .fail(&job, failure(FailureKind::Temporary, Some(HOUR)))
        .unwrap();

    assert!(cluster.time_to_next_attempt() > 59 * MINUTE);
}

#[test]
fn crash_and_failure_both_count_for_backoff_across_restarts() {
    let (mut cluster, _) = Cluster::with_order(&[Full]);
    cluster.restart(0);
    cluster.skip(SEC);
    assert_eq!(cluster.order_jobs(), []);

    cluster.skip(MINUTE);
    let second = cluster.await_order();
    cluster
        .fail(&second, failure(FailureKind::Temporary, None))
        .unwrap();

    cluster.restart(0);
    cluster.skip(4 * MINUTE);
    assert_eq!(cluster.order_jobs(), []);
    assert_eq!(cluster.status().state, CertificateState::Failed);
    assert_eq!(
        cluster.tls_conditions(),
        [ConditionKind::CertificateOrderFailed]
    );

    cluster.skip(2 * MINUTE);
    assert_eq!(cluster.order_jobs().len(), 1);
}

#[test]
fn attempt_without_result_fails_after_timeout() {
    let (cluster, job) = Cluster::with_order(&[Full]);
    let late = cluster.now().wall + JOB_TIMEOUT;

    let plan =
        crate::features::https::planner::plan(&cluster.cores[0].cluster, job.ticket.term, late);

    assert_eq!(plan.jobs, []);
    let [(_, Some(Value::CertificateOrder(order)))] = plan.changes.as_slice() else {
        panic!("{plan:?}");
    };
    let attempts = order.attempts.as_ref().unwrap();
    assert!(!attempts.is_open && attempts.backoff_until > late);
}

#[test]
fn renew_ends_backoff_but_not_retry_after() {
    let (mut cluster, first) = Cluster::with_order(&[Full]);
    cluster
        .fail(&first, failure(FailureKind::Temporary, None))
        .unwrap();
    assert_eq!(cluster.order_jobs(), []);

    cluster
        .submit(Request::RenewCertificate(host(HOST)))
        .unwrap();
    let second = cluster.order_jobs().remove(0);
    cluster
        .fail(&second, failure(FailureKind::Temporary, Some(HOUR)))
        .unwrap();

    let receipt = cluster
        .submit(Request::RenewCertificate(host(HOST)))
        .unwrap();
    assert_eq!(receipt.warnings.len(), 1);
    assert_eq!(cluster.order_jobs(), []);
    assert!(cluster.time_to_next_attempt() > 59 * MINUTE);
}

#[test]
fn renew_abandons_pending_order() {
    let (mut cluster, first) = Cluster::with_order(&[Full]);
    cluster.start_order(&first);
    cluster
        .fail(&first, failure(FailureKind::Temporary, None))
        .unwrap();

    cluster
        .submit(Request::RenewCertificate(host(HOST)))
        .unwrap();
    assert_eq!(cluster.await_order().pending, None);
}

#[test]
fn order_that_never_ends_is_abandoned_after_a_last_check() {
    let (mut cluster, mut job) = Cluster::with_order(&[Full]);
    let order = cluster.start_order(&job);

    for (wait, expected) in [
        (2 * MINUTE, Some(&order)),
        (2 * HOUR, Some(&order)),
        (20 * MINUTE, None),
    ] {
        cluster
            .fail(&job, failure(FailureKind::Temporary, None))
            .unwrap();
        cluster.skip(wait);

        job = cluster.await_order();
        assert_eq!(job.pending.as_ref(), expected, "after {wait:?}");
    }
}

#[test]
fn orders_respect_concurrency_and_rate_limit() {
    let mut cluster = Cluster::new(&[Full]);
    let hosts = Vec::from_iter((0..10).map(|number| format!("h{number}.example.com")));
    cluster.create_routes(&Vec::from_iter(hosts.iter().map(String::as_str)));

    // Only five more attempts fit into the limit.
    let now = cluster.now();
    let state = AcmeState {
        account_attempts: None,
        recent_orders: vec![now.wall; limits::MAX_ACME_ORDERS - 5],
    };
    let change = (Key::AcmeState, Some(Value::AcmeState(Box::new(state))));
    append_entry(&mut cluster.cores[0], vec![change], now);
    cluster.handle(0, Event::Wake);

    cluster.change_acme(email_change("ops@example.com"));
    cluster.complete_account_job("first");
    let jobs = cluster.order_jobs();
    assert_eq!(jobs.len(), limits::MAX_ACME_JOBS);

    for job in jobs {
        cluster.issue(&job, "01", 90 * HOUR).unwrap();
    }
    let [last] = &cluster.order_jobs()[..] else {
        panic!("{:?}", cluster.jobs());
    };
    cluster.issue(last, "01", 90 * HOUR).unwrap();

    cluster.skip(2 * HOUR);
    assert_eq!(cluster.order_jobs(), []);
    cluster.skip(HOUR);
    assert_eq!(cluster.order_jobs().len(), limits::MAX_ACME_JOBS);
}

#[test]
fn short_certificate_is_renewed_with_a_third_left_and_serves_until_then() {
    let mut cluster = Cluster::with_certificate(&[Full], MINUTE);

    for (old, new) in [("01", "02"), ("02", "03")] {
        cluster.run(39 * SEC);
        assert_eq!(cluster.order_jobs(), []);

        cluster.run(SEC);
        let job = cluster.order_jobs().remove(0);
        assert!(job.replaces_pem.as_ref().unwrap().ends_with(old));
        assert_eq!(cluster.served(0, HOST), Some(old));

        cluster.issue(&job, new, MINUTE).unwrap();
    }
}

#[test]
fn renewal_follows_the_window_and_keeps_its_random_time() {
    let mut cluster = Cluster::with_certificate(&[Full], 90 * HOUR);
    assert!(matches!(cluster.jobs(), [AcmeJob::RenewalInfo(_)]));

    let now = cluster.now().wall;
    let window = RenewalWindow {
        start: now + 2 * HOUR,
        end: now + 3 * HOUR,
    };
    let report = AcmeReport::RenewalInfo {
        host: host(HOST),
        serial: "01".to_owned(),
        window: Some(window),
        poll_after: HOUR,
    };
    cluster.report(report.clone()).unwrap();
    assert_eq!(cluster.jobs(), []);
    let renew_at = cluster.status().next_attempt.unwrap();
    assert!((window.start..=window.end).contains(&renew_at));

    cluster.skip(HOUR);
    assert!(matches!(cluster.jobs(), [AcmeJob::RenewalInfo(_)]));
    cluster.report(report).unwrap();
    assert_eq!(cluster.status().next_attempt, Some(renew_at));

    cluster.skip(2 * HOUR);
    assert_eq!(cluster.status().state, CertificateState::Renewing);
}

#[test]
fn expired_certificate_from_the_ca_backs_off_and_replaces_no_valid_one() {
    let mut cluster = Cluster::with_certificate(&[Full], 9 * HOUR);
    cluster
        .submit(Request::RenewCertificate(host(HOST)))
        .unwrap();
    let job = cluster.await_order();

    let certificate = cluster.new_certificate(HOST, "02", SEC);
    cluster.run(2 * SEC);
    let report = AcmeReport::Issued {
        ticket: job.ticket,
        host: job.host,
        certificate,
    };
    cluster.report(report).unwrap();

    assert_eq!(cluster.served(0, HOST), Some("01"));
    assert_eq!(cluster.order_jobs(), []);
    assert!(cluster.status().error.unwrap().contains("clock"));
}

#[test]
fn new_directory_reissues_at_once_and_late_certificate_does_not_undo_that() {
    let mut cluster = Cluster::with_certificate(&[Full], 9 * HOUR);
    cluster
        .submit(Request::RenewCertificate(host(HOST)))
        .unwrap();
    let old_job = cluster.await_order();
    cluster
        .fail(&old_job, failure(FailureKind::Temporary, Some(HOUR)))
        .unwrap();

    cluster.change_acme(AcmeSettingsChange {
        directory: Some("https://other.example".to_owned()),
        ..AcmeSettingsChange::default()
    });
    assert_eq!(cluster.complete_account_job("second").account, None);

    let job = cluster.order_jobs().remove(0);
    assert_eq!(job.replaces_pem, None);
    assert_eq!(cluster.served(0, HOST), Some("01"));
    cluster.issue(&job, "02", 9 * HOUR).unwrap();

    assert_eq!(cluster.issue(&old_job, "03", 9 * HOUR), OUTDATED);
    assert_eq!(cluster.served(0, HOST), Some("02"));
}

#[test]
fn new_email_updates_the_account_after_running_orders() {
    let (mut cluster, job) = Cluster::with_order(&[Full]);
    cluster.change_acme(email_change("new@example.com"));
    assert_eq!(cluster.jobs().len(), 1);

    cluster.issue(&job, "01", 9 * HOUR).unwrap();
    let job = cluster.complete_account_job("first");

    assert_eq!(job.email, "new@example.com");
    assert!(job.account.is_some() && !job.replaces_key);
    assert!(matches!(cluster.jobs(), [AcmeJob::RenewalInfo(_)]));
}

#[test]
fn rejected_account_is_checked_and_its_failure_is_reported() {
    let (mut cluster, job) = Cluster::with_order(&[Full]);
    cluster
        .fail(&job, failure(FailureKind::AccountRejected, None))
        .unwrap();

    let report = AcmeReport::AccountFailed {
        ticket: cluster.account_job().ticket,
        failure: failure(FailureKind::Temporary, Some(HOUR)),
    };
    cluster.report(report).unwrap();

    cluster.skip(10 * MINUTE);
    assert_eq!(cluster.jobs(), []);
    assert!(cluster.time_to_next_attempt() > 45 * MINUTE);
    assert!(
        cluster
            .tls_conditions()
            .contains(&ConditionKind::AcmeAccountFailed)
    );
}

#[test]
fn order_with_rejected_account_is_repeated_at_once_but_only_once() {
    let (mut cluster, job) = Cluster::with_order(&[Full]);
    let rejection = failure(FailureKind::AccountRejected, None);

    cluster.fail(&job, rejection.clone()).unwrap();
    assert_eq!(cluster.time_to_next_attempt(), Duration::ZERO);

    cluster.complete_account_job("second");
    let job = cluster.await_order();
    assert_eq!(job.account.key, key("second"));

    cluster.fail(&job, rejection).unwrap();
    assert!(cluster.time_to_next_attempt() > 4 * MINUTE);
}

#[test]
fn records_of_removed_route_stay_until_they_have_expired() {
    let mut cluster = Cluster::with_certificate(&[Full], 2 * HOUR);
    cluster
        .submit(Request::RenewCertificate(host(HOST)))
        .unwrap();
    let job = cluster.await_order();
    cluster
        .fail(&job, failure(FailureKind::Temporary, Some(HOUR)))
        .unwrap();

    let id = cluster.store(0).services().next().unwrap().id;
    cluster
        .submit(Request::RemoveService { id, created: None })
        .unwrap();
    assert_eq!(cluster.served(0, HOST), None);
    assert_eq!(cluster.store(0).certificate_orders().count(), 1);

    cluster.skip(HOUR);
    assert_eq!(cluster.store(0).certificate_orders().count(), 0);
    assert_eq!(cluster.store(0).certificates().count(), 1);

    cluster.skip(HOUR);
    assert_eq!(cluster.store(0).certificates().count(), 0);
}
