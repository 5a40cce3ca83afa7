//! Checks of the certificates of routes. They use the reference copy of the command log.
//!
//! - A1: the CA issues another certificate for a host only for one of the reasons in
//!   [`is_justified`].
//! - A2: an order's job runs only after its attempt is committed, and only after the backoff.
//! - A3: see [`super::keys`].
//! - A4: after convergence, exactly the key holders serve each host's valid certificate, and every
//!   node can answer its challenges.

use super::log::LogChecker;
use crate::invariants::Violation;
use crate::sim::context::Context;
use crate::sim::node::{Node, Nodes};
use crate::sim::spec::PLAINTEXT_MARKER;
use peer_core::Core;
use peer_model::https::host::HostName;
use peer_model::https::{
    Attempts, Certificate, CertificateId, CertificateOrder, JobTicket, OrderJob, SecretText,
    UnsealedCertificate, has_tls_label,
};
use peer_model::ids::NodeId;
use peer_model::limits::MAX_CLOCK_DRIFT;
use peer_model::record::{Key, Value};
use peer_model::time::WallTime;
use peer_model::trust::Role;
use peer_model::voter_set::Epoch;
use std::collections::BTreeMap;
use std::time::Duration;

/// How often new leaders may resume a pending order without a backoff.
const MAX_RESUMPTIONS: u32 = 3;
/// The age after which the cluster gives up a pending order.
const MAX_ORDER_AGE: Duration = Duration::from_secs(60 * 60);

/// A certificate as the CA knows it, with the attempt that created its order.
#[derive(Debug, Clone)]
pub struct IssuedCertificate {
    /// The certificate's host.
    pub host: HostName,
    /// Its serial number.
    pub serial: String,
    /// The epoch of the attempt.
    pub epoch: Epoch,
    /// The attempt's ticket.
    pub ticket: JobTicket,
}

/// The history of the CA's certificates.
#[derive(Debug, Default)]
pub struct CertificateChecker {
    /// For each host, the certificate whose attempt is the latest.
    latest: BTreeMap<HostName, IssuedCertificate>,
}

/// Returns the private key that belongs to a serial number or a thumbprint.
pub fn private_key(name: &str) -> SecretText {
    SecretText(format!("{PLAINTEXT_MARKER}key-{name}"))
}

impl CertificateChecker {
    /// Checks A1 for a certificate that the CA has just issued.
    pub fn check_issued(&mut self, ctx: &mut Context, log: &LogChecker, new: IssuedCertificate) {
        let Some(known) = self.latest.remove(&new.host) else {
            self.latest.insert(new.host.clone(), new);
            return;
        };
        ctx.coverage.hit("the CA issued a host another certificate");

        // The request of a deposed leader can reach the CA after that of its successor.
        let mut pair = [known, new];
        pair.sort_by_key(|certificate| (certificate.epoch, certificate.ticket.index));
        let [earlier, later] = pair;

        if !is_justified(log, &earlier, &later) {
            ctx.report_violation("A1", || {
                format!("the CA issued {later:?}, although {earlier:?} made that unnecessary")
            });
        }
        self.latest.insert(later.host.clone(), later);
    }
}

/// Returns whether the leader that ordered `later` had a reason not to use `earlier`.
fn is_justified(log: &LogChecker, earlier: &IssuedCertificate, later: &IssuedCertificate) -> bool {
    // A node that may have the earlier key has lost the right to hold it.
    if earlier.ticket.key_generation < later.ticket.key_generation {
        return true;
    }

    let host = &later.host;
    let index = later.ticket.index;
    if order_at(log, host, index - 1).is_some_and(|order| order.is_requested) {
        return true;
    }

    let stored_at =
        |index| certificate_at(log, host, index).filter(|old| old.chain.serial == earlier.serial);

    if let Some(stored) = stored_at(index - 1) {
        let attempts = attempts_at(log, host, index);
        return attempts.is_some_and(|attempts| renewal_start(stored) <= attempts.started);
    }

    // A forced recovery may have lost the certificate or its order.
    if earlier.epoch != later.epoch {
        return true;
    }

    // The cluster deletes the order of a host that needs no certificate, and an expired certificate
    // without a route. It also gives up an old order. Otherwise a leader must resume that order.
    (earlier.ticket.index..index).any(|index| {
        order_at(log, host, index).is_none_or(is_too_old) || stored_at(index).is_some()
    })
}

/// Returns whether the pending order is too old for another attempt, by the leaders' clocks.
fn is_too_old(order: &CertificateOrder) -> bool {
    let (Some(pending), Some(attempts)) = (&order.pending, &order.attempts) else {
        return false;
    };

    let age_ms = pending.created.0.abs_diff(attempts.started.0);
    Duration::from_millis(age_ms) >= MAX_ORDER_AGE
}

