//! Validation of the reports of the *issuer*, the part of the leader's agent that contacts the
//! certificate authority (CA).
//!
//! An *attempt* is one try to order a certificate or to update the account. It is *open* until it
//! has a result, and its *ticket* identifies it.
//!
//! A report can be late: the leader may have changed, the attempt may have timed out, and the
//! settings may name another CA. [`peer_model::https`] defines the other terms.
//!
//! # Invariants
//!
//! - Progress and failures count only for the open attempt whose ticket they carry.
//! - A certificate is stored whenever it is more useful than the current one, whatever its ticket.
//! - An account replaces only the key from which its job started.

use super::certificates::{put_certificate, put_order, state_change};
use crate::cluster::{Changes, ClusterState};
use crate::command::definition::{Action, Definition};
use crate::command::write::ValidatedWrite;
use crate::https::TlsRecords;
use crate::https::schedule;
use crate::https::schedule::{AT_ONCE, MAX_POLL_INTERVAL, MIN_POLL_INTERVAL};
use crate::io::RequestError;
use peer_model::https::host::HostName;
use peer_model::https::{
    AccountCredentials, AcmeAccount, AcmeRegistration, AcmeReport, AcmeState, Attempts,
    Certificate, CertificateId, CertificateOrder, Failure, FailureKind, Issuance, JobTicket,
    LimitScope, NextAccountKey, PendingOrder, RenewalWindow, SecretText, TlsError,
    UnsealedCertificate, UnsealedOrder,
};
use peer_model::record::{Key, Value};
use peer_model::time::WallTime;
use peer_store::Store;
use std::time::Duration;

/// Defines the command that records a report.
pub fn define(report: &AcmeReport) -> Definition<'_> {
    let action = match report {
        AcmeReport::Account { .. } => "tls.set-account".into(),
        AcmeReport::Issued { .. } => "tls.issue".into(),
        // These are frequent, and would displace the changes of operators.
        AcmeReport::AccountFailed { .. }
        | AcmeReport::NextKey { .. }
        | AcmeReport::OrderStarted { .. }
        | AcmeReport::OrderFailed { .. }
        | AcmeReport::RenewalInfo { .. } => Action::Unaudited,
    };
    Definition::new(action, move |context| {
        validate(report.clone(), context.cluster, context.now.wall)
    })
}

/// Returns the write that records a report.
fn validate(
    report: AcmeReport,
    cluster: &mut ClusterState,
    now: WallTime,
) -> Result<ValidatedWrite, RequestError> {
    match report {
        AcmeReport::Account {
            ticket,
            previous_thumbprint,
            account,
            email,
        } => store_account(&ticket, previous_thumbprint, account, email, cluster),
        AcmeReport::AccountFailed { ticket, failure } => {
            fail_account(&ticket, &failure, cluster, now)
        }
        AcmeReport::OrderStarted {
            ticket,
            host,
            order,
        } => store_pending_order(&ticket, &host, order, cluster, now),
        AcmeReport::Issued {
            ticket,
            host,
            certificate,
        } => store_issued(&ticket, &host, certificate, cluster, now),
        AcmeReport::OrderFailed {
            ticket,
            host,
            failure,
        } => fail_order(&ticket, &host, &failure, cluster, now),
        AcmeReport::RenewalInfo {
            host,
            serial,
            window,
            poll_after,
        } => store_window(host, &serial, window, poll_after, cluster, now),
        AcmeReport::NextKey {
            ticket,
            previous_thumbprint,
            key,
        } => store_next_key(&ticket, previous_thumbprint.as_deref(), &key, cluster),
    }
}

/// Returns `attempts` if their latest one is open and has this ticket.
fn open_attempt<'a>(attempts: Option<&'a Attempts>, ticket: &JobTicket) -> Option<&'a Attempts> {
    attempts.filter(|attempts| attempts.is_open && attempts.ticket == *ticket)
}

/// Returns a host's order, if its open attempt has this ticket.
fn open_order(ticket: &JobTicket, host: &HostName, store: &Store) -> Option<CertificateOrder> {
    let order = store.certificate_order(host)?;
    open_attempt(order.attempts.as_ref(), ticket)?;
    Some(order.clone())
}

fn account_change(account: AcmeAccount) -> (Key, Option<Value>) {
    let key = Key::AcmeAccount(account.directory.clone());
    (key, Some(Value::AcmeAccount(Box::new(account))))
}

