//! Tests of the certificate that each host gets, and of the conditions if it gets none.

use super::*;
use peer_model::https::{CertificateId, Challenge, TlsError};

#[test]
fn cluster_without_routes_creates_no_account_and_sets_no_timer() {
    let mut cluster = Cluster::new(&[Full]);
    cluster.submit(create_service("web")).unwrap();
    cluster.change_acme(email_change("ops@example.com"));

    let core = &cluster.cores[0];
    let term = core.cluster.lease.held_term(cluster.mono).unwrap();
    let plan = crate::features::https::planner::plan(&core.cluster, term, cluster.now().wall);
    assert_eq!(plan.wake_at, None);
    assert_eq!(core.certificates.deadline(), None);
    assert_eq!(cluster.jobs(), []);
}

#[test]
fn hosts_that_cannot_be_ordered_have_conditions_until_settings_allow_it() {
    let mut cluster = Cluster::new(&[Full]);
    cluster.create_routes(&["*.example.com", "own.test,tls=custom", "plain.test,tls=off"]);
    assert_eq!(
        cluster.tls_conditions(),
        [
            ConditionKind::AcmeEmailMissing,
            ConditionKind::CertificateMissing
        ]
    );

    cluster.change_acme(email_change("ops@example.com"));
    assert_eq!(
        cluster.tls_conditions(),
        [
            ConditionKind::DnsHookMissing,
            ConditionKind::CertificateMissing
        ]
    );
    assert!(matches!(
        cluster.submit(Request::RenewCertificate(host("own.test"))),
        Err(RequestError::Tls(TlsError::NotOrdered { .. }))
    ));

    let hook = "/bin/hook".to_owned();
    cluster.change_acme(AcmeSettingsChange {
        dns_hook: Some(hook.clone()),
        ..AcmeSettingsChange::default()
    });
    cluster.complete_account_job("first");

    let job = cluster.await_order();
    assert_eq!(job.challenge, Challenge::Dns { hook });
    cluster.issue(&job, "01", 9 * HOUR).unwrap();
    assert_eq!(cluster.served(0, HOST), Some("01"));
    assert_eq!(cluster.served(0, "a.b.example.com"), None);
    assert!(cluster.certificates[&0].challenge_hosts.is_empty());
}

#[test]
fn new_hook_ends_backoff_of_plain_host_and_nodes_still_answer_http_challenges() {
    let (mut cluster, first) = Cluster::with_order(&[Full]);
    cluster
        .fail(&first, failure(FailureKind::OrderInvalid, None))
        .unwrap();

    let hook = "/bin/hook".to_owned();
    cluster.change_acme(AcmeSettingsChange {
        dns_hook: Some(hook.clone()),
        ..AcmeSettingsChange::default()
    });

    let job = cluster.order_jobs().remove(0);
    assert_eq!(job.challenge, Challenge::Dns { hook });
    assert_eq!(
        cluster.certificates[&0].challenge_thumbprint(HOST),
        Some("first")
    );
}

#[test]
fn added_certificate_prevents_order_until_shortly_before_it_expires() {
    let mut cluster = Cluster::new(&[Full]);
    cluster.add_certificate("*.example.com", "0a", 10 * HOUR);
    cluster.create_routes(&[HOST]);
    cluster.change_acme(email_change("ops@example.com"));
    assert_eq!(cluster.served(0, HOST), Some("0a"));
    assert_eq!(cluster.jobs(), []);

    cluster.skip(9 * HOUR);
    assert_eq!(
        cluster.tls_conditions(),
        [ConditionKind::CertificateExpiring]
    );
    cluster.complete_account_job("first");
    let job = cluster.await_order();
    assert!(
        cluster.certificates[&0]
            .challenge_thumbprint(HOST)
            .is_some()
    );
    cluster.issue(&job, "01", 9 * HOUR).unwrap();
    assert_eq!(cluster.served(0, HOST), Some("0a"));

    cluster.skip(HOUR);
    assert_eq!(cluster.served(0, HOST), Some("01"));

    let views = cluster.cores[0].query().certificates();
    let states = Vec::from_iter(views.into_iter().map(|view| (view.id, view.status.state)));
    assert_eq!(
        states,
        [
            (
                CertificateId::Added("own".to_owned()),
                CertificateState::Expired
            ),
            (CertificateId::Issued(host(HOST)), CertificateState::Valid),
        ]
    );
}

#[test]
fn expired_certificate_is_served_and_reported_until_it_is_removed() {
    let mut cluster = Cluster::new(&[Full]);
    cluster.create_routes(&["*.example.com,tls=custom"]);
    cluster.add_certificate(HOST, "0a", HOUR);
    assert_eq!(cluster.served(0, HOST), Some("0a"));
    assert_eq!(cluster.tls_conditions(), []);

    cluster.skip(HOUR);
    assert_eq!(cluster.served(0, HOST), Some("0a"));
    assert_eq!(
        cluster.tls_conditions(),
        [ConditionKind::CertificateExpired]
    );

    let removal = Request::RemoveCertificate("own".to_owned());
    assert_eq!(cluster.submit(removal.clone()).unwrap().warnings.len(), 1);
    assert_eq!(cluster.served(0, HOST), None);
    assert!(matches!(
        cluster.submit(removal),
        Err(RequestError::NotFound(_))
    ));
}

