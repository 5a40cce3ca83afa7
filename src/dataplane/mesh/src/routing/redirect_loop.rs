//! Detection of routes that are unreachable, because a proxy ends TLS and is not trusted.
//!
//! Any client can send the header that indicates a loop. A route is therefore reported only if it
//! has forwarded no HTTPS request lately.

use parking_lot::Mutex;
use peer_model::problem::{ConditionKind, NodeProblem, Subject};
use peer_routing::ServedRoute;
use std::net::IpAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::time::Instant;

/// How long a loop is reported, and how long a successful request prevents that.
const MEMORY: Duration = Duration::from_secs(600);

/// The latest outcomes of one route's requests.
pub struct LoopDetector {
    created: Instant,
    /// The seconds after `created` until which a successful request counts.
    works_until: AtomicU64,
    last_loop: Mutex<Option<Loop>>,
}

#[derive(Clone, Copy)]
struct Loop {
    /// The first sender. A report that changed with each sender would write a record each time.
    sender: IpAddr,
    until: Instant,
}

impl Default for LoopDetector {
    fn default() -> Self {
        Self {
            created: Instant::now(),
            works_until: AtomicU64::new(0),
            last_loop: Mutex::new(None),
        }
    }
}

impl LoopDetector {
    /// Records that an HTTPS request was forwarded.
    pub fn record_success(&self, now: Instant) {
        let until = self.seconds_at(now + MEMORY);
        if self.works_until.load(Ordering::Relaxed) != until {
            self.works_until.store(until, Ordering::Relaxed);
        }
    }

    /// Records that a request from `sender` would have looped.
    pub fn record_loop(&self, sender: IpAddr, now: Instant) {
        let mut last = self.last_loop.lock();
        let ongoing = last.filter(|last| now < last.until);
        *last = Some(Loop {
            sender: ongoing.map_or(sender.to_canonical(), |ongoing| ongoing.sender),
            until: now + MEMORY,
        });
    }

    /// Returns the address of the proxy, if the route's requests loop.
    pub fn looping_proxy(&self, now: Instant) -> Option<IpAddr> {
        if self.seconds_at(now) < self.works_until.load(Ordering::Relaxed) {
            return None;
        }

        let last = *self.last_loop.lock();
        last.filter(|last| now < last.until).map(|last| last.sender)
    }

    fn seconds_at(&self, time: Instant) -> u64 {
        time.saturating_duration_since(self.created).as_secs()
    }
}

/// Returns the problem of a route whose requests from `proxy` loop. Its cause starts with the
/// route's address and a space, by which the core finds the route.
pub fn problem(served: &ServedRoute, proxy: IpAddr) -> NodeProblem {
    NodeProblem::error(
        ConditionKind::RedirectLoop,
        format!(
            "{} is not served, because its requests come from {proxy}, which ends TLS and is not a \
             trusted proxy",
            served.route.address()
        ),
        format!(
            "if {proxy} is your load balancer, add its addresses to `peer tls settings \
             --trusted-proxies`"
        ),
    )
    .about(Subject::service(&served.service_name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn loop_is_reported_only_while_it_is_recent_and_no_request_succeeds() {
        let proxy = IpAddr::from([10, 0, 0, 9]);
        let detector = LoopDetector::default();
        let now = Instant::now();

        detector.record_loop(proxy, now);
        detector.record_loop(IpAddr::from([10, 0, 0, 8]), now);
        assert_eq!(detector.looping_proxy(now), Some(proxy));
        assert_eq!(detector.looping_proxy(now + MEMORY), None);

        detector.record_success(now);
        detector.record_loop(proxy, now);
        assert_eq!(detector.looping_proxy(now), None);
    }
}
