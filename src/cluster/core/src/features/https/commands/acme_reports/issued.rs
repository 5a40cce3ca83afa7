//! Records the certificates that the leader's agent has obtained, and their
//! [renewal windows](crate::features::https).
//!
//! Invariant: a certificate is stored whenever it is more useful than the current one, even if its
//! attempt is no longer open.

use super::orders::{failed_order, open_order};
use crate::features::https::commands::certificates::{put_certificate, put_order};
use crate::features::https::schedule::{MAX_POLL_INTERVAL, MIN_POLL_INTERVAL};
use crate::features::https::{TlsRecords, schedule};
use crate::machinery::write::ValidatedWrite;
use crate::state::cluster::{Changes, ClusterState};
use crate::state::io::RequestError;
use peer_model::https::host::HostName;
use peer_model::https::{
    Certificate, CertificateId, Failure, FailureKind, Issuance, JobTicket, LimitScope,
    RenewalWindow, TlsError, UnsealedCertificate,
};
use peer_model::record::Key;
use peer_model::time::WallTime;
use std::time::Duration;

/// Stores an issued certificate unless the stored one is better, and updates the host's order.
pub(super) fn store_issued(
    ticket: &JobTicket,
    host: &HostName,
    issued: UnsealedCertificate,
    cluster: &mut ClusterState,
    now: WallTime,
) -> Result<ValidatedWrite, RequestError> {
    issued.validate()?;
    if !issued.chain.covers(host) {
        let reason = format!("the CA has issued it for other names than {host}");
        return Err(TlsError::invalid("certificate", reason).into());
    }

    let id = CertificateId::Issued(host.clone());
    let context = id.seal_context();
    let key = cluster.keys.seal(&context, issued.key.0.as_bytes())?;
    // This is used only for the backoff of a failed order.
    let random = cluster.keys.random();

    let records = TlsRecords::new(&cluster.store, now);
    let new = Certificate {
        id,
        chain: issued.chain,
        key,
        key_generation: ticket.key_generation,
        stored: now,
        issuance: Some(Issuance {
            directory: ticket.directory.clone(),
            window: None,
            renew_at: None,
            next_poll: now,
            early_renewals: early_renewals(host, &records),
        }),
    };

    // `None` if the report is late, so that its attempt is no longer open.
    let awaiting_order = open_order(ticket, host, &cluster.store);
    let is_awaited = awaiting_order.is_some();
    let old = records.issued(host);
    let is_better = old.is_none_or(|old| replaces(&new, old, is_awaited, &records));
    if !is_better && !is_awaited {
        return Err(TlsError::JobOutdated.into());
    }

    let order_changes = match (shortcoming(&new, &records), awaiting_order) {
        // This late certificate's key is exposed, so a later attempt with a new key must continue.
        (None, None) if records.is_exposed(&new) => Changes::new(),
        // The host is served. This also ends a later attempt, which would get the same again.
        (None, _) => vec![(Key::CertificateOrder(host.clone()), None)],
        // The host needs another order, so this one counts as failed.
        (Some(failure), Some(order)) => {
            put_order(failed_order(order, &failure, random, now)).changes
        }
        (Some(_), None) => Changes::new(),
    };

    let mut write = put_certificate(new);
    // The stored certificate stays, so only the order changes.
    if !is_better {
        write.changes.clear();
    }
    Ok(write.with(order_changes, Vec::new()))
}

/// Returns how many certificates in a row, up to the one that the host loses now, were replaced
/// early in their lifetime. A renewal that an operator has requested resets the count.
fn early_renewals(host: &HostName, records: &TlsRecords<'_>) -> u32 {
    let order = records.store.certificate_order(host);
    if order.is_some_and(|order| order.is_requested) {
        return 0;
    }

    if let Some(old) = records.issued(host)
        && let Some(issuance) = &old.issuance
        && records.is_from_current_ca(old)
        && schedule::is_early_renewal(old, records.now)
    {
        return issuance.early_renewals.saturating_add(1);
    }
    0
}

/// The rank of a certificate among those of one host. An earlier field outweighs the later ones.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Usefulness {
    is_valid: bool,
    is_from_current_ca: bool,
    has_unexposed_key: bool,
}

impl Usefulness {
    fn of(certificate: &Certificate, records: &TlsRecords<'_>) -> Self {
        Self {
            is_valid: certificate.is_valid(records.now),
            is_from_current_ca: records.is_from_current_ca(certificate),
            has_unexposed_key: !records.is_exposed(certificate),
        }
    }
}

/// Returns true if `new` takes the place of `old`. `is_awaited` is true if `new` is the result of
/// the open attempt.
fn replaces(
    new: &Certificate,
    old: &Certificate,
    is_awaited: bool,
    records: &TlsRecords<'_>,
) -> bool {
    let new_usefulness = Usefulness::of(new, records);
    let old_usefulness = Usefulness::of(old, records);
    if new_usefulness != old_usefulness {
        return new_usefulness > old_usefulness;
    }

    is_awaited || new.chain.not_before > old.chain.not_before
}

/// Returns why a host needs another order although it has just got `certificate`. That order must
/// wait like one after a failure.
fn shortcoming(certificate: &Certificate, records: &TlsRecords<'_>) -> Option<Failure> {
    let reason = if !records.is_from_current_ca(certificate) {
        "the certificate was ordered with earlier settings".to_owned()
    } else if schedule::is_due_on_arrival(&certificate.chain, records.now) {
        format!(
            "the CA issued a certificate that ends at {}, but the leader's clock already reads {}: \
             check both clocks",
            certificate.chain.not_after.rfc3339_seconds(),
            records.now.rfc3339_seconds()
        )
    } else {
        return None;
    };

    Some(Failure {
        kind: FailureKind::OrderInvalid,
        reason,
        retry_after: None,
        scope: LimitScope::Host,
    })
}

/// Stores the period in which the CA suggests renewing a certificate, and a random time within it.
pub(super) fn store_window(
    host: HostName,
    serial: &str,
    window: Option<RenewalWindow>,
    poll_after: Duration,
    cluster: &mut ClusterState,
    now: WallTime,
) -> Result<ValidatedWrite, RequestError> {
    let mut certificate = cluster
        .store
        .certificate(&CertificateId::Issued(host))
        .filter(|certificate| certificate.chain.serial == serial)
        .ok_or(TlsError::JobOutdated)?
        .clone();
    let issuance = certificate.issuance.as_mut().ok_or(TlsError::JobOutdated)?;
    issuance.next_poll = now + poll_after.clamp(MIN_POLL_INTERVAL, MAX_POLL_INTERVAL);

    // A window that ends before it starts is invalid (RFC 9773, section 4.2). An unchanged one
    // keeps its time, because repeated draws would favour the start.
    if let Some(window) = window
        && window.start < window.end
        && issuance.window != Some(window)
    {
        let length = window.end.since(window.start);
        let offset = schedule::random_duration(length, cluster.keys.random());
        issuance.window = Some(window);
        issuance.renew_at = Some(window.start + offset);
    }
    Ok(put_certificate(certificate))
}
