//! Tests of the CA's rate limits that apply to several hosts.

use super::*;

/// The host that reaches the limit.
const LIMITED: &str = "shop.example.com";
/// A host in the same domain that has a certificate.
const RENEWED: &str = "old.example.com";
/// A host in another domain, whose name ends in the same way.
const UNRELATED: &str = "app.myexample.com";

/// Returns a cluster in which [`LIMITED`] has reached a limit, and [`HOST`] and the two other hosts
/// have become due afterwards.
fn after_limit(scope: LimitScope, retry_after: Option<Duration>) -> Cluster {
    let mut cluster = Cluster::new(&[Full]);
    cluster.create_routes(&[HOST, LIMITED, RENEWED, UNRELATED]);
    cluster.change_acme(email_change("ops@example.com"));
    cluster.complete_account_job("first");

    for job in cluster.order_jobs() {
        let reply = match job.host.as_str() {
            RENEWED => cluster.issue(&job, "01", 900 * HOUR),
            LIMITED => {
                let limit = Failure {
                    scope: scope.clone(),
                    ..failure(FailureKind::Temporary, retry_after)
                };
                cluster.fail(&job, limit)
            }
            _ => cluster.fail(&job, failure(FailureKind::Temporary, None)),
        };
        reply.unwrap();
    }

    for name in [HOST, RENEWED, UNRELATED] {
        cluster
            .submit(Request::RenewCertificate(host(name)))
            .unwrap();
    }
    cluster
}

fn ordering(cluster: &Cluster) -> Vec<String> {
    let jobs = cluster.order_jobs().into_iter();
    let mut names: Vec<String> = jobs.map(|job| job.host.to_string()).collect();
    names.sort();
    names
}

#[test]
fn limit_of_host_pauses_no_other_host() {
    let cluster = after_limit(LimitScope::Host, Some(HOUR));
    assert_eq!(ordering(&cluster), [HOST, UNRELATED, RENEWED]);
}

#[test]
fn limit_of_domain_pauses_only_its_first_certificates() {
    let mut cluster = after_limit(LimitScope::Domain(host("example.com")), Some(HOUR));
    assert_eq!(ordering(&cluster), [UNRELATED, RENEWED]);
    assert!(cluster.time_to_next_attempt() > 59 * MINUTE);

    let receipt = cluster
        .submit(Request::RenewCertificate(host(HOST)))
        .unwrap();
    assert_eq!(receipt.warnings.len(), 1);
}

#[test]
fn limit_of_account_pauses_all_jobs_for_a_bounded_time() {
    let mut cluster = after_limit(LimitScope::Account, Some(100 * HOUR));
    cluster.restart(0);
    cluster.skip(5 * HOUR);
    assert_eq!(cluster.jobs(), []);

    let query = cluster.cores[0].query();
    let status = query.host_certificates().remove(RENEWED).unwrap().status;
    assert!(status.error.unwrap().contains("waits for a rate limit"));

    cluster.skip(HOUR);
    assert_eq!(ordering(&cluster), [HOST, UNRELATED, RENEWED]);
}

#[test]
fn limit_of_account_delays_update_of_email_address() {
    let mut cluster = after_limit(LimitScope::Account, Some(HOUR));
    cluster.change_acme(email_change("new@example.com"));
    assert_eq!(cluster.jobs(), []);

    cluster.skip(HOUR);
    assert_eq!(cluster.account_job().email, "new@example.com");
}

#[test]
fn limit_of_account_without_retry_after_pauses_for_a_minute() {
    let mut cluster = after_limit(LimitScope::Account, None);
    assert_eq!(cluster.jobs(), []);

    cluster.skip(2 * MINUTE);
    assert_eq!(cluster.order_jobs().len(), 4);
}