/// Stores the account that a job has created or updated, and closes that job's attempt.
/// `previous_thumbprint` identifies the key from which the job started.
fn store_account(
    ticket: &JobTicket,
    previous_thumbprint: Option<String>,
    credentials: AccountCredentials,
    email: Option<String>,
    cluster: &mut ClusterState,
) -> Result<ValidatedWrite, RequestError> {
    AccountCredentials::validate_key(&credentials.key)?;
    let context = AcmeAccount::seal_context(&ticket.directory);
    let key = cluster.keys.seal(&context, credentials.key.0.as_bytes())?;

    let store = &cluster.store;
    let record = store.acme_account(&ticket.directory);
    let old = store.acme_registration(&ticket.directory);
    let generation = store.key_generations().account;
    let old_email = old.map(|old| old.email.clone());
    let mut registration = AcmeRegistration {
        url: credentials.url,
        email: email.or(old_email).ok_or(TlsError::JobOutdated)?,
        thumbprint: credentials.thumbprint,
        key,
        key_generation: generation,
        is_rejected: false,
    };

    // A key that the cluster already had keeps its generation, because a node that was removed
    // since may have it too.
    let mut next_key = record.and_then(|record| record.next_key.clone());
    if let Some(old) = old
        && old.thumbprint == registration.thumbprint
    {
        registration.key_generation = old.key_generation;
    } else if let Some(next) = &next_key {
        registration.key_generation = next.key_generation;
        next_key = None;
    }

    // The account is stored only if the job started from the key that is stored now.
    let is_successor = old.map(|old| &old.thumbprint) == previous_thumbprint.as_ref();
    let wanted_email = store
        .acme_settings()
        .and_then(|settings| settings.email.as_ref());
    let is_up_to_date =
        registration.key_generation == generation && wanted_email == Some(&registration.email);
    let was_rejected = old.is_some_and(|old| old.is_rejected);

    let account = AcmeAccount {
        directory: ticket.directory.clone(),
        registration: Some(registration),
        next_key,
    };
    account.validate()?;

    let mut changes = Changes::new();
    if is_successor {
        changes.push(account_change(account));
    }

    if let Some(state) = store.acme_state()
        && let Some(attempts) = open_attempt(state.account_attempts.as_ref(), ticket)
    {
        // The backoff stays if another job may follow at once, as with a CA that accepts accounts
        // and then refuses their orders.
        let keeps_backoff = !is_successor || !is_up_to_date || was_rejected;
        let closed = Attempts {
            is_open: false,
            error: None,
            ..attempts.clone()
        };
        changes.push(state_change(AcmeState {
            account_attempts: keeps_backoff.then_some(closed),
            ..state.clone()
        }));
    }

    if changes.is_empty() {
        return Err(TlsError::JobOutdated.into());
    }
    Ok(ValidatedWrite::new(cluster.id, Key::AcmeState, changes))
}

/// Stores the key to which the open attempt will switch the account.
fn store_next_key(
    ticket: &JobTicket,
    previous_thumbprint: Option<&str>,
    key: &SecretText,
    cluster: &mut ClusterState,
) -> Result<ValidatedWrite, RequestError> {
    AccountCredentials::validate_key(key)?;
    let context = AcmeAccount::seal_context(&ticket.directory);
    let key = cluster.keys.seal(&context, key.0.as_bytes())?;

    // A replaced attempt must not overwrite the key that its successor has sent to the CA.
    let store = &cluster.store;
    let state = store.acme_state().ok_or(TlsError::JobOutdated)?;
    open_attempt(state.account_attempts.as_ref(), ticket).ok_or(TlsError::JobOutdated)?;

    let registration = store.acme_registration(&ticket.directory);
    if registration.map(|current| current.thumbprint.as_str()) != previous_thumbprint {
        return Err(TlsError::JobOutdated.into());
    }

    let change = account_change(AcmeAccount {
        directory: ticket.directory.clone(),
        registration: registration.cloned(),
        next_key: Some(NextAccountKey {
            key,
            key_generation: store.key_generations().account,
        }),
    });
    Ok(ValidatedWrite::new(
        cluster.id,
        Key::AcmeState,
        vec![change],
    ))
}

