//! The reasons why a job fails. Operators read their texts in `peer tls ls`.

use crate::hook::HookError;
use hyper::StatusCode;
use instant_acme::Problem;
use peer_identity::site_certs::SiteCertError;
use peer_model::https::host::HostName;
use peer_model::https::{Failure, FailureKind, LimitScope};
use std::time::Duration;

/// The prefix of the problem types of ACME (RFC 8555, section 6.7).
const PROBLEM_PREFIX: &str = "urn:ietf:params:acme:error:";
/// The texts with which Let's Encrypt reports the limits of a whole account.
const ACCOUNT_LIMITS: [&str; 2] = ["too many new orders", "too many currently pending"];
/// The text before the name in its limit for a registered domain. A quote ends the name.
const DOMAIN_LIMIT: &str = "already issued for \"";
/// Its text for a request whose signature does not match the account's key.
const WRONG_SIGNATURE: &str = "JWS verification error";
/// The pause after that error. Its servers cache an account's old key for some seconds.
const OLD_KEY_PAUSE: Duration = Duration::from_secs(4);
/// The longest `Retry-After` of a server error for which an attempt waits. Let's Encrypt sends this
/// one with every status 500.
const MAX_TRANSIENT_PAUSE: Duration = Duration::from_secs(60);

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

/// A response with which the CA has refused a request.
#[derive(Debug, thiserror::Error)]
#[error("the CA has refused the request: {text}")]
pub struct Refusal {
    /// The response's status.
    pub status: StatusCode,
    /// The value of its `Retry-After` header.
    pub retry_after: Option<Duration>,
    /// The problem's type without its prefix. It is empty if the body is no problem document.
    kind: String,
    text: String,
}

impl Refusal {
    /// Parses a response. A proxy in front of the CA may have sent any body.
    pub fn new(status: StatusCode, retry_after: Option<Duration>, body: &[u8]) -> Self {
        let problem = serde_json::from_slice::<Problem>(body).ok();
        let problem = problem.filter(|problem| problem.r#type.is_some());
        let kind = problem.as_ref().map(problem_kind).unwrap_or_default();

        let text = match &problem {
            Some(problem) => describe(problem),
            None => format!("HTTP status {status}"),
        };
        let advice = match kind {
            "externalAccountRequired" => ": run `peer tls settings --acme-eab-file FILE`",
            "invalidContact" => ": run `peer tls settings --acme-email ADDRESS`",
            _ => "",
        };

        Self {
            status,
            retry_after,
            kind: kind.to_owned(),
            text: text + advice,
        }
    }

    /// Appends what the operator can do.
    pub fn with_advice(mut self, advice: &str) -> Self {
        self.text = format!("{}: {advice}", self.text);
        self
    }

    /// Returns the problem's type, such as `rateLimited`.
    pub fn kind(&self) -> &str {
        &self.kind
    }

    /// Returns true if the CA has requested a pause.
    pub fn is_rate_limit(&self) -> bool {
        self.retry_after.is_some()
            || self.status == StatusCode::TOO_MANY_REQUESTS
            || self.kind == "rateLimited"
    }

    /// Returns the hosts that the CA would refuse for the same reason.
    ///
    /// ACME has one problem type for all limits, so only the text distinguishes them. An unknown
    /// limit counts for one host, because one bad name must not block the others.
    fn scope(&self) -> LimitScope {
        if !self.is_rate_limit() {
            return LimitScope::Host;
        }

        // An overloaded CA, or the proxy in front of it, refuses requests whatever their names.
        let is_from_proxy = self.kind.is_empty() && self.status == StatusCode::TOO_MANY_REQUESTS;
        if is_from_proxy || self.status == StatusCode::SERVICE_UNAVAILABLE {
            return LimitScope::Account;
        }

        if ACCOUNT_LIMITS
            .into_iter()
            .any(|text| self.text.contains(text))
        {
            return LimitScope::Account;
        }
        limited_domain(&self.text).map_or(LimitScope::Host, LimitScope::Domain)
    }

    fn is_wrong_signature(&self) -> bool {
        self.kind == "malformed" && self.text.contains(WRONG_SIGNATURE)
    }

    /// Returns true if the CA may accept the same request in a moment.
    fn is_transient(&self) -> bool {
        if self.status.is_server_error() {
            return match self.retry_after {
                Some(pause) => pause <= MAX_TRANSIENT_PAUSE,
                None => !self.is_rate_limit(),
            };
        }
        if self.is_rate_limit() {
            return false;
        }

        // Let's Encrypt reads from database replicas, which may lack an object that is new.
        let is_unknown_object = self.status == StatusCode::NOT_FOUND && self.kind == "malformed";
        is_unknown_object || self.is_wrong_signature()
    }

    /// Returns true if the CA would refuse the same request again.
    fn is_permanent(&self) -> bool {
        if self.is_rate_limit() || self.status == StatusCode::REQUEST_TIMEOUT {
            return false;
        }

        self.status.is_client_error()
    }
}

/// Returns the registered domain whose limit a refusal reports.
fn limited_domain(text: &str) -> Option<HostName> {
    let (_, rest) = text.split_once(DOMAIN_LIMIT)?;
    let (name, _) = rest.split_once('"')?;
    HostName::parse(name).ok()
}

/// Returns a problem's type without the prefix of ACME.
pub fn problem_kind(problem: &Problem) -> &str {
    let kind = problem.r#type.as_deref().unwrap_or("unknown problem");
    kind.strip_prefix(PROBLEM_PREFIX).unwrap_or(kind)
}

/// Returns the CA's own explanation of a problem, which names the address that it has tried.
pub fn describe(problem: &Problem) -> String {
    let mut details: Vec<&str> = Vec::new();
    details.extend(problem.detail.as_deref());
    for subproblem in &problem.subproblems {
        details.extend(subproblem.detail.as_deref());
    }

    let kind = problem_kind(problem);
    if details.is_empty() {
        return kind.to_owned();
    }
    format!("{} ({kind})", details.join(": "))
}

#[cfg(test)]
mod tests {
    use super::*;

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
