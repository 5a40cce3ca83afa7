//! Routes and their certificates: which one each host gets, and when the leader orders a new one.
//!
//! | Module | Responsibility |
//! |---|---|
//! | [`schedule`] | The backoff of attempts, and the time of a renewal |
//! | [`records`] | What the records mean for one host, on any node |
//! | [`planner`] | The leader's decisions, as a function of the records and the time |
//! | [`publisher`] | The table of this node's data plane, and a worker's requests for keys |
//! | [`files`] | The same for the secrets and configs that the rules of routes need |
//! | [`key_holders`] | Which nodes may hold keys, and the consequences when one no longer may |
//!
//! [`peer_model::https`] has the records.
//!
//! # Terms
//!
//! - An operator *adds* a certificate. The certificate authority (CA) *issues* one after an
//!   *order*.
//! - An *attempt* is one try to order a certificate, or to create or update the account at the CA.
//!   It is *open* until it has a result. Its *job* is the work that the leader's agent does for it.
//! - An attempt's *ticket* identifies it. It records the CA, the leader's term, the settings and
//!   the [key generation](key_holders) with which the attempt started.
//! - A *renewal window* is the period in which the CA suggests renewing a certificate (RFC 9773).
//! - The *DNS hook* is the operator's program that publishes the DNS record for a challenge.
//!
//! # Invariants
//!
//! - An attempt is committed, together with its backoff, before its job starts.
//! - An account's key is committed before the CA gets it.
//! - A job runs only in the term that started it. A late result never ends another attempt, unless
//!   it brings the certificate that this attempt was for.
//! - A host's certificate is replaced only by one that is at least as useful.
//! - A worker gets the keys of certificates only while it has the label `peer.tls`, and never the
//!   key of an account.

pub(crate) mod commands;
pub(crate) mod conditions;
pub(crate) mod controller;
pub(crate) mod files;
pub mod key_holders;
pub mod planner;
mod publisher;
pub(crate) mod queries;
mod records;
pub(crate) mod routes;
pub mod schedule;
pub(crate) mod views;

pub use publisher::CertificatePublisher;
pub use records::{Provider, TlsRecords};

use peer_model::time::{MonoTime, Now, WallTime};

/// A timer for a time on the wall clock.
///
/// It also expires when that much time has passed on the monotonic clock. Its owner thus reads the
/// wall clock again after a jump in either direction.
#[derive(Debug, Clone, Copy, Default)]
pub struct WallTimer {
    expiry: Option<Now>,
}

impl WallTimer {
    /// Creates a timer that expires at `at`, or never.
    pub fn new(at: Option<WallTime>, now: Now) -> Self {
        let expiry = at.map(|wall| Now {
            mono: now.mono + wall.since(now.wall),
            wall,
        });
        Self { expiry }
    }

    /// Returns when the timer expires at the latest.
    pub fn deadline(&self) -> Option<MonoTime> {
        self.expiry.map(|expiry| expiry.mono)
    }

    /// Stops the timer and returns true if it has expired.
    pub fn take_expired(&mut self, now: Now) -> bool {
        let is_expired = self
            .expiry
            .is_some_and(|expiry| expiry.mono <= now.mono || expiry.wall <= now.wall);
        if is_expired {
            self.expiry = None;
        }
        is_expired
    }
}
