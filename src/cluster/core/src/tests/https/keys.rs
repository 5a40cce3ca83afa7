//! Tests of the nodes that hold private keys, and of the keys in backups.

use super::*;
use crate::features::https::key_holders;
use peer_model::https::{CertificateId, TLS_LABEL, TlsError, UnsealedExternalAccount};

fn set_label(node: usize, value: &str) -> Request {
    Request::UpdateNode {
        id: id(node),
        version: None,
        availability: None,
        labels: Some([(TLS_LABEL.to_owned(), value.to_owned())].into()),
        name: None,
        role: None,
    }
}

fn next_key_report(job: &AccountJob, name: &str) -> AcmeReport {
    let previous = job.account.clone().map(|account| account.thumbprint);
    AcmeReport::NextKey {
        ticket: job.ticket.clone(),
        previous_thumbprint: previous,
        key: key(name),
    }
}

/// Demotes a node, and returns the account's job that runs afterwards.
fn demote(cluster: &mut Cluster, node: usize) -> AccountJob {
    cluster.set_role(0, node, Worker).unwrap();
    cluster.run_until(|cluster| cluster.served(node, HOST).is_none());
    cluster.account_job()
}

#[test]
fn worker_without_label_gets_no_key_and_relays_to_reachable_full_nodes() {
    let mut cluster = Cluster::with_certificate(&[Full, Full, Worker], 9 * HOUR);
    assert_eq!(cluster.served(2, HOST), None);
    assert!(cluster.certificates[&2].relays.keys().eq(&[id(0), id(1)]));
    assert_eq!(
        cluster.certificates[&2].challenge_thumbprint(HOST),
        Some("first")
    );

    let requested = [CertificateId::Issued(host(HOST))];
    let keys = key_holders::data_keys_for(id(2), &requested, &cluster.cores[0].cluster);
    assert_eq!(keys, []);
    assert_eq!(
        cluster.request(2, set_label(2, "true")),
        Err(RequestError::WorkerNode)
    );

    cluster.stopped.insert(1);
    cluster.run_until(|cluster| cluster.certificates[&2].relays.keys().eq(&[id(0)]));
}

#[test]
fn restarted_worker_has_relays_before_its_first_contact() {
    for has_label in ["false", "true"] {
        let mut cluster = Cluster::with_certificate(&[Full, Full, Worker, Worker], 9 * HOUR);
        cluster.submit(set_label(2, has_label)).unwrap();
        cluster.run(10 * SEC);

        cluster.loss = Some(|_, _, _| true);
        cluster.restart(2);
        assert_eq!(cluster.cores[2].cluster.members.reachable().count(), 0);
        assert!(cluster.certificates[&2].relays.keys().eq(&[id(0), id(1)]));
    }
}

#[test]
fn worker_relays_to_stopped_agent_only_if_no_full_node_is_reachable() {
    let mut cluster = Cluster::with_certificate(&[Full, Full, Worker], 9 * HOUR);

    for (node, relays) in [(1, vec![id(0)]), (0, vec![id(0), id(1)])] {
        cluster.request(node, Request::Stop).unwrap();
        cluster.run_until(|cluster| {
            cluster.cores[2].cluster.members.liveness(id(node)) == Liveness::Away
        });
        cluster.stopped.insert(node);
        assert!(cluster.certificates[&2].relays.keys().eq(&relays));
    }

    // Both nodes are down once their time for a restart has passed.
    cluster.run_until(|cluster| cluster.certificates[&2].relays.is_empty());
}

#[test]
fn labelled_worker_holds_keys_in_memory_until_the_label_goes() {
    let mut cluster = Cluster::with_certificate(&[Full, Worker], 9 * HOUR);
    cluster.submit(set_label(1, "true")).unwrap();
    cluster.run_until(|cluster| cluster.served(1, HOST) == Some("01"));
    assert!(cluster.certificates[&1].relays.is_empty());
    assert!(!cluster.disk_contains(1, KEY_MARKER));

    // The old certificate serves while the key of the new one is lost.
    cluster.loss = Some(|_, _, message| matches!(message, Message::DataKeys { .. }));
    cluster
        .submit(Request::RenewCertificate(host(HOST)))
        .unwrap();
    let job = cluster.await_order();
    cluster.issue(&job, "02", 9 * HOUR).unwrap();
    cluster.run(SEC);
    assert_eq!(cluster.served(1, HOST), Some("01"));

    cluster.restart(1);
    assert_eq!(cluster.served(1, HOST), None);
    cluster.loss = None;
    cluster.run_until(|cluster| cluster.served(1, HOST) == Some("02"));

    // The worker never had the account's key, so only the certificate is replaced.
    cluster.submit(set_label(1, "false")).unwrap();
    cluster.run_until(|cluster| cluster.served(1, HOST).is_none());
    assert_eq!(cluster.order_jobs().len(), 1);
}

