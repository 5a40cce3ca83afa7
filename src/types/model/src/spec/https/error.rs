//! The reasons why a route is invalid.

use super::{
    COMMON_OPTIONS, MAX_NAME_BYTES, MAX_TEXT_BYTES, PROXY_OPTIONS, ROUTE_LABEL_PREFIX, RULE_OPTIONS,
};
use crate::spec::PortOptionsError;
use crate::spec::json_cursor::quoted;

/// The reason why a route, or the label that holds it, is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RouteError {
    /// The text has this many bytes, which is too many.
    #[error("{0} bytes, more than the {MAX_TEXT_BYTES} allowed")]
    TooLong(usize),
    /// The list is malformed, or an option that ports have too is invalid.
    #[error(transparent)]
    Options(#[from] PortOptionsError),
    /// This option does not exist.
    #[error(
        "unknown option {0:?}: expected one of {known}; for other features, route to a proxy such \
         as nginx",
        known = Vec::from_iter(known_options()).join(", ")
    )]
    UnknownOption(String),
    /// The text after a header is no option.
    #[error("{0}; if it belongs to the header before it, write header=\"NAME: VALUE, VALUE\"")]
    AfterHeader(Box<Self>),
    /// A word follows the option `allow`.
    #[error("allow takes one address or network: write allow=A,allow=B")]
    ListInAllow,
    /// A quoted value does not end before the next option.
    #[error("a double quote is not closed at the end of its option: write \"\" for one in a value")]
    UnclosedQuote,
    /// This option occurs more often than this limit.
    #[error("{0} occurs more than the {1} times allowed")]
    TooMany(&'static str, usize),
    /// The value of this option is no name.
    #[error("{0} takes the name of a secret or config, not its content or the path of its file")]
    ExpectedName(&'static str),
    /// An option has an invalid value.
    #[error("invalid {key} {value}: {reason}")]
    InvalidValue {
        /// The option.
        key: &'static str,
        /// The start of the invalid value, in quotes.
        value: String,
        /// Why the value is invalid.
        reason: String,
    },
    /// The route has no host.
    #[error("host is missing: expected for example host=app.example.com,target=8080")]
    MissingHost,
    /// The route has neither a target nor a redirect.
    #[error("target is missing: add target=PORT with the container's port, or redirect=HOST")]
    MissingTarget,
    /// This option is combined with a redirect.
    #[error("{0} cannot be used with redirect, which forwards no request: remove one of them")]
    ConflictsWithRedirect(&'static str),
    /// This option is combined with `tls=off`.
    #[error("{0} requires HTTPS, so it cannot be used with tls=off: remove one of them")]
    RequiresTls(&'static str),
    /// The route has `auth-header` without an auth service.
    #[error("auth-header needs forward-auth: add forward-auth=SERVICE:PORT/PATH, or remove it")]
    MissingAuthService,
    /// The label's key has no valid name.
    #[error(
        "expected {ROUTE_LABEL_PREFIX}NAME, where the name has 1 to {MAX_NAME_BYTES} ASCII \
         characters and no spaces"
    )]
    InvalidName,
}

pub(super) fn known_options() -> impl Iterator<Item = &'static str> {
    COMMON_OPTIONS
        .into_iter()
        .chain(PROXY_OPTIONS)
        .chain(RULE_OPTIONS)
}

pub(super) fn invalid(key: &'static str, value: &str, reason: impl ToString) -> RouteError {
    RouteError::InvalidValue {
        key,
        value: quoted(value),
        reason: reason.to_string(),
    }
}
