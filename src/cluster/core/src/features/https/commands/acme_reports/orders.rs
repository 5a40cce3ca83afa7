//! The reports about the start and the failure of an [order](crate::features::https) for a host's
//! certificate.

use super::account::account_change;
use super::open_attempt;
use crate::features::https::commands::certificates::put_order;
use crate::features::https::schedule;
use crate::features::https::schedule::AT_ONCE;
use crate::machinery::write::ValidatedWrite;
use crate::state::cluster::{Changes, ClusterState};
use crate::state::io::RequestError;
use peer_model::https::host::HostName;
use peer_model::https::{
    CertificateOrder, Failure, FailureKind, JobTicket, PendingOrder, TlsError, UnsealedOrder,
};
use peer_model::time::WallTime;
use peer_store::Store;

/// Stores the order that the CA has created, so that a later attempt can continue it.
pub(super) fn store_pending_order(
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

/// Ends the host's open attempt with a failure. Marks the account if the CA has rejected it.
pub(super) fn fail_order(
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
pub(super) fn failed_order(
    mut order: CertificateOrder,
    failure: &Failure,
    random: u128,
    now: WallTime,
) -> CertificateOrder {
    if let Some(attempts) = &mut order.attempts {
        *attempts = schedule::after_failure(attempts, failure, random, now);

        // After a first rejection, the order is retried as soon as the account has been set up
        // again. Later attempts keep their backoff, because a CA may accept accounts and then
        // refuse their orders.
        if failure.kind == FailureKind::AccountRejected && attempts.count == 1 {
            attempts.backoff_until = AT_ONCE;
        }
    }
    if failure.kind == FailureKind::OrderInvalid {
        order.pending = None;
    }
    order
}

/// Returns a host's order, if its open attempt has this ticket.
pub(super) fn open_order(
    ticket: &JobTicket,
    host: &HostName,
    store: &Store,
) -> Option<CertificateOrder> {
    let order = store.certificate_order(host)?;
    open_attempt(order.attempts.as_ref(), ticket)?;
    Some(order.clone())
}