fn fail_account(
    ticket: &JobTicket,
    failure: &Failure,
    cluster: &mut ClusterState,
    now: WallTime,
) -> Result<ValidatedWrite, RequestError> {
    let random = cluster.keys.random();
    let state = cluster.store.acme_state().ok_or(TlsError::JobOutdated)?;
    let attempts =
        open_attempt(state.account_attempts.as_ref(), ticket).ok_or(TlsError::JobOutdated)?;

    let change = state_change(AcmeState {
        account_attempts: Some(schedule::after_failure(attempts, failure, random, now)),
        ..state.clone()
    });
    Ok(ValidatedWrite::new(
        cluster.id,
        Key::AcmeState,
        vec![change],
    ))
}

fn store_pending_order(
    ticket: &JobTicket,
    host: &HostName,
    started: UnsealedOrder,
    cluster: &mut ClusterState,
    now: WallTime,
) -> Result<ValidatedWrite, RequestError> {
    started.validate()?;
    let mut order = open_order(ticket, host, &cluster.store).ok_or(TlsError::JobOutdated)?;
    let account = cluster.store.acme_registration(&ticket.directory);
    let account_url = account.ok_or(TlsError::JobOutdated)?.url.clone();

    let context = PendingOrder::seal_context(host);
    order.pending = Some(PendingOrder {
        url: started.url,
        account_url,
        key: cluster.keys.seal(&context, started.key.0.as_bytes())?,
        key_generation: ticket.key_generation,
        // A new order must not restart the count, or interruptions could skip every backoff.
        resumptions: order.pending.as_ref().map_or(0, |old| old.resumptions),
        created: now,
    });
    Ok(put_order(order))
}

fn fail_order(
    ticket: &JobTicket,
    host: &HostName,
    failure: &Failure,
    cluster: &mut ClusterState,
    now: WallTime,
) -> Result<ValidatedWrite, RequestError> {
    let order = open_order(ticket, host, &cluster.store).ok_or(TlsError::JobOutdated)?;
    let order = failed_order(order, failure, cluster.keys.random(), now);

    let mut changes = Changes::new();
    if failure.kind == FailureKind::AccountRejected
        && let Some(mut account) = cluster.store.acme_account(&ticket.directory).cloned()
        && let Some(registration) = &mut account.registration
    {
        registration.is_rejected = true;
        changes.push(account_change(account));
    }
    Ok(put_order(order).with(changes, Vec::new()))
}

/// Returns the state of an order after its open attempt has failed.
fn failed_order(
    mut order: CertificateOrder,
    failure: &Failure,
    random: u128,
    now: WallTime,
) -> CertificateOrder {
    if let Some(attempts) = &mut order.attempts {
        *attempts = schedule::after_failure(attempts, failure, random, now);

        // The job of the account runs first and removes the cause. Later attempts wait, because a
        // CA may accept accounts and then refuse their orders.
        if failure.kind == FailureKind::AccountRejected && attempts.count == 1 {
            attempts.backoff_until = AT_ONCE;
        }
    }
    if failure.kind == FailureKind::OrderInvalid {
        order.pending = None;
    }
    order
}

/// Stores an issued certificate unless the stored one is better, and updates the host's order.
fn store_issued(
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

    // A late report finds no order that awaits it.
    let awaiting_order = open_order(ticket, host, &cluster.store);
    let is_awaited = awaiting_order.is_some();
    let old = records.issued(host);
    let is_better = old.is_none_or(|old| replaces(&new, old, is_awaited, &records));
    if !is_better && !is_awaited {
        return Err(TlsError::JobOutdated.into());
    }

    let order_changes = match shortcoming(&new, &records) {
        // A later attempt has a key that no former node holds, so it must continue.
        None if !is_awaited && records.is_exposed(&new) => Changes::new(),
        // This also ends a later attempt, which would get the same certificate again.
        None => vec![(Key::CertificateOrder(host.clone()), None)],
        Some(failure) => match awaiting_order {
            Some(order) => put_order(failed_order(order, &failure, random, now)).changes,
            None => Changes::new(),
        },
    };

    let mut write = put_certificate(new);
    if !is_better {
        write.changes.clear();
    }
    Ok(write.with(order_changes, Vec::new()))
}

/// Returns [`Issuance::early_renewals`] for the certificate that a host gets now.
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
fn store_window(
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
