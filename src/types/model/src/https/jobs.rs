//! The interface between the leader and its issuer: jobs go out, and reports come back.
//!
//! The *issuer* is the part of the leader's agent that gets certificates from a certificate
//! authority (CA) with ACME (RFC 8555). With *ARI* (RFC 9773), the CA suggests when to renew one.
//!
//! The core lists the whole set of jobs that should run. The issuer starts each [`JobId`] once, and
//! ignores later changes of that job's fields. Every job ends with a report, which the issuer
//! repeats until the cluster has accepted or refused it.
//!
//! When a job leaves the set, the issuer sends no further request to the CA for it, except to
//! deactivate a replaced account. It still reports a certificate or an account key that it has
//! received, even if its node no longer leads.

use super::error::{TlsError, check_length, check_word};
use super::{
    JobTicket, LimitScope, RenewalWindow, SecretText, UnsealedCertificate, UnsealedExternalAccount,
};
use crate::https::host::HostName;
use crate::limits::{MAX_ACME_TEXT_BYTES, MAX_PRIVATE_KEY_BYTES};
use crate::time::WallTime;
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use std::time::Duration;

/// An attempt without a result fails after this time. It includes the wait for a DNS hook.
pub const JOB_TIMEOUT: Duration = Duration::from_secs(15 * 60);
/// How long after the start of a job the issuer waits before it triggers an HTTP-01 challenge.
///
/// The host and the thumbprint are committed before the job starts, but the CA may connect to a
/// node that has yet to apply them, or to open its HTTP port. A successful self-check does not
/// shorten the wait, because it reaches only one node.
pub const CHALLENGE_DELAY: Duration = Duration::from_secs(2);

/// One piece of the issuer's work.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AcmeJob {
    /// Creates or updates the account.
    Account(Box<AccountJob>),
    /// Gets a certificate.
    Order(Box<OrderJob>),
    /// Requests the renewal window of a certificate.
    RenewalInfo(Box<RenewalInfoJob>),
}

/// Distinguishes a job from all earlier and later ones.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum JobId {
    /// An [`AccountJob`] with this [`JobTicket::index`].
    Account(u64),
    /// An [`OrderJob`] for this host, with this [`JobTicket::index`].
    Order(HostName, u64),
    /// A [`RenewalInfoJob`] for this host, which became due at this time.
    RenewalInfo(HostName, WallTime),
}

impl AcmeJob {
    /// Returns the job's id.
    pub fn id(&self) -> JobId {
        match self {
            Self::Account(job) => JobId::Account(job.ticket.index),
            Self::Order(job) => JobId::Order(job.host.clone(), job.ticket.index),
            Self::RenewalInfo(job) => JobId::RenewalInfo(job.host.clone(), job.due),
        }
    }
}

/// The CA to which a job connects.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AcmeServer {
    /// The URL of its directory.
    pub directory: String,
    /// Further root certificates for the connection, as PEM.
    pub ca_pem: Option<String>,
}

/// An account with its key in plaintext.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AccountCredentials {
    /// The account's URL.
    pub url: String,
    /// The thumbprint of the public key (RFC 7638).
    pub thumbprint: String,
    /// The private key, as PKCS #8 in PEM.
    pub key: SecretText,
}

impl AccountCredentials {
    /// Checks the size of a key. [`super::AcmeAccount::validate`] checks the other fields.
    pub fn validate_key(key: &SecretText) -> Result<(), TlsError> {
        check_length("account key", &key.0, MAX_PRIVATE_KEY_BYTES)
    }
}

/// Makes the account usable and current. No order runs at the same time.
///
/// With an existing account, the issuer sets the contact address, and then replaces the key if that
/// is requested, also after a refused address. It creates an account only if there is none, if the
/// CA refuses both keys, or if the CA cannot replace keys. The job ends with
/// [`AcmeReport::Account`] or [`AcmeReport::AccountFailed`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AccountJob {
    /// Identifies the attempt.
    pub ticket: JobTicket,
    /// The CA.
    pub server: Arc<AcmeServer>,
    /// The contact address, without `mailto:`.
    pub email: String,
    /// The binding for a new account.
    pub eab: Option<UnsealedExternalAccount>,
    /// The existing account.
    pub account: Option<AccountCredentials>,
    /// True if the existing account needs a new key (RFC 8555, section 7.3.5).
    pub replaces_key: bool,
    /// The new key of an earlier attempt, which the CA may already have accepted. Without one, the
    /// issuer sends a key to the CA only after the cluster has accepted [`AcmeReport::NextKey`].
    pub next_key: Option<SecretText>,
}

