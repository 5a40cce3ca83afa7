//! The certificates of HTTPS routes, and the state of their orders at an ACME certificate authority
//! (CA).
//!
//! An operator *adds* a certificate under a name. The CA *issues* one for a single host. The leader
//! decides when to order, and commits an *attempt* before its agent's issuer (see `jobs`) contacts
//! the CA. An [`AcmeJob`] is one piece of the issuer's work.
//!
//! No type here parses X.509. The sender of a certificate also sends its hosts and its validity.
//!
//! # Key generations
//!
//! Every private key has the number of the *key generation* in which it was created. A generation
//! ends when a node loses the right to hold such keys. A key from an earlier generation is
//! *exposed*: a machine that is no longer trusted may have a copy.

mod certificate;
pub mod edge;
mod error;
pub mod host;
pub mod htpasswd;
mod jobs;
pub mod maintenance;
mod order;
mod settings;
mod table;
pub mod url_path;

pub use certificate::{
    Certificate, CertificateChain, CertificateId, Issuance, RenewalWindow, UnsealedCertificate,
};
pub use error::TlsError;
pub use jobs::{
    AccountCredentials, AccountJob, AcmeJob, AcmeReport, AcmeServer, CHALLENGE_DELAY, Challenge,
    Failure, FailureKind, JOB_TIMEOUT, JobId, OrderJob, RenewalInfoJob, UnsealedOrder,
};
pub use order::{
    AcmeAccount, AcmeRegistration, AcmeState, Attempts, CertificateOrder, JobTicket, LimitScope,
    NextAccountKey, PendingOrder,
};
pub use settings::{
    AcmeSettings, AcmeSettingsChange, DEFAULT_DIRECTORY, ExternalAccount, UnsealedExternalAccount,
};
pub use table::CertificateTable;

use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt;

/// With `true`, a worker may hold the keys of certificates, and ends TLS itself.
pub const TLS_LABEL: &str = "peer.tls";

/// Returns true if a node's labels let it hold the keys of certificates as a worker.
pub fn has_tls_label(labels: &BTreeMap<String, String>) -> bool {
    labels.get(TLS_LABEL).is_some_and(|value| value == "true")
}

/// A key in plaintext, which `Debug` does not print.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SecretText(pub String);

impl fmt::Debug for SecretText {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("SecretText")
    }
}

/// The current [key generations](self#key-generations). Both start at 0.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyGenerations {
    /// The generation of the keys of certificates, which full nodes and labelled workers hold.
    pub site: u64,
    /// The generation of the keys of ACME accounts, which only full nodes hold.
    pub account: u64,
}
