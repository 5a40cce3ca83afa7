//! Validation of the request to order a host's certificate now.
//!
//! After a failed attempt, the next waits for the cluster's own backoff, and for any wait that the
//! certificate authority (CA) has requested.

use super::{put_order, state_change};
use crate::features::https::schedule::AT_ONCE;
use crate::features::https::{Provider, TlsRecords};
use crate::machinery::command::definition::Definition;
use crate::machinery::write::ValidatedWrite;
use crate::state::cluster::{Changes, ClusterState};
use crate::state::io::{RequestError, Warning, WarningCode};
use peer_model::https::host::HostName;
use peer_model::https::{AcmeState, Attempts, CertificateOrder, TlsError};
use peer_model::time::WallTime;

/// Defines the renewal of a host's certificate.
pub fn define_renew(host: &HostName) -> Definition<'_> {
    Definition::new("tls.renew", move |context| {
        renew(host.clone(), context.cluster, context.now.wall)
    })
}

/// Validates the request to order a host's certificate now. It ends the backoffs of the host and of
/// the account, but not a wait that the CA has requested.
fn renew(
    host: HostName,
    cluster: &ClusterState,
    now: WallTime,
) -> Result<ValidatedWrite, RequestError> {
    let store = &cluster.store;
    let records = TlsRecords::new(store, now);

    let provider = match cluster.route_hosts().get(&host) {
        Some(mode) => records.provider(&host, *mode),
        None => Provider::Off,
    };
    if let Some(obstacle) = provider.obstacle() {
        let reason = obstacle.to_owned();
        return Err(TlsError::NotOrdered { host, reason }.into());
    }

    let mut warnings = Vec::new();
    let limited_until = rate_limited_until(&host, &records);
    if now < limited_until {
        let time = limited_until.rfc3339_seconds();
        let text = format!("the order waits until {time} because of the CA's rate limits");
        warnings.push(Warning::new(WarningCode::General, text));
    }

    let mut changes = Changes::new();
    if let Some(state) = store.acme_state()
        && let Some(attempts) = &state.account_attempts
    {
        changes.push(state_change(AcmeState {
            account_attempts: Some(without_backoff(attempts)),
            ..state.clone()
        }));
    }

    let old = store.certificate_order(&host).cloned();
    let mut order = old.unwrap_or_else(|| CertificateOrder::new(host));
    order.attempts = order.attempts.as_ref().map(without_backoff);
    order.is_requested = true;

    // The CA may never finish the pending order. A running job has its own copy, and continues.
    order.pending = None;
    Ok(put_order(order).with(changes, warnings))
}

/// Returns the end of the waits that an operator cannot skip.
fn rate_limited_until(host: &HostName, records: &TlsRecords<'_>) -> WallTime {
    let attempts = [records.order_attempts(host), records.account_attempts()];
    attempts
        .into_iter()
        .flatten()
        .map(|attempts| attempts.retry_after)
        .fold(records.rate_limited_until(), WallTime::max)
        .max(records.shared_limit_until(host))
}

fn without_backoff(attempts: &Attempts) -> Attempts {
    Attempts {
        count: 0,
        backoff_until: AT_ONCE,
        ..attempts.clone()
    }
}
