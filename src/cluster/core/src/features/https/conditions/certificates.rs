//! The conditions of the certificates of routes, and of their orders at the certificate authority
//! (CA).
//!
//! A cause is an error while clients get no valid certificate, and otherwise a warning.

use crate::features::https::queries::certificates::OrderReader;
use crate::features::https::{Provider, TlsRecords, schedule};
use crate::machinery::query::Query;
use crate::machinery::query::describe::list;
use peer_api_types::{Condition, ConditionKind, Severity, Subject};
use peer_model::https::host::HostName;
use peer_model::https::{Certificate, CertificateId};
use peer_model::time::WallTime;

/// Adds the conditions of all hosts that have a route with TLS.
pub fn collect(query: &Query<'_>, conditions: &mut Vec<Condition>) {
    let reader = OrderReader::new(query);
    let records = &reader.records;
    let routes = query.cluster.route_hosts();

    let mut without_email = Vec::new();
    let mut acme_hosts = Vec::new();
    for (host, mode) in &routes {
        match records.provider(host, *mode) {
            Provider::Off | Provider::Added { .. } => {}
            Provider::Custom => conditions.extend(custom_certificate_missing(host, records)),
            Provider::NeedsHook => conditions.push(hook_missing(host, records)),
            Provider::NeedsEmail => without_email.push(host.clone()),
            Provider::Acme => {
                conditions.extend(order_failed(host, &reader));
                acme_hosts.push(host.clone());
            }
        }
    }

    conditions.extend(email_missing(&without_email, records));
    conditions.extend(account_failed(&acme_hosts, records));

    // A certificate with several hosts is reported several times. Duplicates are removed later.
    for (_, certificate) in records.all_served(&routes) {
        conditions.extend(validity(certificate, records.now));
    }
    for certificate in records.store.certificates() {
        conditions.extend(key_exposed(certificate, records));
    }
}

/// Returns the severity of a cause that affects these hosts.
fn severity(hosts: &[HostName], records: &TlsRecords<'_>) -> Severity {
    let has_valid_certificate = |host: &HostName| {
        let served = records.served(host);
        served.is_some_and(|certificate| certificate.is_valid(records.now))
    };

    if hosts.iter().all(has_valid_certificate) {
        Severity::Warning
    } else {
        Severity::Error
    }
}

fn host_condition(
    kind: ConditionKind,
    host: &HostName,
    cause: &str,
    fix: &str,
    records: &TlsRecords<'_>,
) -> Condition {
    Condition {
        severity: severity(std::slice::from_ref(host), records),
        ..Condition::error(kind, Subject::certificate(host.as_str()), cause, fix)
    }
}

/// Reports all hosts that wait for the email address in one condition.
fn email_missing(hosts: &[HostName], records: &TlsRecords<'_>) -> Option<Condition> {
    if hosts.is_empty() {
        return None;
    }

    let names = list(hosts.iter().map(HostName::to_string));
    Some(Condition {
        severity: severity(hosts, records),
        kind: ConditionKind::AcmeEmailMissing,
        subject: Subject::cluster(),
        cause: format!("no email address is set, so no certificate is ordered for {names}"),
        fix:
            "run `peer tls settings --acme-email ADDRESS`, which accepts the CA's terms, or add a \
              certificate with `peer tls add`"
                .to_owned(),
    })
}

fn account_failed(acme_hosts: &[HostName], records: &TlsRecords<'_>) -> Option<Condition> {
    if !records.needs_account_job(!acme_hosts.is_empty()) {
        return None;
    }
    let attempts = records.account_attempts()?;
    let error = attempts.error.as_ref()?;

    // Only the lack of a usable account counts as blocking the hosts' orders.
    let (action, blocked_hosts) = match records.usable_account() {
        Some(account) if records.is_account_exposed(account) => ("given a new key", &[][..]),
        Some(_) => ("updated", &[][..]),
        None => ("set up", acme_hosts),
    };
    let next_attempt = (!attempts.is_open).then(|| records.account_allowed_at());

    Some(Condition {
        severity: severity(blocked_hosts, records),
        kind: ConditionKind::AcmeAccountFailed,
        subject: Subject::cluster(),
        cause: format!("the ACME account cannot be {action}: {error}"),
        fix: format!(
            "check `peer tls settings`, and that the leader reaches the CA; {}",
            next_attempt_text(next_attempt, records.now)
        ),
    })
}

