//! Rate limiter for WireGuard handshakes, each of which costs several Curve25519 operations.
//!
//! Under load, a sender must prove its address with a cookie (section 5.4.7 of the WireGuard
//! paper), and each proven address gets a small share. All limits apply per second.

use gotatun::noise::TunnResult;
use gotatun::noise::rate_limiter::RateLimiter;
use gotatun::packet::{Packet, WgKind};
use gotatun::x25519::PublicKey;
use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

const WINDOW: Duration = Duration::from_secs(1);
/// The number of handshake messages that are accepted without a cookie.
const WITHOUT_COOKIE: u32 = 200;
/// The number of further messages that are accepted from each proven address.
const PER_ADDRESS: u32 = 20;
/// The number of messages that are examined from addresses that are not a peer's endpoint. It
/// bounds the memory for counters.
const FROM_UNKNOWN_ADDRESSES: u32 = 5_000;

/// The decision about a handshake message.
pub enum Verdict {
    /// The message may be processed.
    Accept(WgKind),
    /// The sender must repeat the message with the cookie in this reply.
    Challenge(WgKind),
    /// The message is invalid or exceeds a limit.
    Drop,
}

/// The counters of the current second.
pub struct HandshakeLimiter {
    /// Checks the first MAC only.
    relaxed: Arc<RateLimiter>,
    /// Also requires a cookie.
    strict: RateLimiter,
    window_start: Instant,
    /// Counts towards [`WITHOUT_COOKIE`].
    without_cookie: u32,
    /// Counts towards [`FROM_UNKNOWN_ADDRESSES`].
    from_unknown: u32,
    /// Counts towards [`PER_ADDRESS`].
    by_address: BTreeMap<IpAddr, u32>,
}

impl HandshakeLimiter {
    /// Creates a limiter for messages to the owner of `public_key`.
    pub fn new(public_key: &PublicKey, now: Instant) -> Self {
        Self {
            relaxed: Arc::new(RateLimiter::new(public_key, u64::MAX)),
            strict: RateLimiter::new(public_key, 0),
            window_start: now,
            without_cookie: 0,
            from_unknown: 0,
            by_address: BTreeMap::new(),
        }
    }

    /// Returns the limiter that a session's constructor requires.
    pub fn for_session(&self) -> Arc<RateLimiter> {
        Arc::clone(&self.relaxed)
    }

    /// Checks an initiation or a response. `is_known` is true if `from` is a peer's endpoint.
    pub fn check(
        &mut self,
        from: SocketAddr,
        is_known: bool,
        message: Packet,
        now: Instant,
    ) -> Verdict {
        if now.duration_since(self.window_start) >= WINDOW {
            self.start_window(now);
        }

        if !is_known {
            if self.from_unknown >= FROM_UNKNOWN_ADDRESSES {
                return Verdict::Drop;
            }
            self.from_unknown += 1;
        }

        let needs_cookie = self.without_cookie >= WITHOUT_COOKIE;
        let limiter = if needs_cookie {
            &self.strict
        } else {
            &self.relaxed
        };
        let message = match limiter.verify_packet(from, message) {
            Ok(message) => message,
            Err(TunnResult::WriteToNetwork(reply)) => return Verdict::Challenge(reply),
            Err(_) => return Verdict::Drop,
        };

        if needs_cookie {
            // The cookie has proven the sender's address.
            let accepted = self.by_address.entry(from.ip()).or_default();
            if *accepted >= PER_ADDRESS {
                return Verdict::Drop;
            }
            *accepted += 1;
        } else {
            self.without_cookie += 1;
        }

        Verdict::Accept(message)
    }

    fn start_window(&mut self, now: Instant) {
        self.window_start = now;
        self.without_cookie = 0;
        self.from_unknown = 0;
        self.by_address.clear();
        self.relaxed.try_reset_count();
        self.strict.try_reset_count();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use gotatun::noise::Tunn;
    use gotatun::noise::index_table::IndexTable;
    use gotatun::x25519::StaticSecret;

    #[test]
    fn handshake_flood_needs_a_cookie_and_is_limited_per_address() {
        let key = PublicKey::from(&StaticSecret::from([1; 32]));
        let now = Instant::now();
        let mut limiter = HandshakeLimiter::new(&key, now);
        let mut sender = Tunn::new(
            [2; 32].into(),
            key,
            None,
            None,
            IndexTable::from_os_rng(),
            limiter.for_session(),
        );
        let from = SocketAddr::from(([192, 0, 2, 1], 7373));
        let mut check =
            |message: &[u8], now| limiter.check(from, false, Packet::copy_from(message), now);

        let plain = sender
            .format_handshake_initiation(true)
            .unwrap()
            .into_bytes();
        assert!((0..WITHOUT_COOKIE).all(|_| matches!(check(&plain, now), Verdict::Accept(_))));
        let Verdict::Challenge(cookie) = check(&plain, now) else {
            panic!("no cookie was required")
        };
        sender.handle_incoming_packet(cookie);
        let proven = sender
            .format_handshake_initiation(true)
            .unwrap()
            .into_bytes();
        assert!((0..PER_ADDRESS).all(|_| matches!(check(&proven, now), Verdict::Accept(_))));
        assert!(matches!(check(&proven, now), Verdict::Drop));
        assert!(matches!(check(&plain, now + WINDOW), Verdict::Accept(_)));
    }
}
