//! The records of the cluster's work at a CA: accounts, orders and the backoff of their attempts.

use super::error::{TlsError, check_word};
use super::settings::{check_directory, check_email};
use crate::https::host::HostName;
use crate::limits::MAX_ACME_TEXT_BYTES;
use crate::record::Term;
use crate::time::WallTime;
use crate::trust::sealed::Sealed;
use serde::{Deserialize, Serialize};

/// The cluster's account at one CA. It is kept while the settings name another CA.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AcmeAccount {
    /// The CA's directory.
    pub directory: String,
    /// `None` until the CA has accepted a first key.
    pub registration: Option<AcmeRegistration>,
    /// The key for the next registration, which the CA may already have accepted.
    pub next_key: Option<NextAccountKey>,
}

/// An account as the CA has accepted it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AcmeRegistration {
    /// The account's URL, which a CAA record can name as `accounturi`.
    pub url: String,
    /// The contact address that the CA has.
    pub email: String,
    /// The thumbprint of the public key (RFC 7638), which is part of every challenge response.
    pub thumbprint: String,
    /// The private key as PEM, sealed with [`AcmeAccount::seal_context`].
    pub key: Sealed,
    /// The value of [`super::KeyGenerations::account`] when the key was created.
    pub key_generation: u64,
    /// True if the CA has refused the account during an order.
    pub is_rejected: bool,
}

/// An account's new key. It is stored before the CA gets it, so that a crash cannot lose it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NextAccountKey {
    /// The private key as PEM, sealed with [`AcmeAccount::seal_context`].
    pub key: Sealed,
    /// The value of [`super::KeyGenerations::account`] when the key was created.
    pub key_generation: u64,
}

impl AcmeAccount {
    /// Returns the context in which the key of the account at `directory` is sealed.
    pub fn seal_context(directory: &str) -> Vec<u8> {
        format!("acme account {directory}").into_bytes()
    }

    /// Checks the texts, which operators see and which every node sends to HTTP clients.
    pub fn validate(&self) -> Result<(), TlsError> {
        check_directory(&self.directory)?;
        let Some(registration) = &self.registration else {
            return Ok(());
        };

        check_email(&registration.email)?;
        check_word("account URL", &registration.url, MAX_ACME_TEXT_BYTES)?;
        check_word("thumbprint", &registration.thumbprint, MAX_ACME_TEXT_BYTES)
    }
}

/// The part of the leader's ACME state that belongs to no host.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AcmeState {
    /// The attempts to create or to update the account, until one succeeds.
    pub account_attempts: Option<Attempts>,
    /// When the recent attempts of all hosts started. They count towards the CA's rate limit.
    pub recent_orders: Vec<WallTime>,
}

/// The state of a host whose certificate is being ordered. A success deletes it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CertificateOrder {
    /// The host.
    pub host: HostName,
    /// The attempts so far.
    pub attempts: Option<Attempts>,
    /// The order at the CA that the next attempt continues.
    pub pending: Option<PendingOrder>,
    /// True if an operator has requested a renewal.
    pub is_requested: bool,
}

impl CertificateOrder {
    /// Returns the state of a host before its first attempt.
    pub fn new(host: HostName) -> Self {
        Self {
            host,
            attempts: None,
            pending: None,
            is_requested: false,
        }
    }
}

/// An order that the CA has accepted, but whose certificate is not stored yet.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PendingOrder {
    /// The order's URL.
    pub url: String,
    /// The URL of the account that owns the order.
    pub account_url: String,
    /// The certificate's private key as PEM, sealed with [`Self::seal_context`].
    pub key: Sealed,
    /// The value of [`super::KeyGenerations::site`] when the key was created.
    pub key_generation: u64,
    /// How often a leader has taken the order over from an interrupted attempt.
    pub resumptions: u32,
    /// When the cluster stored the order.
    pub created: WallTime,
}

impl PendingOrder {
    /// Returns the context in which the key of an order for `host` is sealed.
    pub fn seal_context(host: &HostName) -> Vec<u8> {
        format!("pending order {host}").into_bytes()
    }
}

/// The attempts to get one certificate, or to update the account, since the last success.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Attempts {
    /// Identifies the latest attempt.
    pub ticket: JobTicket,
    /// When it started.
    pub started: WallTime,
    /// True while it has no result. It runs only as long as the term in its ticket lasts.
    pub is_open: bool,
    /// The number of attempts that determines the backoff.
    pub count: u32,
    /// The end of the backoff. It is set when an attempt starts, so that a crash counts too.
    pub backoff_until: WallTime,
    /// The time before which the CA accepts no attempt, from its `Retry-After` header.
    pub retry_after: WallTime,
    /// The hosts to which `retry_after` applies.
    pub scope: LimitScope,
    /// The reason of the latest failure.
    pub error: Option<String>,
}

/// The hosts that have to wait when the CA refuses an attempt.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum LimitScope {
    /// No other host.
    Host,
    /// The hosts at and below this name that need their first certificate. Renewals are exempt
    /// from this limit of Let's Encrypt.
    Domain(HostName),
    /// All hosts.
    Account,
}

/// Identifies one attempt, and the state in which it started. The issuer returns it unchanged.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobTicket {
    /// The term of the leader that started the attempt.
    pub term: Term,
    /// The index of the entry that started it.
    pub index: u64,
    /// The CA's directory.
    pub directory: String,
    /// The [`super::AcmeSettings::version`].
    pub settings_version: u64,
    /// The value of [`super::KeyGenerations::site`] for an order, and otherwise that of
    /// [`super::KeyGenerations::account`].
    pub key_generation: u64,
}