/// Gets a certificate for one host.
///
/// The issuer continues the pending order, unless the CA reports that it is invalid or unknown. It
/// creates at most one new order, and finalizes that only after the cluster has accepted
/// [`AcmeReport::OrderStarted`]. The job ends with [`AcmeReport::Issued`] or
/// [`AcmeReport::OrderFailed`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OrderJob {
    /// Identifies the attempt.
    pub ticket: JobTicket,
    /// The CA.
    pub server: Arc<AcmeServer>,
    /// The account.
    pub account: AccountCredentials,
    /// The only name in the certificate.
    pub host: HostName,
    /// How the cluster proves that it controls the host.
    pub challenge: Challenge,
    /// The order of an earlier attempt.
    pub pending: Option<UnsealedOrder>,
    /// The chain that the order replaces, as PEM, if it is from the same CA and has not expired. If
    /// the CA lacks ARI or refuses `replaces`, the issuer orders without that field.
    pub replaces_pem: Option<String>,
}

/// The kind of an ACME challenge.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Challenge {
    /// HTTP-01, which every node answers. See [`CHALLENGE_DELAY`].
    Http,
    /// DNS-01. If the hook fails for a host that is not a wildcard, the order uses HTTP-01.
    Dns {
        /// The path of the program that publishes the record.
        hook: String,
    },
}

/// An order with its key in plaintext.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnsealedOrder {
    /// The order's URL.
    pub url: String,
    /// The certificate's private key as PEM.
    pub key: SecretText,
}

impl UnsealedOrder {
    /// Checks the sizes of both parts.
    pub fn validate(&self) -> Result<(), TlsError> {
        check_word("order URL", &self.url, MAX_ACME_TEXT_BYTES)?;
        check_length("private key", &self.key.0, MAX_PRIVATE_KEY_BYTES)
    }
}

/// Requests a renewal window. It ends with [`AcmeReport::RenewalInfo`], also after a failure.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RenewalInfoJob {
    /// The CA.
    pub server: Arc<AcmeServer>,
    /// The account.
    pub account: AccountCredentials,
    /// The certificate's host.
    pub host: HostName,
    /// Its serial number.
    pub serial: String,
    /// Its chain as PEM.
    pub chain_pem: String,
    /// When the request became due.
    pub due: WallTime,
}

/// The progress or the result of a job.
///
/// Reports are forwarded to the leader, so new variants must be added at the end.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum AcmeReport {
    /// The account was created or updated.
    Account {
        /// The job's ticket.
        ticket: JobTicket,
        /// The thumbprint of [`AccountJob::account`]. The report is ignored if the cluster has
        /// stored another key since.
        previous_thumbprint: Option<String>,
        /// The account as it is now.
        account: AccountCredentials,
        /// The contact address that the CA has accepted, or `None` if the job has not changed it.
        email: Option<String>,
    },
    /// The account could not be created or updated.
    AccountFailed {
        /// The job's ticket.
        ticket: JobTicket,
        /// The reason.
        failure: Failure,
    },
    /// The CA has accepted a new order.
    OrderStarted {
        /// The job's ticket.
        ticket: JobTicket,
        /// The job's host.
        host: HostName,
        /// The order, and the key with which it will be finalized.
        order: UnsealedOrder,
    },
    /// The CA has issued a certificate.
    Issued {
        /// The job's ticket.
        ticket: JobTicket,
        /// The job's host.
        host: HostName,
        /// The certificate. It repeats the key, because the pending order may have been replaced.
        certificate: UnsealedCertificate,
    },
    /// An order has failed.
    OrderFailed {
        /// The job's ticket.
        ticket: JobTicket,
        /// The job's host.
        host: HostName,
        /// The reason.
        failure: Failure,
    },
    /// The request for a renewal window has ended.
    RenewalInfo {
        /// The job's host.
        host: HostName,
        /// The job's serial number.
        serial: String,
        /// The window, or `None` after a failure and for a CA without ARI.
        window: Option<RenewalWindow>,
        /// The time until the next request. The core keeps it between a minute and a day.
        poll_after: Duration,
    },
    /// The issuer has created a key for a new or existing account, and has not sent it yet.
    NextKey {
        /// The job's ticket.
        ticket: JobTicket,
        /// The thumbprint of [`AccountJob::account`]. The report is refused if the cluster has
        /// stored another key since.
        previous_thumbprint: Option<String>,
        /// The private key, as PKCS #8 in PEM.
        key: SecretText,
    },
}

/// The reason why an attempt has failed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Failure {
    /// What the failure means for the next order. It is ignored for an [`AccountJob`].
    pub kind: FailureKind,
    /// The text for operators. The core shortens it and removes control characters.
    pub reason: String,
    /// The wait that the CA has requested.
    pub retry_after: Option<Duration>,
    /// The hosts that the CA would refuse for the same reason.
    pub scope: LimitScope,
}

/// The consequence of a failed order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum FailureKind {
    /// The next attempt continues the pending order, if there is one.
    Temporary,
    /// The pending order cannot succeed, so the next attempt creates another one.
    OrderInvalid,
    /// The CA does not accept the account. An [`AccountJob`] checks it before the next order.
    AccountRejected,
}
