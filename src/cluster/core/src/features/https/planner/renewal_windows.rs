//! The plan for polling the [renewal windows](crate::features::https) of certificates (RFC 9773).

use super::Planner;
use crate::features::https::schedule::MAX_POLL_INTERVAL;
use peer_model::https::host::HostName;
use peer_model::https::{AcmeJob, AcmeRegistration, CertificateChain, RenewalInfoJob};
use peer_model::limits::MAX_ACME_JOBS;
use peer_model::time::WallTime;

/// An issued certificate whose renewal window must be polled.
struct DuePoll<'a> {
    next_poll: WallTime,
    host: &'a HostName,
    chain: &'a CertificateChain,
}

impl Planner<'_> {
    /// Lists the jobs for the renewal windows that have been due for the longest time.
    pub(super) fn poll_windows(&mut self, hosts: &[&HostName], account: &AcmeRegistration) {
        let records = self.records;

        let mut due = Vec::new();
        for host in hosts {
            let Some(certificate) = records.issued(host) else {
                continue;
            };
            let Some(issuance) = &certificate.issuance else {
                continue;
            };
            if !records.is_from_current_ca(certificate) || !certificate.is_valid(records.now) {
                continue;
            }

            // A time that is further ahead than any interval is from a wrong clock.
            let is_implausible = issuance.next_poll.since(records.now) > MAX_POLL_INTERVAL * 2;
            if !is_implausible && !self.plan.reached_or_wake(issuance.next_poll, records.now) {
                continue;
            }

            let limited_until = records.shared_limit_until(host);
            if self.plan.reached_or_wake(limited_until, records.now) {
                due.push(DuePoll {
                    next_poll: issuance.next_poll,
                    host,
                    chain: &certificate.chain,
                });
            }
        }
        due.sort_by_key(|poll| poll.next_poll);

        let Ok(account) = self.credentials(account) else {
            return;
        };
        for poll in due.into_iter().take(MAX_ACME_JOBS) {
            let job = RenewalInfoJob {
                server: self.server.clone(),
                account: account.clone(),
                host: poll.host.clone(),
                serial: poll.chain.serial.clone(),
                chain_pem: poll.chain.pem.clone(),
                due: poll.next_poll,
            };
            self.plan.jobs.push(AcmeJob::RenewalInfo(Box::new(job)));
        }
    }
}
