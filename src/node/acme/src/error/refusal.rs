//! A refusal by the CA, and what it means for a retry and for the other hosts.
//!
//! ACME describes an error in a *problem document* (RFC 8555, section 6.7).

use hyper::StatusCode;
use instant_acme::Problem;
use peer_model::https::LimitScope;
use peer_model::https::host::HostName;
use std::time::Duration;

/// The prefix of the problem types of ACME (RFC 8555, section 6.7).
pub(super) const PROBLEM_PREFIX: &str = "urn:ietf:params:acme:error:";
/// The texts with which Let's Encrypt reports the limits of a whole account.
const ACCOUNT_LIMITS: [&str; 2] = ["too many new orders", "too many currently pending"];
/// The text before the name in its limit for a registered domain. A quote ends the name.
const DOMAIN_LIMIT: &str = "already issued for \"";
/// Its text for a request whose signature does not match the account's key.
const WRONG_SIGNATURE: &str = "JWS verification error";
/// The pause after that error. Its servers cache an account's old key for some seconds.
pub(super) const OLD_KEY_PAUSE: Duration = Duration::from_secs(4);
/// The longest `Retry-After` of a server error for which an attempt waits. Let's Encrypt sends this
/// one with every status 500.
const MAX_TRANSIENT_PAUSE: Duration = Duration::from_secs(60);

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
    pub(super) fn scope(&self) -> LimitScope {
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

    /// Returns true if the CA has checked the request against another key, as it can for a few
    /// seconds after a change of the account's key.
    pub(super) fn is_wrong_signature(&self) -> bool {
        self.kind == "malformed" && self.text.contains(WRONG_SIGNATURE)
    }

    /// Returns true if the CA may accept the same request in a moment.
    pub(super) fn is_transient(&self) -> bool {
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
    pub(super) fn is_permanent(&self) -> bool {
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