#[test]
fn unchanged_certificate_is_shared_between_hosts_and_tables() {
    let mut cluster = Cluster::new(&[Full]);
    cluster.create_routes(&[HOST, "www.example.com"]);
    cluster.add_certificate("*.example.com", "0a", HOUR);
    let first = cluster.certificates[&0].clone();

    let spec_json = SPEC.replace("web", "api").replacen(
        '{',
        r#"{"Labels": {"peer.route.api": "host=api.example.com,target=8080"}, "#,
        1,
    );
    cluster
        .submit(Request::CreateService {
            spec_json,
            auth: None,
            existing_volumes: Vec::new(),
        })
        .unwrap();

    let shared = first.certificate(HOST).unwrap();
    let second = &cluster.certificates[&0].certificates;
    assert_eq!(second.len(), 3);
    assert!(second.values().all(|other| Arc::ptr_eq(shared, other)));
}

#[test]
fn batch_with_invalid_part_changes_no_setting() {
    let mut cluster = Cluster::new(&[Full]);
    let batch = |hook: &str| {
        let hook_change = AcmeSettingsChange {
            dns_hook: Some(hook.to_owned()),
            ..AcmeSettingsChange::default()
        };
        let parts = [email_change("ops@example.com"), hook_change];
        Request::batch(parts.map(Request::UpdateAcmeSettings).into())
    };

    cluster.submit(batch("hook")).unwrap_err();
    assert_eq!(cluster.cores[0].query().acme().email, None);

    cluster.submit(batch("/bin/hook")).unwrap();
    let settings = cluster.cores[0].query().acme();
    assert!(settings.email.is_some() && settings.dns_hook.is_some());
}

#[test]
fn service_with_hosts_that_get_no_certificate_has_one_warning_for_each_cause() {
    let mut cluster = Cluster::new(&[Full]);
    cluster.add_certificate("added.test", "0a", 10 * HOUR);

    let warnings = cluster.create_routes(&[
        "a.test",
        "b.test",
        "added.test",
        "own.test,tls=custom",
        "plain.test,tls=off",
    ]);

    let [custom, email] = warnings.as_slice() else {
        panic!("{warnings:?}");
    };
    assert!(custom.starts_with("own.test gets no certificate"));
    assert!(custom.contains("peer tls add"));
    assert!(email.starts_with("a.test (and 1 more) gets no certificate"));
    assert!(email.contains("--acme-email"));
}

#[test]
fn service_in_cluster_with_email_has_warning_only_for_wildcard() {
    let mut cluster = Cluster::new(&[Full]);
    cluster.change_acme(email_change("ops@example.com"));

    let warnings = cluster.create_routes(&[HOST, "*.example.org"]);

    assert_eq!(warnings.len(), 1);
    assert!(warnings[0].starts_with("*.example.org gets no certificate"));
    assert!(warnings[0].contains("--acme-dns-hook"));
}

#[test]
fn replacement_or_removal_warns_about_hosts_that_lose_their_certificate() {
    let mut cluster = Cluster::new(&[Full]);
    cluster.create_routes(&[HOST, "other.test"]);
    cluster.add_certificate(HOST, "0a", HOUR);

    for (name, loses_host) in [("*.example.com", false), ("other.test", true)] {
        let request = Request::AddCertificate {
            name: "own".to_owned(),
            certificate: Box::new(cluster.new_certificate(name, "0b", HOUR)),
        };
        let warnings = cluster.submit(request).unwrap().warnings;

        let is_named = warnings.iter().any(|each| each.message.contains(HOST));
        assert_eq!(is_named, loses_host, "{name}");
    }

    let reply = cluster.submit(Request::RemoveCertificate("own".to_owned()));
    assert!(reply.unwrap().warnings[0].message.contains("other.test"));
}

/// Adds a certificate for [`HOST`] whose validity starts after `delay`.
fn add_future(cluster: &mut Cluster, name: &str, serial: &str, delay: Duration) -> Reply {
    let mut certificate = cluster.new_certificate(HOST, serial, delay + 10 * HOUR);
    certificate.chain.not_before = cluster.now().wall + delay;

    cluster.submit(Request::AddCertificate {
        name: name.to_owned(),
        certificate: Box::new(certificate),
    })
}

#[test]
fn future_certificate_needs_another_name_than_the_one_in_use() {
    let mut cluster = Cluster::new(&[Full]);
    cluster.create_routes(&[HOST]);
    cluster.add_certificate(HOST, "0a", 2 * HOUR);

    let error = add_future(&mut cluster, "own", "0b", HOUR).unwrap_err();
    assert!(error.to_string().contains(HOST), "{error}");
    assert_eq!(cluster.served(0, HOST), Some("0a"));

    add_future(&mut cluster, "next", "0b", HOUR).unwrap();
    assert_eq!(cluster.served(0, HOST), Some("0a"));

    cluster.skip(HOUR);
    assert_eq!(cluster.served(0, HOST), Some("0b"));
}

#[test]
fn future_certificate_replaces_an_unused_or_invalid_one_or_within_clock_tolerance() {
    let mut cluster = Cluster::new(&[Full]);
    cluster.add_certificate(HOST, "0a", HOUR);
    add_future(&mut cluster, "own", "0b", HOUR).expect("the old one is unused");

    cluster.create_routes(&[HOST]);
    add_future(&mut cluster, "own", "0c", HOUR).expect("the old one is not valid");

    cluster.add_certificate(HOST, "0d", HOUR);
    add_future(&mut cluster, "own", "0e", MINUTE).expect("the clock may be behind");
    assert_eq!(cluster.served(0, HOST), Some("0e"));
}