fn next_attempt_text(next_attempt: Option<WallTime>, now: WallTime) -> String {
    match next_attempt {
        Some(time) if now < time => format!("the next attempt is at {}", time.rfc3339_seconds()),
        _ => "another attempt is due or running".to_owned(),
    }
}

fn hook_missing(host: &HostName, records: &TlsRecords<'_>) -> Condition {
    host_condition(
        ConditionKind::DnsHookMissing,
        host,
        "a wildcard can be ordered only with a DNS hook, and none is set",
        "run `peer tls settings --acme-dns-hook PATH`, or add a certificate with `peer tls add`",
        records,
    )
}

fn custom_certificate_missing(host: &HostName, records: &TlsRecords<'_>) -> Option<Condition> {
    if records.has_added(host) {
        return None;
    }

    Some(host_condition(
        ConditionKind::CertificateMissing,
        host,
        "the host's routes have tls=custom, but no added certificate covers it",
        "run `peer tls add NAME --cert FILE --key FILE`, or set tls=auto",
        records,
    ))
}

fn order_failed(host: &HostName, reader: &OrderReader<'_>) -> Option<Condition> {
    let progress = reader.progress(host, Provider::Acme);
    let error = progress.order_error?;

    let fix = format!(
        "remove the cause, and run `peer tls renew {host}`; {}",
        next_attempt_text(progress.next_attempt, reader.records.now)
    );
    Some(host_condition(
        ConditionKind::CertificateOrderFailed,
        host,
        &format!("its order failed: {error}"),
        &fix,
        &reader.records,
    ))
}

/// Reports a served certificate that is not valid, or soon will not be.
fn validity(certificate: &Certificate, now: WallTime) -> Option<Condition> {
    let chain = &certificate.chain;
    let subject = Subject::certificate(certificate.id.name());
    let fix = match &certificate.id {
        CertificateId::Added(name) => replace_command(name),
        CertificateId::Issued(_) => "see in `peer tls ls` why it is not renewed".to_owned(),
    };

    if chain.is_expired(now) {
        let cause = format!("it expired at {}", chain.not_after.rfc3339_seconds());
        let kind = ConditionKind::CertificateExpired;
        return Some(Condition::error(kind, subject, cause, fix));
    }
    if !certificate.is_valid(now) {
        let cause = format!(
            "it is valid only from {}",
            chain.not_before.rfc3339_seconds()
        );
        let kind = ConditionKind::CertificateMissing;
        return Some(Condition::error(kind, subject, cause, fix));
    }
    if schedule::expires_soon(chain, now) {
        let cause = format!("it expires at {}", chain.not_after.rfc3339_seconds());
        let kind = ConditionKind::CertificateExpiring;
        return Some(Condition::warning(kind, subject, cause, fix));
    }
    None
}

/// Reports an added certificate whose key a node that is no longer trusted may have. The leader
/// replaces an issued one by itself.
fn key_exposed(certificate: &Certificate, records: &TlsRecords<'_>) -> Option<Condition> {
    let CertificateId::Added(name) = &certificate.id else {
        return None;
    };
    if !records.is_exposed(certificate) || certificate.chain.is_expired(records.now) {
        return None;
    }

    Some(Condition::warning(
        ConditionKind::CertificateKeyExposed,
        Subject::certificate(name),
        "a node that was removed, demoted or has lost the label peer.tls may still have its key",
        format!(
            "get a certificate with a new key, and {}; if you still trust that machine, run `peer \
             tls rm {name}` and add it again",
            replace_command(name)
        ),
    ))
}

fn replace_command(name: &str) -> String {
    format!("replace it with `peer tls add {name} --cert FILE --key FILE`")
}