#[test]
fn demotion_replaces_account_key_and_issued_certificate_and_reports_added_one() {
    let mut cluster = Cluster::with_certificate(&[Full, Full], 9 * HOUR);
    cluster.add_certificate("own.test", "0a", 9 * HOUR);

    cluster.set_role(0, 1, Worker).unwrap();
    cluster.run_until(|cluster| cluster.served(1, HOST).is_none());
    let account_job = cluster.complete_account_job("second");
    assert!(account_job.replaces_key);

    let job = cluster.await_order();
    assert_eq!(job.account.key, key("second"));
    cluster.issue(&job, "02", 9 * HOUR).unwrap();
    assert_eq!(cluster.order_jobs(), []);

    // Only a new key ends the condition.
    cluster.add_certificate("own.test", "0a", 9 * HOUR);
    assert_eq!(
        cluster.tls_conditions(),
        [ConditionKind::CertificateKeyExposed]
    );
    cluster.add_certificate("own.test", "0b", 9 * HOUR);
    assert_eq!(cluster.tls_conditions(), []);
}

#[test]
fn loss_of_keys_warns_about_each_kind_of_certificate() {
    let mut cluster = Cluster::with_certificate(&[Full, Full, Worker], 9 * HOUR);
    cluster.add_certificate("own.test", "0a", 9 * HOUR);

    let of_full_node = cluster.cores[0].query().https_removal_warnings(id(1));
    let [issued, added, dns] = &of_full_node[..] else {
        panic!("{of_full_node:?}");
    };
    assert!(issued.message.contains("orders new ones"));
    assert!(added.message.contains("peer tls add"));
    assert!(dns.message.contains("out of DNS"));

    let of_worker = cluster.cores[0].query().https_removal_warnings(id(2));
    assert_eq!(of_worker.len(), 1);
    assert!(of_worker[0].message.contains("out of DNS"));

    // A demoted node still serves the routes.
    let demotion = cluster.set_role(0, 1, Worker).unwrap();
    assert_eq!(demotion.warnings, of_full_node[..2]);
}

#[test]
fn late_certificate_with_exposed_key_is_served_but_does_not_end_the_next_attempt() {
    let (mut cluster, first) = Cluster::with_order(&[Full, Worker]);
    cluster.submit(set_label(1, "true")).unwrap();
    cluster.submit(set_label(1, "false")).unwrap();
    cluster
        .fail(&first, failure(FailureKind::OrderInvalid, None))
        .unwrap();

    cluster.skip(2 * MINUTE);
    let second = cluster.await_order();
    assert!(second.ticket.key_generation > first.ticket.key_generation);

    cluster.issue(&first, "01", 9 * HOUR).unwrap();
    assert_eq!(cluster.served(0, HOST), Some("01"));
    assert_eq!(cluster.await_order().ticket, second.ticket);
}

#[test]
fn backoff_of_refused_email_does_not_delay_new_account_key() {
    let mut cluster = Cluster::with_certificate(&[Full, Full], 9 * HOUR);
    cluster.change_acme(email_change("refused@example.com"));
    let report = AcmeReport::AccountFailed {
        ticket: cluster.account_job().ticket,
        failure: failure(FailureKind::Temporary, None),
    };
    cluster.report(report).unwrap();

    assert!(demote(&mut cluster, 1).replaces_key);
}

#[test]
fn interrupted_rollover_continues_with_the_stored_key_before_any_order() {
    let mut cluster = Cluster::with_certificate(&[Full, Full], 9 * HOUR);
    let first = demote(&mut cluster, 1);
    cluster.report(next_key_report(&first, "second")).unwrap();
    assert!(!cluster.disk_contains(0, KEY_MARKER));

    let backup = cluster.cores[0].query().backup().unwrap();
    let saved = backup.tls.accounts[0].next_key.as_ref().unwrap();
    assert_eq!(saved.key.0, key("second").0.as_bytes());

    cluster.restart(0);
    cluster.skip(SEC);
    assert_eq!(cluster.jobs(), []);

    cluster.run(MINUTE);
    let outdated = Err(RequestError::Tls(TlsError::JobOutdated));
    assert_eq!(cluster.report(next_key_report(&first, "late")), outdated);

    let second = cluster.complete_account_job("second");
    assert_eq!(second.next_key, Some(key("second")));
    assert_eq!(cluster.await_order().account.key, key("second"));
}

