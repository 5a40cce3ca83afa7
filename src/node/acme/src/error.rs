//! The reasons why a job fails. Operators read their texts in `peer tls ls`.

mod refusal;

pub use refusal::{Refusal, describe, problem_kind};

use crate::hook::HookError;
use peer_identity::site_certs::SiteCertError;
use peer_model::https::{Failure, FailureKind, LimitScope};
use refusal::OLD_KEY_PAUSE;
use std::time::Duration;

/// The reason why a job has failed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("the job was cancelled")]
    Cancelled,
    #[error(
        "this node has no root certificates to verify the CA: install the package \
         ca-certificates, or run `peer tls settings --acme-ca-file FILE`"
    )]
    NoRoots,
    #[error("cannot use the {subject}: {reason}")]
    Unusable {
        subject: &'static str,
        reason: String,
    },
    #[error(
        "the CA at {server} has a certificate from an unknown issuer: run `peer tls settings \
         --acme-ca-file FILE` with its root certificate"
    )]
    Untrusted { server: String },
    #[error("cannot reach the CA at {server}: {reason}")]
    Unreachable { server: String, reason: String },
    #[error(transparent)]
    Refused(Refusal),
    #[error("unexpected response from the CA: {0}")]
    Protocol(instant_acme::Error),
    #[error("the CA offers no {0} challenge for this host")]
    NoChallenge(&'static str),
    #[error("the CA has rejected the order: {0}")]
    OrderInvalid(String),
    #[error("the CA has not {step} within {} s{}", .waited.as_secs(), suffix(.reason.as_deref()))]
    Stalled {
        step: &'static str,
        waited: Duration,
        /// The latest error of the challenge.
        reason: Option<String>,
    },
    // The cluster stores only the start of a long text, and the hook's output could fill that.
    #[error("HTTP-01 failed: {http}; DNS-01 was not possible: {dns}")]
    BothChallenges { dns: Box<Error>, http: Box<Error> },
    #[error("the CA has issued an unusable certificate: {0}")]
    Certificate(#[from] SiteCertError),
    #[error(transparent)]
    Hook(#[from] HookError),
    #[error("the cluster cannot store the result: {0}")]
    NotStored(String),
}

fn suffix(reason: Option<&str>) -> String {
    reason.map(|text| format!(": {text}")).unwrap_or_default()
}

impl Error {
    /// Returns the error for a key, a certificate or a setting that cannot be used.
    pub fn unusable(subject: &'static str, reason: impl ToString) -> Self {
        Self::Unusable {
            subject,
            reason: reason.to_string(),
        }
    }

    /// Returns the CA's response, if that is the error.
    pub fn refusal(&self) -> Option<&Refusal> {
        match self {
            Self::Refused(refusal) => Some(refusal),
            _ => None,
        }
    }

    /// Returns the wait that the CA has requested.
    pub fn retry_after(&self) -> Option<Duration> {
        self.refusal()?.retry_after
    }

    /// Returns true if another attempt with the same order would fail in the same way.
    pub fn is_permanent(&self) -> bool {
        match self {
            Self::Refused(refusal) => refusal.is_permanent(),
            Self::BothChallenges { http, .. } => http.is_permanent(),
            Self::NoChallenge(_)
            | Self::OrderInvalid(_)
            | Self::Certificate(_)
            | Self::NotStored(_) => true,
            _ => false,
        }
    }

    /// Returns true if a validation has failed for another reason than a request to the CA.
    pub fn is_failed_challenge(&self) -> bool {
        matches!(
            self,
            Self::NoChallenge(_) | Self::OrderInvalid(_) | Self::Stalled { .. }
        )
    }

    /// Returns true if the same request about an existing order may succeed in a moment.
    pub fn is_transient(&self) -> bool {
        match self {
            Self::Refused(refusal) => refusal.is_transient(),
            Self::Unreachable { .. } => true,
            _ => false,
        }
    }

    /// Returns true if the CA may have checked the request with the account's previous key.
    pub fn is_wrong_signature(&self) -> bool {
        self.refusal().is_some_and(Refusal::is_wrong_signature)
    }

    /// Returns the shortest pause before the request is repeated.
    pub fn min_pause(&self) -> Duration {
        if self.is_wrong_signature() {
            return OLD_KEY_PAUSE;
        }
        self.retry_after().unwrap_or_default()
    }

    /// Returns the error as the cluster stores it.
    pub fn to_failure(&self) -> Failure {
        let kind = if self.is_permanent() {
            FailureKind::OrderInvalid
        } else {
            FailureKind::Temporary
        };

        Failure {
            kind,
            reason: self.to_string(),
            retry_after: self.retry_after(),
            scope: self.refusal().map_or(LimitScope::Host, Refusal::scope),
        }
    }
}

impl From<instant_acme::Error> for Error {
    /// Unwraps the errors of our own HTTP client, which pass through instant-acme.
    fn from(error: instant_acme::Error) -> Self {
        match error {
            instant_acme::Error::Other(other) => match other.downcast::<Self>() {
                Ok(own) => *own,
                Err(other) => Self::Protocol(instant_acme::Error::Other(other)),
            },
            error => Self::Protocol(error),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::refusal::PROBLEM_PREFIX;
    use super::*;
    use hyper::StatusCode;
    use peer_model::https::host::HostName;

    fn refused(status: u16, retry_after: Option<Duration>, body: &str) -> Error {
        let status = StatusCode::from_u16(status).unwrap();
        Error::Refused(Refusal::new(status, retry_after, body.as_bytes()))
    }

    #[test]
    fn refusal_quotes_details_of_problem() {
        let body = r#"{"type": "urn:ietf:params:acme:error:rejectedIdentifier",
            "detail": "Cannot issue", "subproblems": [{"detail": "a.test is forbidden"}]}"#;

        let expected = Failure {
            kind: FailureKind::OrderInvalid,
            reason: "the CA has refused the request: Cannot issue: a.test is forbidden \
                     (rejectedIdentifier)"
                .to_owned(),
            retry_after: None,
            scope: LimitScope::Host,
        };
        assert_eq!(refused(400, None, body).to_failure(), expected);
    }

    #[test]
    fn rate_limit_keeps_order_and_wait() {
        let wait = Some(Duration::from_secs(90));
        let failure = refused(429, wait, "{}").to_failure();

        assert_eq!(failure.kind, FailureKind::Temporary);
        assert_eq!(failure.retry_after, wait);
    }

    #[test]
    fn rate_limit_applies_to_other_hosts_only_if_it_is_known_to() {
        use LimitScope::{Account, Domain, Host};

        let domain = Domain(HostName::parse("example.com").unwrap());
        let cases = [
            (429, "too many new orders (300) from this account", Account),
            (503, "Service busy; retry later.", Account),
            (
                429,
                r#"too many certificates (50) already issued for "example.com" in"#,
                domain,
            ),
            (
                429,
                "too many certificates (5) already issued for this exact set",
                Host,
            ),
            (
                429,
                r#"too many failed authorizations (5) for "example.com" in"#,
                Host,
            ),
            (
                429,
                "Your account is temporarily prevented from requesting",
                Host,
            ),
        ];
        for (status, detail, expected) in cases {
            let kind = format!("{PROBLEM_PREFIX}rateLimited");
            let body = serde_json::json!({"type": kind, "detail": detail}).to_string();
            let failure = refused(status, None, &body).to_failure();
            assert_eq!(failure.scope, expected, "{detail}");
        }

        assert_eq!(refused(429, None, "<html>").to_failure().scope, Account);
        assert_eq!(refused(503, None, "<html>").to_failure().scope, Host);
    }

    #[test]
    fn error_page_of_proxy_is_temporary_and_not_quoted() {
        let failure = refused(502, None, "<html>").to_failure();

        assert_eq!(failure.kind, FailureKind::Temporary);
        assert!(failure.reason.ends_with("HTTP status 502 Bad Gateway"));
    }
}
