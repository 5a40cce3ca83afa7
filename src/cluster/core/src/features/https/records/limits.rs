//! The rate limits that delay the work of several hosts at the certificate authority (CA).
//!
//! - A *shared limit* is a limit of the CA that one attempt has reached, and that applies to the
//!   whole account or domain.
//! - The *rate limit* is the cluster's own limit on the number of orders that it starts.

use super::TlsRecords;
use crate::features::https::schedule;
use crate::features::https::schedule::AT_ONCE;
use peer_model::https::host::{HostName, parent_domain};
use peer_model::https::{Attempts, LimitScope};
use peer_model::limits::MAX_ACME_ORDERS;
use peer_model::time::WallTime;
use std::time::Duration;

/// The period in which the cluster starts at most [`MAX_ACME_ORDERS`] attempts.
const RATE_LIMIT_PERIOD: Duration = Duration::from_secs(3 * 60 * 60);

impl<'a> TlsRecords<'a> {
    pub(super) fn find_shared_limits(&self) -> Vec<&'a Attempts> {
        let orders = self.store.certificate_orders();
        orders
            .filter_map(|order| self.order_attempts(&order.host))
            .chain(self.account_attempts())
            .filter(|attempts| attempts.scope != LimitScope::Host)
            .filter(|attempts| !self.is_from_wrong_clock(attempts))
            .filter(|attempts| self.now < schedule::shared_wait_end(attempts))
            .collect()
    }

    /// Returns the attempts that reached the shared limit which delays `host` the longest, if any.
    pub fn shared_limit(&self, host: &HostName) -> Option<&'a Attempts> {
        let limits = self.shared_limits.iter().copied();
        limits
            .filter(|attempts| self.is_in_scope(host, &attempts.scope))
            .max_by_key(|attempts| schedule::shared_wait_end(attempts))
    }

    /// Returns when the host's wait for [`Self::shared_limit`] ends.
    pub fn shared_limit_until(&self, host: &HostName) -> WallTime {
        let limit = self.shared_limit(host);
        limit.map_or(AT_ONCE, schedule::shared_wait_end)
    }

    /// Returns true if a shared limit with this scope delays the host's order. A domain's limit
    /// does not delay the renewal of a certificate from the current CA.
    fn is_in_scope(&self, host: &HostName, scope: &LimitScope) -> bool {
        let domain = match scope {
            LimitScope::Host => return false,
            LimitScope::Account => return true,
            LimitScope::Domain(domain) => domain,
        };

        let mut names = std::iter::successors(Some(host.as_str()), |name| parent_domain(name));
        if !names.any(|name| name == domain.as_str()) {
            return false;
        }

        let issued = self.issued(host);
        !issued.is_some_and(|certificate| self.is_from_current_ca(certificate))
    }

    /// Like [`Self::shared_limit_until`], for the account's job. The replacement of a key that a
    /// removed node may have does not wait, because that node could use the key to exhaust the
    /// limit.
    pub fn account_limited_until(&self) -> WallTime {
        if let Some(account) = self.account
            && self.is_account_exposed(account)
        {
            return AT_ONCE;
        }

        let limits = self.shared_limits.iter().copied();
        limits
            .filter(|attempts| attempts.scope == LimitScope::Account)
            .map(schedule::shared_wait_end)
            .max()
            .unwrap_or(AT_ONCE)
    }

    /// Returns the starts of the attempts that count towards the rate limit.
    pub fn recent_orders(&self) -> Vec<WallTime> {
        let Some(state) = self.store.acme_state() else {
            return Vec::new();
        };

        let starts = state.recent_orders.iter().copied();
        starts
            .filter(|start| self.distance_to(*start) < RATE_LIMIT_PERIOD)
            .collect()
    }

    /// Returns when the rate limit allows the next attempt.
    pub fn rate_limited_until(&self) -> WallTime {
        let recent = self.recent_orders();
        match recent.iter().min() {
            Some(oldest) if recent.len() >= MAX_ACME_ORDERS => *oldest + RATE_LIMIT_PERIOD,
            _ => AT_ONCE,
        }
    }
}