#[test]
fn key_that_is_exposed_during_its_rollover_is_replaced_again() {
    let mut cluster = Cluster::with_certificate(&[Full, Full], 9 * HOUR);
    let first = demote(&mut cluster, 1);
    cluster.report(next_key_report(&first, "second")).unwrap();

    cluster.set_role(0, 1, Full).unwrap();
    cluster.run_until(|cluster| cluster.served(1, HOST).is_some());
    demote(&mut cluster, 1);
    cluster.complete_account_job("second");

    let job = cluster.account_job();
    assert!(job.replaces_key);
    assert_eq!(job.next_key, None);
}

/// Returns a cluster that has stored the key "first" for an account that it does not have yet.
fn with_unregistered_key(roles: &[Role]) -> Cluster {
    let mut cluster = Cluster::new(roles);
    cluster.create_routes(&[HOST]);
    cluster.change_acme(email_change("ops@example.com"));

    let job = cluster.account_job();
    cluster.report(next_key_report(&job, "first")).unwrap();
    cluster
}

#[test]
fn interrupted_creation_of_account_continues_with_the_stored_key() {
    let mut cluster = with_unregistered_key(&[Full]);
    let account = cluster.store(0).acme_accounts().next().unwrap();
    assert_eq!(account.registration, None);
    assert!(!cluster.disk_contains(0, KEY_MARKER));
    assert_eq!(cluster.cores[0].query().acme().account_url, None);
    assert_eq!(cluster.certificates[&0].challenge_thumbprint(HOST), None);
    restored_values(cluster.cores[0].query().backup().unwrap()).unwrap();

    cluster.restart(0);
    cluster.skip(SEC);
    assert_eq!(cluster.jobs(), []);

    cluster.skip(MINUTE);
    let second = cluster.complete_account_job("first");
    assert_eq!(second.account, None);
    assert_eq!(second.next_key, Some(key("first")));
    assert_eq!(cluster.await_order().account.key, key("first"));
}

#[test]
fn key_that_is_exposed_during_creation_of_account_is_replaced() {
    let mut cluster = with_unregistered_key(&[Full, Full]);
    demote(&mut cluster, 1);
    cluster.complete_account_job("first");

    let job = cluster.account_job();
    assert!(job.replaces_key);
    assert_eq!(job.next_key, None);
}

#[test]
fn key_rotation_and_removal_of_plain_worker_replace_nothing() {
    let mut cluster = Cluster::with_certificate(&[Full, Worker], 9 * HOUR);
    cluster.submit(Request::RotateClusterKey).unwrap();
    let removal = Request::RemoveNode {
        id: id(1),
        force: true,
    };
    cluster.submit(removal).unwrap();

    cluster.restart(0);
    cluster.skip(SEC);
    assert_eq!(cluster.served(0, HOST), Some("01"));
    assert!(matches!(cluster.jobs(), [AcmeJob::RenewalInfo(_)]));
}

#[test]
fn restored_cluster_has_all_keys_and_certificates_before_its_routes() {
    let mut cluster = Cluster::with_certificate(&[Full], 9 * HOUR);
    cluster.change_acme(AcmeSettingsChange {
        eab: Some(Some(UnsealedExternalAccount {
            key_id: "kid".to_owned(),
            key: SecretText(KEY_MARKER.to_owned()),
        })),
        ..AcmeSettingsChange::default()
    });
    assert!(!cluster.disk_contains(0, KEY_MARKER));

    let backup = cluster.cores[0].query().backup().unwrap();
    let tls = backup.tls.clone();
    let registration = tls.accounts[0].registration.as_ref().unwrap();
    assert_eq!(registration.key.0, key("first").0.as_bytes());

    let mut boot = SingleNode::boot_config();
    boot.node = NodeId::from_u128(9);
    boot.first_boot.as_mut().unwrap().initial_values = restored_values(backup).unwrap();
    let mut core = Core::boot(boot, cluster.now()).unwrap();
    assert!(core.query().backup().unwrap().tls == tls);

    let first_table = std::iter::from_fn(|| core.poll_effect())
        .take_while(|effect| !matches!(effect, Effect::UpdateRoutes { .. }))
        .find_map(|effect| match effect {
            Effect::UpdateCertificates(table) => Some(table),
            _ => None,
        });
    assert_eq!(first_table.as_ref(), Some(&cluster.certificates[&0]));
}
