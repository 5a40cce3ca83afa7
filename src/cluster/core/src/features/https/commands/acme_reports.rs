//! Validation of the reports of the *issuer*, the part of the leader's agent that contacts the
//! certificate authority (CA).
//!
//! A report can be late: the leader may have changed, the attempt may have timed out, and the
//! settings may name another CA.
//!
//! # Invariants
//!
//! - Progress and failures count only for the open attempt whose ticket they carry.
//! - A certificate is stored whenever it is more useful than the current one, whatever its ticket.
//! - An account is stored only if the stored key is still the one with which its attempt started.

mod account;
mod issued;
mod orders;

use crate::machinery::command::definition::{Action, Definition};
use crate::machinery::write::ValidatedWrite;
use crate::state::cluster::ClusterState;
use crate::state::io::RequestError;
use account::{fail_account, store_account, store_next_key};
use issued::{store_issued, store_window};
use orders::{fail_order, store_pending_order};
use peer_model::https::{AcmeReport, Attempts, JobTicket};
use peer_model::time::WallTime;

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
