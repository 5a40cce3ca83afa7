//! Deletion of the certificates and orders that no route needs.

use super::Plan;
use crate::features::https::records::TlsRecords;
use peer_model::https::CertificateId;
use peer_model::https::host::HostName;
use peer_model::record::Key;
use peer_model::spec::TlsMode;
use std::collections::{BTreeMap, BTreeSet};

/// The maximum number of deletions in one plan, so that it fits into an entry.
const MAX_DELETIONS: usize = 1_024;

/// Deletes the expired certificates of hosts without a route, and the orders that are not needed.
pub(super) fn collect_garbage(
    records: &TlsRecords<'_>,
    hosts: &BTreeMap<HostName, TlsMode>,
    needed_orders: &BTreeSet<HostName>,
    plan: &mut Plan,
) {
    let mut garbage = Vec::new();

    for certificate in records.store.certificates() {
        let CertificateId::Issued(host) = &certificate.id else {
            continue;
        };
        if hosts.get(host).is_some_and(|mode| *mode != TlsMode::Off) {
            continue;
        }
        if plan.reached_or_wake(certificate.chain.not_after, records.now) {
            garbage.push(Key::Certificate(certificate.id.clone()));
        }
    }

    for order in records.store.certificate_orders() {
        if needed_orders.contains(&order.host) {
            continue;
        }

        // Keep the order until its backoff ends, or removing and adding a route would skip it.
        let allowed_at = records.allowed_at(order.attempts.as_ref());
        if plan.reached_or_wake(allowed_at, records.now) {
            garbage.push(Key::CertificateOrder(order.host.clone()));
        }
    }

    let deletions = garbage.into_iter().take(MAX_DELETIONS);
    plan.changes.extend(deletions.map(|key| (key, None)));
}