/// Returns the start of a certificate's renewal window, or else of the last third of its lifetime.
fn renewal_start(certificate: &Certificate) -> WallTime {
    let chain = &certificate.chain;
    let issuance = certificate.issuance.as_ref();
    match issuance.and_then(|issuance| issuance.window) {
        Some(window) => window.start,
        None => chain.not_after - chain.lifetime() / 3,
    }
}

/// Checks A2 for a job that the issuer of `node` starts.
pub fn check_order_job(ctx: &mut Context, log: &LogChecker, node: &Node, job: &OrderJob) {
    let n = node.index;
    let host = &job.host;
    let index = job.ticket.index;

    let attempts = attempts_at(log, host, index).filter(|attempts| attempts.ticket == job.ticket);
    let Some(attempts) = attempts.filter(|_| job.ticket.term.node == node.id) else {
        ctx.report_violation("A2", || {
            format!("n{n} orders for {host}, but has committed no attempt in entry {index}")
        });
        return;
    };

    let Some(previous) = attempts_at(log, host, index - 1) else {
        return;
    };
    if previous.backoff_until <= attempts.started {
        ctx.coverage.hit("an attempt followed a backoff");
        return;
    }

    let pending = order_at(log, host, index - 1).and_then(|order| order.pending.as_ref());
    let may_resume = pending.is_some_and(|pending| pending.resumptions < MAX_RESUMPTIONS);
    if previous.is_open && may_resume {
        return;
    }

    // The backoff is from a clock that was days ahead.
    if previous.started.since(attempts.started) > MAX_CLOCK_DRIFT {
        return;
    }

    ctx.report_violation("A2", || {
        let early = previous.backoff_until.since(attempts.started);
        format!("n{n} orders for {host} {early:?} before the end of its backoff")
    });
}

/// Describes a node that does not serve what it should (A4). All nodes must have applied the same
/// entries as the `leader`, whose wall clock shows `now`.
pub fn wrong_certificate(
    nodes: &Nodes,
    log: &LogChecker,
    leader: &Core,
    now: WallTime,
) -> Option<Violation> {
    let store = leader.inspect().store();
    let account = store.acme_registration(&store.acme_settings()?.directory);
    let thumbprint = account.map(|account| account.thumbprint.as_str());
    let index = leader.inspect().log().applied().index;

    // Every simulated route has `tls=auto`.
    for host in leader.query().route_hosts().keys() {
        let stored = certificate_at(log, host, index).filter(|old| now < old.chain.not_after);
        let Some(stored) = stored else {
            let order = order_at(log, host, index);
            let message = format!("{host} has no valid certificate; its order is {order:?}");
            return Some(Violation::new("A4", message));
        };
        let certificate = UnsealedCertificate {
            chain: stored.chain.clone(),
            key: private_key(&stored.chain.serial),
        };

        for (n, _) in nodes.running_cores() {
            let expected = may_hold_keys(log, nodes[n].id, index).then_some(&certificate);
            let served = nodes[n].certificates.certificate(host.as_str());
            if served.map(|served| &**served) != expected {
                let message = format!("n{n} serves {served:?} instead of {expected:?}");
                return Some(Violation::new("A4", message));
            }

            // The simulated CA sends no challenges, so no order would fail without this answer.
            let answer = nodes[n].certificates.challenge_thumbprint(host.as_str());
            if answer != thumbprint {
                let message = format!("n{n} answers the challenges of {host} with {answer:?}");
                return Some(Violation::new("A4", message));
            }
        }
    }

    None
}

/// Returns whether `node` is a full member, or a worker with the label, after the entry `index`.
pub fn may_hold_keys(log: &LogChecker, node: NodeId, index: u64) -> bool {
    let Some(Value::Admission(admission)) = value_at(log, &Key::Admission(node), index) else {
        return false;
    };

    let is_full = admission.role == Role::Full;
    match value_at(log, &Key::NodeSpec(node), index) {
        Some(Value::NodeSpec(spec)) => !spec.removed && (is_full || has_tls_label(&spec.labels)),
        _ => is_full,
    }
}

fn value_at<'a>(log: &'a LogChecker, key: &Key, index: u64) -> Option<&'a Value> {
    log.record_at(key, index)?.value.as_ref()
}

fn certificate_at<'a>(log: &'a LogChecker, host: &HostName, index: u64) -> Option<&'a Certificate> {
    let key = Key::Certificate(CertificateId::Issued(host.clone()));
    match value_at(log, &key, index)? {
        Value::Certificate(certificate) => Some(certificate.as_ref()),
        _ => None,
    }
}

fn order_at<'a>(log: &'a LogChecker, host: &HostName, index: u64) -> Option<&'a CertificateOrder> {
    match value_at(log, &Key::CertificateOrder(host.clone()), index)? {
        Value::CertificateOrder(order) => Some(order.as_ref()),
        _ => None,
    }
}

fn attempts_at<'a>(log: &'a LogChecker, host: &HostName, index: u64) -> Option<&'a Attempts> {
    order_at(log, host, index)?.attempts.as_ref()
}
